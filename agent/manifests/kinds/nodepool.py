"""The model of NodePool (karpenter.sh/v1), which says which nodes may be launched and when they may be disrupted.

The fields and defaults are Karpenter's. Joinery's extensions are annotations, of which two are checked at the end of
this module. ``nodepool_to_model`` converts a parsed manifest for planning.

The docstrings of the models and their fields are published in the CRD and the manual. After a change, run
`make generate`. ``json_schema_extra`` affects only the CRD, so a default in it must agree with the Python one.

``RULES`` are checks across several fields: ``is_valid`` in Python for Joinery, and ``cel`` for the API server. A rule
may have only one of the two.
"""

from typing import Annotated, Literal

from pydantic import AfterValidator, Field

from agent.manifests.kinds.metadata import (
    CONDITION_LIST,
    OBSERVED_GENERATION,
    SHORT_NAME_RULE,
    Conditions,
    NodeClassRef,
    ObjectMeta,
)
from agent.manifests.kinds.requirements_and_taints import (
    DISTINCT_TAINTS_RULE,
    RESTRICTED_KEY_MESSAGE,
    PoolLabel,
    PoolRequirement,
    Taint,
    allowed_key_cel,
    check_node_labels,
)
from agent.manifests.validation.base_models import CrossFieldRule, SpecModel, StatusModel
from agent.manifests.validation.cron_schedules import Schedule, is_time_zone
from agent.manifests.validation.string_formats import (
    Between,
    BudgetDuration,
    Duration,
    DurationOrNever,
    Integer,
    LabelValue,
    Matching,
    Quantity,
)
from agent.model import names

_BUDGET_NODES_PATTERN = "((100|[0-9]{1,2})%|[0-9]+)"
BudgetReason = Literal["Underutilized", "Empty", "Drifted", "Unhealthy"]


class Budget(SpecModel):
    """How many nodes may be disrupted at once, always or within a window."""

    nodes: Annotated[str, Matching(_BUDGET_NODES_PATTERN, "a number of nodes or a percentage of 0%..100%")] = "10%"
    """How many nodes may be disrupted at once: a count such as `"5"`, or a percentage of the NodePool, rounded up.
    `"0"` blocks disruption."""
    schedule: Schedule | None = None
    """When the budget becomes active, as a cron expression such as `0 8 * * mon-fri`. Times are in UTC, or in the zone
    of the NodePool's annotation `joinery.sh/time-zone`. Default: always active."""
    duration: BudgetDuration | None = None
    """How long the budget then stays active, such as `10h`. Set it together with `schedule`."""
    reasons: Annotated[tuple[BudgetReason, ...], Field(max_length=50)] | None = None
    """Which disruptions the budget limits. `Underutilized` and `Empty` mean consolidation, and `Unhealthy` means
    replacing broken nodes. Default: all except `Unhealthy`. An empty list matches none."""

    RULES = (
        CrossFieldRule(
            "schedule and duration must be set together",
            is_valid=lambda budget: (budget.schedule is None) == (budget.duration is None),
            reads=("schedule", "duration"),
            cel="has(self.schedule) == has(self.duration)",
        ),
    )


class Disruption(SpecModel):
    """When nodes may be removed or replaced to save money, and how many at once."""

    consolidate_after: DurationOrNever = "0s"
    """How long Joinery waits, after a pod is added to or removed from a node, before consolidating that node. `Never`
    disables consolidation."""
    consolidation_policy: Literal["WhenEmpty", "WhenEmptyOrUnderutilized", "Balanced"] = "WhenEmptyOrUnderutilized"
    """`WhenEmpty` removes only nodes that run nothing but DaemonSet pods. `WhenEmptyOrUnderutilized` also moves pods to
    cheaper nodes. So does `Balanced`, but it requires about three times the saving per evicted pod."""
    budgets: tuple[Budget, ...] = Field(
        default_factory=lambda: (Budget(),), max_length=50, json_schema_extra={"default": [{"nodes": "10%"}]}
    )
    """Limits on simultaneous disruptions. The strictest active budget applies. An empty list means no limit. Default:
    10% of the nodes."""


class TemplateMetadata(SpecModel):
    """Labels and annotations that every node of the pool gets."""

    labels: Annotated[dict[PoolLabel, LabelValue], Field(max_length=100), AfterValidator(check_node_labels)] = Field(
        default_factory=dict,
        json_schema_extra={
            "x-kubernetes-validations": [
                {"rule": f"self.all(key, {allowed_key_cel('key')})", "message": RESTRICTED_KEY_MESSAGE}
            ]
        },
    )
    """Labels of the nodes, which pods can select."""
    annotations: dict[str, str] = Field(default_factory=dict)
    """Annotations of the nodes."""


