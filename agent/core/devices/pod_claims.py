"""Looks up the ResourceClaims of pods, and works out what each one means for where its pod can run.

Each ResourceClaim of a pod falls into one of three cases:

* It needs devices on whichever node the pod gets, because it has none yet, or releases them when the pod is evicted
  (``PodClaims.to_allocate``).
* It is allocated, and will stay so. The pod can run only where those devices are (``PodClaims.node_terms``).
* It is missing or unusable (``PodClaims.error``).

In the first case, ``adminAccess`` also restricts the pod to the existing nodes that have the devices.

In this module, "claim" always means ResourceClaim.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from itertools import product
from typing import Final, NamedTuple

import msgspec

from agent.core.devices.device_index import DeviceIndex
from agent.core.scheduling.eviction_rules import find_pdbs_of
from agent.core.scheduling.pod_classification import is_active
from agent.core.state.cluster import ClusterState
from agent.core.state.state_nodes import state_nodes_of
from agent.model import names
from agent.model.devices import DeviceAllocation, DeviceObjects, NodeSelectorTerms, ResourceClaim, ResourceClaimSpec
from agent.model.kubernetes import Pod, PodResourceClaim
from agent.model.scheduling_constraints import Requirement, single_required_value

_NO_SOURCE_ERROR: Final = "an entry of its resourceClaims has neither resourceClaimName nor resourceClaimTemplateName"
_ADMIN_ACCESS_REASON: Final = (
    "it claims devices with adminAccess, which is for monitoring devices; Joinery launches no node for such a pod"
)


class PodClaims(msgspec.Struct):
    """The claims of one pod, and what they mean for its placement."""

    pod: Pod
    to_allocate: dict[str, ResourceClaimSpec] = {}
    """The claims that need devices on whichever node the pod gets.

    The key is the claim's ``namespace/name``, by which ``pod_requests`` finds the pods that share it. A claim that is
    not generated yet has the key ``POD_KEY/INDEX``, which no other pod has.
    """
    node_terms: NodeSelectorTerms = ()
    """The node selector terms of the claims that keep their allocation. Empty means any node."""
    is_allocated: bool = True
    """Whether all claims in ``to_allocate`` have devices at present."""
    error: str = ""
    """Why no node at all can run the pod, or "". Of several reasons, this is the last claim's."""
    no_launch_reason: str = ""
    """Why no node is launched for the pod, although an existing one may run it, or ""."""

    @property
    def specs(self) -> tuple[ResourceClaimSpec, ...]:
        return tuple(self.to_allocate.values())


class _NeedsDevices(NamedTuple):
    key: str
    spec: ResourceClaimSpec
    is_allocated: bool


class _KeepsDevices(NamedTuple):
    node_terms: NodeSelectorTerms


class _Unusable(NamedTuple):
    error: str


