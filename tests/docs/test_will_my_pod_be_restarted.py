"""The tables of docs/workloads/workloads.md agree with the code. tests/virtual checks the daemon against them."""

import re
from datetime import timedelta
from typing import Any

import pytest
from msgspec.structs import replace

from agent.core.draining.workloads.pod_storage import DataLocation
from agent.core.forecast.effects_on_workloads import WorkloadAssessment, assess_workloads
from agent.model import names
from agent.model.inputs.decision_settings import DecisionSettings
from agent.model.kubernetes import Job, Service, Workload
from agent.model.scheduling_constraints import Requirement
from agent.report.plans.workloads_table import document
from tests.build import NOW, meta
from tests.core.disruption.rules_disruption_helpers import guard, own, small, world
from tests.docs.pages import ROOT, Page

SERVICE = Service(meta("web", namespace="default"), "Service", (Requirement("app", "In", ("web",)),))
DAY, TEN_MINUTES, SECOND = timedelta(days=1), timedelta(minutes=10), timedelta(seconds=1)
STATEFUL, JOB = {"kind": "StatefulSet"}, {"kind": "Job", "restart_policy": "Never", "services": ()}
CASES: dict[str, list[dict[str, Any]]] = {
    "a Deployment or StatefulSet with several replicas": [{"replicas": 2}, STATEFUL | {"replicas": 3}],
    "`api` on its pod's first day": [{"age": DAY - SECOND}],
    "`api` after that day": [{"age": DAY}],
    '`api` annotated `joinery.sh/hand-over: "true"`': [{"age": DAY, "annotation": names.HAND_OVER}],
    "`api` without the probe": [{"lacks_probe": True}],
    "`api` with data in an `emptyDir`": [{"empty_dir": "data"}],
    "`api` as a cache without a volume, such as Redis": [{"data_store_evidence": "port 6379"}],
    "`api` with an EBS volume": [{"claims": ("data",)}],
    "`api` with the strategy `Recreate`": [{"may_surge": False}],
    "`api` with `Recreate` and a volume that two nodes can mount": [
        {"may_surge": False, "recreates": True, "writes_to_network_volume": True}
    ],
    "`api` if hand-overs are off": [{"hand_over": False}],
    "`api` without a Service, such as a queue worker": [{"services": ()}],
    "a StatefulSet with one replica and an EBS volume": [STATEFUL | {"claims": ("data",)}],
    "a StatefulSet with several replicas and data in an `emptyDir`": [STATEFUL | {"replicas": 2, "empty_dir": "db"}],
    "a database whose operator switches over": [{"kind": "Cluster", "replicas": 2, "pdbs": (guard(is_owned=True),)}],
    "a Job with retries left, in its pod's first ten minutes": [JOB | {"age": TEN_MINUTES - SECOND}],
    "a Job with retries left, after those minutes": [JOB | {"age": TEN_MINUTES + SECOND}],
    "a CI runner, or a Job without retries": [JOB | {"kind": "EphemeralRunner"}, JOB | {"retries": 0}],
    "a pod with data on its node's disk": [{"host_folder": "/srv/db"}],
    "a pod whose PodDisruptionBudget allows no eviction": [{"pdbs": (guard(),)}],
    "a pod annotated `do-not-disrupt`": [{"annotation": names.DO_NOT_DISRUPT}],
    "a long-running pod without a controller": [{"kind": ""}],
}


def rows(heading: str, page: str = "workloads/workloads.md") -> list[list[str]]:
    section = Page(ROOT / "docs" / page).text.partition(f"# {heading}\n")[2].partition("\n#")[0]
    lines = re.sub(r"\[([^]]+)\]\([^)]+\)", r"\1", section).splitlines()
    return [[cell.strip() for cell in line.split("|")[1:-1]] for line in lines if line.startswith("| ")][1:]


def quoted(cells: list[str]) -> set[str]:
    return set(re.findall(r"`([^`]+)`", " ".join(cells)))


def answer(**case: Any) -> WorkloadAssessment:
    """Return the answer for `api` with these differences. Those not taken out here are fields of its pods."""
    kind, replicas, born = case.pop("kind", "ReplicaSet"), case.pop("replicas", 1), NOW - case.pop("age", SECOND)
    top, owner = meta("web", namespace="default"), meta("web-abc", namespace="default")
    strategy = {name: case.pop(name) for name in ("may_surge", "recreates") if name in case}
    owners = {
        "ReplicaSet": [
            Workload(top, "Deployment", (), replicas=replicas, **strategy),
            Workload(owner, kind, (), replicas=replicas, owner_uid=top.uid),
        ],
        "StatefulSet": [Workload(owner, kind, (), replicas=replicas)],
    }
    cluster = {
        "workloads": {one.meta.uid: one for one in owners.get(kind, ())},
        "jobs": {owner.uid: Job(owner, retries=case.pop("retries", 6))} if kind == "Job" else {},
        "services": case.pop("services", (SERVICE,)),
        "pdbs": case.pop("pdbs", ()),
        "settings": DecisionSettings(hand_over=case.pop("hand_over", True)),
    }
    annotations = {case.pop("annotation"): "true"} if "annotation" in case else {}
    case |= {"owner_kind": kind, "owner_uid": owner.uid if kind else "", "started_at": born}
    pods = []
    for name in (f"web-{number}" for number in range(replicas)):
        about = meta(name, namespace="default", labels={"app": "web"}, annotations=annotations)
        pods.append(small(name, meta=replace(about, created_at=born), **case))
    [one] = assess_workloads(world(own(1, *pods), **cluster))
    return one


@pytest.mark.parametrize("row", rows("Will my pod be restarted?"), ids=lambda row: row[0])
def test_workload_has_the_outcome_documented_in_its_row(row: list[str]) -> None:
    name, saving, upgrade, why = row
    for case in CASES[name]:
        one = answer(**case)
        assert (one.on_consolidation.outcome, one.on_drift.outcome) == (saving, upgrade)
        assert one.cause.code == why.strip("`")


def test_the_table_has_every_case() -> None:
    assert [row[0] for row in rows("Will my pod be restarted?")] == list(CASES)


def test_every_data_location_code_is_documented() -> None:
    assert quoted([row[1] for row in rows("Workloads", "reference/json.md")]) >= {one.code for one in DataLocation}


def test_every_field_of_the_json_is_explained() -> None:
    printed, explained = document(answer()), rows("Workloads", "reference/json.md")
    assert quoted([row[0] for row in explained]) == set(printed)
    assert quoted([row[1] for row in explained]) >= {*printed["saving"], *printed["data"]}
