"""A node retained for its data never lets a pod run twice, and its annotations survive a recreated pool."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from agent.core.decide import decide
from agent.model import names
from agent.model.actions import AdoptMachine, DeletePod
from agent.model.inputs.in_process_state import InProcessState
from tests.build import NOW, machine, meta
from tests.core.disruption.rules_disruption_helpers import OLD, own, small, world

HAS_DATA = {names.OBSERVED_DATA: '{"folder:default:/srv/rows": null}'}


@pytest.mark.parametrize(("state", "forced"), [("stopped", ["db-0"]), ("running", [])])
def test_pod_is_force_deleted_only_if_its_instance_is_stopped(state, forced):
    ending = small("db-0", owner_kind="StatefulSet", meta=meta("db-0", created_at=OLD, deleted_at=NOW))
    silent = {"ready": "Unknown", "ready_since": NOW - timedelta(minutes=5)}
    dead = own(1, ending, node_name=machine(1).id, annotations=HAS_DATA, **silent)
    dead = dead._replace(machine=replace(dead.machine, state=state))

    plan = decide(world(dead, in_process_state=InProcessState(failed_checks={dead.claim.uid: NOW})))

    assert [action.pod.name for action in plan.actions if isinstance(action, DeletePod)] == forced


def test_node_of_a_recreated_pool_retains_its_data_and_do_not_repair_annotations():
    notes = HAS_DATA | {names.DO_NOT_REPAIR: "true"}
    kept = own(1, node_name=machine(1).id, annotations=notes, pool_uid="of-the-deleted-pool")
    kept = kept._replace(claim=replace(kept.claim, meta=replace(kept.claim.meta, deleted_at=NOW)))

    [adoption] = (action for action in decide(world(kept)).actions if isinstance(action, AdoptMachine))

    assert notes.items() <= adoption.draft.annotations.items()
