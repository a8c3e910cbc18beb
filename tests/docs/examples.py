"""The YAML examples of the manual as whole objects.

An example is either whole, or a part whose first line says where it belongs, such as ``# In the NodePool``. A part
that begins with ``metadata:`` instead is a pod template.
"""

import re
from typing import Any

import yaml

from tests.docs.pages import ROOT, Page
from tests.manifests.cases import CLASS, POOL

SETTINGS = "joinery/agent.yaml"
LABELS = {"app": "web"}
CONTAINER = {"name": "web", "image": "nginx", "resources": {"requests": {"cpu": "500m", "memory": "256Mi"}}}


def _workload(api_version: str, kind: str, **pod: str) -> dict[str, Any]:
    template = {"metadata": {"labels": LABELS}, "spec": {"containers": [CONTAINER], **pod}}
    spec = {"selector": {"matchLabels": LABELS}, "template": template}
    return {"apiVersion": api_version, "kind": kind, "metadata": {"name": "web"}, "spec": spec}


WHOLE: dict[str, dict[str, Any]] = {
    SETTINGS: {"clusterName": "team", "region": "us-east-1"},
    "secrets.yaml": {"clusterName": "team", "region": "us-east-1"},
    "the NodePool": POOL,
    "the EC2NodeClass": CLASS,
    "the Deployment": _workload("apps/v1", "Deployment"),
    "the StatefulSet": _workload("apps/v1", "StatefulSet"),
    "the DaemonSet": _workload("apps/v1", "DaemonSet"),
    "the Job": _workload("batch/v1", "Job", restartPolicy="Never"),
    "the Service": {"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"}, "spec": {"selector": LABELS}},
}


def completed(example: str) -> list[dict[str, Any]]:
    """Return the objects of an example. A part is merged into a plain object of its kind."""
    place = re.match(r"# In (.+)\n", example)
    if place is None and example.startswith("metadata:"):
        return [merged(WHOLE["the StatefulSet"], {"spec": {"template": yaml.safe_load(example)}})]
    if place is None:
        return list(yaml.safe_load_all(example))
    return [merged(WHOLE[place[1]], yaml.safe_load(example))]


def merged(whole: Any, part: Any) -> Any:
    if not (isinstance(whole, dict) and isinstance(part, dict)):
        return part
    return whole | {key: merged(whole.get(key), value) for key, value in part.items()}


def example_under(page: str, heading: str, number: int = 0) -> dict[str, Any]:
    """Return the object of an example that follows the heading on a page of docs/."""
    _, found, rest = Page(ROOT / "docs" / page).text.partition(f"# {heading}\n")
    assert found, heading
    [only] = completed(re.findall(r"```yaml\n(.*?)```", rest, re.DOTALL)[number])
    return only
