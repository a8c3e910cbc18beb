"""The command line behind `make aws-trial`, `make aws-trial-remove` and `make aws-terminate`.

A trial creates a small cluster in the user's AWS account, tests Joinery on it, and removes it. That costs money, so
nothing is created until the account has been checked and the user has agreed to the price.
"""

import re
import secrets
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

import click

from agent import __version__
from agent.aws.errors import AwsError
from agent.aws.session import AwsSession
from agent.aws_trial.account_checks import IDLE_USD_PER_HOUR, estimate_trial
from agent.aws_trial.credentials import ask_for_mfa_once, require_lasting_keys
from agent.aws_trial.errors import TrialError, describe
from agent.aws_trial.runner import TrialRun
from agent.aws_trial.state_file import CLONE, TrialState, load_trial, removal_command, save_trial
from agent.aws_trial.terminate_command import terminate_abandoned
from agent.aws_trial.terraform import find_terraform

DEFAULT_KUBERNETES_VERSION: Final = "1.35.3"
"""The default version of the trial's cluster. It must be the same as in the minimal Terraform example.

tests/aws_trial/test_account_checks.py compares the two.
"""
_TRIAL_LIFETIME: Final = timedelta(minutes=110)
"""How long until the instances shut themselves down, in case the trial is never removed.

The user is promised two hours. A node that is launched just before the deadline needs some minutes to learn of it.
"""
_DEFAULT_WHEEL: Final = CLONE / f"dist/joinery_agent-{__version__}-py3-none-any.whl"
_DIRECTORY: Final = click.Path(file_okay=False, resolve_path=True, path_type=Path)


@contextmanager
def _without_tracebacks() -> Iterator[None]:
    """Turn an expected error into a one-line message and a failing exit status."""
    try:
        yield
    except (TrialError, AwsError, OSError) as error:
        raise click.ClickException(describe(error)) from error


def _open_session(region: str) -> closing[AwsSession]:
    """Return an AWS session for a ``with`` block. Asks for an MFA code first if the profile needs one."""
    if not re.fullmatch(r"[a-z]{2,}(-[a-z]+)+-[0-9]+", region):
        raise TrialError(f"{region!r} is not an AWS region such as us-east-1")
    ask_for_mfa_once(region)
    return closing(AwsSession(region))


@click.group()
def main() -> None:
    """Try Joinery on AWS, or remove what is left of a cluster."""


@main.command("trial")
@click.argument("region")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@click.option("--kubernetes", default=DEFAULT_KUBERNETES_VERSION, show_default=True, help="The Kubernetes version.")
@click.option(
    "--wheel", type=click.Path(exists=True, dir_okay=False, path_type=Path), default=_DEFAULT_WHEEL, help="Joinery."
)
@click.option("--into", type=_DIRECTORY, default=CLONE / "aws-trials", help="Where to create the trial's directory.")
def run_trial(region: str, yes: bool, kubernetes: str, wheel: Path, into: Path) -> None:
    """Create a small cluster, test Joinery on it, and remove it."""
    with _without_tracebacks(), _open_session(region) as session:
        find_terraform()  # raises if it is not installed
        require_lasting_keys()
        estimate = estimate_trial(session)
        name = f"trial-{secrets.token_hex(6)}"  # must match the pattern of TrialState.name
        directory = into / name

        click.echo(
            f"{estimate.text}\n\n"
            "The trial removes all of it, also after a failure or Ctrl-C. If this computer sleeps or your login\n"
            "expires, the instances shut themselves down within two hours. Their disks and the NAT gateway\n"
            f"then cost ${24 * IDLE_USD_PER_HOUR:.2f} a day until you run:\n\n  {removal_command(directory)}\n"
        )
        if not yes and not click.confirm("Begin?"):
            sys.exit("Nothing was created.")
        require_lasting_keys()  # again, because the user may have taken long to answer

        trial = TrialState(
            name=name,
            account=estimate.account,
            region=region,
            zone=estimate.zone,
            instance_type=estimate.instance_type,
            kubernetes_version=kubernetes,
            wheel=wheel.name,
            deadline=datetime.now(UTC).replace(microsecond=0) + _TRIAL_LIFETIME,
        )
        # The state is saved before anything is created, so that a trial that is killed can still be removed.
        directory.mkdir(mode=0o700, parents=True)
        save_trial(directory, trial)
        sys.exit(TrialRun(directory, trial).run(session, wheel))


@main.command("remove")
@click.argument("folder", type=_DIRECTORY)
def remove_trial(folder: Path) -> None:
    """Remove what is left of the trial in this folder."""
    with _without_tracebacks():
        trial = load_trial(folder)
        ask_for_mfa_once(trial.region)
        sys.exit(TrialRun(folder, trial).remove())


@main.command("terminate")
@click.argument("region")
@click.argument("cluster")
def terminate_nodes(region: str, cluster: str) -> None:
    """Terminate Joinery's instances of a cluster whose control plane is gone."""
    with _without_tracebacks(), _open_session(region) as session:
        terminate_abandoned(session, cluster)


if __name__ == "__main__":
    main()
