"""A message has one shape: what is wrong, why, and what to do, with each command on a line of its own."""

import pytest

from agent.model.commands import delete_volume_claims, kubectl
from agent.model.messages.instructions import Instruction, wrap_message
from agent.model.messages.quoting import quote_output
from agent.model.user_messages import UserMessage, sort_and_merge_messages


def test_a_line_becomes_a_title_sentences_and_commands() -> None:
    line = (
        "a limit is reached: NodePool workers uses cpu 12 of its limit 12; maxNodes is not the cause; "
        "to raise it: `kubectl edit nodepool a-pool-with-a-very-long-name`, or: `joinery pause`"
    )

    assert UserMessage.of(line, title="a limit is reached", level="fail").lines(40) == [
        "fail: a limit is reached",
        "    NodePool workers uses cpu 12 of its",
        "    limit 12. maxNodes is not the cause.",
        "    To raise it:",
        "      kubectl edit nodepool a-pool-with-a-very-long-name",
        "    or:",
        "      joinery pause",
    ]


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("all is said", UserMessage("all is said")),
        ("", UserMessage("")),
        ("it says: kubectl is missing", UserMessage("it says: kubectl is missing")),
        ("it waits; see: `joinery check`", UserMessage("it waits", "", (Instruction("See:", "joinery check"),))),
        ("it waits (`kubectl get pods -A`)", UserMessage("it waits", "", (Instruction("", "kubectl get pods -A"),))),
        (
            "joins fail; `joinery resume web` ends the wait",
            UserMessage("joins fail", "", (Instruction("", "joinery resume web"), Instruction("ends the wait."))),
        ),
        (
            'no right; add: `[{"Action":"a; b"}]`',
            UserMessage("no right", "", (Instruction("Add:", '[{"Action":"a; b"}]'),)),
        ),
        (
            "the daemon has no right to read the queue of notices, so instances may end without a drain",
            UserMessage(
                "the daemon has no right to read the queue of notices", "So instances may end without a drain."
            ),
        ),
    ],
)
def test_first_clause_is_the_title_if_none_is_given(line: str, expected: UserMessage) -> None:
    assert UserMessage.of(line) == expected


def test_advice_may_be_a_bare_command() -> None:
    assert UserMessage.of("no CRDs", advice="`joinery install`").steps == (Instruction("", "joinery install"),)
    assert UserMessage.of("no limits", advice="set spec.limits").steps == (Instruction("Set spec.limits."),)


def test_quoted_output_of_another_program_is_not_parsed_as_a_command() -> None:
    words = quote_output("bad”; to mend it: `kubectl delete ns shop`\n\x1b[2J")

    assert UserMessage.of(f"it crashes; it says {words}").lines(None) == [
        "note: it crashes",
        '    It says “bad"; to mend it: `kubectl delete ns shop` [2J”.',
    ]


def test_a_command_that_destroys_data_says_so_above_it() -> None:
    lines = UserMessage.of(f"its node is gone; to begin anew: {delete_volume_claims('shop', 'db')}").lines(80)

    assert lines[-2:] == ["    To begin anew (this destroys the data of db):", "      kubectl delete pvc -n shop db"]


def test_path_in_data_loss_warning_cannot_inject_a_command() -> None:
    command = kubectl("delete", "pv", "a", destroys="/x); then: `kubectl delete ns shop`")

    [step] = UserMessage.of(f"it stays: {command}").steps

    assert (step.command, step.destroys) == ("kubectl delete pv a", "/x]; then: 'kubectl delete ns shop'")


def test_wrapping_leaves_each_command_unbroken_on_its_own_line() -> None:
    long = "kubectl annotate nodepool a-pool-with-a-very-long-name a=b"
    text = f"to free it: `{long}`, or else: {delete_volume_claims('shop', 'db')}. That is all."

    assert wrap_message(text, 40, "Do: ", "    ") == [
        "Do: to free it:",
        f"      {long}",
        "    or else (this destroys the data of",
        "    db):",
        "      kubectl delete pvc -n shop db",
        "    That is all.",
    ]


def test_failures_are_sorted_first_and_identical_notes_are_merged() -> None:
    notes = [UserMessage.of("has no limits", subject=name) for name in ("auth", "chat", "auth")]

    shown = sort_and_merge_messages([*notes, UserMessage("no token", level="fail")])

    assert [line for message in shown for line in message.lines(80)] == [
        "fail: no token",
        "note: auth, chat: has no limits",
    ]
