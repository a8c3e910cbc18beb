"""Helpers that test_scheduler_config.py shares with other tests."""

from pathlib import Path
from typing import Any

from agent.model import names
from tests.report.example_plans import written

BY_ZONE = {"maxSkew": 1, "topologyKey": names.ZONE, "whenUnsatisfiable": "DoNotSchedule"}


def profile(*constraints: dict[str, Any], **fields: Any) -> dict[str, Any]:
    args = {"defaultingType": "List", "defaultConstraints": constraints}
    return {"pluginConfig": [{"name": "PodTopologySpread", "args": args}], **fields}


def static_pod(folder: Path, *flags: str) -> str:
    """Write kube-scheduler's static pod, which has the folder mounted at /config, and return its path."""
    container = {"command": ["kube-scheduler", *flags], "volumeMounts": [{"name": "own", "mountPath": "/config"}]}
    spec = {"containers": [container], "volumes": [{"name": "own", "hostPath": {"path": str(folder)}}]}
    return written(folder, "pod.yaml", {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "s"}, "spec": spec})
