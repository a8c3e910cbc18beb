"""Objects of dynamic resource allocation, as users and NVIDIA's driver write them."""

import json
from typing import Any

Json = dict[str, Any]
NVIDIA = "gpu.nvidia.com"
PCIE_ROOT = "resource.kubernetes.io/pcieRoot"
GPU_PRESENT = "nvidia.com/gpu.present"
SHARING = "karpenter.k8s.aws/nvidia-consumable-capacity"
GPUS = {"g4dn": ("Tesla T4", "7.5.0", "15Gi"), "g5": ("NVIDIA A10G", "8.6.0", "23028Mi")}


def resource(kind: str, name: str, spec: Json, **more: Any) -> Json:
    return {"apiVersion": "resource.k8s.io/v1", "kind": kind, "metadata": {"name": name}, "spec": spec, **more}


def selectors(*expressions: str) -> list[Json]:
    return [{"cel": {"expression": expression}} for expression in expressions]


def gpu_class(**spec: Any) -> Json:
    expression = f"device.driver == '{NVIDIA}' && device.attributes['{NVIDIA}'].type == 'gpu'"
    return resource("DeviceClass", NVIDIA, {"selectors": selectors(expression), **spec})


def memory_at_least(amount: str) -> str:
    return f"device.capacity['{NVIDIA}'].memory.compareTo(quantity('{amount}')) >= 0"


def request(*expressions: str, name: str = "gpu", of: str = NVIDIA, **fields: Any) -> Json:
    return {"name": name, "exactly": {"deviceClassName": of, "selectors": selectors(*expressions), **fields}}


def template(name: str, *requests: Json, **devices: Any) -> Json:
    return resource("ResourceClaimTemplate", name, {"spec": {"devices": {"requests": list(requests), **devices}}})


def resource_claim(name: str, *requests: Json, node: str = "", devices: tuple[int, ...] = (0,)) -> Json:
    """Return a claim; with a node, one that has these GPUs of it."""
    claim = resource("ResourceClaim", name, {"devices": {"requests": list(requests)}})
    results = [{"request": "gpu", "driver": NVIDIA, "pool": node, "device": f"gpu-{number}"} for number in devices]
    term = {"matchFields": [{"key": "metadata.name", "operator": "In", "values": [node]}]}
    allocation = {"devices": {"results": results}, "nodeSelector": {"nodeSelectorTerms": [term]}}
    return claim | {"status": {"allocation": allocation}} if node else claim


def claiming(name: str, *, template: str = "", claim: str = "", cpu: str = "500m", **limits: str) -> Json:
    """Return a pod with one claim, or with only these extended resources."""
    source = {"resourceClaimTemplateName": template} if template else {"resourceClaimName": claim}
    claims = [{"name": "gpu", **source}] if template or claim else []
    needs = {"requests": {"cpu": cpu}, "limits": limits, "claims": [{"name": "gpu"} for _ in claims]}
    spec = {"resourceClaims": claims, "containers": [{"name": "c", "image": "none", "resources": needs}]}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": name}}, "spec": spec}


def gpu_slice(node: str, instance_type: str) -> Json:
    """Return the slice that NVIDIA's driver publishes on a g4dn or g5 of up to 12xlarge."""
    family, _, size = instance_type.partition(".")
    product, capability, memory = GPUS[family]
    devices = [
        {
            "name": f"gpu-{number}",
            "attributes": {
                "type": {"string": "gpu"},
                "uuid": {"string": f"GPU-{node}-{number}"},
                "productName": {"string": product},
                "cudaComputeCapability": {"version": capability},
                "driverVersion": {"version": "580.95.5"},
                PCIE_ROOT: {"string": "pci0000:00"},
            },
            "capacity": {"memory": {"value": memory}},
        }
        for number in range(4 if size == "12xlarge" else 1)
    ]
    pool = {"name": node, "generation": 1, "resourceSliceCount": 1}
    return resource("ResourceSlice", node, {"driver": NVIDIA, "nodeName": node, "pool": pool, "devices": devices})


def daemonset(name: str, labels: dict[str, str] | None = None, **spec: Any) -> Json:
    """Return a DaemonSet without requests. ``spec`` is added to the spec of its pods."""
    pod = {"metadata": {"labels": {"app": name}}, "spec": {"containers": [{"name": "c", "image": "none"}], **spec}}
    return {
        "apiVersion": "apps/v1",
        "kind": "DaemonSet",
        "metadata": {"name": name, "labels": labels or {}},
        "spec": {"selector": {"matchLabels": {"app": name}}, "template": pod},
    }


