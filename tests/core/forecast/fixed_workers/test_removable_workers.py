"""Which fixed workers can be removed, how much that saves, and what blocks the others."""

from typing import Any

import pytest
from msgspec.structs import replace

from agent.core.forecast.fixed_workers.fixed_worker_facts import FixedWorkerFacts
from agent.core.forecast.fixed_workers.keep_reasons import KeepCause
from agent.core.forecast.fixed_workers.measured_usage import MeasuredUsage
from agent.core.forecast.fixed_workers.memory_check import find_pods_that_could_overfill
from agent.core.forecast.fixed_workers.node_topology import node_for_launch
from agent.core.forecast.fixed_workers.removable_workers import MAX_CANDIDATES, RemovableWorkers, find_removable_workers
from agent.core.forecast.fixed_workers.replacement_forecast import forecast_replacement
from agent.core.forecast.scaled_to_zero_workloads import IdleWorkload
from agent.core.scheduling.node_fit import node_allows_pod
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.kubernetes import Node, Pod, Toleration
from agent.model.resources import Resources
from tests.build import GIB, pod, snapshot
from tests.core.forecast.fixed_workers.removable_workers_helpers import fixed

MEDIUM, LARGE = 52_000_000, 104_000_000


def in_domain(name: str, domain: str, **fields: Any) -> Pod:
    tolerations = (Toleration("domain", "Exists"),)
    return pod(name, node=name, node_selector={"domain": domain}, tolerations=tolerations, **fields)


def found(prices: dict[str, int], nodes: list[Node], pods: list[Pod], **more: Any) -> RemovableWorkers:
    return find_removable_workers(snapshot(nodes=tuple(nodes), pods=tuple(pods), **more), FixedWorkerFacts(prices))


def test_worker_is_removable_only_if_its_pods_would_cost_less_on_a_new_node() -> None:
    pods = [pod(name, cpu="1500m", node=name) for name in ("dear", "fair")]
    result = found({"dear": LARGE, "fair": MEDIUM}, [fixed("dear"), fixed("fair")], pods)
    assert (result.nodes, result.instance_saving) == (("dear",), LARGE - MEDIUM)
    assert [launch.instance_type for launch in result.launches] == ["t3.medium"]
    assert result.keep_reasons == {"fair": (KeepCause.NO_SAVING, "its pods would cost no less on Joinery's nodes")}


def test_workers_that_save_money_only_together_are_removable_together() -> None:
    pods = [pod(name, cpu="500m", memory="1Gi", node=name) for name in "ab"]
    result = found({"a": MEDIUM, "b": MEDIUM}, [fixed("a", "a"), fixed("b", "b")], pods)
    assert (result.nodes, result.instance_saving, len(result.launches)) == (("a", "b"), MEDIUM, 1)


def test_without_a_pool_a_worker_is_removable_only_if_its_pods_fit_on_the_others() -> None:
    pods = [pod(name, cpu="500m", memory="1Gi", node=name) for name in "ab"]
    result = found({"a": MEDIUM, "b": LARGE}, [fixed("a"), fixed("b")], pods, pools=())
    assert (result.nodes, result.instance_saving, result.launches) == (("b",), LARGE, ())
    assert result.keep_reasons == {
        "a": (KeepCause.PODS, "pods would fit on no remaining node, and there is no NodePool")
    }


def test_each_worker_that_is_not_removable_has_a_reason() -> None:
    nodes = [fixed("control", **{names.CONTROL_PLANE: ""}), fixed("unknown"), fixed("bare"), fixed("db", "db")]
    pods = [pod("bare", node="bare", owner_kind=""), in_domain("db", "db")]
    result = found({"control": LARGE, "unknown": 0, "bare": LARGE, "db": LARGE}, nodes, pods)
    assert (result.nodes, result.instance_saving) == ((), 0)
    assert {name: why.partition(";")[0] for name, (_, why) in result.keep_reasons.items()} == {
        "control": "it is a control plane node",
        "unknown": "its price is not known",
        "bare": "pod default/bare has no controller that would recreate it",
        "db": "pod default/db would be unschedulable",
    }


