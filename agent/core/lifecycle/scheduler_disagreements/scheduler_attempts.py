"""Tells whether kube-scheduler has tried a pending pod again since a node for it became schedulable.

An attempt shows only in the message of the pod's PodScheduled condition, such as "0/3 nodes are available: ...". So
the *outdated message*, which kube-scheduler wrote before it knew the node, is remembered (``outdated_message_of``) and
compared with the pod's message in later cycles (``has_scheduler_retried``).
"""

import re
from datetime import datetime, timedelta
from typing import Final

from agent.core.state.cluster import ClusterState
from agent.model.inputs.observations import UnboundPlacement
from agent.model.kubernetes import Pod

_RETRY_INTERVAL: Final = timedelta(minutes=6)
"""kube-scheduler tries a pending pod again within this time, even if nothing has changed."""
_NO_OUTDATED_MESSAGE: Final = ""
"""kube-scheduler already knew the node when it wrote the pod's message, so no further attempt is awaited."""
_MESSAGE_WITH_NODE_COUNT: Final = re.compile(r"0/[0-9]+ nodes |no nodes available")
_MAX_QUOTED_LENGTH: Final = 600
"""How many characters of kube-scheduler's message are quoted. It lists a reason for every kind of node."""


def outdated_message_of(
    cluster: ClusterState, pod: Pod, previous: UnboundPlacement | None, schedulable_since: datetime
) -> str:
    """Return the outdated message of a pod whose node has been schedulable since that time.

    ``previous`` is what the last cycle remembered about the pod, or None if it remembered nothing.
    """
    is_newer_than_node = pod.meta.created_at is not None and pod.meta.created_at > schedulable_since
    if is_newer_than_node:
        return _NO_OUTDATED_MESSAGE
    if previous is not None:
        return previous.scheduler_message
    # After a restart there is no earlier message to compare with. So go by the number of nodes in the current one.
    has_had_time_to_retry = cluster.snapshot.now - schedulable_since >= _RETRY_INTERVAL
    if has_had_time_to_retry and _counts_exactly(pod.unschedulable_message, len(cluster.snapshot.nodes)):
        return _NO_OUTDATED_MESSAGE
    return pod.unschedulable_message


def has_scheduler_retried(pod: Pod, outdated_message: str, waited: timedelta) -> bool:
    """Return whether kube-scheduler has tried the pod again: its message has changed, or a retry is overdue."""
    if outdated_message == _NO_OUTDATED_MESSAGE:
        return True
    if pod.unschedulable_message != outdated_message:
        return True
    # A retry can also give the same message, so time counts too. But a new node would have changed a message that
    # counts nodes. If such a message is unchanged, kube-scheduler is probably down.
    return waited >= _RETRY_INTERVAL and not _counts_nodes(pod.unschedulable_message)


def _counts_nodes(message: str) -> bool:
    return _MESSAGE_WITH_NODE_COUNT.match(message) is not None


def _counts_exactly(message: str, node_count: int) -> bool:
    return message.startswith(f"0/{node_count} nodes ")


def quoted_message(pod: Pod) -> str:
    """Return kube-scheduler's last message for the pod, shortened so that another message can quote it."""
    return pod.unschedulable_message[:_MAX_QUOTED_LENGTH].rstrip(". ")