def nvidia_driver(**spec: Any) -> Json:
    """Return a DaemonSet that is named and placed like that of NVIDIA's chart: either of two labels selects a node."""
    keys = ("feature.node.kubernetes.io/pci-10de.present", GPU_PRESENT)
    terms = [{"matchExpressions": [{"key": key, "operator": "In", "values": ["true"]}]} for key in keys]
    affinity = {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}}
    return daemonset("dra-driver-nvidia-gpu-kubelet-plugin", affinity=affinity, **spec)


def shared_by(published: Json, mode: str) -> Json:
    """Return the slice as NVIDIA's driver publishes it with this value of ``consumableShares``."""
    for device in published["spec"]["devices"]:
        memory = device["capacity"]["memory"]
        default, least = (memory["value"], "1Mi") if mode == "memory" else ("0", "0")
        valid = {"min": least, "max": memory["value"], "step": "1Mi"}
        memory["requestPolicy"] = {"default": default, "validRange": valid}
        device["allowMultipleAllocations"] = True
        if mode.isdigit():
            policy = {"default": "1", "validRange": {"min": "1", "max": mode, "step": "1"}}
            device["capacity"]["shares"] = {"value": mode, "requestPolicy": policy}
    return published


def taint_rule(name: str, effect: str = "NoSchedule", **selector: str) -> Json:
    taint = {"key": "example.com/unhealthy", "value": "true", "effect": effect}
    rule = resource("DeviceTaintRule", name, {"deviceSelector": selector, "taint": taint})
    return rule | {"apiVersion": "resource.k8s.io/v1beta2"}


def tolerating(**fields: Any) -> list[Json]:
    """Return tolerations for the taint of ``taint_rule``."""
    return [{"key": "example.com/unhealthy", "operator": "Equal", "value": "true", **fields}]


def device_overlay(instance_type: str, driver: str, count: int, described: Json, **capacity: str) -> Json:
    return {
        "apiVersion": "karpenter.sh/v1alpha1",
        "kind": "NodeOverlay",
        "metadata": {"name": "devices", "annotations": {"joinery.sh/device": json.dumps(described)}},
        "spec": {
            "requirements": [{"key": "node.kubernetes.io/instance-type", "operator": "In", "values": [instance_type]}],
            "capacity": {f"devices.joinery.sh/{driver}": str(count), **capacity},
        },
    }


def partitioned(gpu: str, parent: Json) -> Json:
    """Return ``sharedCounters`` and ``devices`` of an A100 whose MIG instances are created on demand.

    It has eight memory slices, and each profile can start only at some of them. ``parent`` is its ``parentUUID``.
    """
    profiles = {"3g.20gb": (4, (0, 4)), "2g.10gb": (2, (0, 2, 4)), "1g.5gb": (1, range(7))}

    def counters(slices: range) -> Json:
        return {"memory": {"value": f"{5 * len(slices)}Gi"}} | {f"slice-{n}": {"value": "1"} for n in slices}

    def device(name: str, slices: range, **attributes: str) -> Json:
        return {
            "name": name,
            "attributes": {key: {"string": value} for key, value in attributes.items()} | {"parentUUID": parent},
            "capacity": {"memory": {"value": f"{5 * len(slices)}Gi"}},
            "consumesCounters": [{"counterSet": gpu, "counters": counters(slices)}],
        }

    instances = [
        device(f"{gpu}-{size}-{start}", range(start, start + size), type="mig", profile=profile)
        for profile, (size, starts) in profiles.items()
        for start in starts
    ]
    shared = [{"name": gpu, "counters": counters(range(8))}]
    return {"sharedCounters": shared, "devices": [device(gpu, range(8), type="gpu", profile="whole"), *instances]}


def pool_slices(node: str, devices: list[Json], counters: list[Json]) -> list[Json]:
    """Return the slices of a node's device pool. Counters must be in a slice of their own."""
    parts = [{"devices": devices}, *([{"sharedCounters": counters}] if counters else [])]
    pool = {"name": node, "generation": 1, "resourceSliceCount": len(parts)}
    about = {"driver": NVIDIA, "nodeName": node, "pool": pool}
    return [resource("ResourceSlice", f"{node}-{number}", about | part) for number, part in enumerate(parts)]


def pod_group(name: str, size: int, template: str) -> Json:
    """Return a gang whose pods share one claim from this template."""
    claims = [{"name": "gpu", "resourceClaimTemplateName": template}]
    spec = {"schedulingPolicy": {"gang": {"minCount": size}}, "resourceClaims": claims}
    return {"apiVersion": "scheduling.k8s.io/v1alpha2", "kind": "PodGroup", "metadata": {"name": name}, "spec": spec}


def member(name: str, group: str, template: str) -> Json:
    pod = claiming(name, template=template)
    pod["spec"]["schedulingGroup"] = {"podGroupName": group}
    return pod
