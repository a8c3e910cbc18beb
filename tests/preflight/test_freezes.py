"""`joinery check` warns of a budget that stops repairs without saying so."""

import json
from types import SimpleNamespace

import pytest

from agent.manifests import check_documents, load_documents
from agent.model.kubernetes import Budget
from agent.preflight.nodepool_readiness import check_node_pools
from agent.settings import defaults
from tests.build import pool

BUDGETS = [
    ({"nodes": "0"}, True),
    ({"nodes": "0%", "schedule": "0 8 * * *", "duration": "8h"}, True),
    ({"nodes": "0", "reasons": ("Drifted", "Unhealthy")}, False),
    ({"nodes": "10%"}, False),
]


@pytest.mark.parametrize(("budget", "is_warned"), BUDGETS)
def test_in_a_file_only_a_budget_of_zero_without_reasons_gets_a_note(budget, is_warned):
    node_class = {"group": "karpenter.k8s.aws", "kind": "EC2NodeClass", "name": "default"}
    spec = {
        "template": {"spec": {"nodeClassRef": node_class, "requirements": []}},
        "disruption": {"consolidateAfter": "1m", "budgets": [{"nodes": "1"}, budget]},
    }
    text = json.dumps({"apiVersion": "karpenter.sh/v1", "kind": "NodePool", "metadata": {"name": "a"}, "spec": spec})

    checked = check_documents(load_documents(text, "pool.json").documents, advise=True)

    assert not checked.faults
    assert any("budgets[1]" in str(note) and "repair" in str(note) for note in checked.notes) == is_warned


@pytest.mark.parametrize(("budget", "is_warned"), BUDGETS)
def test_in_a_cluster_only_a_budget_of_zero_without_reasons_is_a_warning(budget, is_warned):
    frozen = pool(budgets=(Budget(budget["nodes"], budget.get("schedule"), reasons=budget.get("reasons")),))

    findings = check_node_pools(SimpleNamespace(pools=[frozen], classes=[], settings=defaults()))

    assert any(one.level == "warn" and "repair" in one.message for one in findings) == is_warned
