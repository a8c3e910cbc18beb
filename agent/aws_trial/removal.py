"""Removes everything that a trial (a test cluster in the user's account) has created, and verifies that it is gone.

Anything that is left costs the user money, and any single call may fail. So each attempt terminates the instances,
runs `terraform destroy`, deletes whatever AWS still lists for the cluster, and continues past errors. The removal
succeeds only if AWS then lists nothing. Otherwise it is attempted again.
"""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Final

from agent.aws.errors import AwsError, Gone, NoCredentials
from agent.aws.session import AwsSession
from agent.aws_trial.account_checks import get_caller_identity
from agent.aws_trial.errors import TrialError, describe
from agent.aws_trial.instances import TrialInstance, list_instances, terminate_all
from agent.aws_trial.leftover_resources import KINDS_IN_DELETION_ORDER, ResourceKind, delete_resource, list_resources
from agent.aws_trial.progress_report import TrialReport
from agent.aws_trial.state_file import TrialState
from agent.aws_trial.terraform import Terraform
from agent.model import names

_RETRY_PAUSES_SECONDS: Final = (5, 30, 90)
"""The waits between attempts. AWS lists a deleted resource for a while, and deleting a NAT gateway takes a minute."""


class TrialTeardown:
    """The removal of one trial. It can be repeated at any time."""

    def __init__(self, session: AwsSession, trial: TrialState, terraform: Terraform, report: TrialReport) -> None:
        self._session = session
        self._trial = trial
        self._terraform = terraform
        self._report = report

    def run(self, pauses_seconds: tuple[int, ...] = _RETRY_PAUSES_SECONDS) -> str:
        """Remove everything, and return a message. Raises ``TrialError`` unless AWS confirms that nothing is left."""
        try:
            leftovers = self._remove_once()
            for seconds in pauses_seconds:
                if not leftovers:
                    break
                self._report.progress(f"trying again in {seconds} s; still to delete: {', '.join(leftovers)}")
                time.sleep(seconds)
                leftovers = self._remove_once()
        except NoCredentials as error:
            raise TrialError(f"cannot check which resources remain, because {describe(error)}") from error
        if leftovers:
            raise TrialError(
                f"these AWS resources of the trial may still exist and cost money: {', '.join(leftovers)}; "
                "fix the cause, such as a missing IAM permission, and run the removal again"
            )

        # Only now, because another attempt would need Terraform's state.
        self._terraform.delete_files()
        return "AWS lists no remaining resources of this trial"

    def _remove_once(self) -> list[str]:
        """Try each part of the removal, and return a description of each thing that is, or may be, left."""
        try:
            account, _ = get_caller_identity(self._session)
        except NoCredentials:
            raise  # retrying cannot help
        except AwsError as error:
            return [f"possibly everything ({describe(error)})"]
        if account != self._trial.account:
            # Another account has nothing of the trial, which would look like success.
            raise TrialError(
                f"your credentials belong to a different account ({account}) than the trial ({self._trial.account}); "
                "nothing was removed. Switch to the trial's AWS account and try again"
            )

        # Instances come first: they cost most, and Terraform cannot delete a subnet that Joinery's nodes use.
        self._report.progress("terminating the trial's instances")
        with self._continuing_after_errors():
            terminate_all(self._session, self._list_instances, self._report.waiting_for)
        with self._continuing_after_errors():
            self._terraform.destroy(self._session)
        for kind in KINDS_IN_DELETION_ORDER:
            with self._continuing_after_errors():
                self._delete_all(kind)
        return self._find_leftovers()

    def _list_instances(self) -> list[TrialInstance]:
        return list_instances(self._session, {names.TAG_CLUSTER: self._trial.name})

    def _delete_all(self, kind: ResourceKind) -> None:
        for resource_id in list_resources(self._session, kind, self._trial.name):
            self._report.progress(f"deleting {kind.name} {resource_id}")
            with self._continuing_after_errors():
                delete_resource(self._session, kind, resource_id)

    def _find_leftovers(self) -> list[str]:
        self._report.progress("checking for remaining resources")
        leftovers = _describe_leftovers("instance", lambda: [instance.id for instance in self._list_instances()])
        for kind in KINDS_IN_DELETION_ORDER:
            list_ids = partial(list_resources, self._session, kind, self._trial.name)
            leftovers += _describe_leftovers(kind.name, list_ids)
        return leftovers

    @contextmanager
    def _continuing_after_errors(self) -> Iterator[None]:
        """Report an error in the block, and continue after it. ``_find_leftovers`` later shows whether it mattered."""
        try:
            yield
        except NoCredentials:
            raise  # every further call would fail too
        except Gone:
            pass  # the resource is already deleted
        except (AwsError, TrialError, OSError) as error:
            self._report.progress(describe(error))


def _describe_leftovers(kind_name: str, list_ids: Callable[[], list[str]]) -> list[str]:
    """Describe each listed resource. A failed listing counts as a leftover, because it proves nothing."""
    try:
        return [f"{kind_name} {resource_id}" for resource_id in list_ids()]
    except AwsError as error:
        return [f"every {kind_name} (the AWS request to list them failed with {error.code})"]
