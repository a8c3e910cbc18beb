"""Rewrites the resource claims of pods as resource requests and affinities."""

import hashlib
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import product

import msgspec
from msgspec.structs import replace

from agent.core.devices.claims_as_resources import Amounts, Demand, impossible
from agent.core.scheduling.pod_classification import budgets_of, is_active, is_pending
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.devices import Allocation, ClaimSpec, DeviceObjects, Terms
from agent.model.kubernetes import RESOURCE_CLAIMS, MissingDevices, Pod
from agent.model.names import NodeName, PodKey, PoolName
from agent.model.resources import ZERO, Resources
from agent.model.scheduling_constraints import PodAffinityTerm, Requirement, named_value


class _Use(msgspec.Struct):
    """The ResourceClaims of one pod, and what they mean for its placement."""

    pod: Pod
    needed: dict[str, ClaimSpec] = {}
    """The claims to allocate on whichever node the pod gets. A shared claim has the same key in every pod."""
    terms: Terms = ()
    """The node selector terms of the claims that keep their allocation. Empty means any node."""
    is_allocated: bool = True
    """Whether all needed claims have devices at present."""
    fault: str = ""
    refusal: str = ""
    """Why only existing nodes will do."""

    @property
    def specs(self) -> tuple[ClaimSpec, ...]:
        return tuple(self.needed.values())


class ClaimingPods:
    """Translates the ResourceClaims of pods into ordinary resource requests and affinities."""

    def __init__(self, cluster: ClusterState, objects: DeviceObjects, amounts: Amounts) -> None:
        """Index the ResourceClaims and their templates by name, and find the pods that use each claim."""
        self._cluster, self._amounts = cluster, amounts
        self._claims = {f"{one.meta.namespace}/{one.meta.name}": one for one in objects.claims}
        self._templates = {f"{one.meta.namespace}/{one.meta.name}": one for one in objects.templates}
        self._staying = {pair.node.name for pair in cluster.state_nodes() if pair.node and not pair.is_leaving}
        self._pods = [pod for pod in cluster.snapshot.pods if pod.device_claims and not pod.is_finished]
        self._users = defaultdict[str, list[Pod]](list)
        for pod in filter(is_active, self._pods):
            for name in {claim.claim for claim in pod.device_claims if not claim.template}:
                self._users[f"{pod.meta.namespace}/{name}"].append(pod)
        self._fixed: dict[str, bool] = {}
        self._uses = {pod.key: self._claim_use(pod) for pod in self._pods}
        self._pause_resources = {key: amounts.pause_resource(use.specs) for key, use in self._uses.items()}

    def waiting(self, keys: Iterable[PodKey], node: NodeName) -> Iterator[tuple[PodKey, str]]:
        """Yield those of the pods that need devices and are not on the node, each with its ``pause_resource``."""
        for key in keys:
            if key in self._uses and self._uses[key].needed and self._uses[key].pod.node_name != node:
                yield key, self._pause_resources[key]

    def resolved(self) -> tuple[dict[PodKey, Pod], dict[NodeName, Resources]]:
        """Convert the pods' ResourceClaims into resource requests and affinities.

        Returns the converted pods by key, and the device resources already allocated on each node.
        """
        pods, allocated = dict[PodKey, Pod](), defaultdict[NodeName, Resources](Resources)
        for group in self._groups(self._uses.values()):
            demand, first = self._demand(group), group[0].pod
            members = _colocated([_restricted_to(use.pod, use.terms) for use in group])
            for pod in members:
                requests = pod.requests + demand.requests if pod.key == first.key else pod.requests
                pods[pod.key] = replace(pod, requests=requests, device_refusal=demand.refusal)
            if first.node_name is not None and (demand.refusal or all(use.is_allocated for use in group)):
                allocated[first.node_name] += demand.requests
        return pods, allocated

    def template(self, pod: Pod) -> tuple[Pod, Demand]:
        """Return a copy of the pod template with its ResourceClaims rewritten as requests.

        The second result is what the claims alone need.
        """
        use = self._claim_use(pod)
        demand = self._demand([use])
        pod = _restricted_to(pod, use.terms)
        return replace(pod, requests=pod.requests + demand.requests, device_refusal=demand.refusal), demand

    def _demand(self, group: Sequence[_Use]) -> Demand:
        if fault := next((use.fault for use in group if use.fault), ""):
            return impossible(fault)
        demand = self._amounts.demand(tuple({key: spec for use in group for key, spec in use.needed.items()}.values()))
        if refusal := next((use.refusal for use in group if use.refusal), ""):
            demand = replace(demand, refusal=refusal)
        paused = self._amounts.paused.intersection(self._amounts.pause_resource(use.specs) for use in group)
        return replace(demand, requests=demand.requests + Resources.of(dict.fromkeys(paused, 1))) if paused else demand

    def _claim_use(self, pod: Pod) -> _Use:
        """Look up the pod's ResourceClaims, and return what the pod needs from a node.

        The result lists the claims that need devices, and the nodes to which allocated claims tie the pod. Its
        ``fault`` is set if a claim is missing or unusable.
        """
        use = _Use(pod)
        for number, wanted in enumerate(pod.device_claims):
            key, template = (f"{pod.meta.namespace}/{name}" for name in (wanted.claim, wanted.template))
            claim = self._claims.get(key)
            source = claim or self._templates.get(template)
            if not (wanted.claim or wanted.template):
                use.fault = "an entry of its resourceClaims has neither resourceClaimName nor resourceClaimTemplateName"
            elif source is None:
                what = f"ResourceClaimTemplate {template}" if wanted.template else f"ResourceClaim {key}"
                use.fault = f"its {what} does not exist; create it, or correct the pod's resourceClaims"
            elif claim is not None and claim.meta.deleted_at is not None and not wanted.template:
                use.fault = f"its ResourceClaim {key} is being deleted"
            elif claim is not None and claim.allocation and self._must_follow_allocation(pod, key, claim.allocation):
                use.terms = _intersect_terms(use.terms, claim.allocation.terms)
            else:
                if source.spec.admin_requests and not pod.is_daemon:
                    self._restrict_to_existing(use, source.spec)
                use.needed[key if claim is not None else f"{pod.key}/{number}"] = source.spec
                use.is_allocated &= claim is not None and claim.allocation is not None
        return use

    def _restrict_to_existing(self, use: _Use, spec: ClaimSpec) -> None:
        """Restrict a pod with admin access to the existing nodes that have its devices."""
        use.refusal = "it claims devices with adminAccess, which is for watching devices; no node is bought for that"
        if nodes := self._amounts.nodes_with(spec.admin_requests):
            use.terms = _intersect_terms(use.terms, ((Requirement(names.HOSTNAME, "In", nodes),),))
        else:
            use.fault = use.refusal

    def _must_follow_allocation(self, pod: Pod, key: str, allocation: Allocation) -> bool:
        """Return whether the pod is tied to the nodes on which the claim's devices are already allocated.

        False means that the claim will be released, and can get new devices on another node.
        """
        node = named_value(allocation.terms[0], names.HOSTNAME) if len(allocation.terms) == 1 else None
        if key not in self._fixed:
            users = self._users.get(key, ())
            # A shared claim is released when its last pod has gone. A budget would stop the drain before that.
            is_held = len(users) > 1 and (
                node is None or any(u.is_daemon or budgets_of(self._cluster, u) for u in users)
            )
            self._fixed[key] = is_held or allocation.has_other_consumers
        return self._fixed[key] or (pod.node_name is None and (node is None or node in self._staying))

    def _groups(self, uses: Iterable[_Use]) -> list[list[_Use]]:
        """Group the pods that must move together because they share ResourceClaims.

        Within each group, the pending pods come first.
        """
        groups, group_of = dict[int, list[_Use]](), dict[tuple[str, NodeName | None], int]()
        for number, use in enumerate(uses):
            groups[number] = [use]
            if is_pending(use.pod) or (use.pod.node_name is not None and is_active(use.pod) and not use.pod.is_daemon):
                node = use.pod.node_name if use.pod.node_name in self._staying else None
                home, *others = sorted({number, *(group_of.get((key, node), number) for key in use.needed)})
                joined = [member for other in others for member in groups.pop(other)]
                groups[home] += joined
                group_of |= {(key, node): home for member in (use, *joined) for key in member.needed}
        return [
            sorted(group, key=lambda use: (use.pod.node_name is not None, use.pod.key)) for group in groups.values()
        ]