class TemplateSpec(SpecModel):
    """What every node of the pool is."""

    node_class_ref: NodeClassRef
    """The EC2NodeClass that configures the instances."""
    requirements: tuple[PoolRequirement, ...] = Field(max_length=100)
    """Conditions on labels that every new node must meet. An empty list is valid, and allows Spot instances."""
    taints: tuple[Taint, ...] = Field(default=(), max_length=100)
    """Permanent taints of the nodes."""
    startup_taints: tuple[Taint, ...] = Field(default=(), max_length=100)
    """Taints that your own DaemonSet removes once it has prepared the node. Pods need not tolerate them."""
    expire_after: DurationOrNever = "720h"
    """Age at which Joinery replaces a node, or `Never`. Budgets do not limit how many nodes expire at once. To postpone
    expiration during certain hours, schedule a budget of `"0"` for `Drifted`."""
    termination_grace_period: Duration | None = None
    """How long pods may block a node's removal, such as `48h`. Joinery then deletes them despite PodDisruptionBudgets,
    but still keeps a node that has local data. The time starts when the node drifts or expires. For other removals, it
    starts with the drain. Existing nodes keep their old value after an edit. Default: no limit."""

    RULES = (DISTINCT_TAINTS_RULE,)


class Template(SpecModel):
    """What every node of the pool looks like."""

    metadata: TemplateMetadata = Field(default_factory=TemplateMetadata)
    """Labels and annotations of the nodes."""
    spec: TemplateSpec
    """Spec of the nodes."""


class NodePoolSpec(SpecModel):
    """What the pool may buy and when its nodes may go."""

    template: Template
    """Template for new nodes."""
    disruption: Disruption = Field(
        default_factory=Disruption, json_schema_extra={"default": {"consolidateAfter": "0s"}}
    )
    """When its nodes may be disrupted."""
    limits: dict[str, Quantity] = Field(default_factory=dict)
    """Maximum totals for the NodePool, such as `{cpu: 100, memory: 400Gi, nodes: 10}`. At a limit, further pods stay
    pending. Joinery's cluster-wide settings `maxNodes` and `maxPricePerHour` also apply."""
    weight: Annotated[Integer, Between(1, 100)] | None = Field(None, json_schema_extra={"format": "int32"})
    """If several NodePools suit a pod, Joinery tries the highest weight first. Default: lowest priority."""
    replicas: Annotated[Integer, Between(0)] | None = Field(None, json_schema_extra={"format": "int64"})
    """Keeps exactly this many nodes, whether or not pods need them. You can change the number later, but cannot add or
    remove the field. Such a NodePool allows no `weight`, and no limit except `nodes`."""

    RULES = (
        CrossFieldRule(
            "weight is not allowed with replicas",
            is_valid=lambda spec: spec.replicas is None or spec.weight is None,
            reads=("replicas", "weight"),
            at="weight",
            cel="!has(self.replicas) || !has(self.weight)",
        ),
        CrossFieldRule(
            "with replicas, only nodes can be limited",
            is_valid=lambda spec: spec.replicas is None or set(spec.limits) <= {"nodes"},
            reads=("replicas", "limits"),
            at="limits",
            cel="!has(self.replicas) || !has(self.limits) || self.limits.all(name, name == 'nodes')",
        ),
        CrossFieldRule(
            "replicas cannot be added or removed later",
            cel="has(self.replicas) == has(oldSelf.replicas)",
        ),
    )


class NodePoolStatus(StatusModel):
    """What is known of the pool; written by the daemon."""

    resources: dict[str, Quantity] = Field(default_factory=dict)
    """Total capacity of the NodePool's nodes."""
    nodes: Integer = Field(0, json_schema_extra={"format": "int64", "default": 0})
    """Number of nodes in the NodePool."""
    observed_generation: Integer | None = OBSERVED_GENERATION
    """The `metadata.generation` that Joinery last processed, or -1."""
    node_class_observed_generation: Integer | None = Field(None, json_schema_extra={"format": "int64"})
    """The same for the EC2NodeClass."""
    conditions: Conditions = CONDITION_LIST
    """Whether the NodePool can launch nodes."""


def _has_valid_time_zone(pool: NodePoolManifest) -> bool:
    time_zone = pool.metadata.annotations.get(names.TIME_ZONE)
    return time_zone is None or is_time_zone(time_zone)


class NodePoolManifest(SpecModel):
    """A NodePool defines which nodes Joinery may launch, within which limits, and when it may disrupt them."""

    api_version: Literal["karpenter.sh/v1"]
    """karpenter.sh/v1."""
    kind: Literal["NodePool"]
    """NodePool."""
    metadata: ObjectMeta
    """Name, labels, annotations."""
    spec: NodePoolSpec
    """Which nodes to launch and when to remove them."""
    status: NodePoolStatus = NodePoolStatus.model_construct()
    """Observed state."""

    RULES = (
        SHORT_NAME_RULE,
        CrossFieldRule(
            f"the value of {names.TIME_ZONE} is not a time zone in this host's IANA time zone database (example: "
            "Asia/Seoul)",
            is_valid=_has_valid_time_zone,
            reads=("metadata",),
            at="metadata.annotations",
        ),
        CrossFieldRule(
            f'{names.ALLOW_DOWNTIME} must be "true" or "false"',
            is_valid=lambda pool: pool.metadata.annotations.get(names.ALLOW_DOWNTIME, "false") in {"true", "false"},
            reads=("metadata",),
            at="metadata.annotations",
        ),
    )
