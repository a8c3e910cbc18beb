"""Assembles a command's snapshot from validated objects, the settings, and a source of instance types and prices.

A snapshot is the complete input of one decision. ``base_snapshot`` returns one without objects, and
``complete_snapshot`` adds the objects and their instance types. The caller chooses where those types come from, such as
from ``try_read_aws``, or from the bundled table for the ``mentioned_zones``.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final, Protocol

import msgspec

from agent.aws.catalog_for_manifests import collect_zones
from agent.aws.price_table import PriceTable, with_running_prices
from agent.cli.admin_kubeconfig import find_admin_kubeconfig
from agent.cli.planning.input_and_result import PlanInput
from agent.kube.clock import utc_now
from agent.kube.errors import KubeError
from agent.manifests.scheduler_config import default_spread
from agent.model.ec2 import SYSTEM_MEMORY_MIB, InstanceType, KubeletSettings, NodeClass
from agent.model.inputs.decision_settings import DecisionSettings
from agent.model.inputs.snapshot import ClusterIdentity, Snapshot
from agent.model.inputs.stored_state import StateConfigMap
from agent.model.kubernetes import Meta
from agent.model.names import ClassName, Zone
from agent.model.resources import Resources
from agent.settings import Settings
from agent.snapshot.builder import build_snapshot
from agent.snapshot.from_files.conversion import ConvertedObjects

if TYPE_CHECKING:
    from agent.cli.planning.aws_input import AwsInput


UNLIMITED: Final = 1_000_000_000
"""A limit so high that no plan reaches it."""
SEED: Final = "plan"
"""The seed of every snapshot that is built here. It is fixed, so that new NodeClaims get reproducible names."""


class CatalogSource(Protocol):
    """A source of instance types and prices."""

    @property
    def table(self) -> PriceTable:
        """The region's prices."""

    def instance_types(self, node_class: NodeClass) -> tuple[InstanceType, ...]:
        """Return the instance types, with resources and offerings computed for this node class."""


def base_snapshot(
    plan_input: PlanInput, parsed: ConvertedObjects, settings: Settings, configmap: StateConfigMap
) -> Snapshot:
    """Return a snapshot with the time, the settings and the daemon's stored state, but no nodes, pods or instances."""
    latest_in_files = parsed.latest_timestamp if plan_input.files else None
    now = plan_input.now or latest_in_files or utc_now()
    cluster = ClusterIdentity(name=settings.cluster_name, uid="", region=settings.region)
    limits = _decision_settings(plan_input, settings)
    return Snapshot(now, cluster, limits, SEED, buffers=parsed.buffers, instances_listed_at=now, configmap=configmap)


def _decision_settings(plan_input: PlanInput, settings: Settings) -> DecisionSettings:
    """Return the settings for the snapshot. For a live cluster, the limits are the daemon's."""
    lifted_limits = {}
    if plan_input.files:
        # A plan for files should show every launch, so these limits apply only if the user has set them.
        for name in ("max_nodes", "launches_per_minute"):
            if name not in settings.model_fields_set:
                lifted_limits[name] = UNLIMITED
    # Nodes need not be named after their instance IDs here: they were matched with their NodeClaims on reading.
    return msgspec.structs.replace(settings.for_decisions, node_name="private-dns", **lifted_limits)


def complete_snapshot(
    base: Snapshot, parsed: ConvertedObjects, types: CatalogSource | tuple[InstanceType, ...], settings: Settings
) -> Snapshot:
    """Return ``base`` with the objects and their instance types.

    ``types`` is either a source that computes the types for each EC2NodeClass, or a --catalog file's types, which all
    classes share. A class that is referenced but missing gets the types of a class with default settings.
    """
    referenced = {owner.node_class for owner in (*parsed.pools, *parsed.claims)}
    missing_classes = referenced - {node_class.name for node_class in parsed.classes}
    default_kubelet = KubeletSettings(system_reserved=Resources(memory_bytes=SYSTEM_MEMORY_MIB << 20))

    def types_by_class(classes: Sequence[NodeClass]) -> dict[ClassName, tuple[InstanceType, ...]]:
        placeholders = [NodeClass(Meta(name), "", kubelet=default_kubelet) for name in missing_classes]
        all_classes = sorted([*classes, *placeholders], key=lambda node_class: node_class.name)
        if isinstance(types, tuple):
            return {node_class.name: types for node_class in all_classes}
        return {node_class.name: types.instance_types(node_class) for node_class in all_classes}

    spread = default_spread(settings.default_spread_constraints)
    snapshot = build_snapshot(base, parsed.by_kind.get, types_by_class, spread)
    return snapshot if isinstance(types, tuple) else with_running_prices(snapshot, types.table)


def mentioned_zones(parsed: ConvertedObjects) -> frozenset[Zone]:
    """Return the availability zones that the objects mention."""
    return collect_zones(parsed.pools, parsed.classes, (*parsed.nodes, *parsed.claims), parsed.volumes)


def try_read_aws(
    plan_input: PlanInput, settings: Settings, parsed: ConvertedObjects
) -> tuple[AwsInput | None, list[str]]:
    """Return the live cluster's instances and prices, and notes on what could not be read.

    The first result is None if reading fails. It is also None, without asking AWS, if there is a --catalog file, or if
    the cluster has neither NodePools nor NodeClaims.
    """
    if plan_input.catalog is not None or not (parsed.pools or parsed.claims):
        return None, []
    from agent.aws.errors import AwsError  # noqa: PLC0415 - slow imports, not needed for files
    from agent.cli.aws_session import short_reason  # noqa: PLC0415
    from agent.cli.planning.aws_input import read_aws  # noqa: PLC0415
    from agent.kube.api import KubeApi  # noqa: PLC0415

    try:
        with KubeApi.from_kubeconfig(find_admin_kubeconfig(plan_input.kubeconfig)) as api:
            aws = read_aws(api, settings, parsed.classes)
    except (AwsError, KubeError) as error:
        failed_step = "reading from the Kubernetes API server failed: " if isinstance(error, KubeError) else ""
        return None, [
            (
                f"this command continues without your EC2 instances and the current prices in {settings.region}, "
                f"which could not be read, because {failed_step}{short_reason(error)}"
            )
        ]

    notes = []
    if parsed.nodes and not (aws.instances or aws.fixed_instances):
        notes.append(
            f"no instance in {settings.region} of this AWS account is a node of the cluster; check AWS_PROFILE"
        )
    for price_error in aws.types.faults:
        notes.append(f"using Joinery's built-in prices where AWS's prices cannot be read: {price_error}")
    return aws, notes
