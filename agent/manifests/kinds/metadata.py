"""The models that several kinds share: metadata, status conditions, and the reference to an EC2NodeClass.

The docstrings of the models and their fields are published in the CRDs and the manual. After a change, run
`make generate`.
"""

from typing import Any, Final, Literal

from pydantic import Field

from agent.manifests.validation.base_models import CrossFieldRule, SpecModel, StatusModel
from agent.manifests.validation.string_formats import Integer, NonEmpty, ObjectName

_MAX_LABEL_VALUE_LENGTH: Final = 63

SHORT_NAME_RULE = CrossFieldRule(
    f"must have at most {_MAX_LABEL_VALUE_LENGTH} characters, because it becomes a label value",
    is_valid=lambda manifest: len(manifest.metadata.name) <= _MAX_LABEL_VALUE_LENGTH,
    reads=("metadata",),
    at="metadata.name",
    cel=f"self.metadata.name.size() <= {_MAX_LABEL_VALUE_LENGTH}",
)
"""The rule for the names of NodePools and EC2NodeClasses, which become the values of labels on their nodes."""


# This lists all of Kubernetes' metadata, although Joinery reads little of it, because unknown fields are errors.
class ObjectMeta(SpecModel):
    """Name, labels and annotations; the rest is the API server's."""

    name: ObjectName
    """The object's name, by which everything else refers to it."""
    labels: dict[str, str] = Field(default_factory=dict)
    """Labels of the object itself; the nodes' labels stand in its template."""
    annotations: dict[str, str] = Field(default_factory=dict)
    """Annotations of the object itself."""
    namespace: str | None = None
    """Only of a CapacityBuffer or a ProvisioningRequest: the other kinds belong to the cluster."""
    generate_name: str | None = None
    """Prefix of a name that the API server makes."""
    uid: str | None = None
    """Set by the API server."""
    resource_version: str | None = None
    """Set by the API server."""
    generation: Integer | None = None
    """Set by the API server; counts changes of the spec."""
    creation_timestamp: str | None = None
    """Set by the API server."""
    deletion_timestamp: str | None = None
    """Set by the API server when a deletion was asked for."""
    deletion_grace_period_seconds: Integer | None = None
    """Set by the API server."""
    finalizers: tuple[str, ...] = ()
    """What must happen before the object may disappear."""
    owner_references: tuple[dict[str, Any], ...] = ()
    """Objects that this one belongs to."""
    managed_fields: tuple[dict[str, Any], ...] = ()
    """Which client set which field."""
    self_link: str | None = None
    """Empty since Kubernetes 1.20."""


class Condition(StatusModel):
    """A standard Kubernetes status condition."""

    type: str
    """Condition type, such as Ready."""
    status: Literal["True", "False", "Unknown"]
    """The condition's status."""
    reason: str = ""
    """Machine-readable reason."""
    message: str = ""
    """Human-readable explanation."""
    last_transition_time: str | None = Field(None, json_schema_extra={"format": "date-time"})
    """When the status last changed."""
    observed_generation: Integer | None = None
    """The spec generation that this condition reflects."""


Conditions = tuple[Condition, ...]
CONDITION_LIST = Field(
    default=(), json_schema_extra={"x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["type"]}
)
"""The field definition for ``status.conditions``. It tells the API server that there is one condition for each type."""
OBSERVED_GENERATION = Field(default=None, json_schema_extra={"format": "int64", "default": -1})
"""The field definition for ``status.observedGeneration``.

Flux waits until it equals ``metadata.generation``, but does not wait if it is absent. So the CRD's default is -1.
"""


class NodeClassRef(SpecModel):
    """Which EC2NodeClass says how the machines are made."""

    group: NonEmpty
    """Always `karpenter.k8s.aws`."""
    kind: NonEmpty
    """Always `EC2NodeClass`."""
    name: ObjectName
    """Name of the EC2NodeClass."""

    RULES = (
        CrossFieldRule(
            "group must not contain a slash (a version does not belong here)",
            is_valid=lambda ref: "/" not in ref.group,
            reads=("group",),
            at="group",
            cel="!self.group.contains('/')",
        ),
        # This rule needs the previous version of the object, so only the API server checks it.
        CrossFieldRule(
            "group and kind cannot be changed", cel="self.group == oldSelf.group && self.kind == oldSelf.kind"
        ),
    )
