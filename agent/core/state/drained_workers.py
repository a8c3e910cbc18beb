"""Reads from a Node's label and annotations whether and when `joinery replace` has drained it.

``draining.fixed_workers`` writes them. The label tells the user that the node's instance may be terminated.
"""

from datetime import datetime
from typing import Final

from agent.core.state.disruption_times import parse_time_annotation
from agent.model import names
from agent.model.kubernetes import Node

DRAIN_ANNOTATIONS: Final = (names.DRAINED_AT, names.DRAINED_INSTANCE)
"""The annotations that `joinery replace --undo` removes together with the label."""


def is_drained_fixed_worker(node: Node) -> bool:
    """Return whether `joinery replace` has drained the node, so that its instance may be terminated."""
    return node.meta.labels.get(names.REPLACE_LABEL) == names.REPLACE_DRAINED and node.unschedulable


def is_uncordoned_after_drain(node: Node) -> bool:
    """Return whether the node accepts pods again, although `joinery replace` has reported it as safe to terminate.

    This remains true until `joinery replace --undo`, or a new drain.
    """
    state = node.meta.labels.get(names.REPLACE_LABEL)
    was_drained = state == names.REPLACE_DRAINED or (state is None and names.DRAINED_AT in node.meta.annotations)
    return was_drained and not node.unschedulable


def drain_completion_time(node: Node) -> datetime | None:
    """Return when the node's drain was complete, or None if that is not known."""
    # Joinery 0.8 and earlier recorded only the time of the cordon.
    times = (parse_time_annotation(node.meta, annotation) for annotation in (names.CORDONED_AT, names.DRAINED_AT))
    return max(filter(None, times), default=None)


def instance_of_unready_drained_node(node: Node) -> str | None:
    """Return the recorded instance ID of a drained node that is not Ready, or None for any other node."""
    # A Ready node runs somewhere, whatever has become of the recorded instance: a cloned disk may report another's ID.
    if not is_drained_fixed_worker(node) or node.ready == "True":
        return None
    return node.meta.annotations.get(names.DRAINED_INSTANCE)
