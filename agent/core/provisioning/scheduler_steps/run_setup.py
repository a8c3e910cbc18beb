"""Sets up a ``SchedulingRun``: groups the pods to place, and indexes the existing nodes, running pods and offerings.

An *offering* is an instance type in one zone with one capacity type, from one NodePool.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence

from agent.core.provisioning.bin_packing.index_cache import OfferingIndexInput, cached_indexes
from agent.core.provisioning.bin_packing.offering_index import BASE_RESOURCES
from agent.core.provisioning.limits import LimitTracker
from agent.core.provisioning.node_templates import group_pools_by_weight, why_unusable
from agent.core.provisioning.pod_assignment.placer import PodPlacer
from agent.core.provisioning.scheduler_steps.known_targets import place_on_known_targets
from agent.core.provisioning.scheduler_steps.selector_matching import match_pods
from agent.core.provisioning.scheduling_run import SchedulingRun
from agent.core.provisioning.topology_domains.spread_filters import FutureNodes
from agent.core.scheduling.daemonsets import build_daemonset_pods
from agent.core.scheduling.equivalent_pods import PodGroup
from agent.core.scheduling.existing_nodes.from_cluster import existing_nodes
from agent.core.scheduling.existing_nodes.node import ExistingNode
from agent.core.scheduling.input_and_result import SchedulingInput
from agent.core.scheduling.topology.tables import Topology
from agent.model.kubernetes import Pod


def start_scheduling(inputs: SchedulingInput, pods: Sequence[Pod]) -> SchedulingRun:
    """Set up a scheduling run for ``pods``. Those that already have a target node are placed there right away."""
    daemons = build_daemonset_pods(inputs.daemonsets, inputs.bound)  # one example pod for each DaemonSet
    running_pods = _running_pods(inputs)
    nodes = existing_nodes(inputs, _by_node_name(running_pods), daemons)
    matched = match_pods(inputs, nodes, pods_to_place=pods, running_pods=running_pods, daemons=daemons)
    offering_indexes = cached_indexes(*_index_inputs(inputs, daemons, matched.groups))

    # Count the running pods: on their nodes for rules by host name, and in the topology for all other rules.
    for running in matched.running_pods:
        node = running.topology_pod.node  # one of ``nodes``, so the topology and the placer see the change
        node.host_state = node.host_state.with_pods(running.host_rule, count=1)
    topology = Topology.of(
        matched.selectors,
        pod_rules=(group.rules for group in matched.groups),
        launchable=FutureNodes(offering_indexes),
        nodes=nodes,  # all of them, because the pods of a node that accepts no more still count
        running_pods=(running.topology_pod for running in matched.running_pods),
    )

    placer = PodPlacer(
        groups=matched.groups,
        topology=topology,
        nodes=[node for node in nodes if _accepts_more_pods(node, inputs)],
        waiting={group_index: list(group.keys) for group_index, group in enumerate(matched.groups)},
    )
    place_on_known_targets(placer, pods, nodes, inputs.decided)
    return SchedulingRun(
        inputs=inputs,
        selectors=matched.selectors,
        offering_indexes=offering_indexes,
        daemon_rules=matched.daemon_rules,
        placer=placer,
        limits=LimitTracker.of(inputs),
    )


def _running_pods(inputs: SchedulingInput) -> list[Pod]:
    """Return the unfinished pods that are on a node, sorted so that the result does not depend on the input's order."""
    pods = (pod for pod in inputs.bound if pod.node_name is not None and not pod.is_finished)
    return sorted(pods, key=lambda pod: pod.key)


def _by_node_name(running_pods: Iterable[Pod]) -> Mapping[str, Sequence[Pod]]:
    pods_by_node: defaultdict[str, list[Pod]] = defaultdict(list)
    for pod in running_pods:
        pods_by_node[pod.node_name or ""].append(pod)
    return pods_by_node


def _accepts_more_pods(node: ExistingNode, inputs: SchedulingInput) -> bool:
    """Return False if the node is being removed, is overcommitted, or was excluded by the caller."""
    return not (node.takes_no_pods or node.free.has_negative_amount or node.name in inputs.excluded_nodes)


def _index_inputs(
    inputs: SchedulingInput, daemons: Sequence[Pod], groups: Iterable[PodGroup]
) -> Iterator[OfferingIndexInput]:
    """Yield the input of one index of offerings for each weight that has usable pools, highest weight first.

    An index covers the base resources, and only those extended resources that the groups request.
    """
    extended_resources: set[str] = set()
    for group in groups:
        extended_resources.update(name for name, _ in group.requests.extended)
    resources = (*BASE_RESOURCES, *sorted(extended_resources))

    for pools in group_pools_by_weight(inputs.pools):
        usable_pools = tuple(pool for pool in pools if why_unusable(pool, inputs) is None)
        if usable_pools:
            types = tuple(inputs.instance_types.get(pool.node_class, ()) for pool in usable_pools)
            yield OfferingIndexInput(usable_pools, types, resources, tuple(daemons))
