"""Joinery accepts every YAML example of the manual, and the examples do what their pages say."""

import json
import re
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from agent.cli import root
from agent.core.disruption_blockers.nodepool_budgets import UNLIMITED, allowed_disruptions
from agent.manifests import load_documents
from agent.manifests.instance_type_catalog import parse_catalog
from agent.settings import SettingsError, parse
from agent.snapshot.from_files.conversion import convert_documents
from tests.docs.examples import WHOLE, completed, example_under, merged
from tests.docs.pages import Page, pages
from tests.manifests.cases import CLASS, POOL, changed

OF_OTHER_PROGRAMS = {"postgresql.cnpg.io/v1", "kustomize.toolkit.fluxcd.io/v1"}
"""Joinery has no reader for these, so only their syntax is checked."""
TOLD_ON_THE_PAGE = ("AWS charges $2 per hour", "use the node's IAM role", "that the DRA driver installs")
"""Notes about examples whose pages say the same."""


def complaints(example: str) -> list[str]:
    """Return the faults that Joinery finds in an example, and its notes on what it would ignore."""
    found = list[str]()
    for whole in completed(example):
        loaded = load_documents(json.dumps(whole), "example")
        if "kind" not in whole:
            try:
                parse(whole, "example")
            except SettingsError as error:
                found += error.faults
        elif whole["kind"] == "InstanceTypeCatalog":
            found += map(str, parse_catalog(loaded, "example").errors)
        elif whole["apiVersion"] not in OF_OTHER_PROGRAMS:
            read = convert_documents(loaded.documents)
            found += map(str, (*loaded.errors, *read.errors))
            found += (note for note in map(str, read.notes) if not any(told in note for told in TOLD_ON_THE_PAGE))
    return found


@pytest.mark.parametrize("page", [page for page in pages() if page.blocks("yaml", "yml")], ids=str)
def test_every_yaml_example_is_accepted(page: Page) -> None:
    for example in page.blocks("yaml", "yml"):
        assert complaints(example) == [], example


@pytest.mark.parametrize(
    "example",
    [
        "# In joinery/agent.yaml\nmaxNode: 3",
        "# In the NodePool\nspec: {limit: {cpu: 3}}",
        "# In the EC2NodeClass\nspec: {sourceDestCheck: perhaps}",
        "# In the Deployment\nspec: {template: {spec: {nodeSelektor: {a: b}}}}",
        "spec: {limits: {cpu: 3}}",
        "metadata: {annotations: [a]}",
    ],
)
def test_a_mistake_in_an_example_would_be_noticed(example: str) -> None:
    assert complaints(example)


def test_every_example_nodepool_states_its_capacity_type() -> None:
    files = [file.read_text() for file in (Path(__file__).parents[2] / "examples").glob("*.yaml")]
    shown = [text for page in pages() for text in page.blocks("yaml")]
    documents = [document for text in files + shown for document in text.split("\n---")]
    # Requirements that are pasted into a pool take the place of those that it had.
    pools = [
        text for text in documents if re.search(r"\nkind: NodePool\n|# In the NodePool.*requirements:", text, re.DOTALL)
    ]
    assert pools
    assert [text for text in pools if "karpenter.sh/capacity-type" not in text] == []


@pytest.mark.parametrize(
    ("heading", "reason", "berlin", "nodes"),
    [
        ("Block disruption during office hours", "Drifted", "2027-01-04T07:59", 1),
        ("Block disruption during office hours", "Drifted", "2027-01-04T08:00", 0),
        ("Block disruption during office hours", "Underutilized", "2027-01-08T17:59", 0),
        ("Block disruption during office hours", "Underutilized", "2027-01-08T18:00", 1),
        ("Block disruption during office hours", "Empty", "2027-01-04T12:00", 1),
        ("Block disruption during office hours", "Unhealthy", "2027-01-04T12:00", UNLIMITED),
        ("Replace nodes only on Sunday night", "Drifted", "2027-01-10T01:59", 0),
        ("Replace nodes only on Sunday night", "Drifted", "2027-01-10T02:00", 1),
        ("Replace nodes only on Sunday night", "Drifted", "2027-01-10T05:59", 1),
        ("Replace nodes only on Sunday night", "Drifted", "2027-01-10T06:00", 0),
        ("Stop consolidation and drift", "Drifted", "2027-01-10T03:00", 0),
    ],
)
def test_budget_windows_open_at_the_documented_times(heading: str, reason: str, berlin: str, nodes: int) -> None:
    [pool] = convert_documents(
        load_documents(json.dumps(example_under("workloads/disruption.md", heading)), "").documents
    ).pools
    assert (
        allowed_disruptions(pool, reason, datetime.fromisoformat(f"{berlin}+01:00"), total=20, used_count=0)[0] == nodes
    )


def launches(*manifests: dict[str, Any]) -> list[dict[str, Any]]:
    done = CliRunner().invoke(root, ["plan", "-f", "-", "-o", "json"], input="".join(map(json.dumps, manifests)))
    assert done.exit_code == 0, done.output
    return list(json.loads(done.stdout)["actions"])


def test_the_rules_for_databases_keep_them_off_joinerys_nodes_and_off_spot() -> None:
    capacity = {"key": "karpenter.sh/capacity-type", "operator": "In", "values": ["spot", "on-demand"]}
    pool = changed(POOL, ("spec.template.spec.requirements", [capacity]))
    assert [one["capacityType"] for one in launches(pool, CLASS, WHOLE["the StatefulSet"])] == ["spot"]
    assert launches(pool, CLASS, example_under("workloads/data.md", "Run a database on fixed nodes")) == []
    on_ebs = example_under("workloads/data.md", "One replica on EBS")
    assert [one["capacityType"] for one in launches(pool, CLASS, on_ebs)] == ["on-demand"]


def test_the_spread_constraints_give_two_replicas_two_nodes() -> None:
    two = {"spec": {"replicas": 2}}
    spread = example_under("nodes/scheduling.md", "Spread replicas over nodes and zones")
    assert len(launches(POOL, CLASS, merged(WHOLE["the Deployment"], two))) == 1
    assert len(launches(POOL, CLASS, merged(spread, two))) == 2


def test_the_pod_of_the_gpu_page_gets_a_node_of_its_pool() -> None:
    pool, job = (example_under("nodes/gpu.md", "Create the NodePool", number) for number in (0, 1))
    node_class = example_under("nodes/gpu.md", "Create the EC2NodeClass")
    assert [one["nodePool"] for one in launches(pool, node_class, job)] == ["gpu"]
