"""All PodDisruptionBudget checks give the same result as the Eviction API, also for unready pods."""

import pytest

from agent.core.scheduling.eviction_rules import find_violated_pdb, pdb_allows_evicting, pdbs_blocking_eviction
from agent.core.state.cluster import ClusterState
from tests.build import pod, snapshot
from tests.core.disruption.rules_disruption_helpers import guard

READY, UNREADY = pod("ready", node="a", ready=True), pod("unready", node="a", ready=False)


@pytest.mark.parametrize(
    ("budget", "pods", "is_spared"),
    [
        (guard(0), [UNREADY], False),
        (guard(0, is_met=True), [UNREADY], True),
        (guard(0, always_allow_unhealthy=True), [UNREADY], True),
        (guard(0, is_met=True, always_allow_unhealthy=True), [READY], False),
        (guard(1), [UNREADY], True),
        (guard(1, is_met=True), [READY, UNREADY], True),
        (guard(1), [READY, UNREADY], False),  # it wants no healthy pod, so both are charged
    ],
)
def test_all_pdb_checks_agree_on_whether_pods_may_be_evicted(budget, pods, is_spared):
    cluster = ClusterState.of(snapshot(pods=tuple(pods), pdbs=(budget,)))
    assert pdb_allows_evicting(budget, pods) is is_spared
    assert (find_violated_pdb(cluster, pods) is None) is is_spared
    if len(pods) == 1:
        assert (not pdbs_blocking_eviction(cluster, pods[0])) is is_spared
