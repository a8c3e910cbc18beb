"""Describes builders and the images in use for the plan and the status."""

from collections.abc import Callable, Iterator
from typing import Final

from agent.core.explanations.instances_without_pods import describe_builder_instance
from agent.core.state.cluster import ClusterState
from agent.model.actions import LaunchBuilder
from agent.model.baking import PLAIN, bake_records
from agent.model.plan import Plan, Snapshot
from agent.report import status_document as f
from agent.report.formatting.json_output import Json, dollars

PHASE: Final = "Baking"
"""The phase of a builder in the list of nodes."""


def builder_launches(plan: Plan) -> tuple[LaunchBuilder, ...]:
    """Return the plan's launches of builders."""
    return tuple(action for action in plan.actions if isinstance(action, LaunchBuilder))


def describe_builder(launch: LaunchBuilder) -> str:
    """Describe the builder that a launch is expected to give: its cheapest offering."""
    return f"on-demand {launch.candidates[0].instance_type} {launch.candidates[0].zone}"


def builder_json(launch: LaunchBuilder) -> Json:
    """Return a launch of a builder as an entry of the plan's ``builders``."""
    return {
        "nodeClass": launch.name,
        "architecture": launch.architecture,
        "instanceTypes": list(dict.fromkeys(one.instance_type for one in launch.candidates)),
        "maxPrice": dollars(launch.price_nano_usd),
        "containerImages": launch.containers,
        "message": launch.reason.message,
    }


def builder_nodes(cluster: ClusterState, price_of: Callable[[str, str], int]) -> Iterator[f.FleetNode]:
    """Yield an entry for the list of nodes for each live builder, so that its cost is counted.

    ``price_of`` returns the hourly price of an instance type in a zone. A builder that has stopped costs only its disk.
    """
    for machine in cluster.machine.values():
        if machine.bake and machine.alive:
            is_stopped = machine.state in {"stopping", "stopped"}
            price = price_of(machine.instance_type, machine.zone)
            yield f.FleetNode(
                name=machine.id,
                phase=PHASE,
                since=machine.launched_at,
                reason=describe_builder_instance(machine),
                node_pool=f.BUILDERS,
                instance_type=machine.instance_type,
                capacity_type=machine.capacity_type,
                zone=machine.zone,
                price_per_hour=0.0 if is_stopped else dollars(price) if price else None,
                idle_per_hour=0.0 if is_stopped else dollars(price),
                created_at=machine.launched_at,
            )


def class_images(snapshot: Snapshot) -> Iterator[f.ClassImage]:
    """Yield the image in use for each class and architecture whose first bake has begun."""
    for node_class in sorted(snapshot.classes, key=lambda one: one.name):
        for architecture, record in sorted(bake_records(node_class.meta.annotations).items()):
            baked, plain = record.seconds(record.proven or record.image), record.seconds(PLAIN)
            yield f.ClassImage(node_class.name, architecture, record.proven, baked, plain)