def test_pod_with_image_pull_policy_never_blocks_the_removal_of_its_worker() -> None:
    result = found({"dear": LARGE}, [fixed("dear")], [pod("shop", node="dear", never_pulled_image="shop:local")])
    assert result.nodes == ()
    assert "has imagePullPolicy: Never, so another node may lack its image shop:local" in result.keep_reasons["dear"][1]


@pytest.mark.parametrize(
    ("template", "staying"),
    [
        ({}, 0),
        ({"node": "a"}, 1),
        ({"node_selector": {"disk": "ssd"}}, 1),  # either of two will do
        ({"node_selector": {"disk": "gone"}}, 0),
        ({"node_selector": {names.HOSTNAME: "c"}}, 1),
    ],
)
def test_last_possible_node_of_a_workload_without_pods_is_not_removable(template: dict[str, Any], staying: int) -> None:
    nodes = (fixed("a", disk="ssd"), fixed("b", disk="ssd"), fixed("c", **{names.HOSTNAME: "c"}))
    facts = FixedWorkerFacts(
        dict.fromkeys("abc", MEDIUM), idle_workloads=[IdleWorkload("Deployment", pod("worker", **template))]
    )

    result = find_removable_workers(snapshot(nodes=nodes), facts)

    assert len(result.keep_reasons) == len(result.kept_for(KeepCause.NEEDED_BY_IDLE_WORKLOAD)) == staying
    assert all(
        why.startswith("Deployment default/worker could run its next pod") for _, why in result.keep_reasons.values()
    )


def test_only_the_most_expensive_of_very_many_workers_are_evaluated() -> None:
    prices = {f"node-{number}": MEDIUM + number for number in range(MAX_CANDIDATES + 1)}
    result = found(prices, [fixed(name) for name in prices], [])
    assert (len(result.nodes), list(result.keep_reasons)) == (MAX_CANDIDATES, ["node-0"])


def test_result_is_unknown_while_ec2_cannot_be_read() -> None:
    result = found({"dear": LARGE}, [fixed("dear")], [pod("web", node="dear")], instances=None)
    assert (result.nodes, result.instance_saving, result.kept_for(KeepCause.UNKNOWN)) == ((), 0, ["dear"])
    assert result.keep_reasons["dear"][1].startswith("EC2 cannot be read")


def test_worker_with_data_is_not_removable_and_only_guessed_data_gets_the_disposable_hint() -> None:
    pods = (pod("queue-0", node="queue", owner_kind="StatefulSet", empty_dir="data"), pod("db", node="db"))
    facts = FixedWorkerFacts(
        {"queue": LARGE, "db": LARGE}, data_messages={"db": "its disk /dev/sdf outlives the instance"}
    )
    result = find_removable_workers(snapshot(nodes=(fixed("queue"), fixed("db")), pods=pods), facts)
    assert result.keep_reasons == {
        "db": (KeepCause.DATA, "its disk /dev/sdf outlives the instance"),
        "queue": (
            KeepCause.DATA,
            (
                "pod default/queue-0 seems to keep data in the emptyDir data; if that is only a cache: "
                "`kubectl annotate pod -n default queue-0 joinery.sh/disposable=true --field-manager=joinery` "
                "(this destroys data of Pod default/queue-0, at its next eviction)"
            ),
        ),
    }


def test_worker_is_not_removable_if_the_new_node_would_have_less_memory_than_it_uses() -> None:
    app = pod("app", memory="1Gi", node="big")
    world = snapshot(nodes=(fixed("big"),), pods=(app,))

    def goes(measured: MeasuredUsage) -> bool:
        return bool(find_removable_workers(world, FixedWorkerFacts({"big": LARGE}, measured=measured)).nodes)

    assert goes(MeasuredUsage({app.key: Resources(10, GIB)}, {"big": 3 * GIB}))
    assert not goes(MeasuredUsage({app.key: Resources(10, GIB)}, {"big": 4 * GIB})), "its system uses that"
    assert not goes(MeasuredUsage({app.key: Resources(10, 4 * GIB)})), "its pod does"


