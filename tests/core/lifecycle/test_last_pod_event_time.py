"""When a node was last used, from which consolidateAfter is measured."""

from datetime import timedelta
from typing import Any

import msgspec
import pytest

from agent.core.decide import decide
from agent.model import actions as a
from agent.model.inputs.in_process_state import InProcessState
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import NodeClaim, Pod
from agent.model.plan import Plan
from tests.build import NOW, claim, conditions, machine, meta, node, pod, snapshot

LONG_AGO = NOW - timedelta(hours=1)
ON = machine().id


def world(*pods: Pod, memory: InProcessState | None = None, **fields: Any) -> Snapshot:
    """A node in use for an hour, with these pods."""
    about: dict[str, Any] = {"conditions": conditions("Launched", "Registered", "Initialized", at=LONG_AGO)}
    own = claim(instance=machine(), **(about | fields))
    there = node(machine(), taints=())
    return snapshot(
        claims=(own,), instances=(machine(),), nodes=(there,), pods=pods, in_process_state=memory or InProcessState()
    )


def events(plan: Plan) -> list[a.RecordPodEvent]:
    return [x for x in plan.actions if isinstance(x, a.RecordPodEvent)]


def after(before: Snapshot, *pods: Pod, **fields: Any) -> list[a.RecordPodEvent]:
    """The events of a look at other pods, when another look came before."""
    return events(decide(world(*pods, memory=decide(before).in_process_state, **fields)))


def running(name: str, **fields: Any) -> Pod:
    return pod(name, node=ON, **fields)


def going(name: str) -> Pod:
    return running(name, meta=meta(name, namespace="default", deleted_at=NOW))


@pytest.mark.parametrize(
    ("before", "now"),
    [
        ((), (running("web"),)),
        ((running("web"),), ()),
        ((running("web"),), (running("web", phase="Succeeded"),)),
        ((running("web"),), (going("web"),)),
        ((going("web"),), ()),
        ((running("web"),), (running("web"), running("other"))),
    ],
)
def test_pod_that_is_added_finishes_or_is_removed_updates_the_last_pod_event_time(
    before: tuple[Pod, ...], now: tuple[Pod, ...]
) -> None:
    found = after(world(*before), *now)
    assert [(x.claim.name, x.at) for x in found] == [("workers-1", NOW)]
    assert after(world(*before), *before) == []


def test_daemonset_pods_do_not_update_the_last_pod_event_time() -> None:
    assert after(world(), running("log", owner_kind="DaemonSet")) == []


def test_pod_events_are_written_at_most_every_ten_seconds_unless_the_node_became_empty() -> None:
    lately = NOW - timedelta(seconds=9)
    assert after(world(), running("web"), last_pod_event_at=lately) == []
    assert len(after(world(running("web")), last_pod_event_at=lately)) == 1
    assert len(after(world(), running("web"), last_pod_event_at=NOW - timedelta(seconds=10))) == 1


def test_pod_event_displaced_by_another_nodeclaim_action_is_written_in_the_next_cycle() -> None:
    registered = conditions("Launched", "Registered", at=LONG_AGO)
    initialised = decide(world(running("web"), memory=decide(world()).in_process_state, conditions=registered))
    assert [x for x in initialised.actions if isinstance(x, a.InitializeNode)]
    assert len(events(decide(world(running("web"), memory=initialised.in_process_state)))) == 1


def test_unlike_karpenter_first_cycle_after_a_restart_is_not_a_pod_event() -> None:
    assert events(decide(world(running("web")))) == []


def test_empty_node_is_removed_consolidate_after_its_last_pod_event() -> None:
    def gone(own: NodeClaim, memory: InProcessState) -> list[str]:
        plan = decide(msgspec.structs.replace(world(memory=memory), claims=(own,)))
        return [x.claim.name for x in plan.actions if isinstance(x, a.DisruptNode)]

    known = decide(world()).in_process_state
    used = world(last_pod_event_at=NOW - timedelta(seconds=29)).claims[0]
    assert gone(used, known) == []
    assert gone(msgspec.structs.replace(used, last_pod_event_at=NOW - timedelta(seconds=30)), known) == ["workers-1"]


def test_pod_event_is_rewritten_with_its_original_time_until_the_nodeclaim_shows_it() -> None:
    """The write may have failed, or another step of the claim came first."""
    lost = decide(world(memory=decide(world(running("web"))).in_process_state))
    (told,) = events(lost)
    later = msgspec.structs.replace(world(memory=lost.in_process_state), now=NOW + timedelta(seconds=40))
    (again,) = events(decide(later))
    assert again.at == told.at == NOW
    shown = world(memory=lost.in_process_state, last_pod_event_at=NOW)
    assert events(decide(shown)) == []


def test_consolidate_after_runs_in_full_from_the_moment_when_the_last_pod_was_gone() -> None:
    moment = NOW + timedelta(milliseconds=700)
    plan = decide(msgspec.structs.replace(world(memory=decide(world(running("web"))).in_process_state), now=moment))
    (event,) = events(plan)
    assert event.at >= moment
    for seconds in range(1, 40):
        now = moment + timedelta(seconds=seconds)
        seen = world(memory=plan.in_process_state, last_pod_event_at=event.at.replace(microsecond=0))
        plan = decide(msgspec.structs.replace(seen, now=now))
        gone = [x for x in plan.actions if isinstance(x, a.DisruptNode)]
        assert bool(gone) is (now - moment >= timedelta(seconds=31))
        if gone:
            assert gone[0].reason.message.endswith(f"has been empty for {seconds - 1}s")
            break
    else:
        raise AssertionError("it never went")
