"""The exception that the checks raise."""

from collections.abc import Iterable

from agent.model.names import PodKey


class PlanInvalid(AssertionError):  # noqa: N818 - it is the plan that is invalid
    """Raised when a plan fails its check.

    The plan's decisions about ``pods`` must not be carried out. If ``pods`` is empty, that holds for all decisions.
    """

    def __init__(self, message: str, pods: Iterable[PodKey] = ()) -> None:
        super().__init__(message)
        self.pods = tuple(pods)
