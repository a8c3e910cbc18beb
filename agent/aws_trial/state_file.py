"""The record of a trial, which is saved before anything is created. Terraform and a later removal read it."""

import os
import shlex
from datetime import datetime
from pathlib import Path
from typing import Annotated, Final

import msgspec

from agent.aws_trial.errors import TrialError

CLONE: Final = Path(__file__).resolve().parents[2]
RECORD_FILE: Final = "trial.tfvars.json"


class TrialState(msgspec.Struct, frozen=True):
    """One trial: the variable ``trial`` of terraform/trial."""

    name: Annotated[str, msgspec.Meta(pattern=r"^trial-[0-9a-f]{12}$")]
    """The cluster's name. The removal deletes whatever is tagged with it, so it must never name another cluster."""
    account: str
    region: str
    zone: str
    instance_type: str
    """The type of the control plane and of Joinery's nodes."""
    kubernetes_version: str
    wheel: str
    """The wheel's file name."""
    deadline: datetime
    """When the machines shut down by themselves."""


class _Variables(msgspec.Struct):
    trial: TrialState


def save_trial(folder: Path, trial: TrialState) -> None:
    """Write the record into the trial's folder."""
    (folder / RECORD_FILE).write_bytes(msgspec.json.encode(_Variables(trial)))


def load_trial(folder: Path) -> TrialState:
    """Read the record from the trial's folder. Raises ``TrialError`` if there is no valid one."""
    try:
        return msgspec.json.decode((folder / RECORD_FILE).read_bytes(), type=_Variables).trial
    except (OSError, msgspec.DecodeError) as error:
        raise TrialError(f"{folder} is not the folder of a trial: {error}") from error


def removal_command(folder: Path) -> str:
    """Return the command that removes a trial. It names the clone and the profile, so it works in a new terminal."""
    words = ["make", "-C", str(CLONE), "aws-trial-remove", f"TRIAL={folder}"]
    if profile := os.environ.get("AWS_PROFILE"):
        words.append(f"AWS_PROFILE={profile}")
    return shlex.join(words)
