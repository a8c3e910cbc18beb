"""Summarizes a machine's console output in one sentence about how far its join has got."""

import re
from typing import Final

import msgspec

from agent.model.user_messages import printable, wrapped

REDACTED: Final = "[token]"
_TOKEN = re.compile(r"\b[a-z0-9]{6}\.[a-z0-9]{16}\b")
_PHASE = re.compile(r"joinery: phase=(\S+)(?: at=(\S*) status=(\d+) reason=(.*))?")
_WAITING = re.compile(r"joinery: (waiting for .*|no .* within .*|kubeadm join failed and is tried again)")
_NO_TOKEN = re.compile(r"ssm:GetParameter|AccessDenied|ParameterNotFound|holds no bootstrap token|Parameter Store")
"""Finds the answers of Parameter Store in a machine's message."""
_ESCAPE = re.compile(r"\x1b(?:\[[0-9;?]*[A-Za-z]|M)")
"""Finds the codes with which systemd colours its lines and moves the cursor."""
_SHUTDOWN_BEGINS = re.compile(r"Stopped target (?:multi-user|Multi-User)")
_SHUTDOWN_ENDS = re.compile(r"systemd-shutdown\[|reboot: (?:Power down|System halted)|Reached target .*Power[ -]Off")
_UNIT_STATUS = re.compile(r"\[(?:  OK  |[ *]{6})\] | +(?:Stopping|Starting|Unmounting|Deactivating) |.*systemd\[1\]: ")
LINES: Final = 40
"""How many lines are shown, from the last one back."""

PHASES: Final = {
    "begin": "its script has started",
    "facts": "it is reading the join facts from Parameter Store",
    "identity": "it is asking the metadata service for its identity",
    "reset": "an earlier join is being undone",
    "system": "swap, kernel modules and sysctls are being set",
    "ecr": "the credential provider for ECR is being downloaded",
    "source": "the package source of Kubernetes is being set up",
    "packages": "containerd, kubelet and kubeadm are being installed",
    "containerd": "containerd is being configured",
    "images": "container images are being pulled",
    "trim": "the image's boot is being shortened",
    "clean": "its identity and logs are being removed",
    "baked": "it is prepared, and powers off",
    "certificate": "it reads the bootstrap token, asks for its certificate with it, and waits for Joinery's approval",
    "token": "it is reading the bootstrap token from Parameter Store",
    "user-script": "the script of the EC2NodeClass is running",
    "join": "kubeadm join is running; it may be waiting for its certificate to be approved",
    "joined": "it has joined; if the node is not Ready, look at the pod network and the kubelet",
}
"""What a machine does in each phase."""


class JoinProgress(msgspec.Struct, frozen=True):
    """How far a machine's join has got, according to its output."""

    sentence: str
    phase: str = ""
    """The last phase that the boot script reported; empty if it has reported none."""
    failed: bool = False
    lines: tuple[str, ...] = ()
    """The last lines before the failure or the shutdown, if there is one, with bootstrap tokens masked."""
    predicate: str = ""
    """The sentence without its subject, if the script has reported a phase."""
    shut_down: bool = False
    """Whether the output shows the machine's shutdown."""

    def excerpt(self, width: int | None, most: int = LINES) -> list[str]:
        """Return the last ``most`` of the lines, indented, and wrapped to ``width`` unless that is None."""
        return [part for line in self.lines[-most:] for part in wrapped(line, width, "  ", "      ")]


def read(output: str) -> JoinProgress:
    """Return a machine's join progress from its output: the last phase, whether it failed, and the last lines."""
    plain = redacted(_ESCAPE.sub("", redacted(output)))  # a colour code may hide a token's edge, or be that edge
    lines = [text for line in plain.splitlines() if (text := printable(line).rstrip())]
    if not lines:
        return JoinProgress("it has not printed anything yet; EC2 shows console output only a few minutes after boot")
    lines, shut_down = _without_shutdown(lines)
    last_lines = tuple(lines[-LINES:])
    phases = [(number, match) for number, line in enumerate(lines) if (match := _PHASE.search(line))]
    if not phases:
        state = "has shut down before it ran" if shut_down else "is still booting"
        sentence = f"Joinery's script has not printed anything; the machine {state}, or its userData is not Joinery's"
        return JoinProgress(sentence, lines=last_lines, shut_down=shut_down)
    number, match = phases[-1]
    failed = match[1] == "failed"
    if failed:
        last_lines = tuple(lines[: number + 1][-LINES:])
    phase = match[2] if failed else match[1]
    messages = [found[1] for line in lines[0 if failed else number :] if (found := _WAITING.search(line))]
    if phase == "certificate" and messages and _NO_TOKEN.search(messages[-1]):
        # The script reads the token in this phase too, and asks for nothing without it.
        said = messages[-1].partition(": ")[2]
        does = f"cannot read the bootstrap token from Parameter Store, so it has asked for nothing: {said}"
        return JoinProgress(f"it {does}", "token", failed, last_lines, does, shut_down)
    if failed:
        does = f"failed in phase {phase} ({PHASES.get(phase, '')}): {match[4] or 'no reason was given'}"
    elif shut_down and phase not in {"joined", "baked"}:
        does = f"shut down in phase {phase} ({PHASES.get(phase, '')}) without giving a reason"
    else:
        does = f"is in phase {phase}: {PHASES.get(phase, 'a phase of a later version')}"
    if messages:
        does += f"; its last message: {messages[-1]}"
    return JoinProgress(f"it {does}", phase, failed, last_lines, does, shut_down)


def _without_shutdown(lines: list[str]) -> tuple[list[str], bool]:
    """Return the lines without systemd's report of a shutdown, and whether there was one.

    Only a shutdown after the last boot and the last phase counts. Other programs' lines amid the report are kept,
    because a script's last words may reach the console late.
    """
    marks = (number for number, line in enumerate(lines, 1) if _PHASE.search(line) or "Linux version" in line)
    start = max(marks, default=0)
    later = lines[start:]
    end = next((number for number, line in enumerate(later) if _SHUTDOWN_ENDS.search(line)), None)
    if end is None and not any(_SHUTDOWN_BEGINS.search(line) for line in later):
        return lines, False
    return lines[:start] + [line for line in later[:end] if not _UNIT_STATUS.match(line)], True


def redacted(text: str) -> str:
    """Return the text with everything that looks like a bootstrap token masked."""
    return _TOKEN.sub(REDACTED, text)
