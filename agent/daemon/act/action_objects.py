"""Identifies the object that an action changes, for the executor's locks, back-offs, log lines and Events.

An action that no ``case`` below names is taken to change its NodeClaim. So a new type of action without a ``claim``
needs a case in both ``object_key_of`` and ``event_object_of``.
"""

from typing import NamedTuple

from msgspec.structs import astuple

from agent.core import state_in_configmap
from agent.core.lifecycle.image_bakes import builder_capacity
from agent.model import actions as a
from agent.model import names
from agent.model.actions import Action

POD_ACTIONS = (a.EvictPod, a.DeletePod, a.HandOverPod, a.ReturnPod)
"""The types of actions that change a pod."""
REVIEW_KEY_PREFIX = "certificate/"
"""The start of the object key of every certificate review."""


class EventObject(NamedTuple):
    """The Kubernetes object to which an Event is attached."""

    kind: str
    name: str


def object_key_of(action: Action) -> str:
    """Return the key of the object that an action changes. Two actions with the same key never run at once.

    Decisions see these keys in ``Snapshot.busy``. They look there for the plain name of a NodeClaim or node, an
    instance's ID, a pod's UID, and the constants from ``agent.core``, so those keys must keep their form. A key such
    as ``nodeclaim/NAME/status`` does not make the NodeClaim busy, so its action can run beside the NodeClaim's others.
    """
    match action:
        case a.Launch() | a.AdoptMachine():
            return action.draft.name
        case a.EvictPod():
            return action.pod.uid
        case a.DeletePod():
            # Not the eviction's key: the back-off of an eviction that a PodDisruptionBudget has denied must not delay
            # the deletion at the drain's deadline.
            return f"delete/{action.pod.uid}"
        case a.HandOverPod() | a.ReturnPod():
            return f"hand-over/{action.pod.uid}"
        case a.SetTargetGroups():
            return f"nodeclaim/{action.claim.name}/target-groups"
        case a.KeepDisks() | a.ReleaseDisks():
            return f"nodeclaim/{action.claim.name}/disks"
        case a.SetMemoryFull() | a.SetMoveTaint():
            return f"node/{action.node.name}/soft-taints"
        case a.TerminateMachine(claim=None):
            return action.instance
        case a.DeleteNode() | a.CordonNode(claim=None) | a.RelabelNode(claim=None):
            return action.node.name
        case a.ReviewCertificate():
            # The requester chooses this name, so the prefix keeps it from colliding with another object's key.
            return f"{REVIEW_KEY_PREFIX}{action.common_name}"
        case a.WritePoolStatus() | a.SetProtectedMode():
            return f"nodepool/{action.pool.name}"
        case a.WriteOverlayStatus():
            return f"nodeoverlay/{action.overlay.name}"
        case a.WriteClassStatus():
            return f"ec2nodeclass/{action.node_class.name}"
        case a.UnblockPoolDeletion():
            # Not the NodeClaim's key: if this write keeps failing, its back-off must not delay the drain.
            return f"nodeclaim/{action.claim.name}/owner"
        case a.WriteClaimStatus():
            return f"nodeclaim/{action.claim.name}/status"
        case a.WriteBufferStatus():
            return f"capacitybuffer/{action.buffer.namespace}/{action.buffer.name}"
        case a.WriteRequestStatus():
            return f"provisioningrequest/{action.request.namespace}/{action.request.name}"
        case a.OpenNodes():
            return f"provisioningrequest/{action.request}/nodes"
        case a.LaunchBuilder():
            return builder_capacity.BUILDER_BUSY_PREFIX + action.name
        case a.BakingAction():  # must follow its subclass ``LaunchBuilder``
            return f"{type(action).__name__}/{action.name}"
        case a.DeleteTemplate():
            return action.template_id
        case a.WriteHolds():
            return state_in_configmap.STORED_STATE_BUSY_NAME
        case _:
            assert action.claim is not None
            return action.claim.name


def backoff_key(action: Action) -> str:
    """Return the key under which a failed action backs off, which is usually its object's key."""
    if isinstance(action, a.RegisterNode):
        # A failing registration must not delay the node's termination.
        return f"{action.claim.name}/registration"
    if isinstance(action, a.ReviewCertificate):
        # One bad request must not delay other requests for the same node name.
        return f"certificatesigningrequest/{action.request.name}"
    if isinstance(action, a.Launch):
        if names.TESTED_IMAGE in action.draft.annotations:
            # This node only tests a new AMI, so its failure must not delay the launches for pods.
            return f"test-nodes/{action.draft.pool}"
        # By NodePool, because the next attempt creates a NodeClaim with a different name.
        return f"launches/{action.draft.pool}"
    return object_key_of(action)


def display_name(action: Action) -> str:
    """Return the name of an action's object for the log, such as ``namespace/name`` instead of a pod's UID."""
    if isinstance(action, POD_ACTIONS):
        return f"{action.pod.namespace}/{action.pod.name}"
    if isinstance(action, a.ReviewCertificate):
        return action.common_name or action.request.name
    return object_key_of(action)


def uid_of(action: Action, name: str) -> str:
    """Return the UID of the action's object with this name, or "". `kubectl describe` finds Events by that UID."""
    if isinstance(action, a.Launch):
        return action.draft.pool_uid
    for value in astuple(action):
        if isinstance(value, a.ObjectRef) and value.name == name:
            return value.uid
    return ""


def event_object_of(action: Action) -> EventObject | None:
    """Return the object that gets an Event if the action fails, or None if its failures get no Event."""
    match action:
        case a.Launch():
            return EventObject("NodePool", action.draft.pool)
        case a.WritePoolStatus() | a.SetProtectedMode():
            return EventObject("NodePool", action.pool.name)
        case a.WriteOverlayStatus():
            return EventObject("NodeOverlay", action.overlay.name)
        case a.WriteClassStatus():
            return EventObject("EC2NodeClass", action.node_class.name)
        case a.TerminateMachine(claim=None) | a.AdoptMachine() | a.DeleteTemplate() | a.ReviewCertificate():
            return None
        case a.WriteHolds() | a.WriteBufferStatus() | a.WriteClaimStatus() | a.StampClaim() | a.BakingAction():
            return None
        case a.WriteRequestStatus() | a.OpenNodes():
            return None
        case a.EvictPod() | a.DeletePod() | a.HandOverPod() | a.ReturnPod():
            return EventObject("Node", action.node)
        case a.SetMemoryFull() | a.SetMoveTaint():
            return EventObject("Node", action.node.name)
        case a.DeleteNode() | a.CordonNode(claim=None) | a.RelabelNode(claim=None):
            return EventObject("Node", action.node.name)
        case _:
            return EventObject("NodeClaim", action.claim.name) if action.claim is not None else None
