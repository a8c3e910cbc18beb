"""The model of NodeClaim (karpenter.sh/v1), which records the intent to have one node.

The daemon creates NodeClaims, and users seldom write one. So this model mainly generates the CRD and the reference
page, and validates files. The NodeClaims in a cluster are decoded by ``agent.wire`` instead.

The docstrings of the models and their fields are published in the CRD and the manual. After a change, run
`make generate`. In ``RULES``, a rule that has only ``cel`` is checked only by the API server.
"""

from typing import Literal

from pydantic import Field

from agent.manifests.kinds.metadata import CONDITION_LIST, Conditions, NodeClassRef, ObjectMeta
from agent.manifests.kinds.requirements_and_taints import DISTINCT_TAINTS_RULE, ClaimRequirement, Taint
from agent.manifests.validation.base_models import CrossFieldRule, SpecModel, StatusModel
from agent.manifests.validation.string_formats import Duration, DurationOrNever, Quantity


class ResourceRequests(SpecModel):
    """How much room the node must have."""

    requests: dict[str, Quantity] = Field(default_factory=dict)
    """Total requests of the pods that the node was launched for, including DaemonSet pods."""


class NodeClaimSpec(SpecModel):
    """Requirements for the node. It cannot be changed."""

    node_class_ref: NodeClassRef
    """The EC2NodeClass that configures the instance."""
    requirements: tuple[ClaimRequirement, ...] = Field(max_length=100)
    """Conditions on labels that the node must meet."""
    resources: ResourceRequests = Field(default_factory=ResourceRequests)
    """Capacity that the node needs."""
    taints: tuple[Taint, ...] = ()
    """Permanent taints of the node."""
    startup_taints: tuple[Taint, ...] = ()
    """Taints that your own DaemonSet removes once it has prepared the node."""
    expire_after: DurationOrNever = "720h"
    """Age at which Joinery replaces the node, or `Never`."""
    termination_grace_period: Duration | None = None
    """How long pods may block the node's removal. Joinery then deletes them despite PodDisruptionBudgets. Default: no
    limit."""

    RULES = (DISTINCT_TAINTS_RULE, CrossFieldRule("a NodeClaim's spec cannot be changed", cel="self == oldSelf"))


class NodeClaimStatus(StatusModel):
    """What came of the claim; written by the daemon."""

    node_name: str | None = None
    """The Node's name, by default the instance ID."""
    provider_id: str | None = Field(None, alias="providerID")
    """The instance, as `aws:///ZONE/INSTANCE-ID`."""
    image_id: str | None = Field(None, alias="imageID")
    """The instance's AMI."""
    capacity: dict[str, Quantity] = Field(default_factory=dict)
    """The node's total resources."""
    allocatable: dict[str, Quantity] = Field(default_factory=dict)
    """The resources available to pods."""
    last_pod_event_time: str | None = Field(None, json_schema_extra={"format": "date-time"})
    """When a pod was last added or removed."""
    conditions: Conditions = CONDITION_LIST
    """Progress of the node's launch and removal."""


class NodeClaimManifest(SpecModel):
    """A NodeClaim records one node, from the decision to launch it until its instance is terminated."""

    api_version: Literal["karpenter.sh/v1"]
    """karpenter.sh/v1."""
    kind: Literal["NodeClaim"]
    """NodeClaim."""
    metadata: ObjectMeta
    """Name, labels, annotations."""
    spec: NodeClaimSpec
    """Requirements for the node."""
    status: NodeClaimStatus = NodeClaimStatus.model_construct()
    """Observed state."""
