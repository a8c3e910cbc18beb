"""Rewrites the ResourceClaims of pods as resource requests and affinities, which Joinery's scheduler understands.

``pod_claims`` has sorted each pod's ResourceClaims into three cases, which are rewritten as follows:

* A claim that needs devices on whichever node the pod gets becomes requests for ``virtual_resources``.
* A claim that keeps its allocation becomes a node affinity for the nodes that can use its devices.
* A missing or unusable claim becomes a request that no node can meet, and a message that says why.

Pods that share a claim must run on one node, and need its devices only once. So the *leader* of such a group requests
the devices and the resources of the whole group, and its *followers* get a pod affinity to it.

Only copies of the pods are changed. In this module, "claim" always means ResourceClaim.
"""

import hashlib
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from enum import Enum, auto

from msgspec.structs import replace

from agent.core.devices.claim_registry import ClaimRegistry
from agent.core.devices.claims_as_resources import DeviceDemand, unsatisfiable_demand
from agent.core.devices.pod_claims import PodClaims, PodClaimsIndex, intersect_terms
from agent.core.devices.virtual_resources import pause_resource_for
from agent.core.scheduling.pod_classification import is_active, is_pending
from agent.model import names
from agent.model.devices import NodeSelectorTerms, ResourceClaimSpec
from agent.model.kubernetes import RESOURCE_CLAIMS_FIELD, MissingDevices, Pod
from agent.model.names import NodeName, PodKey, PoolName
from agent.model.resources import ZERO, Resources
from agent.model.scheduling_constraints import PodAffinityTerm, Requirement


class _Unplaced(Enum):
    """Takes the place of a node's name for the pods that are pending, or whose node is being disrupted."""

    NEEDS_NODE = auto()


type _SharedClaim = tuple[str, NodeName | _Unplaced]
"""A claim's key, and where a pod uses it. Pods must be scheduled together only if both parts are equal."""


class ResourceClaimTranslator:
    """Translates the ResourceClaims of pods into ordinary resource requests and affinities.

    Every translation registers the pod's claims with the ``ClaimRegistry``. Nodes later provide only the virtual
    resources that are registered.
    """

    def __init__(self, pod_claims: PodClaimsIndex, registry: ClaimRegistry, paused_resources: frozenset[str]) -> None:
        """``paused_resources`` are those for which some NodePool has paused its launches."""
        self._pod_claims = pod_claims
        self._registry = registry
        self._paused_resources = paused_resources

    def translate_pods(self) -> tuple[dict[PodKey, Pod], dict[NodeName, Resources]]:
        """Return the rewritten pods by key, and the device resources that bound pods already use on each node.

        The caller adds the second result to each node's free devices, so that the node's own pods still fit on it.
        """
        pods: dict[PodKey, Pod] = {}
        in_use_by_node: dict[NodeName, Resources] = defaultdict(Resources)
        for group in self._groups():
            demand = self._register_group(group)
            members = [_as_supported_with_terms(claims.pod, claims.node_terms) for claims in group]
            leader, *followers = _colocate(members)
            pods[leader.key] = _with_demand(leader, demand)
            for follower in followers:
                pods[follower.key] = replace(follower, device_failure=demand.unschedulable_reason)
            if leader.node_name is not None and _counts_as_in_use(demand, group):
                in_use_by_node[leader.node_name] += demand.requests
        return pods, in_use_by_node

    def translate_template(self, pod: Pod) -> tuple[Pod, DeviceDemand]:
        """Return a rewritten copy of a pod template, such as a DaemonSet's, and what its claims alone need."""
        claims = self._pod_claims.look_up(pod)
        demand = self._register_group([claims])
        return _with_demand(_as_supported_with_terms(pod, claims.node_terms), demand), demand

    def _groups(self) -> Iterator[list[PodClaims]]:
        """Yield the groups, most of which are a single pod. The leader comes first, and is bound only if all are."""
        all_claims = list(self._pod_claims.by_pod.values())
        for indexes in _connected_groups([self._shared_claims_of(claims) for claims in all_claims]):
            yield sorted((all_claims[index] for index in indexes), key=_unbound_pods_first)

    def _shared_claims_of(self, claims: PodClaims) -> list[_SharedClaim]:
        """Return the claims that may tie the pod to others. Empty unless it is pending or could be rescheduled."""
        pod = claims.pod
        may_be_rescheduled = pod.node_name is not None and is_active(pod) and not pod.is_daemonset_pod
        if not is_pending(pod) and not may_be_rescheduled:
            return []
        location: NodeName | _Unplaced = _Unplaced.NEEDS_NODE
        if pod.node_name in self._pod_claims.undisrupted_nodes:
            location = pod.node_name
        return [(key, location) for key in claims.to_allocate]

    def _register_group(self, group: Sequence[PodClaims]) -> DeviceDemand:
        """Register all claims of the group together, and return their requests. A shared claim counts once."""
        specs_by_key: dict[str, ResourceClaimSpec] = {}
        for claims in group:
            if claims.error:
                return unsatisfiable_demand(claims.error)
            specs_by_key |= claims.to_allocate
        demand = self._registry.register(tuple(specs_by_key.values()))
        if no_launch_reasons := [claims.no_launch_reason for claims in group if claims.no_launch_reason]:
            demand = replace(demand, unschedulable_reason=no_launch_reasons[0])

        # Requesting a paused resource keeps the pods away from the new nodes of the NodePool that has paused it.
        pause_resources = (pause_resource_for(claims.specs) for claims in group)
        if paused := self._paused_resources.intersection(pause_resources):
            demand = replace(demand, requests=demand.requests + Resources.of(dict.fromkeys(paused, 1)))
        return demand


