"""Designs the NodePool that `joinery cost` recommends in place of several dedicated (tainted) ones.

A pool's memory floor is its requirement that instances have at least a certain amount of memory.
"""

from collections.abc import Iterable, Sequence
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from agent.core.forecast.fixed_workers.edited_cluster import (
    EditedCluster,
    match_expressions,
)
from agent.core.scheduling.requirements import Requirements, normalize_label_key
from agent.model import names
from agent.model.kubernetes import Meta, NodePool
from agent.model.labels import LABELS_SET_AT_LAUNCH
from agent.model.quantity import format_amount
from agent.model.scheduling_constraints import Requirement

_SHARED_POOL_NAME: Final = "shared"
_CONSOLIDATE_AFTER_MINUTES: Final = 10
_MAX_POOL_WEIGHT: Final = 100
"""The highest ``spec.weight`` that a NodePool may have."""


def find_or_add_shared_pool(edit: EditedCluster, dedicated_pools: Sequence[NodePool]) -> tuple[EditedCluster, NodePool]:
    """Return the cluster with a shared pool, and that pool.

    If the user has applied the advice of an earlier run, the pool exists already and is reused. If the user has a pool
    named "shared" for another purpose, the name is "shared-2", and so on.
    """
    pools = edit.snapshot.pools
    pool_by_name: dict[str, NodePool] = {pool.name: pool for pool in pools}
    name = _SHARED_POOL_NAME
    number = 1
    while name in pool_by_name:
        if _looks_like_shared_pool(pool_by_name[name], pools):
            return edit, pool_by_name[name]
        number += 1
        name = f"{_SHARED_POOL_NAME}-{number}"

    shared_pool = _build_shared_pool(name, dedicated_pools, pools)
    snapshot = replace(edit.snapshot, pools=(*pools, shared_pool))
    manifests = (*edit.manifests, _shared_pool_manifest(shared_pool))
    return replace(edit, snapshot=snapshot, manifests=manifests), shared_pool


def _looks_like_shared_pool(pool: NodePool, pools: Iterable[NodePool]) -> bool:
    """Return whether the pool has another pool's taints and no labels, like one from ``_build_shared_pool``."""
    has_copied_taints = any(other is not pool and other.taints == pool.taints for other in pools)
    return bool(pool.taints) and has_copied_taints and not pool.labels


def _build_shared_pool(name: str, dedicated_pools: Sequence[NodePool], all_pools: Sequence[NodePool]) -> NodePool:
    """Return a pool that can stand in for all the dedicated pools, and is tried before them."""
    # The new pool gets the pods of all these pools, so it may allow spot only if they all do. It therefore copies a
    # pool without spot if there is one, and among those the one with the highest CPU limit.
    template_pool = max(
        dedicated_pools, key=lambda pool: (not _allows_spot(pool), pool.limits.get("cpu", 0), pool.name)
    )
    limits: dict[str, int] = {}
    if all("cpu" in pool.limits for pool in dedicated_pools):
        limits["cpu"] = sum(pool.limits["cpu"] for pool in dedicated_pools)
    highest_weight = max(pool.weight for pool in all_pools)

    # Each pool's memory floor protects its pods, so the new pool must have them all.
    requirements = list(template_pool.requirements)
    for pool in dedicated_pools:
        requirements += filter(_is_memory_floor, pool.requirements)

    return NodePool(
        Meta(name),
        template_pool.node_class,
        min(_MAX_POOL_WEIGHT, highest_weight + 1),
        taints=template_pool.taints,
        startup_taints=template_pool.startup_taints,
        requirements=without_custom_labels(dict.fromkeys(requirements)),
        limits=limits,
        consolidate_after_seconds=_CONSOLIDATE_AFTER_MINUTES * 60,
        expire_after_seconds=None,
        conditions=template_pool.conditions,
    )


def _shared_pool_manifest(pool: NodePool) -> dict[str, Any]:
    template: dict[str, Any] = {
        "nodeClassRef": {"group": names.AWS_GROUP, "kind": "EC2NodeClass", "name": str(pool.node_class)},
        "requirements": match_expressions(pool.requirements),
        "taints": msgspec.to_builtins(list(pool.taints)),
        "expireAfter": _duration(pool.expire_after_seconds),
    }
    if pool.startup_taints:
        template["startupTaints"] = msgspec.to_builtins(list(pool.startup_taints))
    disruption = {"consolidateAfter": _duration(pool.consolidate_after_seconds)}
    spec = {"weight": pool.weight, "template": {"spec": template}, "disruption": disruption}
    if pool.limits:
        spec["limits"] = {"cpu": format_amount("cpu", pool.limits["cpu"])}
    return {"apiVersion": "karpenter.sh/v1", "kind": "NodePool", "metadata": {"name": pool.name}, "spec": spec}


def _duration(seconds: int | None) -> str:
    return "Never" if seconds is None else f"{seconds // 60}m"


def _allows_spot(pool: NodePool) -> bool:
    return Requirements.of(pool.requirements).get(names.CAPACITY_TYPE).allows("spot")


def _is_memory_floor(requirement: Requirement) -> bool:
    return requirement.key == names.INSTANCE_MEMORY and requirement.operator == "Gt"


def without_custom_labels(requirements: Iterable[Requirement]) -> tuple[Requirement, ...]:
    return tuple(requirement for requirement in requirements if not is_custom_label(requirement.key))


def is_custom_label(key: str) -> bool:
    """Return whether users choose this label's value, as they do a NodePool's name, but not a zone or architecture."""
    return normalize_label_key(key) not in LABELS_SET_AT_LAUNCH or key == names.NODEPOOL
