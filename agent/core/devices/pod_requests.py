"""Rewrites the ResourceClaims of pods as resource requests and affinities, which Joinery's scheduler understands.

Each ResourceClaim of a pod falls into one of three cases:

* It needs devices on whichever node the pod gets, because it has none yet, or releases them when the pod is evicted.
  It becomes requests for the virtual resources of ``claims_as_resources``.
* It is allocated, and will stay so. It becomes a node affinity for the nodes that can use its devices.
* It is missing or unusable. The pod gets a request that no node can meet, and a message that says why.

Pods that share a claim must run on one node, and need its devices only once. So the first pod of such a group requests
the devices and the resources of the whole group, and the others get a pod affinity to it.

Only copies of the pods are changed. In this module, "claim" always means ResourceClaim.
"""

import hashlib
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import product

import msgspec
from msgspec.structs import replace

from agent.core.devices.claims_as_resources import DeviceDemand, DeviceResourceConverter, unsatisfiable_demand
from agent.core.scheduling.pod_classification import find_pdbs_of, is_active, is_pending
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.devices import DeviceAllocation, DeviceObjects, NodeSelectorTerms, ResourceClaimSpec
from agent.model.kubernetes import RESOURCE_CLAIMS_FIELD, MissingDevices, Pod
from agent.model.names import NodeName, PodKey, PoolName
from agent.model.resources import ZERO, Resources
from agent.model.scheduling_constraints import PodAffinityTerm, Requirement, single_required_value


class _PodClaims(msgspec.Struct):
    """The claims of one pod, and what they mean for its placement."""

    pod: Pod
    to_allocate: dict[str, ResourceClaimSpec] = {}
    """The claims that need devices on whichever node the pod gets. A shared claim has the same key in every pod."""
    node_terms: NodeSelectorTerms = ()
    """The node selector terms of the claims that keep their allocation. Empty means any node."""
    is_allocated: bool = True
    """Whether all claims in ``to_allocate`` have devices at present."""
    error: str = ""
    """Why no node at all can run the pod, or ""."""
    no_launch_reason: str = ""
    """Why no node is launched for the pod, although an existing one may run it, or ""."""

    @property
    def specs(self) -> tuple[ResourceClaimSpec, ...]:
        return tuple(self.to_allocate.values())


