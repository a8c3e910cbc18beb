"""Sets up the working state of one scheduling run: the pod groups, existing nodes, offerings and topology counters.

``scheduler`` then places the pods, and ``run_result`` builds the result. Terms:

* A *weight rank* numbers the distinct NodePool weights. 0 is the highest weight.
* A *mask* is a set of offerings (instance type, zone and capacity type), as the bits of an int.
* A *selector* is the number that ``SelectorRegistry`` gives a pod selector or a host port.
* A *host rule* holds a pod's constraints on the other pods of its node, such as anti-affinity and host ports.
* A plan may have several runs. ``inputs.decided`` is the result of the earlier ones, which this run extends.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

import msgspec

from agent.core.provisioning.bin_packing.offering_index import (
    BASE_RESOURCES,
    OfferingIndex,
    OfferingIndexInput,
    OfferingMask,
)
from agent.core.provisioning.limits import AllowedLaunch, LimitTracker
from agent.core.provisioning.node_or_zone_choice import PodPlacer, PodsForNewNodes
from agent.core.provisioning.node_templates import group_pools_by_weight, why_unusable
from agent.core.provisioning.topology_domains.finder import DomainFinder
from agent.core.provisioning.topology_domains.spread_filters import FutureNodes
from agent.core.scheduling.daemonsets import build_daemonset_pods
from agent.core.scheduling.equivalent_pods import PodGroup, group_equivalent_pods
from agent.core.scheduling.existing_nodes import ExistingNode, existing_nodes
from agent.core.scheduling.hostname_constraints import HostRule
from agent.core.scheduling.input_and_result import SchedulingInput, SchedulingResult
from agent.core.scheduling.preference_relaxation import PreferenceLevels
from agent.core.scheduling.requirements import normalize_label_key
from agent.core.scheduling.selectors import SelectorRegistry, known_namespaces
from agent.core.scheduling.taints import PREFER_NO_SCHEDULE
from agent.core.scheduling.topology import Topology, TopologyPod
from agent.model import names
from agent.model.ec2 import CapacityError
from agent.model.kubernetes import Pod
from agent.model.names import PodKey


class NodeToLaunch(msgspec.Struct):
    """A new node that the limits have allowed, and the pods that it is for."""

    offerings: OfferingIndex
    allowed_launch: AllowedLaunch
    pods: list[tuple[PodsForNewNodes, list[PodKey]]]
    """The keys of its pods, grouped by the assignment (pod group and domain) that they belong to."""


class SchedulingRun(msgspec.Struct):
    """The working state of one scheduling run."""

    inputs: SchedulingInput
    placer: PodPlacer
    selectors: SelectorRegistry
    offering_indexes: tuple[OfferingIndex, ...]
    """One index of offerings for each weight rank."""
    daemon_rules: tuple[HostRule, ...]
    """The host rule of each DaemonSet's pods, in the order of each index's ``daemons``."""
    limits: LimitTracker
    planned_nodes: list[NodeToLaunch] = []
    blocked_ranks: set[int] = set()
    """The weight ranks whose pools can launch nothing more in this stage. All, if ``inputs.may_launch`` is false."""
    avoided: tuple[CapacityError, ...] = ()
    """The zones and instance types that the current stage leaves out, in addition to EC2's capacity errors."""

    def start_stage(self, avoided: tuple[CapacityError, ...]) -> None:
        """Begin a *stage*: the rounds that leave out these zones and instance types. What has failed is tried again."""
        self.avoided = avoided
        self.placer.forget_failed_attempts()
        if self.inputs.may_launch:
            self.blocked_ranks.clear()

    def launchable_domains(self) -> DomainFinder:
        """Return a finder for the topology domains in which nodes may be launched now."""
        errors = (*self.inputs.current_capacity_errors, *self.avoided)
        masks = []
        for rank, offerings in enumerate(self.offering_indexes):
            if rank in self.blocked_ranks:
                masks.append(0)
            else:
                available = offerings.usable_mask & ~offerings.mask_of_capacity_errors(errors)
                masks.append(available & self.limits.mask_within_limits(offerings))
        return _domain_finder(self.inputs, self.offering_indexes, self.daemon_rules, masks)

    def all_domains(self) -> DomainFinder:
        """Return a finder for all domains of the pools, regardless of limits, capacity errors and avoided offerings."""
        return _domain_finder(self.inputs, self.offering_indexes, self.daemon_rules)


