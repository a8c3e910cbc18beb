"""Bottlerocket has no kubeadm, so its settings must contain the kubelet configuration that kubeadm would supply."""

import tomllib
from typing import Any

from msgspec.structs import replace

from agent.join.cluster_info import parse_facts
from agent.join.userdata import render_user_data
from tests.join.classes import FACTS, node_class

CLUSTER = {
    "cgroupDriver": "systemd",
    "clusterDNS": ["10.96.0.53"],
    "clusterDomain": "corp.example",
    "maxPods": 60,
    "kubeReserved": {"cpu": "100m", "memory": "300Mi"},
}


def settings(kubelet: dict[str, object], **class_kubelet: object) -> dict[str, Any]:
    spec = node_class(amiFamily="Bottlerocket", kubelet=class_kubelet)
    return tomllib.loads(render_user_data(spec, replace(FACTS, kubelet=kubelet)))["settings"]["kubernetes"]


def test_reserving_one_resource_does_not_restore_bottlerockets_defaults_for_the_others() -> None:
    """Without a value for memory it reserves 255 MiB and 11 MiB for each pod."""
    reserved = settings({}, kubeReserved={"cpu": "200m"})["kube-reserved"]

    assert reserved == {"cpu": "200m", "memory": "0Mi", "ephemeral-storage": "0Gi"}


def test_cluster_kubelet_configuration_applies_unless_the_nodeclass_overrides_it() -> None:
    found = settings(CLUSTER, maxPods=20, kubeReserved={"memory": "1Gi"})

    assert found["cluster-domain"] == "corp.example"
    assert found["cluster-dns-ip"] == ["10.96.0.53"]
    assert found["max-pods"] == 20
    assert found["kube-reserved"] == {"cpu": "100m", "memory": "1Gi", "ephemeral-storage": "0Gi"}


def test_users_kubelet_settings_apply_unless_the_nodeclass_overrides_them() -> None:
    own = """\
[settings.kubernetes]
max-pods = 58
cluster-dns-ip = "10.96.0.99"
image-gc-high-threshold-percent = "70"
[settings.kubernetes.kube-reserved]
cpu = "1"
memory = "1Gi"
"""
    kubelet = {"kubeReserved": {"cpu": "2"}}

    rendered = render_user_data(
        node_class(amiFamily="Bottlerocket", userData=own, kubelet=kubelet), replace(FACTS, kubelet=CLUSTER)
    )

    kubernetes = tomllib.loads(rendered)["settings"]["kubernetes"]
    assert (kubernetes["max-pods"], kubernetes["cluster-dns-ip"]) == (58, "10.96.0.99")
    assert kubernetes["image-gc-high-threshold-percent"] == "70"
    assert kubernetes["kube-reserved"] == {"cpu": "2", "memory": "1Gi", "ephemeral-storage": "0Gi"}


def test_join_facts_are_published_as_they_were_in_earlier_releases() -> None:
    assert parse_facts(replace(FACTS, kubelet=CLUSTER).text()) == FACTS
