"""Which nodes Longhorn's Replica objects block from removal. See also tests/virtual/test_longhorn.py."""

import json

import pytest
from msgspec.structs import replace

from agent.core.draining.workloads import longhorn_replicas, longhorn_volumes
from agent.core.state.cluster import ClusterState
from agent.model.volumes import AttachLimits, PersistentVolume
from agent.wire import longhorn
from tests.build import NOW, meta
from tests.core.disruption.rules_disruption_helpers import own, world

THEN = "2026-01-01T00:00:00Z"
DRIVER = longhorn_volumes.DRIVER


def replica(one, metadata=None, **fields):
    spec = {"volumeName": "db", "nodeID": one.node.name, "healthyAt": THEN, "failedAt": "", "active": True} | fields
    return longhorn.replica(json.dumps({"metadata": {"name": "db-r"} | (metadata or {}), "spec": spec}).encode())


def kept(*nodes, **fields):
    cluster = ClusterState.of(world(*nodes, **fields))
    return [bool(longhorn_replicas.describe_last_replica(cluster, one.node.name)) for one in nodes]


def draining(number, **fields):
    one = own(number, **fields)
    return one._replace(claim=replace(one.claim, meta=replace(one.claim.meta, deleted_at=NOW)))


@pytest.mark.parametrize(
    ("second", "expected"),
    [
        ({}, [False, False]),
        ({"failedAt": THEN}, [True, False]),
        ({"healthyAt": ""}, [True, False]),
        ({"active": False}, [True, False]),
        ({"metadata": {"deletionTimestamp": THEN}}, [True, False]),
        ({"volumeName": "other"}, [True, True]),
    ],
    ids=["healthy", "failed", "being rebuilt", "inactive", "being deleted", "of another volume"],
)
def test_only_another_healthy_replica_unblocks_a_node_even_without_a_persistent_volume(second, expected):
    a, b = own(1), own(2)
    assert kept(a, b, longhorn_replicas=(replica(a), replica(b, **second))) == expected


def test_replicas_block_removal_if_all_have_failed_but_not_if_never_used():
    a, b = own(1), own(2)
    assert kept(a, b, longhorn_replicas=(replica(a, failedAt=THEN), replica(b, failedAt=THEN))) == [True, True]
    assert kept(a, b, longhorn_replicas=(replica(a, healthyAt=""), replica(b, healthyAt=""))) == [False, False]


@pytest.mark.parametrize("b", [own(2, ready="Unknown"), own(2, unschedulable=True), draining(2)])
def test_replica_on_an_unready_cordoned_or_draining_node_does_not_unblock_another_node(b):
    a = own(1)
    assert kept(a, b, longhorn_replicas=(replica(a), replica(b))) == [True, False]


@pytest.mark.parametrize(
    ("cordons", "expected"),
    [((False, False), [True, True]), ((True, True), [True, True]), ((True, False), [False, True])],
)
def test_two_draining_nodes_never_unblock_each_other(cordons, expected):
    a, b = draining(1, unschedulable=cordons[0]), draining(2, unschedulable=cordons[1])
    assert kept(a, b, longhorn_replicas=(replica(a), replica(b))) == expected


def test_volume_without_replica_objects_blocks_only_nodes_that_run_longhorn():
    a, b = own(1), own(2)
    driver = AttachLimits(meta(a.node.name), a.node.name, unlimited=(DRIVER,))
    assert kept(a, b, volumes=(PersistentVolume(meta("db"), DRIVER, "db"),), attach_limits=(driver,)) == [True, False]
