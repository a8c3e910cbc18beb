"""`joinery cost` names the nodes whose consolidation single replicas block, and what that costs."""

import cProfile
from datetime import timedelta

import pytest
from msgspec.structs import replace

from agent.core.decide import decide
from agent.core.draining.workloads.suggested_edits import SuggestedEdit
from agent.core.forecast.effects_on_workloads import assess_workloads
from agent.model import names
from agent.model.kubernetes import Service
from agent.model.scheduling_constraints import Requirement
from agent.report.costs.single_replica_cost import (
    MAX_NODES_FOR_FORECAST,
    SingleReplicaCost,
    find_single_replica_cost,
    format_paragraph,
)
from agent.report.plans import snapshot_file
from tests.build import NOW, meta
from tests.core.disruption.one_workload import STORE, oversized, together
from tests.core.disruption.rules_disruption_helpers import guard, own, running, world

SERVICE = Service(meta("db", namespace="default"), "Service", (Requirement("app", "In", ("db",)),))


def single(name="db", memory="2Gi", **fields):
    about = meta(f"{name}-0", namespace="default", labels={"app": "db"})
    return running(
        about.name, cpu="100m", memory=memory, meta=about, owner_uid=name, started_at=NOW - timedelta(days=3), **fields
    )


def cluster(*pods_by_node, **fields):
    nodes = (own(number, *pods, kind="t3.xlarge") for number, pods in enumerate(pods_by_node, 1))
    return world(*nodes, **{"services": (SERVICE,)} | fields)


def test_waste_is_what_a_smaller_node_would_save_and_the_fixes_are_listed() -> None:
    assert format_paragraph(find_single_replica_cost(cluster([single()]))) == [
        "Pods block consolidation of 1 node costing $152 a month; about $114 is wasted on average.",
        (
            "  default/db (single): it has one replica, and Joinery can start the new pod before evicting the old one "
            "only for a Deployment, so its node can be removed only if you accept downtime"
        ),
        (
            "As a last resort, accept that consolidation interrupts all single-replica workloads in the NodePool, "
            "and erases their data outside persistent volumes: "
            "`kubectl annotate nodepool workers joinery.sh/allow-downtime=true --field-manager=joinery`"
        ),
    ]


def test_full_node_and_node_that_will_be_removed_anyway_are_not_reported() -> None:
    assert find_single_replica_cost(cluster([single(memory="14Gi")])) == SingleReplicaCost()
    assert find_single_replica_cost(cluster([single()], services=())) == SingleReplicaCost()


def test_data_store_is_priced_too_and_reported_as_needing_two_edits() -> None:
    kept = find_single_replica_cost(cluster([single(data_store_evidence="port 6379")]))
    heading, store, marking, command = format_paragraph(kept)
    assert names.DISPOSABLE in marking or names.DISPOSABLE_WORKLOAD_PREFIX in marking
    assert heading.endswith("; about $114 is wasted on average.")
    assert store.startswith("  default/db (store): only together with the last resort below, copy its data")
    assert "allow-downtime" in command


def test_warning_and_cost_still_name_at_peak_load_all_nodes_that_were_blocked_at_night() -> None:
    first, second = [single("db", "1Gi"), single("cache", "1Gi", data_store_evidence="port 6379")], [single("queue")]
    web = [running(f"web-{number}", cpu="3") for number in range(2)]
    plan = decide(cluster(first, second))
    for hours, load in ((1, []), (2, web[1:])):
        seen = cluster(
            [*first, web[0]], second + load, in_process_state=plan.in_process_state, now=NOW + timedelta(hours=hours)
        )
        plan = decide(seen)

    [warning] = (notice.reason.message for notice in plan.notices if notice.kind == "NodePool")
    said = " ".join(
        format_paragraph(
            find_single_replica_cost(
                snapshot_file.decode(snapshot_file.encode(replace(seen, in_process_state=plan.in_process_state)))
            )
        )
    )
    cause_in_words = "cannot move default/cache: its image or port suggests a database"
    for text, store in ((warning, cause_in_words), (said, "default/cache (store)")):
        parts = ("2 nodes", "$304 a month", store, "default/db, default/queue", "allow-downtime")
        assert sorted(parts, key=text.index) == list(parts)
        assert "about $214" in text


def test_a_large_cluster_gets_the_estimate() -> None:
    kept = find_single_replica_cost(cluster(*([single(f"db{number}")] for number in range(MAX_NODES_FOR_FORECAST + 1))))
    assert kept.is_estimate
    assert kept.price >= kept.saving > kept.price / 2
    assert " more (single)" in format_paragraph(kept)[1]


def test_nodes_over_half_full_are_waste_if_their_pods_fit_on_the_others() -> None:
    def half_full(**fields):
        return cluster(*([single(f"db{n}x{k}", "2Gi", **fields) for k in range(4)] for n in range(5)))

    def told(seen):
        return [notice.wasted_nano_usd for notice in decide(seen).notices if notice.kind == "NodePool"]

    seen = half_full()
    fresh = replace(seen, pods=tuple(replace(pod, started_at=NOW) for pod in seen.pods))
    forecast, warned = find_single_replica_cost(fresh), find_single_replica_cost(seen)
    assert (forecast.is_estimate, warned.is_estimate) == (False, True)
    assert told(seen) == [warned.saving]
    assert forecast.saving * 0.75 <= warned.saving <= forecast.saving
    # The free room adds up to more than a node, but no pod fits in a part of it.
    assert told(cluster(*([single(f"db{number}", "9Gi")] for number in range(5)))) == []


