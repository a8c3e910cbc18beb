"""Removes all that a trial has created, and then asks AWS what is left."""

import time
from collections.abc import Callable
from functools import partial
from typing import Final

from agent.aws.errors import AwsError, Gone, NoCredentials
from agent.aws.session import AwsSession
from agent.aws_trial.account_checks import identify
from agent.aws_trial.errors import TrialError, describe
from agent.aws_trial.instances import list_instances, terminate_all
from agent.aws_trial.leftover_resources import KINDS, ResourceKind, delete_resource, list_resources
from agent.aws_trial.progress_report import TrialReport
from agent.aws_trial.state_file import TrialState
from agent.aws_trial.terraform import Terraform
from agent.model import names

PAUSES_SECONDS: Final = (5, 30, 90)
"""The waits between attempts. AWS lists a deleted resource for a while, and a NAT gateway takes a minute to go."""


class TrialTeardown:
    """The removal of one trial. It can be repeated at any time."""

    def __init__(self, session: AwsSession, trial: TrialState, terraform: Terraform, report: TrialReport) -> None:
        self._session = session
        self._trial = trial
        self._terraform = terraform
        self._report = report

    def run(self, pauses_seconds: tuple[int, ...] = PAUSES_SECONDS) -> str:
        """Remove everything, and return the result. Raises ``TrialError`` unless AWS confirms that nothing is left."""
        try:
            left = self._remove_once()
            for seconds in pauses_seconds:
                if not left:
                    break
                self._report.progress(f"trying again in {seconds} s; left: {', '.join(left)}")
                time.sleep(seconds)
                left = self._remove_once()
        except NoCredentials as error:
            raise TrialError(f"what is left is not known, because {describe(error)}") from error
        if left:
            raise TrialError(f"left: {', '.join(left)}")
        self._terraform.delete_files()
        return "AWS lists nothing of this trial any more"

    def _remove_once(self) -> list[str]:
        """Try each part of the removal, and return a description of each thing that is left or not known."""
        try:
            account, _ = identify(self._session)
        except NoCredentials:
            raise
        except AwsError as error:
            return [f"possibly everything ({describe(error)})"]
        if account != self._trial.account:
            # Another account has nothing of the trial, which would look like success.
            raise TrialError("these credentials belong to another account than the trial; nothing was removed")
        # Instances go first: they cost most, and Terraform cannot delete a subnet that Joinery's nodes use.
        self._report.progress("terminating the trial's instances")
        find = partial(list_instances, self._session, {names.TAG_CLUSTER: self._trial.name})
        self._attempt(partial(terminate_all, self._session, find, self._report.waiting_for))
        self._attempt(partial(self._terraform.destroy, self._session))
        for kind in KINDS:
            self._attempt(partial(self._delete_all, kind))
        self._report.progress("asking AWS what is left")
        left = _describe_left("instance", lambda: [one.id for one in find()])
        for kind in KINDS:
            left += _describe_left(kind.name, partial(list_resources, self._session, kind, self._trial.name))
        return left

    def _attempt(self, action: Callable[[], None]) -> None:
        """Run a part of the removal. A failure is reported, and stops the other parts only if the login has expired."""
        try:
            action()
        except NoCredentials:
            raise
        except Gone:
            return
        except (AwsError, TrialError, OSError) as error:
            self._report.progress(describe(error))

    def _delete_all(self, kind: ResourceKind) -> None:
        for resource in list_resources(self._session, kind, self._trial.name):
            self._report.progress(f"deleting {kind.name} {resource}")
            self._attempt(partial(delete_resource, self._session, kind, resource))


def _describe_left(kind: str, list_ids: Callable[[], list[str]]) -> list[str]:
    """Describe each resource of a list. A list that cannot be read counts as one that has something."""
    try:
        return [f"{kind} {resource}" for resource in list_ids()]
    except AwsError as error:
        return [f"any {kind}, which could not be listed ({error.code})"]
