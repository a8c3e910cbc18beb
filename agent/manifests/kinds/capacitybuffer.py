"""The model of CapacityBuffer (autoscaling.x-k8s.io), SIG Autoscaling's API for spare capacity.

A buffer describes pods that do not exist yet. Joinery keeps enough free capacity for them, so that real pods need not
wait for a node to launch.

The docstrings of the models and their fields are published in the CRD and the manual. After a change, run
`make generate`. ``RULES`` are checks across several fields, in Python for Joinery and in CEL for the API server.
"""

from typing import Annotated, Final, Literal

from pydantic import AfterValidator, Field

from agent.manifests.kinds.metadata import CONDITION_LIST, Conditions, ObjectMeta
from agent.manifests.validation.base_models import CrossFieldRule, SpecModel, StatusModel
from agent.manifests.validation.string_formats import Between, Integer, NonEmpty, Quantity

ACTIVE_CAPACITY_STRATEGY: Final = "buffer.x-k8s.io/active-capacity"
"""The only provisioning strategy that Joinery implements: free capacity on running nodes."""
VERSIONS: Final = ("v1beta1", "v1alpha1")
"""API versions, newest first. Both have the same fields; Cluster Autoscaler 1.34 knows only the older."""
Count = Annotated[Integer, Between(0, 2**31 - 1)]  # an int32, as in the upstream API


def _default_if_empty(strategy: str) -> str:
    return strategy or ACTIVE_CAPACITY_STRATEGY


class LocalObjectRef(SpecModel):
    """An object of the same namespace."""

    name: NonEmpty
    """Its name."""


class ScalableRef(SpecModel):
    """A workload of the same namespace."""

    api_group: str = ""
    """Its API group. Not needed for built-in kinds."""
    kind: NonEmpty
    """`Deployment`, `StatefulSet`, `ReplicaSet`, `ReplicationController`, `Job`, or a custom kind. A custom kind needs
    an existing pod to copy, and a `scale` subresource that the ServiceAccount `joinery` may `get`."""
    name: NonEmpty
    """Its name."""


class CapacityBufferSpec(SpecModel):
    """For which pods room is kept, and for how many."""

    provisioning_strategy: Annotated[str, AfterValidator(_default_if_empty)] = ACTIVE_CAPACITY_STRATEGY
    """Leave this unset. Joinery ignores a buffer with another strategy."""
    pod_template_ref: LocalObjectRef | None = None
    """A PodTemplate that describes the future pods. Also set `replicas` or `limits`."""
    scalable_ref: ScalableRef | None = None
    """A workload whose pods to reserve capacity for. Set either this or `podTemplateRef`."""
    replicas: Count | None = Field(None, json_schema_extra={"format": "int32"})
    """Number of pods to reserve capacity for. Joinery leaves out those that the namespace's ResourceQuota would
    reject."""
    percentage: Count | None = Field(None, json_schema_extra={"format": "int32"})
    """The same number, as a percentage of the workload's replicas or a Job's `parallelism`, rounded up. If you also set
    `replicas`, the larger number applies."""
    limits: dict[str, Quantity] = Field(default_factory=dict)
    """Caps the total requests of those pods, such as `{cpu: "4"}`. Without `replicas` and `percentage`, Joinery
    reserves this whole amount, in whole pods."""

    RULES = (
        CrossFieldRule(
            "exactly one of podTemplateRef and scalableRef must be set",
            is_valid=lambda spec: (spec.pod_template_ref is None) != (spec.scalable_ref is None),
            reads=("podTemplateRef", "scalableRef"),
            cel="has(self.podTemplateRef) != has(self.scalableRef)",
        ),
        CrossFieldRule(
            "podTemplateRef needs replicas or limits",
            is_valid=lambda spec: spec.pod_template_ref is None or spec.replicas is not None or bool(spec.limits),
            reads=("podTemplateRef", "replicas", "limits"),
            cel="!has(self.podTemplateRef) || has(self.replicas) || has(self.limits)",
        ),
    )


class CapacityBufferStatus(StatusModel):
    """What became of the buffer; written by the daemon."""

    pod_template_ref: LocalObjectRef | None = None
    """PodTemplate in use."""
    pod_template_generation: Integer | None = Field(None, json_schema_extra={"format": "int64"})
    """Its generation."""
    replicas: Count | None = Field(None, json_schema_extra={"format": "int32"})
    """Number of pods to reserve capacity for."""
    provisioning_strategy: str | None = None
    """Strategy in use."""
    conditions: Conditions = CONDITION_LIST
    """Whether the capacity is available."""


class CapacityBufferManifest(SpecModel):
    """A CapacityBuffer reserves capacity for future pods, so that they need not wait for new nodes."""

    api_version: Literal["autoscaling.x-k8s.io/v1beta1", "autoscaling.x-k8s.io/v1alpha1"]
    """autoscaling.x-k8s.io/v1beta1, or v1alpha1 in a cluster that has the CRD of Cluster Autoscaler."""
    kind: Literal["CapacityBuffer"]
    """CapacityBuffer."""
    metadata: ObjectMeta
    """Name, namespace, labels, annotations."""
    spec: CapacityBufferSpec
    """The pods to reserve capacity for."""
    status: CapacityBufferStatus = CapacityBufferStatus.model_construct()
    """Observed state."""
