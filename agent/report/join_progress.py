"""Summarizes an instance's console output in one message about how far its join has progressed.

When an instance does not become a node, its EC2 console output is often the only evidence. Joinery's userData script
prints a line there as it enters each phase, and another if it fails:

    joinery: phase=packages
    joinery: phase=failed at=packages status=100 reason=...

``parse_console_output`` finds the last of these lines. Bootstrap tokens are masked, because the result is logged and
shown to users.
"""

import re
from typing import Final

import msgspec

from agent.model.messages.instructions import wrap_message
from agent.model.messages.quoting import printable

REDACTED: Final = "[token]"
_BOOTSTRAP_TOKEN = re.compile(r"\b[a-z0-9]{6}\.[a-z0-9]{16}\b")
_PHASE_LINE = re.compile(r"joinery: phase=(\S+)(?: at=(\S*) status=(\d+) reason=(.*))?")
"""The groups are the phase and, if that is "failed", the phase that failed, the exit status and the reason."""
_WAIT_MESSAGE = re.compile(r"joinery: (waiting for .*|no .* within .*|kubeadm join failed and is tried again)")
"""This and ``_TOKEN_ERROR`` depend on the wording of the scripts in userdata_templates/."""
_TOKEN_ERROR = re.compile(r"ssm:GetParameter|AccessDenied|ParameterNotFound|holds no bootstrap token|Parameter Store")
"""Matches a wait message which shows that the bootstrap token cannot be read from Parameter Store."""
_ESCAPE_CODE = re.compile(r"\x1b(?:\[[0-9;?]*[A-Za-z]|M)")
"""Matches the terminal codes with which systemd colors its lines and moves the cursor."""
_SHUTDOWN_BEGINS = re.compile(r"Stopped target (?:multi-user|Multi-User)")
_SHUTDOWN_ENDS = re.compile(r"systemd-shutdown\[|reboot: (?:Power down|System halted)|Reached target .*Power[ -]Off")
_UNIT_STATUS = re.compile(r"\[(?:  OK  |[ *]{6})\] | +(?:Stopping|Starting|Unmounting|Deactivating) |.*systemd\[1\]: ")
"""Matches systemd's own lines about its units, such as ``[  OK  ] Stopped ...``."""
MAX_CONSOLE_LINES: Final = 40
"""The most lines of console output that are kept for display."""

PHASE_DESCRIPTIONS: Final = {
    "begin": "Joinery's script has started",
    "facts": "it is reading the join configuration from Parameter Store",
    "identity": "it is reading its identity from the EC2 instance metadata service",
    "reset": "an earlier join is being undone",
    "system": "swap, kernel modules and sysctls are being set",
    "ecr": "the credential provider for ECR is being downloaded",
    "source": "the Kubernetes package repository is being set up",
    "packages": "containerd, kubelet and kubeadm are being installed",
    "containerd": "containerd is being configured",
    "images": "container images are being pulled",
    "trim": "the image is being tuned to boot faster",
    "clean": "its identity and logs are being removed",
    "baked": "it is prepared, and is powering off",
    "certificate": (
        "it is using the bootstrap token to request a kubelet client certificate, which Joinery has to approve"
    ),
    "token": "it is reading the bootstrap token from Parameter Store",
    "user-script": "the script in spec.userData of the EC2NodeClass is running",
    "join": "kubeadm join is running; it may be waiting for its certificate to be approved",
    "joined": "it has joined; if the node is not Ready, check the pod network and the kubelet",
}
"""What the instance is doing in each phase. The keys are the names in ``phase NAME`` in userdata_templates/."""


class JoinProgress(msgspec.Struct, frozen=True):
    """How far an instance's join has progressed, according to its console output."""

    sentence: str
    """The summary for users, such as "it is in phase images: container images are being pulled"."""
    phase: str = ""
    """The last phase that the script reported, or the one in which it failed; empty if it has reported none."""
    failed: bool = False
    lines: tuple[str, ...] = ()
    """The last lines before the failure or the shutdown, if there is one, with bootstrap tokens masked."""
    predicate: str = ""
    """The summary without its leading "it", for callers that name the instance. Empty if no phase was reported."""
    shut_down: bool = False
    """Whether the output shows that the instance shut down."""

    def excerpt(self, width: int | None, max_lines: int = MAX_CONSOLE_LINES) -> list[str]:
        """Return the last ``max_lines`` lines, indented, and wrapped to ``width`` unless that is None."""
        wrapped_lines: list[str] = []
        for line in self.lines[-max_lines:]:
            wrapped_lines += wrap_message(line, width, "  ", "      ")
        return wrapped_lines


