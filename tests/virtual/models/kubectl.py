"""Runs the `kubectl annotate` commands that Joinery prints against the modelled API server."""

import re
import shlex

from tests.virtual.models.api_server import CLAIMS, NODES, POOLS

_PATHS = {
    "deployment": "/apis/apps/v1/namespaces/{}/deployments",
    "statefulset": "/apis/apps/v1/namespaces/{}/statefulsets",
    "job": "/apis/batch/v1/namespaces/{}/jobs",
    "pod": "/api/v1/namespaces/{}/pods",
    "pvc": "/api/v1/namespaces/{}/persistentvolumeclaims",
    "namespace": "/api/v1/namespaces",
    "node": f"/{NODES}",
    "nodeclaim": f"/{CLAIMS}",
    "nodepool": f"/{POOLS}",
}


def commands_in(text: str) -> list[str]:
    """Return the message's commands that give data up."""
    return re.findall(r"`(kubectl annotate [^`]*(?:disposable|joinery\.sh/data-)[^`]*)`", text)


def run(cluster, command: str) -> None:
    kind, *words = [word for word in shlex.split(command)[2:] if not word.startswith("--field-manager=")]
    namespace, words = (words[1], words[2:]) if words[0] == "-n" else ("", words)
    edits = [word for word in words if "/" in word]
    annotations = dict(edit.split("=") if "=" in edit else (edit.removesuffix("-"), None) for edit in edits)
    for name in (word for word in words if word not in edits):
        path = f"{_PATHS[kind].format(namespace)}/{name}"
        assert cluster.get(path), command
        cluster.change(path, {"metadata": {"annotations": annotations}})
