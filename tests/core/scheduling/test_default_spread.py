"""Which pods get kube-scheduler's default spread constraints, and which pods those constraints count."""

from collections import Counter
from typing import Any

import pytest

from agent.core.decide import decide
from agent.core.scheduling.default_spread import with_default_spread
from agent.model import names
from agent.model.kubernetes import ControllerSelector, Pod
from agent.model.scheduling_constraints import Requirement, TopologySpread
from tests.build import ZONE_A, ZONE_C, meta, pod, snapshot

BY_ZONE = {"": [TopologySpread(names.ZONE, 1)]}
APP, TIER, HASH = (Requirement(key, "In", ("web",)) for key in ("app", "tier", "hash"))
REPLICA_SET = ControllerSelector(meta("web", namespace="default"), "ReplicaSet", (APP, HASH))


def web(name: str = "web", **fields: Any) -> Pod:
    about = meta(name, namespace="default", labels=dict.fromkeys(("app", "tier", "hash"), "web"))
    return pod(name, **({"meta": about, "owner_uid": "uid-web"} | fields))


def service(*selector: Requirement, namespace: str = "default") -> ControllerSelector:
    return ControllerSelector(meta("service", namespace=namespace), "Service", selector)


def test_default_spread_combines_the_selectors_of_the_pods_services_and_owner() -> None:
    others = (service(Requirement("app", "In", ("db",))), service())
    [spread] = with_default_spread([web()], BY_ZONE, [service(APP), service(TIER), *others, REPLICA_SET])
    assert spread.spread == (TopologySpread(names.ZONE, 1, (APP, TIER, HASH)),)


@pytest.mark.parametrize(
    "one",
    [
        web(spread=(TopologySpread(names.HOSTNAME, 3, (APP,), hard=False),)),
        web(scheduler_name="volcano"),
        web(owner_kind="Job"),
        web(owner_uid="uid-of-another"),
    ],
    ids=["has its own", "of another scheduler", "of a Job without a Service", "of another ReplicaSet"],
)
def test_no_default_spread_with_own_constraints_another_scheduler_or_no_selector(one: Pod) -> None:
    assert with_default_spread([one], BY_ZONE, [REPLICA_SET, service(APP, namespace="other")]) == (one,)


def test_nodes_are_launched_in_the_zones_that_the_default_spread_requires() -> None:
    pods = [web(f"web-{number}", cpu="3") for number in range(4)]
    plan = decide(snapshot(pods=with_default_spread(pods, BY_ZONE, [REPLICA_SET])))
    assert Counter(launch.zone for launch in plan.launches) == {ZONE_A: 2, ZONE_C: 2}
