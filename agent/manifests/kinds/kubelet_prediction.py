"""Predicts the kubelet's settings on a new node, because they determine its allocatable resources.

From the lowest precedence to the highest, they come from:

1. the cluster's kubelet configuration,
2. the userData, for Bottlerocket only,
3. ``spec.kubelet``, which may contain CEL expressions that are evaluated for each instance type.

If none of them names an amount of memory to reserve, Joinery adds its own ``default_reserve``.

``planned_kubelet`` merges 2 and 3 into a map of KubeletConfiguration fields. ``kubelet_settings`` applies that map to
1, and sets the expressions aside. Later, the catalog of instance types calls ``kubelet_of_type`` to evaluate them.
"""

from collections.abc import Mapping
from typing import Any, Final

import msgspec

from agent.manifests.kinds.ec2nodeclass import EC2NodeClassSpec
from agent.manifests.kinds.kubelet_expressions import (
    ExpressionError,
    evaluate_expressions,
    split_expressions,
    with_values,
)
from agent.manifests.kinds.shared_conversions import resources_of
from agent.manifests.userdata_checks.ami_families import BY_NAME
from agent.manifests.userdata_checks.bottlerocket import kubelet_fields
from agent.manifests.userdata_checks.cloud_init import InvalidUserData
from agent.manifests.userdata_checks.userdata import read_user_data
from agent.model.ec2 import SYSTEM_MEMORY_MIB, InstanceTypeFacts, KubeletSettings
from agent.model.resources import Resources

_FIELD_BY_RESERVED_RESOURCE: Final = {
    "cpu": "cpu_milli",
    "memory": "memory_bytes",
    "ephemeral-storage": "ephemeral_storage_bytes",
}
"""The reserved resources that planning takes into account, each with its field in ``Resources``."""


def planned_kubelet(spec: EC2NodeClassSpec) -> dict[str, Any]:
    """Return the kubelet settings that scheduling assumes for this class. Usually that is just ``spec.kubelet``.

    For Bottlerocket, settings such as max-pods and reserved resources are also read from the userData.
    ``spec.kubelet`` wins where both set a value.
    """
    if not BY_NAME[spec.family].is_bottlerocket or not spec.user_data:
        return spec.kubelet
    try:
        fields = kubelet_fields(read_user_data(spec.family, spec.user_data).settings)
    except InvalidUserData:
        return spec.kubelet  # the error is reported elsewhere, and no instance is launched with this userData

    for name, spec_value in spec.kubelet.items():
        user_data_value = fields.get(name)
        if isinstance(user_data_value, dict) and isinstance(spec_value, dict):
            fields[name] = user_data_value | spec_value
        else:
            fields[name] = spec_value
    return fields


def kubelet_settings(cluster: KubeletSettings, kubelet: Mapping[str, Any]) -> KubeletSettings:
    """Return the cluster's kubelet settings, overridden by KubeletConfiguration fields from a class or a ConfigMap.

    Maps are merged key by key, as the kubelet merges the files of its drop-in directory. The result has only the
    expressions of ``kubelet``, unevaluated. Any in ``cluster`` are dropped, so ``kubelet_of_type`` leaves none.
    """
    overrides, expressions = split_expressions(kubelet)
    eviction_hard = overrides.get("evictionHard") or {}
    kube_reserved = overrides.get("kubeReserved")
    system_reserved = overrides.get("systemReserved")
    merged = KubeletSettings(
        max_pods=_int_or_default(overrides.get("maxPods"), cluster.max_pods),
        pods_per_core=_int_or_default(overrides.get("podsPerCore"), cluster.pods_per_core),
        kube_reserved=_reserved_resources(kube_reserved, cluster.kube_reserved),
        system_reserved=_reserved_resources(system_reserved, cluster.system_reserved),
        eviction_memory=str(eviction_hard.get("memory.available", cluster.eviction_memory)),
        eviction_storage=str(eviction_hard.get("nodefs.available", cluster.eviction_storage)),
        expressions=expressions,
    )

    # Memory that is set, but reserves nothing, is an explicit 0. That is how a user turns off ``default_reserve``.
    is_memory_explicit = _sets_memory(kube_reserved) or _sets_memory(system_reserved) or cluster.declines_reserve
    return msgspec.structs.replace(merged, declines_reserve=is_memory_explicit and not merged.reserves_memory)


def _sets_memory(reserved: object) -> bool:
    return isinstance(reserved, Mapping) and reserved.get("memory") is not None


def _int_or_default(value: object, default: int | None) -> int | None:
    return value if isinstance(value, int) and not isinstance(value, bool) else default


def _reserved_resources(reserved: object, default: Resources) -> Resources:
    """Return the resources in a kubeReserved or systemReserved map. Amounts that it lacks come from ``default``."""
    if not isinstance(reserved, Mapping):
        return default
    quantities = {
        name: quantity
        for name, quantity in reserved.items()
        if name in _FIELD_BY_RESERVED_RESOURCE and quantity is not None
    }
    parsed = resources_of(quantities)
    overridden_fields = [_FIELD_BY_RESERVED_RESOURCE[name] for name in quantities]
    return msgspec.structs.replace(default, **{field: getattr(parsed, field) for field in overridden_fields})


def default_reserve(spec: EC2NodeClassSpec, cluster: KubeletSettings) -> str:
    """Return the quantity of memory that Joinery reserves for the system, or "" if it adds no reserve.

    Planning and userData both take it from here. If the instance's own configuration has a reserve, that one wins; if
    it is larger, planning learns it from the Node.
    """
    if not kubelet_settings(cluster, planned_kubelet(spec)).lacks_reserve:
        return ""  # the class or the cluster names an amount, if only 0
    if BY_NAME[spec.family].user_data == "any":
        return ""  # with amiFamily Custom, Joinery does not configure the kubelet
    return f"{SYSTEM_MEMORY_MIB}Mi"


def with_default_reserve(spec: EC2NodeClassSpec, cluster: KubeletSettings) -> EC2NodeClassSpec:
    """Return a spec that includes the ``default_reserve``. Never hash the result: existing nodes would drift."""
    memory = default_reserve(spec, cluster)
    if not memory:
        return spec
    system_reserved = (spec.kubelet.get("systemReserved") or {}) | {"memory": memory}
    return spec.model_copy(update={"kubelet": spec.kubelet | {"systemReserved": system_reserved}})


def kubelet_of_type(settings: KubeletSettings, facts: InstanceTypeFacts) -> KubeletSettings | None:
    """Return the settings with their expressions evaluated for an instance type, or None if one of them fails."""
    if not settings.expressions:
        return settings
    try:
        values = evaluate_expressions(settings.expressions, facts, settings.max_pods, settings.pods_per_core)
    except ExpressionError:
        return None
    overrides = with_values({}, values)  # such as {"kubeReserved": {"memory": "704Mi"}}
    return msgspec.structs.replace(kubelet_settings(settings, overrides), computed=values)
