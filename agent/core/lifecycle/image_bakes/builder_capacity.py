"""Accounts for the capacity that baking an AMI takes away from nodes: Joinery's own limits, and EC2's vCPU quotas.

A *builder* is the instance from whose disk the AMI is made, and a *test node* then tries that AMI.
"""

from datetime import timedelta
from typing import Final

from msgspec.structs import replace

from agent.core.lifecycle.image_bakes.bake_progress import BUILDER_LISTING_TIMEOUT, builder_of
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.baking.records import BakeState, read_bake_records
from agent.model.ec2 import CapacityError, Instance, NodeClass
from agent.model.names import InstanceId, InstanceTypeName, Zone
from agent.model.vcpu_quotas import QUOTA_ERRORS, quota_group

BUILDER_BUSY_PREFIX: Final = "builder/"
"""While a builder is being launched, ``Snapshot.busy`` contains this prefix followed by the class's name."""
QUOTA_RETRY_DELAY: Final = timedelta(seconds=15)
"""How soon a node is requested again if EC2 rejected it for a vCPU quota that a builder is about to free."""
_UNKNOWN_OFFERING: Final = ("", "")
"""An instance type and zone that are not known yet."""


def list_builders(cluster: ClusterState) -> tuple[Instance, ...]:
    """Return the builder instances that count against the settings maxNodes and maxPricePerHour.

    A builder that is being launched, and that EC2 does not list yet, is represented by a placeholder instance.
    """
    instances = [instance for instance in cluster.instances_by_id.values() if instance.bake and instance.alive]
    for node_class in cluster.snapshot.classes:
        for index, (instance_type, zone) in enumerate(_unlisted_builder_offerings(cluster, node_class)):
            placeholder = Instance(
                InstanceId(f"{BUILDER_BUSY_PREFIX}{node_class.name}/{index}"),
                InstanceTypeName(instance_type),
                Zone(zone),
                state="pending",
                launched_at=cluster.snapshot.now,
                tags={names.TAG_CLASS: str(node_class.name)},
            )
            instances.append(placeholder)
    return tuple(instances)


def _unlisted_builder_offerings(cluster: ClusterState, node_class: NodeClass) -> list[tuple[str, str]]:
    """Return the instance type and zone of each of the class's builders that was requested but is not listed yet."""
    offerings = []
    for record in read_bake_records(node_class.meta.annotations).values():
        is_starting = (
            record.state is BakeState.RUNNING
            and cluster.snapshot.now - record.began_or_failed_at < BUILDER_LISTING_TIMEOUT
        )
        if is_starting and builder_of(cluster, record.bake) is None:
            offerings.append(record.offering)
    if not offerings and BUILDER_BUSY_PREFIX + node_class.name in cluster.snapshot.busy:
        return [_UNKNOWN_OFFERING]  # a launch is in progress, but no record shows its type and zone yet
    return offerings


def active_quota_errors(cluster: ClusterState, instance_type: str, capacity_type: str) -> list[CapacityError]:
    """Return the unexpired errors with which EC2 rejected nodes for the vCPU quota that such an instance uses."""
    group = quota_group(instance_type, capacity_type)
    errors = []
    for error in cluster.snapshot.in_process_state.capacity_errors:
        if error.code not in QUOTA_ERRORS or error.until <= cluster.snapshot.now:
            continue
        # Spot and on-demand instances have separate quotas. Within one market, both groups follow the same rules.
        is_same_market = (error.capacity_type == "spot") == (capacity_type == "spot")
        if is_same_market and quota_group(error.instance_type, capacity_type) == group:
            errors.append(error)
    return errors


def quota_errors_caused_by(cluster: ClusterState, instance: Instance) -> list[CapacityError]:
    """Return the unexpired quota errors that this builder or test node may have caused by using part of the quota.

    The result is empty for any other instance.
    """
    if not instance.is_for_baking or instance.state in {"stopped", "terminated"}:
        return []
    return active_quota_errors(cluster, instance.instance_type, instance.capacity_type)


def shorten_quota_errors(cluster: ClusterState) -> tuple[CapacityError, ...]:
    """Return all remembered capacity errors. Those that a builder or test node may have caused now expire soon.

    Such an instance is terminated to free the quota, so the rejected nodes can be launched as soon as it is gone.
    """
    caused_by_baking: set[CapacityError] = set()
    for instance in cluster.instances_by_id.values():
        caused_by_baking.update(quota_errors_caused_by(cluster, instance))

    retry_at = cluster.snapshot.now + QUOTA_RETRY_DELAY
    return tuple(
        replace(error, until=min(error.until, retry_at)) if error in caused_by_baking else error
        for error in cluster.snapshot.in_process_state.capacity_errors
    )
