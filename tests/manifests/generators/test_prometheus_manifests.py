"""The file for kube-prometheus-stack has the shipped rules and dashboard, with the labels that the chart selects."""

import json
from pathlib import Path

import yaml

MONITORING = Path(__file__).resolve().parents[3] / "monitoring"


def test_manifest_has_the_rules_and_the_dashboard_where_the_chart_finds_them():
    scrape, rules, dashboard = yaml.safe_load_all((MONITORING / "kube-prometheus-stack.yaml").read_text())
    assert rules["spec"] == yaml.safe_load((MONITORING / "alerts.yaml").read_text())
    assert json.loads(dashboard["data"]["joinery.json"]) == json.loads((MONITORING / "dashboard.json").read_text())
    assert scrape["metadata"]["labels"] == rules["metadata"]["labels"] == {"release": "kube-prometheus-stack"}
    assert dashboard["metadata"]["labels"] == {"grafana_dashboard": "1"}
