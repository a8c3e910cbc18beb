"""Follows a trial on the EC2 consoles of its machines."""

import re
from collections import Counter
from typing import Final

from agent.aws.ec2 import Ec2
from agent.aws.errors import Invalid, Retryable, Throttled
from agent.aws.session import AwsSession
from agent.aws_trial.errors import TrialError, describe
from agent.aws_trial.instances import TrialInstance, list_instances
from agent.aws_trial.progress_report import TrialReport
from agent.aws_trial.step_results import RESULT_MARK, StepResult, decode_result
from agent.model import names

_OUR_LINE: Final = re.compile(r"joinery: ([^\r\n]*)[\r\n]")
"""cloud-init puts its name in front. A line without an end is still being written."""
_ROLES: Final = {"control-plane": "control plane", "base": "worker"}
_ATTACHED_LINES: Final = 60


class ConsoleReader:
    """Shows each new line of Joinery's scripts once, and collects the results of the steps."""

    def __init__(self, session: AwsSession, cluster: str, report: TrialReport) -> None:
        self.results: dict[str, StepResult] = {}
        self._session = session
        self._cluster = cluster
        self._report = report
        self._texts: dict[str, str] = {}
        """The latest console of each machine by its name, which is kept when the machine is gone."""
        self._shown = Counter[tuple[str, str]]()
        """How often each machine has printed each line."""

    def has_shown(self, machine: str, line: str) -> bool:
        """Return whether a machine, such as "control plane", has printed this line."""
        return (machine, line) in self._shown

    def read(self) -> None:
        """Read all consoles once. Raises ``TrialError`` if a fixed machine has failed, and ``AwsError`` if denied."""
        ec2 = Ec2(self._session, self._cluster, "")
        try:
            instances = list_instances(self._session, {names.TAG_CLUSTER: self._cluster})
        except (Retryable, Throttled) as error:
            self._report.waiting_for(f"EC2: {describe(error)}")
            return
        for instance in instances:
            try:
                if text := ec2.console_output(instance.id):
                    self._note_console(_name_of(instance), text)
            except (Invalid, Retryable, Throttled) as error:
                self._report.waiting_for(f"the console of the {_name_of(instance)}: {describe(error)}")
        for machine, line in sorted(self._shown):
            if machine in _ROLES.values() and line.startswith("phase=failed"):
                raise TrialError(f"the script of the {machine} has failed: {line.removeprefix('phase=failed ')}")
        # EC2's lists can be stale, so a machine that is missing or pending again has not ended.
        for instance in instances:
            if names.TAG_ROLE in instance.tags and instance.state not in {"pending", "running"}:
                raise TrialError(f"the {_name_of(instance)} no longer runs")

    def attach_to_report(self) -> None:
        """Add the end of each console, with the lines of the kernel and of cloud-init."""
        for machine, text in self._texts.items():
            # After a failure, the shutdown fills the console.
            before, mark, after = text.partition("joinery: phase=failed")
            lines = (before + mark + after.partition("\n")[0]).splitlines()
            self._report.attach("\n".join([f"\nConsole of the {machine}:", *lines[-_ATTACHED_LINES:], ""]))

    def _note_console(self, machine: str, text: str) -> None:
        self._texts[machine] = text
        # Lines are counted, because their positions change: EC2 keeps only the last 64 KB.
        seen = Counter[str]()
        for line in _OUR_LINE.findall(text):
            seen[line] += 1
            if seen[line] <= self._shown[machine, line]:
                continue
            self._shown[machine, line] += 1
            if not line.startswith(RESULT_MARK):
                self._report.progress(f"{machine}: {line}")
            elif (result := decode_result(line)) and result.step not in self.results:
                self.results[result.step] = result
                self._report.progress(str(result))


def _name_of(instance: TrialInstance) -> str:
    bought = f"{'builder' if names.TAG_BAKE in instance.tags else 'node'} {instance.id}"
    return _ROLES.get(instance.tags.get(names.TAG_ROLE, ""), bought)
