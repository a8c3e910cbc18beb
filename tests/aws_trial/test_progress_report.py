"""How the instances' console output gets into a trial's report."""

import pytest

from agent.aws_trial.ec2_console_reader import ConsoleReader
from agent.aws_trial.errors import TrialError
from agent.aws_trial.progress_report import TrialReport, redact
from agent.aws_trial.step_results import StepResult, encode_result
from agent.model import names
from tests.sim.aws.server import CLUSTER


@pytest.mark.parametrize(
    ("text", "kept"),
    [
        ("--token abcdef.0123456789abcdef", "--token [token]"),
        ("GET https://b.example/w.whl?X-Amz-Credential=A&X-Amz-Signature=1 failed", "GET [signed URL] failed"),
        ("arn:aws:iam::111122223333:role/node", "arn:aws:iam::[account]:role/node"),
        ("arn:aws:sts::111122223333:assumed-role/Admin/kim@example.com is denied", "[caller] is denied"),
        ("\x1b[1m111122223333.dkr.ecr", "[account].dkr.ecr"),
        ("i-0a123456789012bcd of trial-123456789012", "i-0a123456789012bcd of trial-123456789012"),
    ],
)
def test_secrets_are_redacted_and_ids_are_kept(text, kept):
    assert redact(text) == kept


def test_step_result_is_recorded_once_and_only_from_complete_line(world, tmp_path):
    instance, report = world.launch(**{names.TAG_ROLE: "control-plane"}), TrialReport(tmp_path)
    consoles, result = ConsoleReader(world.session, CLUSTER, report), StepResult("try", "ok", 3, "it works")
    line = f"[  81.5] cloud-init[912]: joinery: {encode_result(result)}\r\n"
    damaged = f"{line[:60]}[  81.6] cni0: port 1 entered forwarding state\r\n{line[60:]}"

    for text, expected in ((line[:40], {}), (damaged, {}), (damaged + 2 * line, {"try": result})):
        world.server.ask("/_instances", {"do": "console", "id": instance, "text": text})
        consoles.read()
        assert consoles.results == expected
    assert len(report.path.read_text().splitlines()) == 1


def test_stopped_control_plane_aborts_the_wait(world, tmp_path):
    world.server.ask("/_delays", {"pending": 0})
    instance = world.launch(**{names.TAG_ROLE: "control-plane"})
    consoles = ConsoleReader(world.session, CLUSTER, TrialReport(tmp_path))
    consoles.read()
    world.server.ask("/_instances", {"do": "stop", "id": instance})

    with pytest.raises(TrialError, match="the control plane is no longer running"):
        consoles.read()


def test_instance_missing_from_one_listing_does_not_abort_the_wait(world, tmp_path):
    world.server.ask("/_delays", {"pending": 0})
    instance = world.launch(**{names.TAG_ROLE: "base"})
    consoles = ConsoleReader(world.session, CLUSTER, TrialReport(tmp_path))
    consoles.read()
    for cluster in ("hidden", CLUSTER):
        tags = [{"Key": names.TAG_CLUSTER, "Value": cluster}]
        world.session.client("ec2").create_tags(Resources=[instance], Tags=tags)
        world.server.ask("/_instances", {"do": "console", "id": instance, "text": "joinery: phase=joined\n"})
        consoles.read()
        assert consoles.has_shown("worker", "phase=joined") == (cluster == CLUSTER)


def test_console_read_error_does_not_affect_other_consoles_and_is_retried(world, tmp_path):
    for role in ("control-plane", "base"):
        instance = world.launch(role, **{names.TAG_ROLE: role})
        world.server.ask("/_instances", {"do": "console", "id": instance, "text": "joinery: phase=begin\n"})
    world.server.fault("GetConsoleOutput", code="IncorrectInstanceState", times=2)
    consoles = ConsoleReader(world.session, CLUSTER, TrialReport(tmp_path))

    for expected in (1, 2):
        consoles.read()
        assert sum(consoles.has_shown(machine, "phase=begin") for machine in ("control plane", "worker")) == expected
