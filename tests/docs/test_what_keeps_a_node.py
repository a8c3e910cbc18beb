"""Each cell of the table "What blocks node removal" in docs/workloads/disruption.md is what Joinery decides."""

import re
from datetime import timedelta
from typing import Any

import pytest
from msgspec.structs import replace

from agent.core.decide import decide
from agent.model import names
from agent.model.kubernetes import DisruptionBudget, Service, Workload
from agent.model.scheduling_constraints import Requirement
from tests.build import meta
from tests.core.disruption.rules_disruption_helpers import ANY, OLD, going, guard, own, small, world
from tests.docs.pages import ROOT, Page

REASONS = ("Underutilized", "Drifted", "Expired", "Unhealthy")
KEEP = {names.DO_NOT_DISRUPT: "true"}
WEB = Service(meta("web", namespace="default"), "Service", (Requirement("app", "In", ("web",)),))
CASES: dict[str, dict[str, Any]] = {
    "none of the following": {},
    "data on its own disks, or detected in an `emptyDir` or in memory": {"pod": {"host_folder": "/srv/db"}},
    "a `Recreate` Deployment's only pod on a shared volume": {
        "pod": {"writes_to_network_volume": True},
        "cluster": {"workloads": {"web": Workload(meta("web"), "Deployment", recreates=True)}},
    },
    "the only ready pod behind a Service, unless it is handed over": {"cluster": {"services": (WEB,)}},
    "a pod annotated `do-not-disrupt`": {"pod_annotations": KEEP},
    "a pod whose PodDisruptionBudget allows no eviction": {"cluster": {"pdbs": (guard(),)}},
    "a Job or CI runner that must finish": {"pod": {"restart_policy": "Never"}},
    "a long-running pod without a controller": {"pod": {"owner_kind": "", "owner_uid": ""}},
    "the annotation `do-not-disrupt` on the node itself": {"node_annotations": KEEP},
    'a NodePool whose disruption budget is always `"0"`': {"pool": {"budgets": (DisruptionBudget(nodes="0"),)}},
}


def rows() -> list[list[str]]:
    page = Page(ROOT / "docs/workloads/disruption.md")
    section = page.text.partition("## What blocks node removal")[2].partition("\n#")[0]
    without_links = re.sub(r"\[([^]]+)\]\([^)]+\)", r"\1", section)
    return [line.strip("| ").split(" | ") for line in without_links.splitlines() if line.startswith("| ")][1:]


def outcome(case: dict[str, Any], reason: str) -> str:
    about = meta("web", namespace="default", labels={"app": "web"}, annotations=case.get("pod_annotations", {}))
    pod = small("web", meta=about, **({"owner_uid": "web"} | case.get("pod", {})))
    causes: dict[str, dict[str, Any]] = {
        "Expired": {"expire_after_seconds": int(timedelta(hours=1).total_seconds())},
        "Unhealthy": {"ready": "False", "ready_since": OLD},
    }
    one = own(1, pod, kind="t3.xlarge", **causes.get(reason, {}))
    annotated = replace(one.node.meta, annotations=case.get("node_annotations", {}))
    pool = replace(ANY, **case.get("pool", {}))
    if reason == "Drifted":
        pool = replace(pool, requirements=(Requirement(names.INSTANCE_TYPE, "NotIn", ("t3.xlarge",)),))
    cluster = world(one._replace(node=replace(one.node, meta=annotated)), pools=(pool,), **case.get("cluster", {}))
    return "allowed" if reason in going(decide(cluster)).values() else "blocked"


@pytest.mark.parametrize("row", rows(), ids=lambda row: row[0])
def test_node_is_removed_or_blocked_as_the_table_says(row: list[str]) -> None:
    assert [outcome(CASES[row[0]], reason) for reason in REASONS] == [cell.split()[0] for cell in row[1:]]


def test_the_table_has_every_case() -> None:
    assert [row[0] for row in rows()] == list(CASES)