class ResourceClaimTranslator:
    """Translates the ResourceClaims of pods into ordinary resource requests and affinities."""

    def __init__(self, cluster: ClusterState, objects: DeviceObjects, converter: DeviceResourceConverter) -> None:
        """Look up the claims of every unfinished pod. Claims and templates are keyed by ``namespace/name``."""
        self._cluster = cluster
        self._converter = converter
        self._claims = {f"{claim.meta.namespace}/{claim.meta.name}": claim for claim in objects.claims}
        self._templates = {
            f"{template.meta.namespace}/{template.meta.name}": template for template in objects.templates
        }
        self._remaining_nodes = {
            state_node.node.name
            for state_node in cluster.state_nodes()
            if state_node.node and not state_node.is_being_removed
        }
        """The nodes that are not being disrupted."""

        pods = [pod for pod in cluster.snapshot.pods if pod.device_claims and not pod.is_finished]
        self._pods_by_claim: dict[str, list[Pod]] = defaultdict(list)
        """The active pods that refer to each claim by its name, rather than through a template."""
        for pod in filter(is_active, pods):
            for name in {reference.claim for reference in pod.device_claims if not reference.template}:
                self._pods_by_claim[f"{pod.meta.namespace}/{name}"].append(pod)
        self._is_permanent_cache: dict[str, bool] = {}

        self._claims_by_pod = {pod.key: self._look_up_claims(pod) for pod in pods}
        self._pause_resource_by_pod = {
            key: converter.register_pause_resource(claims.specs) for key, claims in self._claims_by_pod.items()
        }

    def pods_waiting_for_devices(self, keys: Iterable[PodKey], node_name: NodeName) -> Iterator[tuple[PodKey, str]]:
        """Yield those of the pods that need devices and are not on this node.

        Each comes with the resource by which a NodePool pauses its launches for exactly that pod's claims.
        """
        for key in keys:
            claims = self._claims_by_pod.get(key)
            if claims is not None and claims.to_allocate and claims.pod.node_name != node_name:
                yield key, self._pause_resource_by_pod[key]

    def translate_pods(self) -> tuple[dict[PodKey, Pod], dict[NodeName, Resources]]:
        """Return the rewritten pods by key, and the device resources that bound pods already hold on each node.

        The caller adds the second result to each node's free devices, so that the node's own pods still fit on it.
        """
        pods = {}
        held_by_node: dict[NodeName, Resources] = defaultdict(Resources)
        for group in self._group_by_shared_claims(self._claims_by_pod.values()):
            demand = self._demand_of(group)
            leader = group[0].pod  # `_colocate` takes the first pod as the leader too
            for pod in _colocate([_with_node_terms(claims.pod, claims.node_terms) for claims in group]):
                requests = pod.requests + demand.requests if pod.key == leader.key else pod.requests
                pods[pod.key] = replace(pod, requests=requests, device_failure=demand.unschedulable_reason)

            if leader.node_name is None:
                continue
            # An unsatisfiable demand counts as held too, because no free device could cover it.
            if demand.unschedulable_reason or all(claims.is_allocated for claims in group):
                held_by_node[leader.node_name] += demand.requests
        return pods, held_by_node

    def translate_template(self, pod: Pod) -> tuple[Pod, DeviceDemand]:
        """Return a rewritten copy of a pod template, such as a DaemonSet's, and what its claims alone need."""
        claims = self._look_up_claims(pod)
        demand = self._demand_of([claims])
        pod = _with_node_terms(pod, claims.node_terms)
        pod = replace(pod, requests=pod.requests + demand.requests, device_failure=demand.unschedulable_reason)
        return pod, demand

    def _demand_of(self, group: Sequence[_PodClaims]) -> DeviceDemand:
        """Return the resource requests for all claims of the group. A shared claim counts once."""
        specs_by_key: dict[str, ResourceClaimSpec] = {}
        for claims in group:
            if claims.error:
                return unsatisfiable_demand(claims.error)
            specs_by_key |= claims.to_allocate
        demand = self._converter.demand(tuple(specs_by_key.values()))

        for claims in group:
            if claims.no_launch_reason:
                demand = replace(demand, unschedulable_reason=claims.no_launch_reason)
                break

        # Requesting a paused resource keeps the pods away from the new nodes of the NodePool that has paused it.
        pause_resources = (self._converter.register_pause_resource(claims.specs) for claims in group)
        if paused := self._converter.paused_resources.intersection(pause_resources):
            demand = replace(demand, requests=demand.requests + Resources.of(dict.fromkeys(paused, 1)))
        return demand

    def _look_up_claims(self, pod: Pod) -> _PodClaims:
        """Sort each entry of the pod's ``resourceClaims`` into one of the three cases in the module's docstring."""
        result = _PodClaims(pod)
        for index, reference in enumerate(pod.device_claims):
            if not reference.claim and not reference.template:
                result.error = (
                    "an entry of its resourceClaims has neither resourceClaimName nor resourceClaimTemplateName"
                )
                continue

            claim_key = f"{pod.meta.namespace}/{reference.claim}"
            template_key = f"{pod.meta.namespace}/{reference.template}"
            claim = self._claims.get(claim_key)
            # Until Kubernetes has generated the claim, its template describes it.
            source = claim or self._templates.get(template_key)
            if source is None:
                missing = (
                    f"ResourceClaimTemplate {template_key}" if reference.template else f"ResourceClaim {claim_key}"
                )
                result.error = f"its {missing} does not exist; create it, or correct the pod's resourceClaims"
                continue
            # A generated claim may be deleted: the replacement pod gets a new one from the template.
            if claim is not None and claim.meta.deleted_at is not None and not reference.template:
                result.error = f"its ResourceClaim {claim_key} is being deleted"
                continue

            allocation = claim.allocation if claim is not None else None
            if allocation is not None and self._must_follow_allocation(pod, claim_key, allocation):
                result.node_terms = _intersect_terms(result.node_terms, allocation.terms)
                continue

            if source.spec.admin_requests and not pod.is_daemonset_pod:
                self._restrict_to_existing_nodes(result, source.spec)
            key = claim_key if claim is not None else f"{pod.key}/{index}"
            result.to_allocate[key] = source.spec
            if allocation is None:
                result.is_allocated = False
        return result

    def _restrict_to_existing_nodes(self, claims: _PodClaims, spec: ResourceClaimSpec) -> None:
        """Restrict a pod with ``adminAccess`` to the existing nodes that have its devices."""
        claims.no_launch_reason = (
            "it claims devices with adminAccess, which is for watching devices; no node is bought for that"
        )
        node_names = self._converter.nodes_with_devices(spec.admin_requests)
        if node_names:
            on_those_nodes = (Requirement(names.HOSTNAME, "In", node_names),)
            claims.node_terms = _intersect_terms(claims.node_terms, (on_those_nodes,))
        else:
            claims.error = claims.no_launch_reason

    def _must_follow_allocation(self, pod: Pod, claim_key: str, allocation: DeviceAllocation) -> bool:
        """Return whether the pod is tied to the nodes on which the claim's devices are already allocated.

        False means that the claim will be released, and can get new devices on another node.
        """
        # None if the devices are not tied to one node.
        device_node = single_required_value(allocation.terms[0], names.HOSTNAME) if len(allocation.terms) == 1 else None
        if claim_key not in self._is_permanent_cache:
            self._is_permanent_cache[claim_key] = self._is_permanent(claim_key, allocation, device_node)
        if self._is_permanent_cache[claim_key]:
            return True
        if pod.node_name is not None:
            return False  # evicting the claim's pods releases it
        return device_node is None or device_node in self._remaining_nodes

    def _is_permanent(self, claim_key: str, allocation: DeviceAllocation, device_node: str | None) -> bool:
        """Return whether the claim would stay allocated even if a node of its pods were drained."""
        if allocation.has_other_consumers:
            return True
        pods = self._pods_by_claim.get(claim_key, ())
        if len(pods) <= 1:
            return False
        # A shared claim is released only with its last pod. A drain does not reach that pod if it may run on another
        # node, if it belongs to a DaemonSet, or if a PodDisruptionBudget stops the drain halfway.
        return device_node is None or any(pod.is_daemonset_pod or find_pdbs_of(self._cluster, pod) for pod in pods)

    def _group_by_shared_claims(self, all_claims: Iterable[_PodClaims]) -> list[list[_PodClaims]]:
        """Group the pods that must be scheduled together, because they share claims directly or through other pods.

        Every pod is in exactly one group. Within a group, the pods without a node come first.
        """
        groups: dict[int, list[_PodClaims]] = {}
        group_id_by_claim: dict[tuple[str, NodeName | None], int] = {}
        for own_id, claims in enumerate(all_claims):
            groups[own_id] = [claims]
            pod = claims.pod
            may_be_rescheduled = pod.node_name is not None and is_active(pod) and not pod.is_daemonset_pod
            if not is_pending(pod) and not may_be_rescheduled:
                continue  # it remains a group of its own

            # Pods that stay are grouped node by node. Pending pods and pods on disrupted nodes all go under None.
            node_name = pod.node_name if pod.node_name in self._remaining_nodes else None
            # Merge the pod's group and all groups that use one of its claims into the oldest of them.
            linked_ids = {group_id_by_claim.get((key, node_name), own_id) for key in claims.to_allocate}
            target_id, *merged_ids = sorted(linked_ids | {own_id})
            merged_members = []
            for group_id in merged_ids:
                merged_members += groups.pop(group_id)
            groups[target_id] += merged_members
            for member in (claims, *merged_members):
                for key in member.to_allocate:
                    group_id_by_claim[key, node_name] = target_id

        return [
            sorted(group, key=lambda claims: (claims.pod.node_name is not None, claims.pod.key))
            for group in groups.values()
        ]