def _unbound_pods_first(claims: PodClaims) -> tuple[bool, PodKey]:
    return claims.pod.node_name is not None, claims.pod.key


def _counts_as_in_use(demand: DeviceDemand, group: Iterable[PodClaims]) -> bool:
    """Return whether a bound group's requests count as in use on its node, and so need no free devices there.

    An unsatisfiable demand does, or the pod would not fit on its own node.
    """
    return bool(demand.unschedulable_reason) or all(claims.is_allocated for claims in group)


def _with_demand(pod: Pod, demand: DeviceDemand) -> Pod:
    return replace(pod, requests=pod.requests + demand.requests, device_failure=demand.unschedulable_reason)


def _connected_groups[Key](keys_per_item: Sequence[Collection[Key]]) -> Iterable[list[int]]:
    """Group the indexes of the items that have a key in common, directly or through other items.

    For example, ["ab", "x", "c", "bc"] gives the groups {0, 2, 3} and {1}. Groups are ordered by their lowest index.
    """
    groups: dict[int, list[int]] = {}  # a group's ID is its lowest index
    group_by_key: dict[Key, int] = {}
    for index, keys in enumerate(keys_per_item):
        groups[index] = [index]
        linked_groups = {group_by_key.get(key, index) for key in keys}
        oldest_group, *other_groups = sorted(linked_groups | {index})
        joining_members = [member for group in other_groups for member in groups.pop(group)]
        groups[oldest_group] += joining_members
        for member in (index, *joining_members):
            for key in keys_per_item[member]:
                group_by_key[key] = oldest_group
    return groups.values()


def restrict_to_instance_types(pod: Pod, type_names: Iterable[str]) -> Pod:
    """Return the pod with a node affinity for these instance types."""
    on_those_types = (Requirement(names.INSTANCE_TYPE, "In", tuple(sorted(type_names))),)
    return _as_supported_with_terms(pod, (on_those_types,))


def avoid_missing_devices(pod: Pod, missing_by_pool: Mapping[PoolName, Iterable[MissingDevices]]) -> Pod:
    """Return the pod with a node affinity against each pool's instance types that would lack the devices it claims."""
    if not pod.device_claims:
        return pod
    for pool_name, entries in missing_by_pool.items():
        type_names: set[str] = set()
        for missing in entries:
            if pod.requests.amount(missing.resource):
                type_names.update(missing.types)
        if type_names:
            in_another_pool = (Requirement(names.NODEPOOL, "NotIn", (pool_name,)),)
            on_another_type = (Requirement(names.INSTANCE_TYPE, "NotIn", tuple(sorted(type_names))),)
            pod = _as_supported_with_terms(pod, (in_another_pool, on_another_type))  # a node must match either term
    return pod


def _as_supported_with_terms(pod: Pod, terms: NodeSelectorTerms) -> Pod:
    """Return the pod with these node selector terms added, and with its claims no longer marked as unsupported.

    A pod with claims gets no node while it has that mark, so every translation must call this, even without terms.
    """
    unsupported = tuple(field for field in pod.unsupported if field != RESOURCE_CLAIMS_FIELD)
    return replace(pod, unsupported=unsupported, affinity_terms=intersect_terms(pod.affinity_terms, terms))


def _colocate(pods: Sequence[Pod]) -> Sequence[Pod]:
    """Return copies of the pods that Joinery's scheduler will put on one node.

    The first pod, the leader, takes over the resource requests and node constraints of all, so that its node suits
    them all. The others request only a pod slot, and get a pod affinity to the leader.
    """
    leader, *followers = pods
    if not followers:
        return pods

    node_terms = leader.affinity_terms
    follower_requests = ZERO
    for pod in followers:
        node_terms = intersect_terms(node_terms, pod.affinity_terms)
        node_terms = intersect_terms(node_terms, _node_selector_as_terms(pod.node_selector))
        follower_requests += replace(pod.requests, pods=0)

    group_label = hashlib.sha256(leader.key.encode()).hexdigest()[:12]
    leader_meta = replace(leader.meta, labels=leader.meta.labels | {names.SHARES_CLAIMS: group_label})
    leader_selector = (Requirement(names.SHARES_CLAIMS, "In", (group_label,)),)
    beside_leader = PodAffinityTerm(names.HOSTNAME, leader_selector, (leader.meta.namespace,))

    new_leader = replace(
        leader, meta=leader_meta, requests=leader.requests + follower_requests, affinity_terms=node_terms
    )
    new_followers = [
        replace(pod, requests=Resources(pods=1), affinity=(*pod.affinity, beside_leader)) for pod in followers
    ]
    return (new_leader, *new_followers)


def _node_selector_as_terms(selector: Mapping[str, str]) -> NodeSelectorTerms:
    if not selector:
        return ()
    term = tuple(Requirement(key, "In", (value,)) for key, value in sorted(selector.items()))
    return (term,)
