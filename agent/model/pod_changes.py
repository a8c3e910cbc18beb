"""Records of what Joinery has done to pods, and of the effect on their workloads.

They let the user find out later why a pod was moved, and whether its workload lost replicas meanwhile.
``agent.report.records`` writes them to the history files, so field names and the values of the constants are a stored
format. A ``workload`` is named by its kind and key, such as ``Deployment shop/cart``.
"""

from datetime import datetime
from typing import Final

import msgspec

from agent.model import names
from agent.model.kubernetes import Node
from agent.model.names import PodKey
from agent.model.reasons import Reason, ReasonCode

# The values of ``PodChange.action``.
EVICTED: Final = "evicted"
DELETED: Final = "deleted"
HANDED_OVER: Final = "handed over"
"""The pod was released from its ReplicaSet, so that it keeps serving until its replacement is ready."""
RETURNED: Final = "returned"
"""A pod that was handed over was given back to its ReplicaSet."""
ENDED: Final = "ended"
"""The pod ended during the drain of its node, but not through this daemon. EC2 or another daemon may have ended it."""


class ChangedPod(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A pod, and when it was evicted or otherwise changed. It is stored as an array, so the field order is fixed."""

    at: datetime
    workload: str
    key: PodKey


class PodChange(msgspec.Struct, frozen=True, gc=False, rename="camel", omit_defaults=True):
    """One action on some pods of a node. The pods share this record, so that a drain stores its reason only once."""

    action: str
    """One of the constants above, such as ``EVICTED``."""
    node: str
    code: ReasonCode
    reason: str
    """The message that belongs to ``code``."""
    node_claim: str = ""
    pods: tuple[ChangedPod, ...] = ()

    def __str__(self) -> str:
        """Return a fragment that follows a pod's name, such as "evicted from node a (Drifted): ..."."""
        preposition = {EVICTED: "from", ENDED: "in the drain of"}.get(self.action, "on")
        return f"{self.action} {preposition} node {self.node} ({self.code}): {self.reason}"

    @property
    def event(self) -> Reason:
        """The reason and the message for the pod's Event.

        The Event's reason is the action in CamelCase, such as ``HandedOver``, or ``Evicted`` as in Karpenter.
        """
        return Reason(self.action.title().replace(" ", ""), str(self))


class ReplicaShortage(msgspec.Struct, frozen=True, gc=False, rename="camel", omit_defaults=True):
    """How many ready replicas a workload lacked, from the first move of one of its pods until all were ready again."""

    at: datetime
    """When the first pod was moved."""
    workload: str
    seconds: int
    """For how long it had fewer ready pods than before, or 0 if it never did."""
    least_ready: int
    """The lowest number of ready pods during that time."""
    ready_before: int
    """The number of ready pods before the move."""
    until: datetime
    """When the workload last lacked ready pods, or one of its pods was last moved."""
    is_ongoing: bool = msgspec.field(default=False, name="lasts")
    """Whether the shortage was not over yet. A later record with the same ``at`` replaces this one."""


class WorkloadWait(msgspec.Struct, frozen=True, gc=False, rename="camel"):
    """Pods of a workload that have waited for a node."""

    at: datetime
    """When the first of them began to wait."""
    workload: str
    count: int
    """How many pods waited."""
    seconds: dict[PodKey, int]
    """The longest waits, by pod."""


def pods_evicted_by_cli(node: Node) -> tuple[ChangedPod, ...]:
    """Return the pods that `joinery replace` evicted from the node while no daemon was running to record them.

    The command lists them in an annotation of the node. If that cannot be decoded, the result is empty.
    """
    annotation = node.meta.annotations.get(names.EVICTED_PODS, "[]")
    try:
        pods = msgspec.json.decode(annotation, type=tuple[ChangedPod, ...])
    except msgspec.DecodeError:
        return ()
    # A time without a time zone cannot be compared with the clock.
    return tuple(pod for pod in pods if pod.at.tzinfo is not None)