def parse_console_output(output: str) -> JoinProgress:
    """Return the join progress that the console output shows: the last phase, any failure, and the last lines."""
    lines = _clean_lines(output)
    if not lines:
        return JoinProgress(
            "it has not printed anything yet, or EC2 does not show the output yet; console output can take a few "
            "minutes to appear after boot"
        )
    lines, shut_down = _without_shutdown(lines)

    for index in reversed(range(len(lines))):
        if phase_match := _PHASE_LINE.search(lines[index]):
            return _progress_at_phase(lines, index, phase_match, shut_down=shut_down)

    state = "shut down before the script ran" if shut_down else "is still booting"
    summary = (
        f"Joinery's script has not printed anything to the console; either the instance {state}, or its userData does "
        "not contain that script"
    )
    return JoinProgress(summary, lines=tuple(lines[-MAX_CONSOLE_LINES:]), shut_down=shut_down)


def _clean_lines(output: str) -> list[str]:
    """Return the non-empty lines of the output, without terminal codes and bootstrap tokens."""
    # Tokens are masked twice. A color code may hide the word boundary next to a token, or be the only such boundary.
    plain_text = redact_bootstrap_tokens(_ESCAPE_CODE.sub("", redact_bootstrap_tokens(output)))
    lines = (printable(line).rstrip() for line in plain_text.splitlines())
    return [line for line in lines if line]


def _progress_at_phase(
    lines: list[str], phase_index: int, phase_match: re.Match[str], *, shut_down: bool
) -> JoinProgress:
    """Return the progress, given the index and the match of the last line that reports a phase."""
    phase, failed_phase, _exit_status, failure_reason = phase_match.groups()
    failed = phase == "failed"
    if failed:
        phase = failed_phase
        last_lines = tuple(lines[: phase_index + 1][-MAX_CONSOLE_LINES:])
        wait_message = _last_wait_message(lines)  # the wait that has failed comes before the line of the failure
    else:
        last_lines = tuple(lines[-MAX_CONSOLE_LINES:])
        wait_message = _last_wait_message(lines[phase_index:])  # the waits of earlier phases are over

    if phase == "certificate" and _TOKEN_ERROR.search(wait_message):
        # The script reads the token in this phase too, and cannot request a certificate without it.
        _, _, error = wait_message.partition(": ")
        status = f"cannot read the bootstrap token from Parameter Store, so it has not requested a certificate: {error}"
        return JoinProgress(
            f"it {status}", phase="token", failed=failed, lines=last_lines, predicate=status, shut_down=shut_down
        )

    if failed:
        status = (
            f"failed in phase {phase} ({PHASE_DESCRIPTIONS.get(phase, '')}): {failure_reason or 'no reason was given'}"
        )
    elif shut_down and phase not in {"joined", "baked"}:  # in these two phases, the script has finished
        status = f"shut down in phase {phase} ({PHASE_DESCRIPTIONS.get(phase, '')}) without giving a reason"
    else:
        status = f"is in phase {phase}: {PHASE_DESCRIPTIONS.get(phase, 'a phase of a later version')}"
    if wait_message:
        status += f"; its last message: {wait_message}"
    return JoinProgress(
        f"it {status}", phase=phase, failed=failed, lines=last_lines, predicate=status, shut_down=shut_down
    )


def _last_wait_message(lines: list[str]) -> str:
    """Return the script's last message about what it is waiting for or retrying, or "" if there is none."""
    for line in reversed(lines):
        if match := _WAIT_MESSAGE.search(line):
            return match[1]
    return ""


def _without_shutdown(lines: list[str]) -> tuple[list[str], bool]:
    """Return the lines without systemd's report of a shutdown, and whether there was a shutdown.

    Only a shutdown after the last boot and the last phase counts. Other programs' lines within the report are kept,
    because a script's last output may reach the console late.
    """
    tail_start = 0
    for index, line in enumerate(lines):
        is_boot_line = "Linux version" in line
        if is_boot_line or _PHASE_LINE.search(line):
            tail_start = index + 1
    tail = lines[tail_start:]

    shutdown_end = next((index for index, line in enumerate(tail) if _SHUTDOWN_ENDS.search(line)), None)
    if shutdown_end is None and not any(_SHUTDOWN_BEGINS.search(line) for line in tail):
        return lines, False
    other_output = [line for line in tail[:shutdown_end] if not _UNIT_STATUS.match(line)]
    return lines[:tail_start] + other_output, True


def redact_bootstrap_tokens(text: str) -> str:
    """Return the text with everything that looks like a bootstrap token masked."""
    return _BOOTSTRAP_TOKEN.sub(REDACTED, text)
