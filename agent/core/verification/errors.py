"""The exception that the checks in this package raise."""

from collections.abc import Iterable

from agent.model.names import PodKey

REPLAN_ADVICE = "; Joinery will plan again, so report a bug only if this repeats"
"""The end of the message about a discarded plan."""


class PlanInvalid(AssertionError):  # noqa: N818 - it is the plan that is invalid
    """Raised when a plan fails a check, such as when it puts a pod on a node that is too small.

    The plan's decisions about ``pods`` must not be carried out. If ``pods`` is empty, none of its decisions may be.
    """

    def __init__(self, message: str, pods: Iterable[PodKey] = ()) -> None:
        super().__init__(message)
        self.pods = tuple(pods)
