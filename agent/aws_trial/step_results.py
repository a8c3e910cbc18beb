"""The test steps of the trial on AWS, and the format in which their results reach the user.

The steps run on the control plane of the trial's cluster, to which the user's computer has no connection. So each
result is printed to the EC2 console as one line, and is decoded again on the user's side::

    result={"step":"try","outcome":"ok","seconds":95,"message":"..."}
"""

from typing import Final, Literal

import msgspec

STEPS: Final = (
    "nodes",  # the control plane and the worker that Terraform has launched are ready
    "try",  # `joinery try` passes
    "check",  # `joinery check` passes
    "token",  # the bootstrap token is rotated, so that the later nodes join with the new one
    "scale up",  # a pending pod gets a node from the base image; this is timed
    "attested",  # that node has proved through STS which instance it is
    "same token",  # a CreateFleet request with the same client token launches no second instance
    "scale down",  # the empty node is terminated
    "poweroff",  # `poweroff` on a node stops its instance, and does not terminate it
    "bake",  # the daemon bakes (prebuilds) an AMI, whose test node is ready sooner than one from the base image
    "baked node",  # a pending pod gets a node from that AMI; this is timed
)
"""The steps in the order in which they run. Each verifies on AWS what a simulation can only assume.

``ControlPlaneSteps.run`` must have a method for every name. tests/real/first_day/test_trial.py runs them all.
"""
RESULT_PREFIX: Final = "result="


class StepResult(msgspec.Struct, frozen=True):
    step: str
    outcome: Literal["ok", "fail", "not run"]
    seconds: int | None = None
    """How long the step took, or None if it did not run or was not timed."""
    message: str = ""
    """What the step has verified, or why it failed or did not run."""

    def __str__(self) -> str:
        """Return the result as a row of the summary table."""
        duration = "" if self.seconds is None else f"{self.seconds} s"
        return f"{self.outcome:<8}{self.step:<11}{duration:>6}  {self.message}".rstrip()


def encode_result(result: StepResult) -> str:
    """Return the result as one line."""
    return RESULT_PREFIX + msgspec.json.encode(result).decode()


def decode_result(line: str) -> StepResult | None:
    """Return the result in a line, or None if the line is damaged, as by a kernel message in its middle."""
    try:
        return msgspec.json.decode(line.removeprefix(RESULT_PREFIX), type=StepResult)
    except msgspec.DecodeError:
        return None