def on_types(pod: Pod, kinds: Iterable[str]) -> Pod:
    """Return the pod, restricted to these instance types."""
    return _restricted_to(pod, ((Requirement(names.INSTANCE_TYPE, "In", tuple(sorted(kinds))),),))


def where_devices_are(pod: Pod, missing: Mapping[PoolName, Iterable[MissingDevices]]) -> Pod:
    """Return the pod, kept off the types of each pool whose nodes would lack the devices that it claims."""
    for pool, entries in missing.items() if pod.device_claims else ():
        if kinds := sorted({kind for one in entries if pod.requests.amount(one.resource) for kind in one.types}):
            other_pool = Requirement(names.NODEPOOL, "NotIn", (pool,))
            pod = _restricted_to(pod, ((other_pool,), (Requirement(names.INSTANCE_TYPE, "NotIn", tuple(kinds)),)))
    return pod


def _restricted_to(pod: Pod, terms: Terms) -> Pod:
    unsupported = tuple(field for field in pod.unsupported if field != RESOURCE_CLAIMS)
    return replace(pod, unsupported=unsupported, affinity_terms=_intersect_terms(pod.affinity_terms, terms))


def _intersect_terms(left: Terms, right: Terms) -> Terms:
    """Return node selector terms that match where both ``left`` and ``right`` match. Empty terms match anywhere."""
    if not left or not right or left == right:
        return left or right
    return tuple(dict.fromkeys(tuple(dict.fromkeys((*one, *other))) for one, other in product(left, right)))


def _colocated(pods: Sequence[Pod]) -> Sequence[Pod]:
    """Return copies of the pods that the scheduler will put on one node.

    The first pod requests the resources of all. The other pods get a pod affinity to the first.
    """
    first, *others = pods
    if not others:
        return pods
    label = hashlib.sha256(first.key.encode()).hexdigest()[:12]
    follow = PodAffinityTerm(
        names.HOSTNAME, (Requirement(names.SHARES_CLAIMS, "In", (label,)),), (first.meta.namespace,)
    )
    terms, moved = first.affinity_terms, ZERO
    for pod in others:
        terms = _intersect_terms(_intersect_terms(terms, pod.affinity_terms), _as_terms(pod.node_selector))
        moved += replace(pod.requests, pods=0)
    meta = replace(first.meta, labels=first.meta.labels | {names.SHARES_CLAIMS: label})
    return (
        replace(first, meta=meta, requests=first.requests + moved, affinity_terms=terms),
        *(replace(pod, requests=Resources(pods=1), affinity=(*pod.affinity, follow)) for pod in others),
    )


def _as_terms(selector: Mapping[str, str]) -> Terms:
    return (tuple(Requirement(key, "In", (value,)) for key, value in sorted(selector.items())),) if selector else ()