def _domain_finder(
    inputs: SchedulingInput,
    offering_indexes: tuple[OfferingIndex, ...],
    daemon_rules: tuple[HostRule, ...],
    masks: list[OfferingMask] | None = None,
) -> DomainFinder:
    """Return a finder for the offerings in ``masks``, one for each weight rank. By default, for all usable ones."""
    if masks is None:
        masks = [offerings.usable_mask for offerings in offering_indexes]
    best_effort = inputs.settings.min_values_policy == "BestEffort"
    return DomainFinder(offering_indexes, masks, daemon_rules, best_effort)


def start_scheduling(
    inputs: SchedulingInput, pods: Sequence[Pod], placer_class: type[PodPlacer] = PodPlacer
) -> SchedulingRun:
    """Set up a scheduling run for ``pods``: group them, and index the existing nodes, offerings and running pods.

    Pods that already have a target node are placed right away; see ``_place_pods_with_target_node``. Consolidation
    passes its own ``placer_class``, and uses the run without ``schedule``.
    """
    daemons = build_daemonset_pods(inputs.daemonsets, inputs.bound)
    running_pods = [pod for pod in inputs.bound if pod.node_name is not None and not pod.is_finished]
    running_pods.sort(key=lambda pod: pod.key)
    pods_by_node: defaultdict[str, list[Pod]] = defaultdict(list)
    for pod in running_pods:
        pods_by_node[pod.node_name or ""].append(pod)
    nodes = existing_nodes(inputs, pods_by_node, daemons)

    pod_namespaces = (pod.meta.namespace for pod in (*pods, *running_pods))
    selectors = SelectorRegistry(known_namespaces(inputs.namespaces, pod_namespaces))
    respect_preferences = inputs.settings.preference_policy == "Respect"
    preferences = PreferenceLevels(selectors, respect_preferences, _has_prefer_no_schedule_taint(inputs, nodes))
    # Every selector must have its number before any pod is matched, and in an order that does not depend on the input.
    for pod in (*running_pods, *daemons):
        if pod.anti_affinity:
            _register_anti_affinity(pod, selectors)
    groups = group_equivalent_pods(pods, preferences)

    offering_indexes = OfferingIndex.of(*_index_inputs(inputs, daemons, groups))
    topology_pods = _register_running_pods(running_pods, {node.name: node for node in nodes}, selectors)
    daemon_rules = tuple(_host_rule(pod, _register_anti_affinity(pod, selectors), selectors) for pod in daemons)
    # The topology gets all nodes, unlike the placer: the pods of a node that accepts no more still count.
    topology = Topology.of(
        selectors, (group.rules for group in groups), FutureNodes(offering_indexes), nodes, topology_pods
    )
    placer = placer_class(
        groups=groups,
        topology=topology,
        nodes=[node for node in nodes if _accepts_more_pods(node, inputs)],
        waiting={group_index: list(group.keys) for group_index, group in enumerate(groups)},
    )
    run = SchedulingRun(
        inputs=inputs,
        placer=placer,
        selectors=selectors,
        offering_indexes=offering_indexes,
        daemon_rules=daemon_rules,
        limits=LimitTracker.of(inputs),
        blocked_ranks=set() if inputs.may_launch else set(range(len(offering_indexes))),
        avoided=inputs.avoided,
    )
    _place_pods_with_target_node(run, pods, nodes)
    return run


def _has_prefer_no_schedule_taint(inputs: SchedulingInput, nodes: Iterable[ExistingNode]) -> bool:
    taint_lists = [pool.taints for pool in inputs.pools] + [node.taints for node in nodes]
    for taints in taint_lists:
        for taint in taints:
            if taint.effect == PREFER_NO_SCHEDULE:
                return True
    return False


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