@pytest.mark.parametrize(
    ("neighbour", "advice", "is_editable"),
    [
        ({"lacks_probe": True}, SuggestedEdit.MARK_DISPOSABLE, True),
        (
            {"kind": "StatefulSet"},
            f"only together with the last resort below, {SuggestedEdit.COPY_OR_MARK_DISPOSABLE}",
            False,
        ),
        ({"annotations": {names.DO_NOT_DISRUPT: "true"}}, "editing this workload is not enough", False),
    ],
)
def test_marking_a_data_store_disposable_is_advised_only_if_its_node_becomes_removable(
    neighbour, advice, is_editable
) -> None:
    seen = together(oversized("redis", **STORE), oversized("other", **neighbour))
    seen = replace(seen, pods=tuple(replace(pod, started_at=NOW - timedelta(days=3)) for pod in seen.pods))
    kept = find_single_replica_cost(seen)
    assert any(line.startswith(f"  default/redis (store): {advice}") for line in format_paragraph(kept))
    assert bool(kept.blocking_workloads.editable_nodes) == is_editable


def test_host_path_blocker_says_that_something_else_also_blocks_the_node() -> None:
    [blocked] = decide(oversized(kind="StatefulSet", host_folder="/srv/db")).blocked
    assert "something else also blocks removal: eviction would take Service db down" in blocked.message


def test_of_two_removal_candidates_the_warning_names_the_one_that_an_edit_unblocks() -> None:
    database, server = oversized("db", "StatefulSet"), oversized("web", lacks_probe=True)
    seen = together(database, server)
    large = ([replace(one.pods[0], started_at=NOW - timedelta(days=3))] for one in (database, server))
    nodes = [own(number, *pods, kind="t3.xlarge") for number, pods in enumerate(large, 1)]
    seen = world(*nodes, own(3, running("full", cpu="3500m")), services=seen.services, workloads=seen.workloads)
    waste = decide(replace(seen, settings=server.settings)).in_process_state.blocked_savings["workers"]
    assert waste.nodes[0] == nodes[1].node.name


@pytest.mark.parametrize(
    ("selection", "is_waste"),
    [
        (lambda _: {"node_selector": {names.OS: "linux"}}, True),
        (lambda n: {"node_selector": {"team": f"t{n}"}}, False),
        (lambda n: {"affinity_terms": ((Requirement("team", "In", (f"t{n}",)),),)}, False),
        (lambda n: {"node_selector": {names.HOSTNAME: f"host{n}"}}, True),  # its remedy ends that
    ],
)
def test_free_capacity_on_other_nodes_is_waste_only_if_they_suit_the_pods(selection, is_waste) -> None:
    nodes = []
    for n in range(1, 6):
        pods = (single(f"db{n}x{k}", **selection(n)) for k in range(4))
        nodes.append(own(n, *pods, kind="t3.xlarge", labels={"team": f"t{n}", names.HOSTNAME: f"host{n}"}))
    assert (
        decide(world(*nodes, services=(SERVICE,))).in_process_state.blocked_savings["workers"].is_reported == is_waste
    )


@pytest.mark.parametrize(
    ("selector", "is_waste"), [({names.OS: "linux"}, True), ({names.INSTANCE_TYPE: "t3.xlarge"}, False)]
)
def test_a_large_node_is_waste_only_if_a_smaller_type_suits_its_pods(selector, is_waste) -> None:
    assert (
        decide(cluster([single(node_selector=selector)])).in_process_state.blocked_savings["workers"].is_reported
        == is_waste
    )


def test_worker_pod_is_advised_to_raise_its_grace_period_only_if_it_is_too_short() -> None:
    [worker] = assess_workloads(replace(oversized(termination_grace_seconds=3600), services=()))
    assert worker.on_consolidation.advice.startswith("if a task can outlast the pod's terminationGracePeriodSeconds")


@pytest.mark.parametrize("kind", ["StatefulSet", "ReplicaSet"])
def test_host_path_pod_always_gets_advice_on_preserving_its_data(kind) -> None:
    seen = oversized(kind=kind, host_folder="/srv/db", started_at=NOW - timedelta(days=3), **STORE)
    [answer] = assess_workloads(seen)
    for text in (
        answer.on_drift.advice,
        answer.on_consolidation.advice,
        " ".join(format_paragraph(find_single_replica_cost(seen))),
    ):
        assert SuggestedEdit.COPY_DIRECTORY_OR_MARK_DISPOSABLE in text


def test_assessing_pods_of_a_blocking_pdb_takes_linear_time() -> None:
    def calls(replicas: int) -> int:
        seen = replace(oversized(replicas=replicas), pdbs=(guard(blocks=True),))
        with cProfile.Profile() as profile:
            [answer] = assess_workloads(seen)
        assert answer.on_consolidation.advice == SuggestedEdit.RELAX_PDB
        return sum(entry.callcount for entry in profile.getstats())

    assert calls(400) < 4.2 * calls(100)
