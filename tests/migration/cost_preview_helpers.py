"""Helpers that test_cost_preview.py shares with other tests."""

from typing import Any

from agent.kube import api_paths
from agent.kube.installation.object_kinds import CRD
from tests.migration.fixed_helpers import Json
from tests.preflight.node_prerequisites.making import Cluster

SMALL = {"cpu": "100m", "memory": "256Mi"}


def run_pod(
    cluster: Cluster, name: str, node: str, requests: Json = SMALL, volumes: Any = (), **container: Any
) -> None:
    workload = name.partition("-")[0]
    owner = {"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": workload, "uid": workload, "controller": True}
    containers = [{"name": "main", "image": "main", "resources": {"requests": requests}, **container}]
    spec = {"nodeName": node, "containers": containers, "volumes": volumes}
    pod = {"metadata": {"name": name, "ownerReferences": [owner]}, "spec": spec}
    cluster.api.create(api_paths.pods("default"), pod)


def serve_kind(cluster: Cluster, api_version: str, kind: str, plural: str) -> None:
    """Serve a kind that the simulated API server lacks, by a CRD of the same path."""
    group, _, name = api_version.partition("/")
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    version = {"name": name, "served": True, "storage": True, "schema": schema}
    spec = {"group": group, "scope": "Namespaced", "names": {"kind": kind, "plural": plural}, "versions": [version]}
    about = {"apiVersion": CRD.api_version, "kind": CRD.name, "metadata": {"name": f"{plural}.{group}"}}
    cluster.api.create(CRD.path(), about | {"spec": spec})
