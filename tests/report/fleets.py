"""A small fleet: a spot node with pods, one that joins, one that drains, a fixed one, and pods that wait."""

from datetime import timedelta
from typing import Any

import msgspec

from agent.aws.price_table import PriceTable
from agent.core.decide import decide
from agent.model import names
from agent.model.ec2 import Instance, Offering
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Condition, Node, NodeClaim
from agent.model.names import ClassName, InstanceId
from agent.model.plan import Plan
from agent.report.status.document_builder import build_status_document
from agent.report.status_document import StatusDocument
from tests.build import NOW, TYPES, ZONE_A, claim, conditions, machine, meta, node, pod, pool, snapshot

LABELS = {
    names.NODEPOOL: "workers",
    names.INSTANCE_TYPE: "t3.large",
    names.ZONE: ZONE_A,
    names.CAPACITY_TYPE: "on-demand",
    names.ARCH: "amd64",
}
LARGE = msgspec.structs.replace(TYPES[1], offerings=(*TYPES[1].offerings, Offering(ZONE_A, "spot", round(0.034 * 1e9))))


def joined(
    number: int, *, minutes: float = 10, capacity: str = "on-demand", **fields: Any
) -> tuple[NodeClaim, Node, Instance]:
    """A claim whose node is ready since some minutes, and its instance."""
    name, at = f"workers-{number}", NOW - timedelta(minutes=minutes)
    labels = LABELS | {names.CAPACITY_TYPE: capacity}
    instance = machine(number, claim=name, capacity_type=capacity)
    about = meta(name, labels=labels, finalizers=(names.TERMINATION_FINALIZER,), created_at=at)
    known = {"meta": about, "conditions": conditions("Launched", "Registered", "Initialized", at=at)} | fields
    registered = labels | {names.REGISTERED: "true", names.INITIALIZED: "true"}
    return (
        claim(name, instance=instance, **known),
        node(instance, meta=meta(instance.id, labels=registered, created_at=at), taints=()),
        instance,
    )


def world(**fields: Any) -> Snapshot:
    """The whole of it."""
    spot, spot_node, spot_machine = joined(1, capacity="spot")
    gone = Condition("DisruptionReason", "True", "Empty", "node i-2 has been empty for 31 s", NOW)
    leaving = meta(
        "workers-2", labels=LABELS, finalizers=(names.TERMINATION_FINALIZER,), deleted_at=NOW - timedelta(seconds=90)
    )
    going, going_node, going_machine = joined(
        2, meta=leaving, conditions=(*conditions("Launched", "Registered", "Initialized"), gone)
    )
    coming_machine = machine(3, claim="workers-3")
    since = NOW - timedelta(seconds=40)
    coming = claim("workers-3", instance=coming_machine, conditions=conditions("Launched", at=since))
    fixed_machine = machine(
        9, id=InstanceId("i-fixed"), instance_type="t3.medium", tags={names.TAG_CLUSTER: "team", names.TAG_ROLE: "base"}
    )
    fixed = node(fixed_machine, meta=meta("database"), taints=())
    about: dict[str, Any] = {
        "pools": (pool(limits={"cpu": 20_000}),),
        "claims": (spot, going, coming),
        "nodes": (spot_node, going_node, fixed),
        "instances": (spot_machine, going_machine, coming_machine, fixed_machine),
        "instance_types": {ClassName("default"): (TYPES[0], LARGE, TYPES[2])},
        "pods": (
            pod("web", cpu="1", memory="4Gi", node=spot_node.name),
            pod("huge", cpu="64", memory="2Gi"),
        ),
    }
    return snapshot(**(about | fields))


def drawn(seen: Snapshot | None = None) -> tuple[Snapshot, Plan, StatusDocument]:
    """A snapshot with its plan and its picture."""
    seen = seen or world()
    plan = decide(seen)
    return seen, plan, build_status_document(seen, plan, PriceTable("", "", "", exact=True))
