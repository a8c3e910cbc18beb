"""An internal error in a decision is reported with a snapshot file that reproduces it."""

from pathlib import Path

from click.testing import CliRunner

from agent.cli import root
from agent.core.decide import decide
from agent.daemon.crash_snapshots import MAX_FILES, CrashRecorder
from agent.model.inputs.snapshot import Snapshot
from agent.model.plan import ConsolidationResult, InternalError, Plan
from agent.report.plans import snapshot_file
from tests.build import NOW, snapshot
from tests.core.exception_barrier_helpers import contradictory


def told(faults: CrashRecorder, world: Snapshot) -> Plan:
    return faults.annotate(world, decide(world, tolerant=True))


def test_internal_error_notice_names_the_command_that_reproduces_it(tmp_path: Path) -> None:
    plan = told(CrashRecorder(tmp_path / "faults"), contradictory())
    (fault,) = plan.internal_errors
    (notice,) = (n for n in plan.notices if n.reason.code == "PlanFault")
    assert notice.reason.message.endswith(f"`joinery plan --snapshot {fault.file}`")
    again = CliRunner().invoke(root, ["plan", "--snapshot", fault.file])
    assert "do not fit" in again.output


def test_recurring_error_is_saved_once_and_only_the_newest_files_are_retained(tmp_path: Path) -> None:
    faults = CrashRecorder(tmp_path)
    assert told(faults, contradictory()).internal_errors == told(faults, contradictory()).internal_errors
    assert len(list(tmp_path.iterdir())) == 1
    for number in range(MAX_FILES + 3):
        faults.annotate(snapshot(), Plan(NOW, internal_errors=(InternalError(f"part {number}", "broken"),)))
    assert len(list(tmp_path.iterdir())) == MAX_FILES


def test_error_is_still_reported_if_its_snapshot_cannot_be_written() -> None:
    (fault,) = told(CrashRecorder(Path("/dev/null/faults")), contradictory()).internal_errors
    assert fault.file == ""


def test_snapshot_repeats_the_consolidation_search_only_if_the_error_came_from_it(tmp_path: Path) -> None:
    in_search, in_cycle = InternalError("search", "broken"), InternalError("validation", "broken")
    result = ConsolidationResult(internal_errors=(in_search,))
    world = snapshot(consolidate=False, search_result=result)

    plan = CrashRecorder(tmp_path).annotate(world, Plan(NOW, internal_errors=(in_search, in_cycle)))

    saved = [snapshot_file.decode(Path(error.file).read_text()) for error in plan.internal_errors]
    assert [(one.consolidate, one.search_result) for one in saved] == [(True, None), (False, result)]
