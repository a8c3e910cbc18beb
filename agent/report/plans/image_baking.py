"""Describes image baking for `joinery plan` and `joinery status`.

A *baked image* is an AMI that Joinery builds for an EC2NodeClass with the packages already installed, so that nodes
start sooner than from the base image. A *builder* is the temporary instance from which that AMI is made. It never joins
the cluster, but it costs money, so it is listed with the launches and the nodes.
"""

from collections.abc import Callable, Iterator
from typing import Final

from agent.core.explanations.instances_without_pods import describe_builder_instance
from agent.core.state.cluster import ClusterState
from agent.model.actions import LaunchBuilder
from agent.model.baking.records import BASE_IMAGE, read_bake_records
from agent.model.inputs.snapshot import Snapshot
from agent.model.plan import Plan
from agent.report import status_document
from agent.report.formatting.json_output import Json, nano_usd_to_dollars

BUILDER_PHASE: Final = "Baking"
"""The phase of a builder in the list of nodes."""


def builder_launches(plan: Plan) -> tuple[LaunchBuilder, ...]:
    """Return the plan's launches of builders."""
    return tuple(action for action in plan.actions if isinstance(action, LaunchBuilder))


def describe_builder(launch: LaunchBuilder) -> str:
    """Describe the instance that the launch is expected to get, which is its cheapest offering."""
    offering = launch.candidates[0]
    return f"on-demand {offering.instance_type} {offering.zone}"


def builder_json(launch: LaunchBuilder) -> Json:
    """Return a launch of a builder as an entry of the plan's ``builders``."""
    distinct_types = list(dict.fromkeys(offering.instance_type for offering in launch.candidates))
    return {
        "nodeClass": launch.name,
        "architecture": launch.architecture,
        "instanceTypes": distinct_types,
        "maxPrice": nano_usd_to_dollars(launch.price_nano_usd),
        "containerImages": launch.containers,
        "message": launch.reason.message,
    }


def builder_nodes(cluster: ClusterState, price_of: Callable[[str, str], int]) -> Iterator[status_document.FleetNode]:
    """Yield an entry in the status's list of nodes for each builder, so that its cost is counted.

    ``price_of`` returns the nano-dollars per hour of an instance type in a zone, or 0 if that is not known.
    """
    for instance in cluster.instances_by_id.values():
        if not instance.bake or not instance.alive:  # only a builder has ``bake``
            continue

        price_nano_usd = price_of(instance.instance_type, instance.zone)
        price_per_hour: float | None
        if instance.state in {"stopping", "stopped"}:
            price_per_hour = 0.0  # a stopped instance costs only its disk
        else:
            price_per_hour = nano_usd_to_dollars(price_nano_usd) if price_nano_usd else None

        yield status_document.FleetNode(
            name=instance.id,
            phase=BUILDER_PHASE,
            since=instance.launched_at,
            reason=describe_builder_instance(instance),
            node_pool=status_document.BUILDERS,
            instance_type=instance.instance_type,
            capacity_type=instance.capacity_type,
            zone=instance.zone,
            price_per_hour=price_per_hour,
            idle_per_hour=price_per_hour or 0.0,  # a builder runs no pods, so all of its price is idle
            created_at=instance.launched_at,
        )


def class_images(snapshot: Snapshot) -> Iterator[status_document.ClassImage]:
    """Yield the image in use, with startup times, for each EC2NodeClass and architecture whose first bake has begun."""
    for node_class in sorted(snapshot.classes, key=lambda node_class: node_class.name):
        for architecture, record in sorted(read_bake_records(node_class.meta.annotations).items()):
            # ``proven_image`` is empty until a baked image has passed its test. Until then, show the latest one's time.
            baked_seconds = record.median_start_seconds(record.proven_image or record.image)
            base_seconds = record.median_start_seconds(BASE_IMAGE)
            yield status_document.ClassImage(
                node_class.name, architecture, record.proven_image, baked_seconds, base_seconds
            )
