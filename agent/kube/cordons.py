"""Builds the patch that cordons or uncordons a Node, for both the daemon and the CLI.

The cordon is written together with Joinery's annotations, labels and taints, which record who cordoned the Node and
why. One patch changes them all, so that they cannot disagree after a crash.
"""

from typing import Any

from agent import wire
from agent.model.actions import CordonNode


def cordon_patch(action: CordonNode) -> dict[str, Any]:
    """Return the merge patch for the action's Node. It fails with a conflict if the Node changed after it was read."""
    metadata = {"resourceVersion": action.node.resource_version, "annotations": action.annotations}
    if action.labels:
        metadata["labels"] = action.labels

    # In a merge patch, None removes the field.
    spec: dict[str, object] = {"unschedulable": action.is_cordoned or None}
    if action.taints is not None:
        spec["taints"] = wire.taints(action.taints)
    return {"metadata": metadata, "spec": spec}
