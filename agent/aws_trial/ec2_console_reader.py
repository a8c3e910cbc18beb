"""Follows the progress of a trial (a test cluster in the user's account) on the EC2 consoles of its instances.

The user's computer has no connection to the cluster. So Joinery's boot scripts and ``control_plane_steps`` print lines
that begin with ``joinery: `` to the serial console, and this module polls them with GetConsoleOutput. Such a line is a
boot phase (``phase=joined``), the result of a test step (``result={...}``), or any other output.
"""

import re
from collections import Counter
from typing import Final

from agent.aws.ec2 import Ec2
from agent.aws.errors import Invalid, Retryable, Throttled
from agent.aws.session import AwsSession
from agent.aws_trial.errors import TrialError, describe
from agent.aws_trial.instances import TrialInstance, list_instances
from agent.aws_trial.progress_report import TrialReport
from agent.aws_trial.step_results import RESULT_PREFIX, StepResult, decode_result
from agent.model import names

_JOINERY_LINE: Final = re.compile(r"joinery: ([^\r\n]*)[\r\n]")
"""Not anchored, because cloud-init adds a prefix. A line without its end is still being written, so it is skipped."""
_FIXED_INSTANCE_NAMES: Final = {"control-plane": "control plane", "base": "worker"}
"""The display names of the two fixed instances, which Terraform launches, by the value of their role tag.

An ``instance_name`` in this module is a ``_display_name``. ``runner`` passes "control plane" to ``has_shown``.
"""
_ATTACHED_LINES: Final = 60
"""How many lines of each console are added to the report of a failed trial."""


class ConsoleReader:
    """Prints each new line of Joinery's scripts once, and collects the results of the steps."""

    def __init__(self, session: AwsSession, cluster: str, report: TrialReport) -> None:
        self.results: dict[str, StepResult] = {}
        """The results that have arrived so far, by step."""
        self._session = session
        self._cluster = cluster
        self._report = report
        self._console_texts: dict[str, str] = {}
        """The latest console output by instance name. It is kept after the instance is terminated."""
        self._handled_counts: Counter[tuple[str, str]] = Counter()
        """How many occurrences of a line have been handled, by instance name and line."""

    def has_shown(self, instance_name: str, line: str) -> bool:
        """Return whether an instance, such as "control plane", has printed exactly this line after ``joinery: ``."""
        return (instance_name, line) in self._handled_counts

    def read(self) -> None:
        """Read all consoles once. Transient errors are left for the next call.

        Raises ``TrialError`` if a fixed instance has failed, and ``AwsError`` for an error that will not pass.
        """
        ec2 = Ec2(self._session, self._cluster, cluster_uid="")  # reading a console needs no UID
        try:
            instances = list_instances(self._session, {names.TAG_CLUSTER: self._cluster})
        except (Retryable, Throttled) as error:
            self._report.waiting_for(f"EC2: {describe(error)}")
            return

        for instance in instances:
            try:
                if text := ec2.console_output(instance.id):
                    self._handle_console(_display_name(instance), text)
            except (Invalid, Retryable, Throttled) as error:
                self._report.waiting_for(f"the console of the {_display_name(instance)}: {describe(error)}")
        self._check_fixed_instances(instances)

    def attach_to_report(self) -> None:
        """Add the end of each console to the report, including the lines of the kernel and of cloud-init."""
        for instance_name, text in self._console_texts.items():
            # The text is cut after the line that reports a failure, because the shutdown then fills the console.
            before_failure, failure_marker, after_marker = text.partition("joinery: phase=failed")
            rest_of_line = after_marker.partition("\n")[0]
            lines = (before_failure + failure_marker + rest_of_line).splitlines()
            heading = f"\nConsole of the {instance_name}:"
            self._report.attach("\n".join([heading, *lines[-_ATTACHED_LINES:], ""]))

    def _check_fixed_instances(self, instances: list[TrialInstance]) -> None:
        """Raise ``TrialError`` if the boot script of a fixed instance has failed, or the instance has shut down."""
        for instance_name, line in sorted(self._handled_counts):
            if instance_name in _FIXED_INSTANCE_NAMES.values() and line.startswith("phase=failed"):
                raise TrialError(f"the script of the {instance_name} has failed: {line.removeprefix('phase=failed ')}")

        # EC2's lists can be stale, so an instance that is missing, or is pending again, does not count as shut down.
        for instance in instances:
            is_fixed = names.TAG_ROLE in instance.tags
            if is_fixed and instance.state not in {"pending", "running"}:
                raise TrialError(f"the {_display_name(instance)} is no longer running")

    def _handle_console(self, instance_name: str, text: str) -> None:
        """Handle those of Joinery's lines in a console's whole output that are new since the last call."""
        self._console_texts[instance_name] = text
        # New lines are found by counting, because positions change: EC2 keeps only the last 64 KB.
        occurrences: Counter[str] = Counter()
        for line in _JOINERY_LINE.findall(text):
            occurrences[line] += 1
            if occurrences[line] > self._handled_counts[instance_name, line]:
                self._handled_counts[instance_name, line] += 1
                self._handle_line(instance_name, line)

    def _handle_line(self, instance_name: str, line: str) -> None:
        if not line.startswith(RESULT_PREFIX):
            self._report.progress(f"{instance_name}: {line}")
            return
        # The control plane prints each result twice, in case one copy is damaged.
        result = decode_result(line)
        if result is not None and result.step not in self.results:
            self.results[result.step] = result
            self._report.progress(str(result))


def _display_name(instance: TrialInstance) -> str:
    """Return "control plane", "worker", or a name such as "node i-0abc" for an instance that Joinery has launched."""
    role = instance.tags.get(names.TAG_ROLE, "")
    if role in _FIXED_INSTANCE_NAMES:
        return _FIXED_INSTANCE_NAMES[role]
    if names.TAG_BAKE in instance.tags:  # it builds an AMI
        return f"builder {instance.id}"
    return f"node {instance.id}"
