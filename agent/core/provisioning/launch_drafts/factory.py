"""Turns a planned node into a ``Launch`` action, which holds the draft of the NodeClaim to create.

A *mask* is a set of offerings, as the bits of an int. The lowest bit is the cheapest, which is the *planned* offering.
EC2 may fall back to the others.
"""

import hashlib
from collections.abc import Sequence
from functools import cached_property
from typing import Final

import msgspec

from agent.core.lifecycle.kubelet_upgrades import requested_version_of
from agent.core.provisioning.bin_packing.launch_offerings import cheapest_types
from agent.core.provisioning.bin_packing.offering_index import OfferingIndex
from agent.core.provisioning.bin_packing.offering_masks import OfferingMask, lowest_bit
from agent.core.provisioning.launch_drafts.edits import encode_pod_keys
from agent.core.provisioning.launch_drafts.requirements_and_labels import (
    claim_labels,
    narrow_to_offerings,
    relax_min_values,
    with_type_order,
)
from agent.core.scheduling.input_and_result import SchedulingInput
from agent.core.scheduling.requirements import Requirements
from agent.core.scheduling.taints import booked_request_of
from agent.core.scheduling.volumes import without_internal_resources
from agent.core.state.pool_versions import hash_annotations
from agent.model import names
from agent.model.actions import Launch, NodeClaimDraft
from agent.model.ec2 import InstanceType
from agent.model.kubernetes import NodePool
from agent.model.names import ClaimName, PodKey, PoolName
from agent.model.reasons import Reason, pluralize
from agent.model.resources import DEVICE_RESOURCE_PREFIX, ZERO, Resources

MIN_VALUES_RELAXED_ANNOTATION: Final = "karpenter.sh/nodeclaim-min-values-relaxed"
"""Karpenter's annotation that says whether the policy BestEffort has lowered a NodeClaim's minValues."""
_NAME_ALPHABET: Final = "bcdfghjklmnpqrstvwxz2456789"
"""The characters that Kubernetes uses for generated names."""
_NAME_SUFFIX_LENGTH: Final = 5
_MAX_NAME_PREFIX_LENGTH: Final = 57
"""With a hyphen and the suffix, this makes the 63 characters that a label value may have."""