def test_pods_without_requests_count_as_200_mib_and_system_memory_is_reserved() -> None:
    def going(pods_per_node: int) -> int:
        pods = [pod(f"{node}-{n}", cpu="0", memory="0", node=node) for node in "ab" for n in range(pods_per_node)]
        return len(found({"a": MEDIUM, "b": MEDIUM}, [fixed("a"), fixed("b")], pods).nodes)

    assert (going(8), going(9)) == (1, 0), "18 pods would fit into 4 GiB, but not beside the system"


def test_pods_with_undeclared_memory_use_must_fit_on_every_possible_target_node() -> None:
    def crowded(used_mib: dict[str, int], *, is_seen: bool = False) -> list[str]:
        nodes = tuple(replace(fixed(name), capacity=fixed(name).allocatable) for name in ("old", "b", "c"))
        pods = tuple(pod(name, cpu="0", memory="0", node=name.partition("-")[0], owner_uid=name) for name in used_mib)
        used = {one.key: used_mib[one.meta.name] << 20 for one in pods}
        world = snapshot(nodes=nodes, pods=pods, used_memory=used if is_seen else {})
        return [
            one.meta.name
            for one in find_pods_that_could_overfill(
                world, ["old"], forecast_replacement(world, ["old"]), MeasuredUsage.of(used, {})
            )
        ]

    tight = {"old-x": 900, "old-y": 800, "b-x": 1500, "c-x": 1500}
    assert crowded(tight | {"b-x": 500, "c-x": 500}) == []
    assert crowded(tight)[1:] == ["old-x", "old-y"], "one on each node would fit, but nothing keeps them apart"
    assert crowded(tight, is_seen=True) == []


def test_replicas_remain_spread_over_two_nodes_and_two_zones() -> None:
    def staying(zones: str) -> list[str]:
        nodes = [fixed(f"{zone}{number}", **{names.ZONE: zone}) for number, zone in enumerate(zones)]
        pods = [pod(f"web-{one.name}", cpu="100m", memory="128Mi", node=one.name, owner_uid="web") for one in nodes]
        result = found({one.name: MEDIUM for one in nodes}, nodes, pods)
        return [name[0] for name in result.kept_for(KeepCause.MEMORY_OR_SPREAD)]

    assert staying("aaaa") == ["a", "a"]
    assert staying("accc") == ["a", "c"]


def test_disk_and_address_costs_count_in_the_saving_and_can_cancel_it() -> None:
    world = snapshot(nodes=(fixed("dear"),), pods=(pod("web", node="dear"),))
    result = find_removable_workers(
        world, FixedWorkerFacts({"dear": LARGE}, extras_price_by_node={"dear": 5}, extras_price_by_class={"default": 2})
    )
    assert (result.instance_saving, result.list_price_saving) == (LARGE - MEDIUM, LARGE - MEDIUM + 3)
    assert not find_removable_workers(
        world, FixedWorkerFacts({"dear": LARGE}, extras_price_by_class={"default": MEDIUM})
    ).nodes


def test_a_pod_that_selects_linux_may_move_to_a_new_node() -> None:
    on_linux = pod("dns", cpu="1", node="old", node_selector={names.OS: "linux"})
    world = snapshot(nodes=(fixed("old", **{names.OS: "linux"}),), pods=(on_linux,))
    [launch] = forecast_replacement(world, ["old"]).launches
    imported = replace(launch, draft=replace(launch.draft, requirements=()))
    assert node_allows_pod(ClusterState.of(world), on_linux, node_for_launch(imported))
