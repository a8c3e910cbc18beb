"""Spare capacity that CapacityBuffers reserve in advance."""

from typing import Any

import msgspec

from agent.core.decide import decide
from agent.model.actions import DisruptNode, WriteBufferStatus
from agent.model.capacity_buffers import BufferStatus, CapacityBuffer
from agent.model.plan import Plan
from agent.model.reasons import Reason
from tests.build import claim, conditions, machine, meta, node, pod, pool, snapshot

SPARE = CapacityBuffer(
    meta("spare", namespace="shop"), pod=pod(cpu="500m", meta=meta("template", namespace="shop")), replicas=3
)


def status(plan: Plan) -> BufferStatus:
    (written,) = [action for action in plan.actions if isinstance(action, WriteBufferStatus)]
    assert (written.buffer.namespace, written.buffer.name) == ("shop", "spare")
    return written.status


def said(found: BufferStatus) -> list[tuple[str, str, str]]:
    return [(c.type, c.status, c.reason) for c in found.conditions]


def test_nodes_are_launched_for_a_buffer_and_not_removed_although_empty() -> None:
    plan = decide(snapshot(pools=(pool(),), buffers=(SPARE,)))
    (launch,) = plan.launches
    assert launch.pods == tuple(f"shop/capacity-buffer-spare-{n}" for n in range(3))
    assert said(status(plan)) == [
        ("ReadyForProvisioning", "True", "Resolved"),
        ("Provisioning", "False", "RequiresNewCapacity"),
    ]
    there = claim(instance=machine(), conditions=conditions("Launched", "Registered", "Initialized"))
    own = node(machine(), taints=(), meta=meta(machine().id, labels=there.meta.labels))
    world: dict[str, Any] = {"claims": (there,), "instances": (machine(),), "nodes": (own,)}
    world["pools"] = (pool(consolidate_after_seconds=0),)
    kept = decide(snapshot(buffers=(SPARE,), **world))
    assert not kept.launches
    assert not [a for a in kept.actions if isinstance(a, DisruptNode)]
    assert said(status(kept))[1] == ("Provisioning", "True", "FitsExistingCapacity")
    free = decide(snapshot(**world))
    assert [a.reason.code for a in free.actions if isinstance(a, DisruptNode)] == ["Empty"]


def test_unchanged_status_is_not_written_again() -> None:
    first = status(decide(snapshot(pools=(pool(),), buffers=(SPARE,))))
    again = decide(snapshot(pools=(pool(),), buffers=(msgspec.structs.replace(SPARE, status=first),)))
    assert not [action for action in again.actions if isinstance(action, WriteBufferStatus)]


def test_buffer_status_says_why_no_node_can_be_launched() -> None:
    closed = pool(limits={"nodes": 0})
    found = status(decide(snapshot(pools=(closed,), buffers=(SPARE,))))
    expected = "for 3 pods, and existing nodes have room for 0; no node can be launched for the shortfall: "
    assert expected in found.conditions[1].message


def test_real_pods_take_precedence_over_buffer_pods() -> None:
    plan = decide(snapshot(pools=(pool(limits={"nodes": 1}),), pods=(pod(cpu="1900m"),), buffers=(SPARE,)))
    assert [launch.pods for launch in plan.launches] == [("default/web",)]


def test_buffer_without_its_pod_template_launches_nothing_and_reports_it() -> None:
    fault = Reason("PodTemplateNotFound", "there is no PodTemplate shop/spare")
    plan = decide(snapshot(pools=(pool(),), buffers=(CapacityBuffer(SPARE.meta, fault=fault),)))
    assert not plan.launches
    assert said(status(plan)) == [
        ("ReadyForProvisioning", "False", "PodTemplateNotFound"),
        ("Provisioning", "False", "NotReadyForProvisioning"),
    ]