class LaunchFactory:
    """Builds launches. Launches with the same offerings and requirements share most of one cached NodeClaim draft."""

    def __init__(self, inputs: SchedulingInput) -> None:
        self.inputs = inputs
        self._draft_cache: dict[tuple[OfferingIndex, OfferingMask, Requirements], NodeClaimDraft] = {}

    @cached_property
    def _purpose_by_placeholder(self) -> dict[PodKey, str]:
        return {pod.key: str(pod.placeholder_for) for pod in self.inputs.pods if pod.placeholder_for}

    @cached_property
    def _provisioning_request_by_pod(self) -> dict[PodKey, str]:
        return {pod.key: booked_request_of(pod.tolerations) for pod in self.inputs.pods if pod.gang}

    def build_launch(
        self,
        offerings: OfferingIndex,
        mask: OfferingMask,
        launch_id: int,
        pods: Sequence[PodKey] = (),
        requests: Resources = ZERO,
        required: Requirements | None = None,
    ) -> Launch:
        """Return the launch of a node that may become any offering in ``mask``.

        Args:
            offerings: The index that ``mask`` refers to.
            mask: The offerings that the launch may use. All must belong to one node template.
            launch_id: The launch's number within the plan.
            pods: The pods for which the node is launched.
            requests: The sum of their requests.
            required: Their requirements on the node's labels.
        """
        planned = offerings.by_price[lowest_bit(mask)]
        instance_types, _ = cheapest_types(offerings, mask)
        shared_draft = self._shared_draft(offerings, mask, required or Requirements())

        # A DaemonSet counts if it runs on any of the offerings.
        daemons = zip(offerings.daemons, offerings.daemon_masks, strict=True)
        daemon_requests = Resources.total(daemon.requests for daemon, daemon_mask in daemons if daemon_mask & mask)

        pod_annotations = {names.LAUNCHED_FOR_PODS: encode_pod_keys(pods)}
        purpose = self._describe_pods(pods)
        # The pods of a ProvisioningRequest never share a new node with others, so the first pod speaks for all.
        request_name = self._provisioning_request_by_pod.get(pods[0]) if pods else None
        if request_name:
            pod_annotations[names.BOOKED_FOR] = request_name
            purpose = f"{pluralize(len(pods), 'pod')} of ProvisioningRequest {request_name}"

        # A NodeClaim may request only what its node will report, which excludes volume attachments, for example.
        node_requests = without_internal_resources(daemon_requests + requests)
        draft = msgspec.structs.replace(
            shared_draft,
            name=_claim_name(self.inputs.seed, shared_draft.pool, launch_id),
            requests=_with_all_efa_adapters(node_requests, instance_types),
            annotations=shared_draft.annotations | pod_annotations,
        )
        return Launch(
            reason=Reason("Provisioned", f"required for {purpose}"),
            id=launch_id,
            draft=draft,
            pods=tuple(pods),
            instance_type=planned.type.name,
            zone=planned.offering.zone,
            capacity_type=planned.offering.capacity_type,
            price_nano_usd=planned.price,
            instance_types=tuple([instance_type.name for instance_type in instance_types]),
            capacity=planned.type.capacity,
            allocatable=planned.type.allocatable,
        )

    def _describe_pods(self, pods: Sequence[PodKey]) -> str:
        """Return a phrase such as "3 pending pods", joined with the purpose of any placeholder pods among them.

        Placeholder pods exist only in the plan. They stand for capacity that is to be kept free, such as headroom.
        """
        purposes = [self._purpose_by_placeholder[key] for key in pods if key in self._purpose_by_placeholder]
        real_pod_count = len(pods) - len(purposes)

        phrases = []
        if real_pod_count or not pods:
            phrases.append(pluralize(real_pod_count, "pending pod"))
        phrases += sorted(set(purposes))
        return " and ".join(phrases)

    def _shared_draft(
        self, offerings: OfferingIndex, mask: OfferingMask, pod_requirements: Requirements
    ) -> NodeClaimDraft:
        """Return a draft NodeClaim for these offerings. It has no unique name, requests or pods yet."""
        key = (offerings, mask, pod_requirements)
        if key in self._draft_cache:
            return self._draft_cache[key]

        template = offerings.templates[offerings.by_price[lowest_bit(mask)].template_index]
        pool = template.pool
        instance_types, _ = cheapest_types(offerings, mask)
        type_names = tuple([instance_type.name for instance_type in instance_types])

        requirements = narrow_to_offerings(template.requirements & pod_requirements, offerings, mask)
        requirements, was_relaxed = relax_min_values(requirements, offerings, mask)
        annotations = self._annotations(pool, min_values_relaxed=was_relaxed)
        for instance_type in instance_types:
            for overlay_annotation in instance_type.overlay_annotations:
                annotations[overlay_annotation] = "true"

        self._draft_cache[key] = NodeClaimDraft(
            name=ClaimName(pool.name),
            pool=pool.name,
            pool_uid=pool.meta.uid,
            node_class=pool.node_class,
            requirements=with_type_order(requirements.to_entries(), type_names),
            requests=ZERO,
            labels=claim_labels(template, requirements),
            annotations=annotations,
            taints=pool.taints,
            startup_taints=pool.startup_taints,
            expire_after_seconds=pool.expire_after_seconds,
            termination_grace_seconds=pool.termination_grace_seconds,
        )
        return self._draft_cache[key]

    def _annotations(self, pool: NodePool, *, min_values_relaxed: bool) -> dict[str, str]:
        """Return the pool's own annotations, plus those for minValues, the Kubernetes version and drift detection."""
        annotations = dict(pool.annotations)
        if self.inputs.settings.min_values_policy == "BestEffort":
            annotations[MIN_VALUES_RELAXED_ANNOTATION] = "true" if min_values_relaxed else "false"
        if version := requested_version_of(pool, self.inputs.join_version):
            annotations[names.KUBERNETES_VERSION] = version
        node_class = next((candidate for candidate in self.inputs.classes if candidate.name == pool.node_class), None)
        return annotations | hash_annotations(pool, node_class)


def _claim_name(seed: str, pool: PoolName, launch_id: int) -> ClaimName:
    """Return ``<pool>-<five characters>``, derived from the cycle's seed so that a retry cannot create a duplicate."""
    digest = hashlib.sha256(f"{seed}/{pool}/{launch_id}".encode()).digest()
    suffix = "".join(_NAME_ALPHABET[byte % len(_NAME_ALPHABET)] for byte in digest[:_NAME_SUFFIX_LENGTH])
    return ClaimName(f"{pool[:_MAX_NAME_PREFIX_LENGTH]}-{suffix}")


def _with_all_efa_adapters(requests: Resources, instance_types: Sequence[InstanceType]) -> Resources:
    """If pods claim EFA adapters through DRA, raise that request to what the type with the fewest has.

    An instance gets only as many adapters as its NodeClaim requests.
    """
    dra_resource = DEVICE_RESOURCE_PREFIX + names.EFA_DRIVER
    if not requests.extended or not requests.amount(dra_resource):
        return requests
    adapters = min(instance_type.capacity.amount(names.EFA_RESOURCE) for instance_type in instance_types)
    return requests.max_with(Resources.of({dra_resource: adapters}))