class PodClaimsIndex:
    """The claims of all unfinished pods in one snapshot."""

    def __init__(self, cluster: ClusterState, objects: DeviceObjects, devices: DeviceIndex) -> None:
        """Look up the claims of every unfinished pod. Claims and templates are keyed by ``namespace/name``."""
        self._devices = devices
        self._claims = {f"{claim.meta.namespace}/{claim.meta.name}": claim for claim in objects.claims}
        self._templates = {
            f"{template.meta.namespace}/{template.meta.name}": template for template in objects.templates
        }
        self.undisrupted_nodes = {
            state_node.node.name
            for state_node in state_nodes_of(cluster)
            if state_node.node and not state_node.is_being_removed
        }

        pods = [pod for pod in cluster.snapshot.pods if pod.device_claims and not pod.is_finished]
        self._permanent_claims = _find_permanent_claims(cluster, self._claims, pods)
        self.by_pod = {pod.key: self.look_up(pod) for pod in pods}

    def look_up(self, pod: Pod) -> PodClaims:
        """Return what all entries of the pod's ``resourceClaims`` mean together."""
        result = PodClaims(pod)
        for index, reference in enumerate(pod.device_claims):
            match self._classify(pod, index, reference):
                case _Unusable(error):
                    result.error = error
                case _KeepsDevices(node_terms):
                    result.node_terms = intersect_terms(result.node_terms, node_terms)
                case _NeedsDevices(key, spec, is_allocated):
                    result.to_allocate[key] = spec
                    result.is_allocated &= is_allocated
                    if spec.admin_requests and not pod.is_daemonset_pod:
                        self._restrict_to_existing_nodes(result, spec)
        return result

    def _classify(self, pod: Pod, index: int, reference: PodResourceClaim) -> _NeedsDevices | _KeepsDevices | _Unusable:
        """Classify the pod's entry at ``index``. Once Kubernetes has generated its claim, it names that too."""
        if not reference.claim and not reference.template:
            return _Unusable(_NO_SOURCE_ERROR)

        claim_key = f"{pod.meta.namespace}/{reference.claim}"
        if claim := self._claims.get(claim_key):
            # A generated claim may be deleted: the replacement pod gets a new one from the template.
            if claim.meta.deleted_at is not None and not reference.template:
                return _Unusable(f"its ResourceClaim {claim_key} is being deleted")
            if claim.allocation is not None and self._must_follow_allocation(pod, claim_key, claim.allocation):
                return _KeepsDevices(claim.allocation.terms)
            return _NeedsDevices(claim_key, claim.spec, is_allocated=claim.allocation is not None)

        template_key = f"{pod.meta.namespace}/{reference.template}"
        if template := self._templates.get(template_key):
            return _NeedsDevices(f"{pod.key}/{index}", template.spec, is_allocated=False)

        missing = f"ResourceClaimTemplate {template_key}" if reference.template else f"ResourceClaim {claim_key}"
        return _Unusable(f"its {missing} does not exist; create it, or correct the pod's resourceClaims")

    def _restrict_to_existing_nodes(self, claims: PodClaims, spec: ResourceClaimSpec) -> None:
        claims.no_launch_reason = _ADMIN_ACCESS_REASON
        if node_names := self._devices.nodes_with_devices(spec.admin_requests):
            on_those_nodes = (Requirement(names.HOSTNAME, "In", node_names),)
            claims.node_terms = intersect_terms(claims.node_terms, (on_those_nodes,))
        else:
            claims.error = _ADMIN_ACCESS_REASON

    def _must_follow_allocation(self, pod: Pod, claim_key: str, allocation: DeviceAllocation) -> bool:
        """Return True if the pod is tied to the allocated devices, and False if the claim will be released."""
        if claim_key in self._permanent_claims:
            return True
        if pod.node_name is not None:
            return False  # evicting the claim's pods releases it
        # A pending pod cannot be evicted. Its claim is released only if the devices go away with their node.
        device_node = _only_node_of(allocation)
        return device_node is None or device_node in self.undisrupted_nodes


def _find_permanent_claims(cluster: ClusterState, claims: Mapping[str, ResourceClaim], pods: Iterable[Pod]) -> set[str]:
    """Return the keys of the claims that would stay allocated even if a node of their pods were drained."""
    pods_by_claim: dict[str, list[Pod]] = defaultdict(list)
    for pod in filter(is_active, pods):
        for name in {reference.claim for reference in pod.device_claims if not reference.template}:
            pods_by_claim[f"{pod.meta.namespace}/{name}"].append(pod)
    return {
        key
        for key, claim in claims.items()
        if claim.allocation is not None and _is_permanent(cluster, claim.allocation, pods_by_claim.get(key, ()))
    }


def _is_permanent(cluster: ClusterState, allocation: DeviceAllocation, pods: Sequence[Pod]) -> bool:
    if allocation.has_other_consumers:
        return True
    if len(pods) <= 1:
        return False
    # A shared claim is released only with its last pod. A drain does not reach that pod if it may run on another
    # node, if it belongs to a DaemonSet, or if a PodDisruptionBudget stops the drain halfway.
    return _only_node_of(allocation) is None or any(pod.is_daemonset_pod or find_pdbs_of(cluster, pod) for pod in pods)


def _only_node_of(allocation: DeviceAllocation) -> str | None:
    """Return the one node that can use the allocated devices, or None if they are not tied to one node."""
    if len(allocation.terms) != 1:
        return None
    return single_required_value(allocation.terms[0], names.HOSTNAME)


def intersect_terms(left: NodeSelectorTerms, right: NodeSelectorTerms) -> NodeSelectorTerms:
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
