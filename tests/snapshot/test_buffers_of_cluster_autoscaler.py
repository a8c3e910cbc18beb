"""CapacityBuffers as Cluster Autoscaler accepts them: more workload kinds, v1alpha1 and ResourceQuotas."""

from typing import Any

import pytest
import yaml

from agent.manifests import load_documents
from agent.model.capacity_buffers import CapacityBuffer
from agent.snapshot.from_files.conversion import convert_documents

Manifest = dict[str, Any]
REQUESTS = {"cpu": "500m", "memory": "1Gi", "nvidia.com/gpu": "1"}
TEMPLATE = {"spec": {"priorityClassName": "high", "containers": [{"name": "c", "resources": {"requests": REQUESTS}}]}}


def made(version: str, kind: str, name: str = "web", namespace: str = "shop", **fields: Any) -> Manifest:
    return {"apiVersion": version, "kind": kind, "metadata": {"name": name, "namespace": namespace}, **fields}


def buffer(name: str = "spare", version: str = "v1beta1", **spec: Any) -> Manifest:
    spec = spec if "scalableRef" in spec else {"podTemplateRef": {"name": "web"}, "replicas": 10} | spec
    return made(f"autoscaling.x-k8s.io/{version}", "CapacityBuffer", name, spec=spec)


def quota(hard: Manifest, used: Manifest | None = None, namespace: str = "shop", **spec: Any) -> Manifest:
    return made("v1", "ResourceQuota", "team", namespace, spec={"hard": hard, **spec}, status={"used": used})


def read(*manifests: Manifest) -> tuple[CapacityBuffer, ...]:
    text = yaml.safe_dump_all([made("v1", "PodTemplate", template=TEMPLATE), *manifests])
    return convert_documents(load_documents(text, "buffers.yaml").documents).buffers


@pytest.mark.parametrize(
    ("version", "kind", "group", "size"),
    [
        ("batch/v1", "Job", "batch", "parallelism"),
        ("batch/v1", "Job", "", "parallelism"),
        ("v1", "ReplicationController", "core", "replicas"),
        ("argoproj.io/v1alpha1", "Rollout", "argoproj.io", "replicas"),
    ],
)
def test_a_buffer_may_refer_to_any_workload(version: str, kind: str, group: str, size: str) -> None:
    workload = made(version, kind, spec={size: 8, "template": TEMPLATE})
    (found,) = read(workload, buffer(scalableRef={"apiGroup": group, "kind": kind, "name": "web"}, percentage=50))
    assert (found.fault, found.replicas) == (None, 4)
    assert found.pod is not None
    assert found.pod.requests.amount("cpu") == 500


def test_v1alpha1_buffer_with_empty_strategy_is_accepted() -> None:
    (found,) = read(buffer(version="v1alpha1", provisioningStrategy=""))
    assert (found.fault, found.replicas, found.version) == (None, 10, "v1alpha1")


def of_class(operator: str, *values: str) -> Manifest:
    return {"matchExpressions": [{"scopeName": "PriorityClass", "operator": operator, "values": list(values)}]}


@pytest.mark.parametrize(
    ("limit", "replicas"),
    [
        (quota({"cpu": "2"}), 4),
        (quota({"requests.cpu": "2"}, {"requests.cpu": "700m"}), 2),
        (quota({"requests.memory": "3Gi", "cpu": "100"}), 3),
        (quota({"requests.nvidia.com/gpu": "5"}), 5),
        (quota({"count/pods": "7"}, {"count/pods": "1"}), 6),
        (quota({"cpu": "1"}, {"cpu": "3"}), 0),
        (quota({"limits.cpu": "1", "services": "0", "requests.storage": "0"}), 10),
        (quota({"cpu": "1"}, namespace="other"), 10),
        (quota({"pods": "1"}, scopes=["BestEffort"]), 10),
        (quota({"pods": "1"}, scopes=["Terminating"]), 10),
        (quota({"pods": "1"}, scopes=["NotTerminating", "NotBestEffort"]), 1),
        (quota({"pods": "1"}, scopeSelector=of_class("In", "high")), 1),
        (quota({"pods": "1"}, scopeSelector=of_class("NotIn", "high")), 10),
        (quota({"pods": "1"}, scopeSelector=of_class("DoesNotExist")), 10),
        (quota({"cpu": "plenty"}), 10),
    ],
)
def test_buffer_replicas_are_capped_by_resource_quota(limit: Manifest, replicas: int) -> None:
    (found,) = read(buffer(), limit)
    assert (found.replicas, found.quota) == (replicas, "team" if replicas < 10 else "")


def test_buffers_of_one_namespace_share_its_quota() -> None:
    found = read(buffer("b"), buffer("a"), quota({"cpu": "7"}))
    assert {one.meta.name: one.replicas for one in found} == {"a": 10, "b": 4}
