"""A saved snapshot replays to the same plan, and omits token IDs and other tools' annotations."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner
from hypothesis import given, settings
from hypothesis import strategies as st

from agent.cli import root
from agent.core.decide import decide
from agent.model.inputs.snapshot import Snapshot
from agent.report.plans.snapshot_file import UnreadableSnapshot, decode, encode
from tests.build import claim, conditions, machine, meta, node, pod, pool, snapshot
from tests.report.example_plans import T0, examples, planned

WORKERS = examples("worker-scalable.yaml", "five-scan-workers.yaml")
INSTANCE = machine(1)


def rich() -> Snapshot:
    ours = claim(instance=INSTANCE, conditions=conditions("Launched", "Registered", "Initialized"))
    return snapshot(
        pods=(pod(), pod("there", node=INSTANCE.id)), claims=(ours,), instances=(INSTANCE,), nodes=(node(INSTANCE),)
    )


def test_a_saved_snapshot_gives_the_same_decision() -> None:
    assert decode(encode(rich())) == rich()
    assert decide(decode(encode(rich()))) == decide(rich())


@settings(max_examples=40)
@given(
    st.dictionaries(st.sampled_from(("a/b", "kubectl.kubernetes.io/last-applied-configuration", "token")), st.text())
)
def test_foreign_annotations_are_omitted_and_joinerys_are_saved(foreign: dict[str, str]) -> None:
    ours = {"joinery.sh/time-zone": "UTC", "karpenter.sh/do-not-disrupt": "true", "compute.karpenter.k8s.aws/x": "y"}
    kept = decode(encode(snapshot(pools=(pool(meta=meta("workers", annotations=foreign | ours)),)))).pools[0]
    assert kept.meta.annotations == ours


def test_requests_and_ids_of_tokens_are_left_out() -> None:
    assert decode(encode(snapshot(token_ids=("abcdef",)))).token_ids == ()


@pytest.mark.parametrize(
    ("raw", "words"),
    [
        (b"", "not in a format that this version of Joinery reads"),
        (b"\xff", "not in a format that this version of Joinery reads"),
        (b"{}", "not in a format that this version of Joinery reads"),
        (encode(snapshot()).replace(b"v1alpha1", b"v2"), "apiVersion joinery.sh/v2, but .* only kind Snapshot"),
    ],
)
def test_file_that_is_not_a_snapshot_is_rejected(raw: bytes, words: str) -> None:
    with pytest.raises(UnreadableSnapshot, match=words):
        decode(raw)


def test_a_plan_is_saved_and_replayed_to_the_same_bytes(tmp_path: Path) -> None:
    file = str(tmp_path / "snapshot.json")
    first = CliRunner().invoke(root, ["plan", *WORKERS, "-o", "json", "--now", T0, "--save", file])
    again = CliRunner().invoke(root, ["plan", "--snapshot", file, "-o", "json"])
    assert (first.exit_code, again.exit_code) == (0, 0)
    assert again.stdout == first.stdout
    assert json.loads(again.stdout) == planned(WORKERS, "--now", T0)
    told = CliRunner().invoke(root, ["explain", "pod/scan-worker-0", "--snapshot", file]).stdout
    assert told.startswith("pod default/scan-worker-0: gets a new node")


@pytest.mark.parametrize(
    ("arguments", "code", "words"),
    [
        (["--snapshot", "none"], 1, "none: cannot be read: no such file or directory"),
        (["--snapshot", str(Path(__file__))], 1, "not in a format that this version of Joinery reads"),
        (["--snapshot", "x", *WORKERS, "--set", "maxNodes=1"], 2, "omit -f, --set"),
        ([*WORKERS, "--save", "/none/x"], 1, "/none/x: cannot be written: no such file or directory"),
    ],
)
def test_failure_to_replay_or_save_is_reported_in_one_message(arguments: list[str], code: int, words: str) -> None:
    done = CliRunner().invoke(root, ["plan", *arguments])
    assert (done.exit_code, done.stdout) == (code, "")
    assert words in done.stderr