def restrict_to_instance_types(pod: Pod, type_names: Iterable[str]) -> Pod:
    """Return the pod with a node affinity for these instance types."""
    on_those_types = (Requirement(names.INSTANCE_TYPE, "In", tuple(sorted(type_names))),)
    return _with_node_terms(pod, (on_those_types,))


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
            pod = _with_node_terms(pod, (in_another_pool, on_another_type))  # a node must match either term
    return pod


def _with_node_terms(pod: Pod, terms: NodeSelectorTerms) -> Pod:
    """Return the pod with these node selector terms added, and with its claims no longer marked as unsupported."""
    unsupported = tuple(field for field in pod.unsupported if field != RESOURCE_CLAIMS_FIELD)
    return replace(pod, unsupported=unsupported, affinity_terms=_intersect_terms(pod.affinity_terms, terms))


def _intersect_terms(left: NodeSelectorTerms, right: NodeSelectorTerms) -> NodeSelectorTerms:
    """Return node selector terms that match where both ``left`` and ``right`` match. Empty terms match anywhere."""
    if not left:
        return right
    if not right or left == right:
        return left
    # Terms are ORed, and the requirements within a term are ANDed: (a or b) and c = (a and c) or (b and c).
    combined = [_without_duplicates((*left_term, *right_term)) for left_term, right_term in product(left, right)]
    return _without_duplicates(combined)


def _without_duplicates[T](items: Iterable[T]) -> tuple[T, ...]:
    return tuple(dict.fromkeys(items))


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
        node_terms = _intersect_terms(node_terms, pod.affinity_terms)
        node_terms = _intersect_terms(node_terms, _node_selector_as_terms(pod.node_selector))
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
