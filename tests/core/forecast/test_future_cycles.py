"""For each kind of edit, the forecast from a saved dump matches what happens when the edit is applied."""

import json
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.list_objects import read_cluster_documents
from agent.kube.raw_objects import list_items
from agent.model import names
from agent.sim.example_manifests import load_example
from agent.sim.sandbox import Sandbox
from tests.real.cluster.processes import wait_until
from tests.report.example_plans import run, written

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]
"""A machine that is busy with other work is no fault."""
Manifest = dict[str, Any]
DEPLOYMENTS = "/apis/apps/v1/namespaces/default/deployments"
OPEN: Manifest = {"consolidationPolicy": "WhenEmpty", "consolidateAfter": "0s", "budgets": [{"nodes": "100%"}]}
IMAGES = ("ami-0000000000ubu2404", "ami-0000000000ubu24ol")


def pool(name: str, *types: str, **spec: Any) -> Manifest:
    """For pods of its own only; how it is before it is edited."""
    [body] = [document for document in load_example("general.yaml") if document["kind"] == "NodePool"]
    template = body["spec"]["template"]["spec"]
    template["nodeClassRef"]["name"] = name if name == "image" else "default"
    template["requirements"] = [
        {"key": names.INSTANCE_TYPE, "operator": "In", "values": list(types or ("t3.large",))},
        {"key": names.CAPACITY_TYPE, "operator": "In", "values": ["on-demand"]},
    ]
    labelled = {"metadata": {"labels": {"edit": name}}, "spec": template}
    return body | {"metadata": {"name": name}, "spec": {"template": labelled, "disruption": OPEN, **spec}}


def image(number: int) -> Manifest:
    [body] = [document for document in load_example("worker-scalable.yaml") if document["kind"] == "EC2NodeClass"]
    spec = body["spec"] | {"amiSelectorTerms": [{"id": IMAGES[number]}]}
    return body | {"metadata": {"name": "image"}, "spec": spec}


def tainted() -> Manifest:
    body = pool("taint")
    body["spec"]["template"]["spec"]["taints"] = [{"key": "team", "value": "a", "effect": "NoSchedule"}]
    return body


BEFORE = {
    "requirements": pool("requirements"),
    "image": pool("image"),
    "taint": pool("taint"),
    "budget": pool("budget", disruption=OPEN | {"budgets": [{"nodes": "0"}]}),
    "policy": pool("policy", "t3.medium", "t3.xlarge"),
    "limits": pool("limits", limits={"cpu": "1"}),
    "removed": pool("removed"),
}
EDITS: dict[str, Manifest | None] = {
    "requirements": pool("requirements", "t3.xlarge"),
    "image": image(1),
    "taint": tainted(),
    "budget": pool("budget"),
    "policy": pool(
        "policy", "t3.medium", "t3.xlarge", disruption=OPEN | {"consolidationPolicy": "WhenEmptyOrUnderutilized"}
    ),
    "limits": pool("limits"),
    "removed": None,
}


class Fleet(NamedTuple):
    """What there is in the end."""

    kept: frozenset[str]
    """NodeClaims that were there before."""
    new: Counter[tuple[str, str]]
    """Pool and instance type."""
    waiting: frozenset[str]
    """Deployments whose pod has no node: the pod that is made anew has another name."""


