"""The idle TCP connection timeout depends on the instance type, unless the EC2NodeClass sets it."""

from importlib import resources
from pathlib import Path
from typing import Any

import yaml

from tests.aws.class_fields_helpers import template

ROOT = Path(__file__).resolve().parents[2]


def test_field_docs_and_manual_warn_that_new_types_drop_idle_connections_within_minutes() -> None:
    crd = yaml.safe_load(resources.files("agent.crds").joinpath("karpenter.k8s.aws_ec2nodeclasses.yaml").read_text())
    schema = crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"]
    for name in ("spec", "connectionTracking", "tcpEstablishedTimeout"):
        schema = schema["properties"][name]
    manual = (ROOT / "docs/nodes/your-cluster.md").read_text().partition("## Idle connections")[2].partition("\n## ")[0]
    for text in (schema["description"], manual):
        assert all(fact in " ".join(text.split()) for fact in ("350", "Nitro v6", "five days"))
    assert "connectionTracking.tcpEstablishedTimeout" in manual


def test_the_timeout_that_the_manual_recommends_is_set_on_the_primary_interface_and_only_if_asked_for() -> None:
    asked: Any = template(connectionTracking={"tcpEstablishedTimeout": 432000})
    [interface] = asked["NetworkInterfaces"]
    assert interface["DeviceIndex"] == 0
    assert interface["ConnectionTrackingSpecification"] == {"TcpEstablishedTimeout": 432000}
    assert "ConnectionTracking" not in str(template())
