"""Makes the scheduler keep other pods off the nodes that are booked for a ProvisioningRequest.

A node that is launched for a request of the class best-effort-atomic-scale-up (``ATOMIC``) is *booked*: it stays
cordoned until the real pods come (``booked_nodes``). A cordon is used because every DaemonSet tolerates it. With a
taint, a node might lack its device plugin, and never be ready.

The ``gang_name`` of a request's pods is the request's key. *Placeholders* stand for those that have not come yet.
"""

import msgspec
from msgspec.structs import replace

from agent.core.provisioning.provisioning_requests.active import ActiveRequest, active_requests
from agent.core.scheduling.gangs import gang_name
from agent.core.scheduling.input_and_result import SchedulingInput
from agent.core.scheduling.pod_classification import pods_launched_for
from agent.core.scheduling.taints import UNSCHEDULABLE, booking_taint
from agent.core.state.cluster import ClusterState
from agent.core.state.state_nodes import StateNode
from agent.model import names
from agent.model.kubernetes import NodeClaim, Pod, Toleration
from agent.model.provisioning_requests import ATOMIC


def booked_for(claim: NodeClaim | None) -> str:
    """Return ``namespace/name`` of the request that the NodeClaim is booked for, or "" if it is not booked."""
    return claim.meta.annotations.get(names.BOOKED_FOR, "") if claim is not None else ""


def with_bookings(cluster: ClusterState, inputs: SchedulingInput) -> SchedulingInput:
    """Return the scheduler's input, changed so that a node booked for a request takes only that request's pods.

    For planning, the node's cordon is replaced by a taint that only these pods tolerate. If the request has ended, the
    node takes any pod.
    """
    if not cluster.snapshot.provisioning_requests and not any(map(booked_for, cluster.snapshot.claims)):
        return inputs
    atomic_requests = {
        active.request.key: active for active in active_requests(cluster) if active.request.provisioning_class == ATOMIC
    }

    nodes = list(inputs.nodes)
    for index, state_node in enumerate(inputs.nodes):
        if request_key := booked_for(state_node.claim):
            nodes[index] = _booked_node_for_planning(state_node, atomic_requests.get(request_key))
    pods = tuple(
        _with_booking_toleration(pod) if pod.node_name is None and gang_name(pod) in atomic_requests else pod
        for pod in inputs.pods
    )
    return replace(inputs, nodes=tuple(nodes), pods=pods)


def _with_booking_toleration(pod: Pod) -> Pod:
    taint = booking_taint(gang_name(pod))
    toleration = Toleration(taint.key, "Equal", taint.value, taint.effect)
    return replace(pod, tolerations=(*pod.tolerations, toleration))


def _booked_node_for_planning(state_node: StateNode, active: ActiveRequest | None) -> StateNode:
    """Return a copy of a booked node that is uncordoned, and tainted for its request unless ``active`` is None.

    In its NodeClaim's annotation, each placeholder is replaced by the pending real pod that has taken its place.
    """
    node = state_node.node
    claim = state_node.claim
    booking_taints = (booking_taint(active.request.key),) if active is not None else ()
    if node is not None:
        other_taints = [taint for taint in node.taints if taint.key != UNSCHEDULABLE.key]
        node = replace(node, unschedulable=False, taints=(*other_taints, *booking_taints))

    if claim is not None and active is not None:
        pod_keys = [active.pending[key].key if key in active.pending else key for key in pods_launched_for(claim)]
        annotations = claim.meta.annotations | {names.LAUNCHED_FOR_PODS: msgspec.json.encode(pod_keys).decode()}
        meta = replace(claim.meta, annotations=annotations)
        claim = replace(claim, meta=meta, taints=(*claim.taints, *booking_taints))
    return StateNode(node, claim)
