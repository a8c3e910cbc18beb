"""Builds a cluster in which one workload has a node that is far too large."""

from datetime import timedelta
from typing import Any

from msgspec.structs import replace

from agent.model import names
from agent.model.inputs.decision_settings import DecisionSettings
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import NodePool, Service, Workload
from agent.model.scheduling_constraints import Requirement
from tests.build import NOW, meta
from tests.core.disruption.rules_disruption_helpers import ANY, own, small, world

STAGING = replace(ANY, meta=replace(ANY.meta, annotations={names.ALLOW_DOWNTIME: "true"}))
FILES, STORE = {"empty_dir": "data"}, {"data_store_evidence": "an image of redis"}


def oversized(
    name: str = "db",
    kind: str = "ReplicaSet",
    replicas: int = 1,
    *,
    pool: NodePool = ANY,
    annotations: dict[str, str] | None = None,
    hand_over: bool = True,
    **fields: Any,
) -> Snapshot:
    """Return the cluster of a workload with a Service. Its pods are an hour old, and have these ``fields``."""
    owners = [Workload(meta(name, namespace="default"), kind, (), replicas=replicas)]
    if kind == "ReplicaSet":
        below = meta(f"{name}-abc", namespace="default")
        owners = [Workload(below, kind, (), replicas, owners[0].meta.uid), replace(owners[0], kind="Deployment")]
        owners[1] = replace(owners[1], may_surge=True)
    pods = []
    for number in range(replicas):
        about = meta(f"{name}-{number}", namespace="default", labels={"app": name}, annotations=annotations or {})
        about = replace(about, created_at=NOW - timedelta(hours=1))
        pods.append(small(about.name, meta=about, owner_kind=kind, owner_uid=owners[0].meta.uid, **fields))
    return world(
        own(1, *pods, kind="t3.xlarge"),
        pools=(pool,),
        services=(Service(meta(name, namespace="default"), "Service", (Requirement("app", "In", (name,)),)),),
        workloads={one.meta.uid: one for one in owners},
        settings=DecisionSettings(hand_over=hand_over),
    )


def together(first: Snapshot, second: Snapshot) -> Snapshot:
    """Return the first cluster with the second one's workload on its node."""
    pods, services = first.pods + second.pods, first.services + second.services
    return replace(first, pods=pods, services=services, workloads={**first.workloads, **second.workloads})
