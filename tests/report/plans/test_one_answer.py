"""The daemon, the workload assessment, `explain node` and the replay agree on what blocks a pod's eviction."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from agent.core.decide import decide
from agent.core.explanations.nodes import explain_node
from agent.core.forecast.effects_on_workloads import assess_workloads
from agent.core.forecast.history_replay.replay import replay
from agent.model import names
from agent.model.kubernetes import Toleration
from agent.model.scheduling_constraints import Requirement
from agent.report.records.demand_record import DemandRecorder, read_demand
from tests.build import NOW
from tests.core.disruption.one_workload import FILES, STAGING, STORE, oversized
from tests.core.disruption.rules_disruption_helpers import going, guard, running


def test_replicas_that_would_return_to_their_node_are_reported_as_not_evicted():
    seen = replace(oversized(replicas=2, tolerations=(Toleration("", "Exists"),)), pdbs=(guard(1),))
    [answer] = assess_workloads(seen)
    assert not going(decide(seen))
    assert (answer.on_consolidation.outcome, answer.on_consolidation.cause.code) == ("stays", "tied")


def test_explain_node_names_the_outage_of_a_primary_and_the_data_of_a_store():
    pair = oversized(kind="StatefulSet", replicas=2, writes_to_network_volume=True)
    leader = replace(pair.pods[0], meta=replace(pair.pods[0].meta, labels={"role": "master"}))
    primary = replace(pair.services[0], selector=(Requirement("role", "In", ("master",)),))
    pair = replace(pair, pods=(leader, pair.pods[1]), services=(primary,))
    for seen, harms in ((pair, (1, 0)), (oversized(**STORE), (0, 1))):
        explained = explain_node(seen, decide(seen), seen.nodes[0].name)
        assert (len(explained.downtimes), len(explained.data_losses)) == harms


@pytest.mark.parametrize(
    ("workload", "moves"),
    [
        ({"kind": "StatefulSet", "replicas": 2} | FILES, False),
        ({"kind": "StatefulSet", "replicas": 2, "annotations": {names.HAND_OVER: "true"}} | FILES, True),
        ({"pool": STAGING} | STORE, False),
        ({"pool": STAGING, "writes_to_network_volume": True} | STORE, True),
        ({"pool": STAGING, "annotations": {names.DISPOSABLE: "true"}} | STORE, True),
        ({"lacks_probe": True}, False),
        ({}, True),
    ],
)
def test_a_replay_moves_the_pods_that_the_daemon_moves(tmp_path, workload, moves):
    seen, path = oversized(**workload), tmp_path / "demand.jsonl"
    pods = tuple(replace(pod, meta=replace(pod.meta, created_at=NOW)) for pod in seen.pods)
    peak = running("peak", cpu="3")
    peak = replace(peak, node_name=seen.nodes[0].name, meta=replace(peak.meta, created_at=NOW))
    record = DemandRecorder(path)
    record.update(replace(seen, pods=(*pods, peak)))
    record.update(replace(seen, now=NOW + timedelta(hours=1), pods=pods))

    empty = replace(seen, nodes=(), claims=(), instances=(), pods=())
    played = replay(empty, read_demand(path).lifetimes, NOW, NOW + timedelta(hours=3))
    assert bool(going(decide(seen))) == bool(played.eviction_count) == moves


def test_a_protected_pod_is_not_advised_to_be_protected():
    [usual], [protected] = (
        assess_workloads(oversized(annotations=one)) for one in ({}, {names.DO_NOT_DISRUPT: "true"})
    )
    assert names.DO_NOT_DISRUPT in usual.data_advice
    assert not protected.data_advice
