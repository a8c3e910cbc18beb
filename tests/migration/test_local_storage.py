"""emptyDir data behaves as docs/start/from-cluster-autoscaler.md says, with both ways to block node removal."""

import json
import re
from pathlib import Path
from typing import Any

import pytest
import yaml
from click.testing import CliRunner

from agent.cli import root
from tests.manifests.cases import CLASS, changed

pytestmark = pytest.mark.slow

GUIDE = (Path(__file__).parents[2] / "docs" / "start/from-cluster-autoscaler.md").read_text()
SECTION = GUIDE.partition("## Data in emptyDir")[2].partition("\n## ")[0]
KEEPING_POOL = yaml.safe_load(re.findall(r"```yaml\n(.*?)```", SECTION, re.DOTALL)[0])
PLAIN_POOL = changed(KEEPING_POOL, ("spec.disruption", {"consolidateAfter": "10m"}))
ANNOTATION = yaml.safe_load(re.findall(r"add the annotation `(.*?)`", SECTION)[0])
BORN = "2026-01-01T00:00:00Z"


def cluster(annotations: dict[str, str], *, is_drifted: bool) -> list[dict[str, Any]]:
    """Return a node that is far too large for its only pod, which has an emptyDir."""
    labels = {
        "karpenter.sh/nodepool": "workers",
        "karpenter.sh/capacity-type": "on-demand",
        "node.kubernetes.io/instance-type": "m7i.4xlarge",
        "topology.kubernetes.io/zone": "us-east-1a",
        "kubernetes.io/arch": "arm64" if is_drifted else "amd64",
    }
    size, provider = {"cpu": "16", "memory": "60Gi", "pods": "110"}, "aws:///us-east-1a/i-0123456789abcdef0"
    steps = [
        {"type": step, "status": "True", "lastTransitionTime": BORN}
        for step in ("Launched", "Registered", "Initialized")
    ]
    claim = {
        "metadata": {"name": "workers-a", "uid": "1", "labels": labels, "creationTimestamp": BORN},
        "spec": {"nodeClassRef": KEEPING_POOL["spec"]["template"]["spec"]["nodeClassRef"], "requirements": []},
        "status": {"providerID": provider, "nodeName": "a", "allocatable": size, "conditions": steps},
    }
    claim["spec"] |= {"expireAfter": "Never"}  # type: ignore[operator]
    node = {
        "metadata": {"name": "a", "labels": labels, "creationTimestamp": BORN},
        "spec": {"providerID": provider},
        "status": {"allocatable": size, "capacity": size, "conditions": [{"type": "Ready", "status": "True"}]},
    }
    owner = {"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "cache", "controller": True}
    container = {"name": "cache", "resources": {"requests": {"cpu": "1"}}}
    pod = {
        "metadata": {"name": "cache", "annotations": annotations, "ownerReferences": [owner]},
        "spec": {"nodeName": "a", "containers": [container], "volumes": [{"name": "data", "emptyDir": {}}]},
        "status": {"phase": "Running", "startTime": BORN},
    }
    return [
        {"apiVersion": "karpenter.sh/v1", "kind": "NodeClaim", **claim},
        {"apiVersion": "v1", "kind": "Node", **node},
        {"apiVersion": "v1", "kind": "Pod", **pod},
        changed(CLASS, ("metadata.name", "workers")),
    ]


@pytest.mark.parametrize("is_drifted", [False, True])
@pytest.mark.parametrize(
    ("pool", "annotations", "disrupted"), [(PLAIN_POOL, {}, 1), (PLAIN_POOL, ANNOTATION, 0), (KEEPING_POOL, {}, 0)]
)
def test_pod_with_an_empty_dir_is_evicted_unless_protected_as_the_guide_says(
    pool: dict[str, Any], annotations: dict[str, str], disrupted: int, *, is_drifted: bool
) -> None:
    objects = "".join(map(json.dumps, [pool, *cluster(annotations, is_drifted=is_drifted)]))
    done = CliRunner().invoke(root, ["plan", "-f", "-", "--now", "2026-06-01T00:00:00Z"], input=objects)
    assert f" {disrupted} to disrupt" in done.stdout, done.output
