"""Looks up the ResourceClaims of pods, and works out what each one means for where its pod can run.

Each ResourceClaim of a pod falls into one of three cases:

* It needs devices on whichever node the pod gets, because it has none yet, or releases them when the pod is evicted
  (``PodClaims.to_allocate``).
* It is allocated, and will stay so. The pod can run only where those devices are (``PodClaims.node_terms``).
* It is missing or unusable (``PodClaims.error``).

In this module, "claim" always means ResourceClaim.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import product
from typing import Final

import msgspec

from agent.core.devices.device_index import DeviceIndex
from agent.core.devices.virtual_resources import pause_resource_for
from agent.core.scheduling.eviction_rules import find_pdbs_of
from agent.core.scheduling.pod_classification import is_active
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.devices import DeviceAllocation, DeviceObjects, NodeSelectorTerms, ResourceClaimSpec
from agent.model.kubernetes import Pod
from agent.model.names import NodeName, PodKey
from agent.model.scheduling_constraints import Requirement, single_required_value

_NO_SOURCE_ERROR: Final = "an entry of its resourceClaims has neither resourceClaimName nor resourceClaimTemplateName"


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
    """Why no node at all can run the pod, or ""."""
    no_launch_reason: str = ""
    """Why no node is launched for the pod, although an existing one may run it, or ""."""

    @property
    def specs(self) -> tuple[ResourceClaimSpec, ...]:
        return tuple(self.to_allocate.values())


class PodClaimsIndex:
    """The claims of all unfinished pods in one snapshot."""

    def __init__(self, cluster: ClusterState, objects: DeviceObjects, devices: DeviceIndex) -> None:
        """Look up the claims of every unfinished pod. Claims and templates are keyed by ``namespace/name``."""
        self._cluster = cluster
        self._devices = devices
        self._claims = {f"{claim.meta.namespace}/{claim.meta.name}": claim for claim in objects.claims}
        self._templates = {
            f"{template.meta.namespace}/{template.meta.name}": template for template in objects.templates
        }
        self.undisrupted_nodes = {
            state_node.node.name
            for state_node in cluster.state_nodes()
            if state_node.node and not state_node.is_being_removed
        }

        pods = [pod for pod in cluster.snapshot.pods if pod.device_claims and not pod.is_finished]
        self._pods_by_claim: dict[str, list[Pod]] = defaultdict(list)
        """The active pods that refer to each claim by its name, rather than through a template."""
        for pod in filter(is_active, pods):
            for name in {reference.claim for reference in pod.device_claims if not reference.template}:
                self._pods_by_claim[f"{pod.meta.namespace}/{name}"].append(pod)
        self._is_permanent_cache: dict[str, bool] = {}  # by claim key; the answer must not depend on the asking pod

        self.by_pod = {pod.key: self.look_up(pod) for pod in pods}
        self._pause_resource_by_pod: dict[PodKey, str] = {}
        self.specs_by_pause_resource: dict[str, tuple[ResourceClaimSpec, ...]] = {}
        """The claims that each pod's ``paused-DIGEST`` resource stands for, whether or not a NodePool has paused it."""
        for key, claims in self.by_pod.items():
            specs = claims.specs
            resource = pause_resource_for(specs)
            self._pause_resource_by_pod[key] = resource
            self.specs_by_pause_resource[resource] = specs

    def pods_waiting_for_devices(self, keys: Iterable[PodKey], node_name: NodeName) -> Iterator[tuple[PodKey, str]]:
        """Yield those of the pods that need devices and are not on this node.

        Each comes with the resource by which a NodePool pauses its launches for exactly that pod's claims.
        """
        for key in keys:
            claims = self.by_pod.get(key)
            if claims is not None and claims.to_allocate and claims.pod.node_name != node_name:
                yield key, self._pause_resource_by_pod[key]

    def look_up(self, pod: Pod) -> PodClaims:
        """Sort each entry of the pod's ``resourceClaims`` into one of the three cases in the module's docstring."""
        result = PodClaims(pod)
        for index, reference in enumerate(pod.device_claims):
            if not reference.claim and not reference.template:
                result.error = _NO_SOURCE_ERROR
                continue

            # Once Kubernetes has generated a claim from the template, the reference names both.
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
                result.node_terms = intersect_terms(result.node_terms, allocation.terms)
                continue

            if source.spec.admin_requests and not pod.is_daemonset_pod:
                self._restrict_to_existing_nodes(result, source.spec)
            key = claim_key if claim is not None else f"{pod.key}/{index}"
            result.to_allocate[key] = source.spec
            if allocation is None:
                result.is_allocated = False
        return result

    def _restrict_to_existing_nodes(self, claims: PodClaims, spec: ResourceClaimSpec) -> None:
        """Restrict a pod with ``adminAccess`` to the existing nodes that have its devices."""
        claims.no_launch_reason = (
            "it claims devices with adminAccess, which is for monitoring devices; Joinery launches no node for such "
            "a pod"
        )
        node_names = self._devices.nodes_with_devices(spec.admin_requests)
        if node_names:
            on_those_nodes = (Requirement(names.HOSTNAME, "In", node_names),)
            claims.node_terms = intersect_terms(claims.node_terms, (on_those_nodes,))
        else:
            claims.error = claims.no_launch_reason

    def _must_follow_allocation(self, pod: Pod, claim_key: str, allocation: DeviceAllocation) -> bool:
        """Return whether the pod is tied to the nodes on which the claim's devices are already allocated.

        False means that the claim will be released, and can get new devices on another node.
        """
        device_node = _only_node_of(allocation)
        if claim_key not in self._is_permanent_cache:
            self._is_permanent_cache[claim_key] = self._is_permanent(claim_key, allocation, device_node)
        if self._is_permanent_cache[claim_key]:
            return True
        if pod.node_name is not None:
            return False  # evicting the claim's pods releases it
        is_usable_from_several_nodes = device_node is None
        return is_usable_from_several_nodes or device_node in self.undisrupted_nodes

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
