"""The result of a step, and its way from the control plane to the user as a line of the EC2 console."""

from typing import Final, Literal

import msgspec

STEPS: Final = (
    *("nodes", "try", "check", "token", "scale up", "attested", "same token", "scale down", "poweroff"),
    *("bake", "baked node"),
)
"""The steps that the control plane runs, in their order. Each shows on AWS what a simulation can only assume:

* nodes, try, check: the fixed nodes are ready, and `joinery try` and `joinery check` pass.
* token: the token is rotated, so that the later nodes join with the new one.
* scale up: a pending pod gets a node from the plain image, and in how many seconds.
* attested: that node has proved through STS which instance it is.
* same token: a repeated CreateFleet request buys no second instance.
* scale down: the empty node is terminated.
* poweroff: `poweroff` on a node stops its instance, and does not terminate it.
* bake: the daemon bakes an image, and a test node from it is ready sooner than one from the plain image.
* baked node: a pending pod gets a node from that image, and in how many seconds.
"""
RESULT_MARK: Final = "result="


class StepResult(msgspec.Struct, frozen=True):
    """How a step has ended."""

    step: str
    outcome: Literal["ok", "fail", "not run"]
    seconds: int | None = None
    message: str = ""

    def __str__(self) -> str:
        took = "" if self.seconds is None else f"{self.seconds} s"
        return f"{self.outcome:<8}{self.step:<11}{took:>6}  {self.message}".rstrip()


def encode_result(result: StepResult) -> str:
    """Return the result as one line."""
    return RESULT_MARK + msgspec.json.encode(result).decode()


def decode_result(line: str) -> StepResult | None:
    """Return the result in a line, or None if the line is damaged, as by a kernel message in its middle."""
    try:
        return msgspec.json.decode(line.removeprefix(RESULT_MARK), type=StepResult)
    except msgspec.DecodeError:
        return None
