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
    """PodTemplate that describes the pods."""
    count: Annotated[Integer, Between(1, 2**31 - 1)] = Field(json_schema_extra={"format": "int32"})
    """How many pods."""


class ProvisioningRequestSpec(SpecModel):
    """Which pods need capacity, and whether nodes are launched for them."""

    pod_sets: Annotated[tuple[PodSet, ...], Field(min_length=1, max_length=32)]
    """The pods that start together."""
    provisioning_class_name: ObjectName
    """best-effort-atomic-scale-up.autoscaling.x-k8s.io launches all missing nodes or none.
    check-capacity.autoscaling.x-k8s.io only looks for free capacity on ready nodes. Joinery ignores any other class."""
    parameters: Annotated[dict[str, Annotated[str, Field(max_length=255)]], Field(max_length=100)] = Field(
        default_factory=dict
    )
    """ValidUntilSeconds: the request fails if it is not provisioned this many seconds after its creation. noRetry:
    "true" fails a check-capacity request at once if capacity is lacking. processorInstance: the request is meant for
    another autoscaler. Other parameters are ignored."""

    RULES = (CrossFieldRule("spec cannot be changed; create a new request instead", cel="self == oldSelf"),)


class ProvisioningRequestStatus(StatusModel):
    """How far the request is; written by the daemon."""

    conditions: Conditions = CONDITION_LIST
    """Accepted: Joinery handles the request. Provisioned: ready nodes have capacity for all pods; if not, the message
    says why. BookingExpired: the capacity is no longer reserved. Failed: ValidUntilSeconds or noRetry ended the
    wait."""
    provisioning_class_details: dict[str, str] = Field(default_factory=dict)
    """Values that a class passes on to the job. Joinery writes none."""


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
