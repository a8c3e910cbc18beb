"""The model of ProvisioningRequest (autoscaling.x-k8s.io/v1), SIG Autoscaling's API for all-or-nothing capacity.

A job queue such as Kueue creates a request before it starts a job, so that the job starts only once all its pods fit.
``agent.core.provisioning`` decides the response, which the daemon writes into the request's conditions.

The docstrings of the models and their fields are published in the CRD and the manual. After a change, run
`make generate`. In ``RULES``, a rule that has only ``cel`` is checked only by the API server.
"""

from typing import Annotated, Literal

from pydantic import Field

from agent.manifests.kinds.metadata import CONDITION_LIST, Conditions, ObjectMeta
from agent.manifests.validation.base_models import CrossFieldRule, SpecModel, StatusModel
from agent.manifests.validation.string_formats import Between, Integer, ObjectName


class PodTemplateRef(SpecModel):
    """A PodTemplate of the same namespace."""

    name: ObjectName
    """Its name."""


class PodSet(SpecModel):
    """A set of identical pods."""

    pod_template_ref: PodTemplateRef
    """A PodTemplate in the same namespace that describes the group's pods."""
    count: Annotated[Integer, Between(1, 2**31 - 1)] = Field(json_schema_extra={"format": "int32"})
    """Number of pods in the group."""


class ProvisioningRequestSpec(SpecModel):
    """Which pods need capacity, and whether nodes are launched for them."""

    pod_sets: Annotated[tuple[PodSet, ...], Field(min_length=1, max_length=32)]
    """The job's pods, in groups of identical pods."""
    provisioning_class_name: ObjectName
    """The class. Joinery handles only `best-effort-atomic-scale-up.autoscaling.x-k8s.io` and
    `check-capacity.autoscaling.x-k8s.io`."""
    parameters: Annotated[dict[str, Annotated[str, Field(max_length=255)]], Field(max_length=100)] = Field(
        default_factory=dict
    )
    """The parameters. Joinery reads only `ValidUntilSeconds`, `noRetry` and `processorInstance`."""

    RULES = (CrossFieldRule("spec cannot be changed; create a new request instead", cel="self == oldSelf"),)


class ProvisioningRequestStatus(StatusModel):
    """How far the request is; written by the daemon."""

    conditions: Conditions = CONDITION_LIST
    """Progress of the request."""
    provisioning_class_details: dict[str, str] = Field(default_factory=dict)
    """Joinery leaves this empty."""


class ProvisioningRequestManifest(SpecModel):
    """A ProvisioningRequest requests capacity for all pods of a job before the job starts."""

    api_version: Literal["autoscaling.x-k8s.io/v1"]
    """autoscaling.x-k8s.io/v1."""
    kind: Literal["ProvisioningRequest"]
    """ProvisioningRequest."""
    metadata: ObjectMeta
    """Name, namespace, labels, annotations."""
    spec: ProvisioningRequestSpec
    """The pods that need capacity."""
    status: ProvisioningRequestStatus = ProvisioningRequestStatus.model_construct()
    """Progress of the request."""
