"""Saves the input of a decision that hit a bug, so that the bug can be reproduced.

When a part of the decision raises an exception, the other parts continue, and the plan lists the error in its
``internal_errors``. A decision is a pure function of its snapshot (the state of the cluster and AWS). So the snapshot
is saved to a file, and `joinery plan --snapshot FILE` raises the same error on any computer.
"""

import hashlib
from pathlib import Path
from typing import Final

import msgspec
import structlog

from agent.model.inputs.snapshot import Snapshot
from agent.model.messages.quoting import shell_quote
from agent.model.names import NAMESPACE
from agent.model.plan import InternalError, Notice, Plan
from agent.model.reasons import Reason
from agent.report.plans import snapshot_file
from agent.symlink_safe_open import is_owned_by_other_user

log = structlog.get_logger(__name__)

MAX_FILES: Final = 5
"""How many of the newest files are kept. The snapshot of a large cluster takes several megabytes."""


class CrashRecorder:
    """Logs each bug that a decision hits, and saves its snapshot. A bug that persists is handled only once."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._saved_paths: dict[str, str] = {}
        """For each bug of the last plan, by file name: the path of its snapshot, or "" if it could not be written."""

    def annotate(self, snapshot: Snapshot, plan: Plan) -> Plan:
        """Log each new bug of the plan, and save the snapshot that reproduces it.

        Returns a copy of the plan in which each bug has the path of its snapshot, and a notice for the user.
        """
        bugs_by_file_name = {_file_name(bug): bug for bug in plan.internal_errors}
        # Forget the bugs that have stopped, so that they are logged again if they return.
        self._saved_paths = {name: path for name, path in self._saved_paths.items() if name in bugs_by_file_name}
        for name, bug in bugs_by_file_name.items():
            if name not in self._saved_paths:
                path = self._save_snapshot(name, _replayable(snapshot, bug))
                self._saved_paths[name] = path
                log.error("decision.fault", part=bug.part, error=bug.message, at=bug.trace, file=path)

        bugs = tuple(
            msgspec.structs.replace(bug, file=self._saved_paths[_file_name(bug)]) for bug in plan.internal_errors
        )
        bug_notices = [_bug_notice(bug) for bug in bugs]
        return msgspec.structs.replace(plan, internal_errors=bugs, notices=(*plan.notices, *bug_notices))

    def _save_snapshot(self, file_name: str, snapshot: Snapshot) -> str:
        """Save the snapshot, delete all but the newest files, and return the new file's path.

        If that fails, as on a full disk, logs a warning and returns "".
        """
        try:
            if is_owned_by_other_user(self._directory.parent):  # its owner could replace our directory with a symlink
                raise PermissionError(f"{self._directory.parent} belongs to another user")
            self._directory.mkdir(mode=0o700, exist_ok=True)

            path = self._directory / file_name
            path.write_bytes(snapshot_file.encode(snapshot))

            oldest_first = sorted(self._directory.glob("*.json"), key=lambda file: file.stat().st_mtime)
            for old_file in oldest_first[:-MAX_FILES]:
                old_file.unlink()
        except OSError as error:
            log.warning("fault.not_kept", error=str(error))
            return ""
        return str(path)


def _replayable(snapshot: Snapshot, bug: InternalError) -> Snapshot:
    """Return the snapshot whose decision hits the bug, even if that came from the subprocess's consolidation search."""
    search_result = snapshot.search_result
    if search_result is not None and bug not in search_result.internal_errors:
        return snapshot  # the bug may depend on this result, which a new search would replace
    return msgspec.structs.replace(snapshot, consolidate=True, search_result=None)


def _file_name(bug: InternalError) -> str:
    """Return a file name that is always the same for the same bug."""
    identity = f"{bug.part}/{bug.trace}/{bug.pods}"
    digest = hashlib.sha256(identity.encode()).hexdigest()
    return f"{digest[:12]}.json"


def _bug_notice(bug: InternalError) -> Notice:
    """Return the notice that reports a bug, with the command that reproduces it if a snapshot was saved."""
    replay_hint = f"; to reproduce it: `joinery plan --snapshot {shell_quote(bug.file)}`" if bug.file else ""
    message = (
        f"a bug in Joinery made the planning step for {bug.part} fail in the last cycle; the other steps "
        f"continue to run; please report the bug with this detail: {bug.message}{replay_hint}"
    )
    return Notice("Namespace", NAMESPACE, Reason("PlanFault", message), namespace=NAMESPACE)
