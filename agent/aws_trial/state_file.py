"""Saves and loads the state of a trial, which is a test cluster in the user's AWS account.

The state is written before anything is created, so that a trial that was killed can still be removed later. The same
file is Terraform's variable file, so the fields must match the variable ``trial`` in terraform/trial/main.tf.
"""

import os
import shlex
from datetime import datetime
from pathlib import Path
from typing import Annotated, Final

import msgspec

from agent.aws_trial.errors import TrialError

CLONE: Final = Path(__file__).resolve().parents[2]
"""The root of the repository. A trial runs from a clone, because it needs the Terraform modules and the Makefile."""
STATE_FILE: Final = "trial.tfvars.json"


class TrialState(msgspec.Struct, frozen=True):
    """What identifies one trial, and how its cluster is configured."""

    name: Annotated[str, msgspec.Meta(pattern=r"^trial-[0-9a-f]{12}$")]
    """The cluster's name. The removal deletes whatever is tagged with it, so it must never name another cluster."""
    account: str
    region: str
    zone: str
    instance_type: str
    """The instance type of the control plane and of the nodes that Joinery launches."""
    kubernetes_version: str
    wheel: str
    """The file name of the Python wheel from which the cluster installs Joinery."""
    deadline: datetime
    """When the instances shut themselves down, in case the trial is never removed."""


class _TerraformVariables(msgspec.Struct):
    trial: TrialState


def save_trial(directory: Path, trial: TrialState) -> None:
    (directory / STATE_FILE).write_bytes(msgspec.json.encode(_TerraformVariables(trial)))


def load_trial(directory: Path) -> TrialState:
    """Read the state from the trial's directory. Raises ``TrialError`` if it is missing or invalid."""
    try:
        content = (directory / STATE_FILE).read_bytes()
        return msgspec.json.decode(content, type=_TerraformVariables).trial
    except (OSError, msgspec.DecodeError) as error:
        problem = f"cannot be read ({error.strerror})" if isinstance(error, OSError) else "does not describe a trial"
        raise TrialError(
            f"{directory} is not the directory of a trial (a test cluster from `make aws-trial`), because its file "
            f"{STATE_FILE} {problem}; use the directory that the trial printed in its removal command"
        ) from error


def removal_command(directory: Path) -> str:
    """Return the command that removes a trial. It names the clone and the profile, so it works in a new terminal."""
    arguments = ["make", "-C", str(CLONE), "aws-trial-remove", f"TRIAL={directory}"]
    if profile := os.environ.get("AWS_PROFILE"):
        arguments.append(f"AWS_PROFILE={profile}")
    return shlex.join(arguments)