def _register_running_pods(
    pods: Iterable[Pod], nodes_by_name: Mapping[str, ExistingNode], selectors: SelectorRegistry
) -> list[TopologyPod]:
    """Return the running pods that affect where other pods may go, and add each to its node's ``host_state``.

    These are the pods that match a selector, have anti-affinity or use host ports.
    """
    if not selectors.has_selectors:
        pods = (pod for pod in pods if pod.anti_affinity or pod.host_ports)  # saves matching all the others

    topology_pods = []
    for pod in pods:
        node = nodes_by_name.get(pod.node_name or "")
        matching_selectors = selectors.matching(pod)
        if node is None or not (matching_selectors or pod.anti_affinity or pod.host_ports):
            continue
        anti_affinity = _register_anti_affinity(pod, selectors) if pod.anti_affinity else ()
        node.host_state = node.host_state.with_pods(_host_rule(pod, anti_affinity, selectors), 1)
        is_terminating = pod.meta.deleted_at is not None
        topology_pods.append(TopologyPod(node, matching_selectors, anti_affinity, is_terminating))
    return topology_pods


def _register_anti_affinity(pod: Pod, selectors: SelectorRegistry) -> tuple[tuple[str, int], ...]:
    """Register the pod's required anti-affinity terms. Return a (topology key, selector number) pair for each."""
    terms = []
    for term in pod.anti_affinity:
        topology_key = normalize_label_key(term.topology_key)
        selector = selectors.register([selectors.resolve_term(term, pod.meta.namespace)], [topology_key])
        terms.append((topology_key, selector))
    return tuple(terms)


def _host_rule(pod: Pod, anti_affinity: Iterable[tuple[str, int]], selectors: SelectorRegistry) -> HostRule:
    """Return the host rule that a running or DaemonSet pod imposes on the pods that join its node.

    ``anti_affinity`` is the result of ``_register_anti_affinity``.
    """
    caps, port_selectors = selectors.register_host_ports(pod.host_ports)
    matches = (frozenset(selectors.matching(pod)) | port_selectors) & selectors.hostname_selectors
    # Anti-affinity by host name caps the node's matching pods at 0, or at 1 if this pod is one of them.
    caps |= {selector: int(selector in matches) for key, selector in anti_affinity if key == names.HOSTNAME}
    return HostRule(tuple(sorted(matches)), tuple(sorted(caps.items())))


def _place_pods_with_target_node(run: SchedulingRun, pods: Sequence[Pod], nodes: Iterable[ExistingNode]) -> None:
    """Place the pods that this plan has placed before, and those for which a node was already launched."""
    placer = run.placer
    pod_keys: set[PodKey] = set()
    for group in placer.groups:
        pod_keys.update(group.keys)
    placer.place_unchecked(_earlier_placements(run.inputs.decided, pod_keys, nodes))

    nominations = {pod.key: pod.nominated_node for pod in pods if pod.nominated_node is not None}
    placer.place_on_promised_nodes(nominations)

    # Headroom is spare capacity, which is kept free by placeholder pods. If evicted pods took it instead of their
    # replacement node, the headroom would be launched again, and the replacement would be removed as empty.
    has_headroom = any(pod.placeholder_for is not None and pod.placeholder_for.is_headroom for pod in pods)
    if has_headroom:
        placer.place_on_replacement_nodes({pod.key for pod in pods if pod.node_name is not None})


def _earlier_placements(
    decided: SchedulingResult, pod_keys: Collection[PodKey], nodes: Iterable[ExistingNode]
) -> dict[PodKey, ExistingNode]:
    """Return the node on which ``decided`` placed each of these pods, if it is still among ``nodes``."""
    # A placement refers to a Node or NodeClaim by name, and to a planned launch by its numeric id.
    node_by_target: dict[str | int | None, ExistingNode] = {}
    for node in nodes:
        node_by_target[node.name if node.launch is None else node.launch] = node

    node_by_pod = {}
    for placement in decided.placements:
        target = placement.node or placement.claim or placement.launch
        if placement.pod in pod_keys and target in node_by_target:
            node_by_pod[placement.pod] = node_by_target[target]
    return node_by_pod
