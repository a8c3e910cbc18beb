"""CapacityBuffers in files: what they refer to, and for how many pods they reserve capacity."""

from typing import Any

import pytest
import yaml

from agent.manifests import load_documents
from agent.model.capacity_buffers import CapacityBuffer
from agent.snapshot.from_files.conversion import convert_documents

BESIDE = """
apiVersion: v1
kind: PodTemplate
metadata: {name: small, namespace: shop, generation: 4}
template:
  metadata: {labels: {app: web}}
  spec:
    nodeSelector: {role: worker}
    containers: [{name: c, image: pause, resources: {requests: {cpu: 500m, memory: 1Gi}}}]
    volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, namespace: shop}
spec:
  replicas: 9
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec: {containers: [{name: c, image: web, resources: {requests: {cpu: "1"}}}]}
---
"""


def buffers(**spec: Any) -> tuple[CapacityBuffer, ...]:
    written = {
        "apiVersion": "autoscaling.x-k8s.io/v1beta1",
        "kind": "CapacityBuffer",
        "metadata": {"name": "spare", "namespace": "shop"},
        "spec": spec,
    }
    read = convert_documents(load_documents(BESIDE + yaml.dump(written), "buffers.yaml").documents)
    assert not read.notes
    return read.buffers


@pytest.mark.parametrize(
    ("spec", "replicas"),
    [
        ({"replicas": 3}, 3),
        ({"limits": {"cpu": "4", "memory": "5Gi"}}, 5),
        ({"replicas": 7, "limits": {"cpu": "2"}}, 4),
        ({"replicas": 3, "limits": {"nvidia.com/gpu": "1"}}, 3),
    ],
)
def test_pod_template_buffer_is_sized_by_its_replicas_or_limits(spec: dict[str, Any], replicas: int) -> None:
    (found,) = buffers(podTemplateRef={"name": "small"}, **spec)
    assert (found.replicas, found.pod_template, found.pod_template_generation) == (replicas, "small", 4)
    assert found.pod is not None
    assert (found.pod.node_selector, found.pod.meta.labels) == ({"role": "worker"}, {"app": "web"})
    assert found.pod.claims == (), "volumes are made for real pods alone"


@pytest.mark.parametrize(
    ("spec", "replicas"),
    [
        ({"percentage": 20}, 2),
        ({"percentage": 1}, 1),
        ({"percentage": 0}, 0),
        ({"percentage": 20, "replicas": 4}, 4),
        ({"percentage": 100, "replicas": 4, "limits": {"cpu": "6"}}, 6),
    ],
)
def test_percentage_of_workload_replicas_is_rounded_up(spec: dict[str, Any], replicas: int) -> None:
    (found,) = buffers(scalableRef={"apiGroup": "apps", "kind": "Deployment", "name": "web"}, **spec)
    assert (found.replicas, found.pod_template) == (replicas, "")


@pytest.mark.parametrize(
    ("spec", "code", "message"),
    [
        (
            {"podTemplateRef": {"name": "large"}, "replicas": 1},
            "PodTemplateNotFound",
            "there is no PodTemplate shop/large",
        ),
        (
            {"scalableRef": {"kind": "StatefulSet", "name": "web"}, "replicas": 1},
            "ScalableRefNotFound",
            "there is no StatefulSet shop/web",
        ),
        (
            {"scalableRef": {"kind": "Rollout", "name": "web"}, "replicas": 1},
            "ResolutionFailed",
            "spec.scalableRef.apiGroup must be the API group of Rollout, such as argoproj.io",
        ),
        (
            {"podTemplateRef": {"name": "small"}, "replicas": 1_000_000},
            "ResolutionFailed",
            "it requests capacity for 1,000,000 pods, but Joinery supports at most 10,000",
        ),
    ],
)
def test_unresolvable_buffer_reports_the_reason(spec: dict[str, Any], code: str, message: str) -> None:
    (found,) = buffers(**spec)
    assert found.fault is not None
    assert (found.pod, found.fault.code, found.fault.message) == (None, code, message)


def test_buffer_of_another_autoscaler_is_ignored_with_a_note() -> None:
    text = yaml.dump(
        {
            "apiVersion": "autoscaling.x-k8s.io/v1beta1",
            "kind": "CapacityBuffer",
            "metadata": {"name": "spare"},
            "spec": {
                "podTemplateRef": {"name": "small"},
                "replicas": 1,
                "provisioningStrategy": "buffer.gke.io/standby-capacity",
            },
        }
    )
    read = convert_documents(load_documents(text, "buffers.yaml").documents)
    assert read.buffers == ()
    assert "no capacity is reserved" in str(read.notes[0])
