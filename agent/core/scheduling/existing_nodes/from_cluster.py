"""Builds an ``ExistingNode`` for each Node, each NodeClaim without a Node, and each earlier launch of the same cycle.

Each is described as it will be once it has started, with capacity reserved for the DaemonSet pods that are to come.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import datetime

import msgspec

from agent.core.scheduling.daemonsets import daemonset_tolerates
from agent.core.scheduling.existing_nodes.node import ExistingNode, NodeStage
from agent.core.scheduling.existing_nodes.possible_labels import predict_labels, some_offering_meets
from agent.core.scheduling.input_and_result import SchedulingInput
from agent.core.scheduling.node_affinity import required_node_alternatives
from agent.core.scheduling.pod_classification import pods_launched_for
from agent.core.scheduling.requirements import Requirements, normalized_labels
from agent.core.scheduling.taints import (
    READY_TIMEOUT,
    REJOIN_TIMEOUT,
    UNSCHEDULABLE,
    booking_taint,
    lasting_taints,
    without_starting_cordon,
)
from agent.model import names
from agent.model.actions import Launch
from agent.model.ec2 import InstanceType
from agent.model.kubernetes import Node, NodeClaim, Pod, Taint
from agent.model.resources import ZERO, Resources

_DaemonSetPod = tuple[Pod, tuple[Requirements, ...]]
"""An example pod of a DaemonSet, and its alternative node requirements, of which a node must meet one."""


def existing_nodes(
    inputs: SchedulingInput, pods_by_node: Mapping[str, Sequence[Pod]], example_pods: Iterable[Pod]
) -> tuple[ExistingNode, ...]:
    """Return all current and future nodes, in the order in which pods should fill them.

    Nodes that are being removed are included, because their pods count for topology rules until they are gone. Nodes
    named in ``inputs.removed_nodes`` are left out.

    Args:
        inputs: The Nodes, NodeClaims and earlier launches.
        pods_by_node: The pods that use capacity on each node.
        example_pods: One pod for each DaemonSet.
    """
    daemonsets = tuple((pod, required_node_alternatives(pod)) for pod in example_pods)
    nodes = []
    for state_node in inputs.nodes:
        if inputs.removed_nodes and not inputs.removed_nodes.isdisjoint(state_node.names):
            continue
        claim = state_node.claim
        takes_no_pods = state_node.is_being_removed or (claim is not None and claim.is_test_node)
        if state_node.node is not None:
            pods = pods_by_node.get(state_node.node.name, ())
            nodes.append(_from_node(state_node.node, claim, pods, daemonsets, inputs.now, takes_no_pods=takes_no_pods))
        elif claim is not None and not is_overdue_to_rejoin(claim, inputs.now):
            instance_types = inputs.instance_types.get(claim.node_class, ())
            allocatable = claim.expected_allocatable
            nodes.append(_from_claim(claim, allocatable, instance_types, daemonsets, takes_no_pods=takes_no_pods))

    for launch in inputs.decided.launches:
        instance_types = inputs.instance_types.get(launch.draft.node_class, ())
        nodes.append(_from_launch(launch, inputs.now, instance_types, daemonsets))
    return tuple(sorted(nodes, key=_fill_order))


def _fill_order(node: ExistingNode) -> tuple[NodeStage, bool, str]:
    """Return a sort key: initialized nodes, then starting nodes, then future nodes. Booked nodes lead each part."""
    return (node.stage, not node.is_booked, node.name)


def is_overdue_to_rejoin(claim: NodeClaim, now: datetime) -> bool:
    """Return whether the NodeClaim was rebuilt for a running instance whose node is overdue to join again.

    Such an instance will not join without a user's help, so pods must not wait for it.
    """
    return claim.is_adopted_without_node and now - (claim.meta.created_at or now) >= REJOIN_TIMEOUT


def _from_node(
    node: Node,
    claim: NodeClaim | None,
    pods: Sequence[Pod],
    daemonsets: Sequence[_DaemonSetPod],
    now: datetime,
    *,
    takes_no_pods: bool,
) -> ExistingNode:
    """Describe a node that has joined. While it is starting, it is described as it will be once it is initialized."""
    is_starting = claim is not None and not claim.is_true("Initialized")
    if is_starting:
        node = without_starting_cordon(node)
    labels = node.meta.labels
    taints = (*node.taints, UNSCHEDULABLE) if node.unschedulable else node.taints
    allocatable = node.allocatable

    # While the node can still become ready, assume the labels, taints and resources that it will have then.
    if claim is not None and is_starting and not _has_failed_to_start(claim, now):
        if not claim.is_true("Registered"):
            # Joinery has not yet copied the NodeClaim's labels and taints to the node.
            labels = {**labels, **claim.meta.labels}
            taints = (*taints, *claim.taints)
        taints = lasting_taints(taints, claim)
        # Device plugins start late. Until the node reports a resource, the NodeClaim's amount counts.
        allocatable = Resources.of(dict(claim.allocatable.items()) | dict(node.allocatable.items()))

    labels = normalized_labels(labels)
    labels.setdefault(names.HOSTNAME, node.name)
    node_labels = Requirements.from_labels(labels)

    free = allocatable - Resources.total(pod.requests for pod in pods)
    # Reserve capacity for the DaemonSet pods that belong on this node, as far as they are not there yet.
    expected = _daemonset_requests(taints, daemonsets, lambda required: node_labels.incompatible_key(required) is None)
    if expected != ZERO:
        missing = expected - Resources.total(pod.requests for pod in pods if pod.is_daemonset_pod)
        free -= Resources.of({resource: amount for resource, amount in missing.items() if amount > 0})

    return ExistingNode(
        name=node.name,
        stage=NodeStage.STARTING if is_starting else NodeStage.INITIALIZED,
        labels=node_labels,
        taints=taints,
        free=free,
        intended_pods=pods_launched_for(claim),
        takes_no_pods=takes_no_pods,
    )


def _has_failed_to_start(claim: NodeClaim, now: datetime) -> bool:
    """Return whether an uninitialized node registered so long ago that it is no longer expected to become ready."""
    registered_at = claim.changed_at("Registered") if claim.is_true("Registered") else None
    return registered_at is not None and now - registered_at >= READY_TIMEOUT


def _from_claim(
    claim: NodeClaim,
    allocatable: Resources,
    instance_types: Sequence[InstanceType],
    daemonsets: Sequence[_DaemonSetPod],
    *,
    takes_no_pods: bool,
) -> ExistingNode:
    """Describe the node that a NodeClaim will become."""
    claim_requirements = Requirements.of(claim.requirements) & Requirements.from_labels(claim.meta.labels)
    node_labels = predict_labels(claim_requirements, instance_types)

    # Capacity is reserved for a DaemonSet that may run here, whereas ``accepts`` takes only pods that surely can.
    def may_meet(daemonset_requirements: Requirements) -> bool:
        if node_labels.incompatible_key(daemonset_requirements) is not None:
            return False
        return some_offering_meets(daemonset_requirements, claim_requirements, instance_types)

    return ExistingNode(
        name=claim.name,
        stage=NodeStage.FUTURE,
        labels=node_labels,
        taints=claim.taints,
        free=allocatable - _daemonset_requests(claim.taints, daemonsets, may_meet),
        intended_pods=pods_launched_for(claim),
        takes_no_pods=takes_no_pods,
    )


def _from_launch(
    launch: Launch, now: datetime, instance_types: Sequence[InstanceType], daemonsets: Sequence[_DaemonSetPod]
) -> ExistingNode:
    """Describe the node of a planned launch, with the least of each resource among its possible instance types.

    ``instance_types`` must include at least one of the launch's types.
    """
    type_names = frozenset(launch.instance_types)
    allocatables = [instance_type.allocatable for instance_type in instance_types if instance_type.name in type_names]
    # A resource that the first type lacks has a minimum of zero, so it need not be listed.
    guaranteed_amounts = dict(allocatables[0].items())
    for resource in guaranteed_amounts:
        guaranteed_amounts[resource] = min(allocatable.amount(resource) for allocatable in allocatables)

    claim = launch.draft.to_nodeclaim(now)
    node = _from_claim(claim, Resources.of(guaranteed_amounts), instance_types, daemonsets, takes_no_pods=False)
    provisioning_request = launch.draft.annotations.get(names.BOOKED_FOR)
    taints = (*node.taints, booking_taint(provisioning_request)) if provisioning_request else node.taints
    return msgspec.structs.replace(node, launch=launch.id, taints=taints)


def _daemonset_requests(
    taints: tuple[Taint, ...], daemonsets: Iterable[_DaemonSetPod], node_meets: Callable[[Requirements], bool]
) -> Resources:
    """Return the total requests of the DaemonSet pods that will run on a node with these taints.

    ``node_meets`` returns whether the node's labels meet one alternative of a DaemonSet's node requirements.
    """
    return Resources.total(
        pod.requests
        for pod, pod_alternatives in daemonsets
        if any(map(node_meets, pod_alternatives)) and daemonset_tolerates(pod, taints)
    )
