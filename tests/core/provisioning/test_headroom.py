"""Headroom: spare capacity that a pool provisions in advance."""

from datetime import timedelta
from typing import Any

import msgspec

from agent.core.decide import decide
from agent.model import names
from agent.model.actions import DisruptNode
from agent.model.kubernetes import Headroom, Taint
from tests.build import NOW, amounts, claim, conditions, machine, meta, node, pod, pool, snapshot

SMALL = Headroom(3, amounts("500m", "1Gi"))


def test_node_is_launched_for_headroom_and_not_removed_although_empty() -> None:
    plan = decide(snapshot(pools=(pool(headroom=(SMALL,), taints=(Taint("a", "NoSchedule"),)),)))
    (launch,) = plan.launches
    assert len(launch.pods) == 3
    there = claim(instance=machine(), conditions=conditions("Launched", "Registered", "Initialized"))
    own = node(machine(), taints=(), meta=meta(machine().id, labels=there.meta.labels))
    world: dict[str, Any] = {"claims": (there,), "instances": (machine(),), "nodes": (own,)}
    kept = decide(snapshot(pools=(pool(headroom=(SMALL,), consolidate_after_seconds=0),), **world))
    assert not kept.launches
    assert not [a for a in kept.actions if isinstance(a, DisruptNode)]
    free = decide(snapshot(pools=(pool(consolidate_after_seconds=0),), **world))
    assert [a.reason.code for a in free.actions if isinstance(a, DisruptNode)] == ["Empty"]


def test_scheduled_headroom_applies_during_its_window_in_the_pools_time_zone() -> None:
    friday = msgspec.structs.replace(SMALL, schedule="0 8 * * wed", duration_seconds=3600)
    seoul = pool(headroom=(friday,), meta=meta("workers", annotations={names.TIME_ZONE: "Asia/Seoul"}))
    opens = NOW.replace(hour=23) - timedelta(days=1)
    before = decide(snapshot(pools=(seoul,), now=opens - timedelta(seconds=1)))
    assert (before.launches, before.next_at) == ((), opens)
    during = decide(snapshot(pools=(seoul,), now=opens))
    assert (len(during.launches), during.next_at) == (1, opens + timedelta(hours=1))
    assert not decide(snapshot(pools=(seoul,), now=opens + timedelta(hours=1))).launches


def test_real_pods_take_precedence_over_headroom() -> None:
    tight = pool(headroom=(SMALL,), limits={"nodes": 1})
    plan = decide(snapshot(pools=(tight,), pods=(pod(cpu="1900m"),)))
    assert [launch.pods for launch in plan.launches] == [("default/web",)]
