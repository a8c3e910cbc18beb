"""Hollow nodes, which only the Kubernetes that is built from source has."""

from tests.real.cluster.controlplane import ControlPlane
from tests.real.cluster.hollow import HollowNodes


def test_hollow_nodes_have_the_requested_size_labels_and_taints(control_plane: ControlPlane) -> None:
    nodes = HollowNodes(
        ["hollow-1", "hollow-2"],
        cores=16,
        memory_mib=65536,
        labels={"role": "worker"},
        taints=["workload=ai:NoSchedule"],
        extended_resources={"nvidia.com/gpu": "8"},
        provider_id="aws:///zone/{name}",
    )
    process = control_plane.hollow(nodes)
    node = control_plane.api("GET", "/api/v1/nodes/hollow-2")[1]
    assert node["status"]["capacity"] == {
        "cpu": "16",
        "ephemeral-storage": "0",
        "memory": "64Gi",
        "nvidia.com/gpu": "8",
        "pods": "110",
    }
    assert node["spec"]["providerID"] == "aws:///zone/hollow-2"
    assert {"key": "workload", "value": "ai", "effect": "NoSchedule"} in node["spec"]["taints"]
    assert node["metadata"]["labels"]["role"] == "worker"
    process.stop()
    control_plane.kubectl("delete", "node", *nodes.names)