class Cluster:
    """A sandbox with a pool for each kind of edit."""

    def __init__(self, sandbox: Sandbox) -> None:
        self.api: KubeApi = sandbox.api
        self.sandbox = sandbox

    def deploy(self, name: str, pool: str, cpu: str = "500m") -> None:
        labels, requests = {"app": name}, {"cpu": cpu, "memory": "256Mi"}
        spec = {
            "nodeSelector": {"edit": pool},
            "tolerations": [{"key": "team", "operator": "Exists"}],
            "containers": [{"name": "main", "image": "main", "resources": {"requests": requests}}],
        }
        template = {"metadata": {"labels": labels}, "spec": spec}
        body = {"replicas": 1, "selector": {"matchLabels": labels}, "template": template}
        about = {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name}}
        self.api.create(DEPLOYMENTS, about | {"spec": body})

    def claims(self) -> dict[str, tuple[str, str]]:
        """Pool and type of each."""
        found = {}
        for claim in list_items(self.api, api_paths.node_claims()):
            labels = claim["metadata"]["labels"]
            found[claim["metadata"]["name"]] = (labels[names.NODEPOOL], labels.get(names.INSTANCE_TYPE, ""))
        return found

    def waiting(self) -> frozenset[str]:
        pods = list_items(self.api, api_paths.pods("default"))
        return frozenset(p["metadata"]["labels"]["app"] for p in pods if p["status"].get("phase") != "Running")

    def fleet(self, before: Iterable[str]) -> Fleet:
        """As it is, once nothing is on its way."""
        claims = self.claims()
        new = Counter(about for name, about in claims.items() if name not in before)
        return Fleet(frozenset(claims.keys() & before), new, self.waiting())

    def make(self, kind: str) -> None:
        """Edit the cluster as ``kubectl replace`` and ``kubectl delete`` do."""
        body = EDITS[kind]
        if body is None:
            self.api.delete(api_paths.node_pools(kind))
            return
        path = (api_paths.node_pools if body["kind"] == "NodePool" else api_paths.node_classes)(kind)
        there = json.loads(self.api.get(path))
        self.api.replace(path, there | {"spec": body["spec"]})

    def is_calm(self) -> bool:
        """Whether every node has joined, and none is going but that of the removed pool, which waits for ever."""
        claims = list_items(self.api, api_paths.node_claims())
        done = ({c["type"] for c in x.get("status", {}).get("conditions", ()) if c["status"] == "True"} for x in claims)
        return all("Initialized" in conditions for conditions in done) and not any(
            "deletionTimestamp" in claim["metadata"] and claim["metadata"]["labels"][names.NODEPOOL] != "removed"
            for claim in claims
        )

    def reasons(self) -> dict[str, str]:
        """Why nodes were removed, by NodeClaim."""
        found = json.loads(self.sandbox.joinery("history", "--settings", str(self.sandbox.settings), "-o", "json"))
        return {change["node"]: change["reason"] for change in found["changes"] if change["action"] == "removed"}

    def saved(self, folder: Path, name: str) -> str:
        """As ``kubectl get -o json`` prints it."""
        found = [{"apiVersion": d.api_version, "kind": d.kind} | d.obj for d in read_cluster_documents(self.api)]
        return written(folder, name, {"apiVersion": "v1", "kind": "List", "items": found})


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with Sandbox(tmp_path / "sandbox", fixed=()) as sandbox:
        found = Cluster(sandbox)
        for body in (*(d for d in load_example("worker-scalable.yaml") if d["kind"] == "EC2NodeClass"), image(0)):
            sandbox.api.create(api_paths.node_classes(), body)
        for name, body in BEFORE.items():
            sandbox.api.create(api_paths.node_pools(), body)
            found.deploy(name, name)
        found.deploy("large", "policy", "3")
        sandbox.start_daemon()
        wait_until("a node for each pod", lambda: found.waiting() == {"limits"} and found.is_calm())
        # One node is empty now, and of another less is used than was paid for.
        for name in ("budget", "large"):
            sandbox.api.delete(f"{DEPLOYMENTS}/{name}")
        wait_until("their end", lambda: len(list_items(sandbox.api, api_paths.pods("default"))) == len(BEFORE) - 1)
        yield found


def said(dump: str, folder: Path, kind: str) -> Manifest:
    edit = EDITS[kind]
    given = ("--without", f"nodepool/{kind}") if edit is None else ("--with", written(folder, f"{kind}.json", edit))
    done = run("-f", dump, *given, "-o", "json")
    assert done.exit_code == 0, done.stderr
    found: Manifest = json.loads(done.stdout)["edits"]
    return found


@pytest.mark.release
def test_forecast_of_each_kind_of_edit_matches_the_result_of_applying_it(cluster: Cluster, tmp_path: Path) -> None:
    dump, before = cluster.saved(tmp_path, "before.json"), cluster.claims().keys()
    answers = [said(dump, tmp_path, kind) for kind in EDITS]
    events = [event for answer in answers for event in answer["added"]]
    gone = {event["nodeClaim"]: event for event in events if event["action"] == "disrupt"}
    expected = Fleet(
        kept=before - gone.keys(),
        new=Counter((event["nodePool"], event["instanceType"]) for event in events if event["action"] == "launch"),
        waiting=frozenset(pod.split("/")[1].split("-")[0] for answer in answers for pod in answer["unschedulable"]),
    )
    # Something happens in each pool but the removed one, whose node stays for a pod that has no other place.
    assert {event["nodePool"] for event in events} == EDITS.keys() - {"removed"}
    assert "has no other node to run on" in json.dumps(answers[-1])
    assert "removed" not in expected.waiting

    for kind in EDITS:
        cluster.make(kind)
    wait_until(f"{expected}", lambda: cluster.is_calm() and cluster.fleet(before) == expected)
    rest = json.loads(run("-f", cluster.saved(tmp_path, "after.json"), "-o", "json").stdout)
    assert rest["actions"] == []

    drifted = {name: event["message"] for name, event in gone.items() if event["reason"] == "Drifted"}
    wait_until("the same reasons", lambda: drifted.items() <= cluster.reasons().items())
