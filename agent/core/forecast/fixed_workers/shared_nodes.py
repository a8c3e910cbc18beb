"""Simulates, for `joinery cost`, that workloads with dedicated (tainted) workers share their nodes with each other.

A worker that is dedicated to one small workload is mostly idle, and a dedicated NodePool would be too. So this step
adds one NodePool for all such workloads, gives them tolerations, and removes the selectors that tie them to a worker.

A pool's memory floor is its requirement that instances have at least a certain amount of memory. A static pool is one
with ``spec.replicas``.
"""

from collections.abc import Collection, Iterable, Sequence
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from agent.core.forecast.fixed_workers.edited_cluster import (
    EditedCluster,
    find_editable_workloads,
    is_unremovable_fixed_node,
    match_expressions,
    node_affinity_patch,
    patch_command,
    with_workload_change,
)
from agent.core.forecast.fixed_workers.fixed_worker_facts import FixedWorkerFacts
from agent.core.forecast.fixed_workers.keep_reasons import incoming_ports
from agent.core.provisioning.nodepool_fit import may_run_in
from agent.core.scheduling.pod_classification import is_reschedulable
from agent.core.scheduling.requirements import Requirements, normalize_label_key
from agent.core.scheduling.taints import tolerates
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.kubernetes import Meta, Node, NodePool, Pod, Taint, Toleration, Workload
from agent.model.labels import LABELS_SET_AT_LAUNCH
from agent.model.quantity import format_amount
from agent.model.scheduling_constraints import Requirement

_SHARED_POOL_NAME: Final = "shared"
_CONSOLIDATE_AFTER_MINUTES: Final = 10
_MAX_POOL_WEIGHT: Final = 100
"""The highest ``spec.weight`` that a NodePool may have."""


def with_shared_nodes(edit: EditedCluster) -> EditedCluster:
    """Let the workloads of tainted workers run on each other's workers, on untainted ones, or in a new shared pool.

    The workloads get tolerations; the workers keep their taints, and the new pool is tainted too. The reason is that
    such workers are often burstable instances, whose CPU credits other workloads would spend.
    """
    cluster = ClusterState.of(edit.snapshot)
    # A patch must repeat a workload's present tolerations, so those have to be known.
    editable_workloads = {
        owner_uid: workload
        for owner_uid, workload in find_editable_workloads(cluster).items()
        if workload.meta.uid in edit.facts.tolerations
    }
    nodes = [node for node in edit.snapshot.nodes if _can_be_shared(cluster, node, edit.facts, editable_workloads)]
    pods: list[Pod] = []
    for node in nodes:
        pods += filter(is_reschedulable, cluster.pods_by_node.get(node.name, ()))
    dedicated_pools = [pool for pool in edit.snapshot.pools if _is_dedicated_to_any(pool, pods)]
    if not dedicated_pools:
        return edit

    pool_name = _shared_pool_name(edit.snapshot.pools)
    edited = _with_shared_pool(edit, pool_name, dedicated_pools)
    shared_pool = next(pool for pool in edited.snapshot.pools if pool.name == pool_name)
    taints = _distinct_taints(nodes, shared_pool)
    pod_by_owner = {pod.owner_uid: pod for pod in pods if pod.owner_uid in editable_workloads}
    for owner_uid, pod in pod_by_owner.items():
        untolerated = [taint for taint in taints if not tolerates(pod.tolerations, (taint,))]
        new_tolerations = [Toleration(taint.key, value=taint.value) for taint in untolerated]
        edited = _with_relaxed_placement(edited, editable_workloads[owner_uid], pod, new_tolerations)
    return edited


def _is_dedicated_to_any(pool: NodePool, pods: Iterable[Pod]) -> bool:
    """Return whether the pool is tainted, is not static, and can run some of these pods."""
    is_static = pool.replicas is not None
    return bool(pool.taints) and not is_static and any(may_run_in(pod, pool) for pod in pods)


def _can_be_shared(
    cluster: ClusterState, node: Node, facts: FixedWorkerFacts, editable_owners: Collection[str]
) -> bool:
    """Return whether the node is tainted, and nothing but its labels ties its pods to it: no data, device or port."""
    if not node.taints:
        return False
    if any("kubernetes.io/" in taint.key or "karpenter.sh/" in taint.key for taint in node.taints):
        return False  # such a taint describes the node's role or state, and dedicates it to no workload
    if is_unremovable_fixed_node(cluster, node, facts):
        return False
    for pod in filter(is_reschedulable, cluster.pods_by_node.get(node.name, ())):
        needs_this_node = incoming_ports(pod) or pod.claims or pod.requests.extended or pod.device_claims
        if needs_this_node:
            return False
        if _selects_custom_label(pod) and pod.owner_uid not in editable_owners:
            return False
    return True


def _distinct_taints(nodes: Iterable[Node], pool: NodePool) -> list[Taint]:
    """Return the taints of the nodes and then those of the pool, without duplicates."""
    taints: list[Taint] = []
    for node in nodes:
        taints += node.taints
    taints += pool.taints
    return list(dict.fromkeys(taints))


def _shared_pool_name(pools: Sequence[NodePool]) -> str:
    """Return "shared", or a name such as "shared-2" if the user has a pool of that name for another purpose."""
    taken_names = {pool.name for pool in pools if not _seems_added_by_this_step(pool, pools)}
    name = _SHARED_POOL_NAME
    number = 1
    while name in taken_names:
        number += 1
        name = f"{_SHARED_POOL_NAME}-{number}"
    return name


def _seems_added_by_this_step(pool: NodePool, pools: Iterable[NodePool]) -> bool:
    """Return whether the pool has another pool's taints and no labels, like one from ``_with_shared_pool``."""
    has_copied_taints = any(other is not pool and other.taints == pool.taints for other in pools)
    return bool(pool.taints) and has_copied_taints and not pool.labels


def _with_shared_pool(edit: EditedCluster, name: str, pools: list[NodePool]) -> EditedCluster:
    """Add a pool that can stand in for all of ``pools`` and is tried before them, unless it exists already."""
    if any(pool.name == name for pool in edit.snapshot.pools):
        return edit
    # The new pool gets the pods of all these pools, so it may allow spot only if they all do. It therefore copies a
    # pool without spot if there is one, and among those the one with the highest CPU limit.
    template_pool = max(pools, key=lambda pool: (not _allows_spot(pool), pool.limits.get("cpu", 0), pool.name))
    limits: dict[str, int] = {}
    if all("cpu" in pool.limits for pool in pools):
        limits["cpu"] = sum(pool.limits["cpu"] for pool in pools)
    highest_weight = max(pool.weight for pool in edit.snapshot.pools)

    # Each pool's memory floor protects its pods, so the new pool must have them all.
    requirements = list(template_pool.requirements)
    for pool in pools:
        requirements += filter(_is_memory_floor, pool.requirements)

    shared_pool = NodePool(
        Meta(name),
        template_pool.node_class,
        min(_MAX_POOL_WEIGHT, highest_weight + 1),
        taints=template_pool.taints,
        startup_taints=template_pool.startup_taints,
        requirements=_without_custom_labels(dict.fromkeys(requirements)),
        limits=limits,
        consolidate_after_seconds=_CONSOLIDATE_AFTER_MINUTES * 60,
        conditions=template_pool.conditions,
    )
    manifest = _shared_pool_manifest(shared_pool)
    snapshot = replace(edit.snapshot, pools=(*edit.snapshot.pools, shared_pool))
    return replace(edit, snapshot=snapshot, manifests=(*edit.manifests, manifest))


def _shared_pool_manifest(pool: NodePool) -> dict[str, Any]:
    """Return the manifest to apply. It must have every setting that ``_with_shared_pool`` gives the simulated pool."""
    template: dict[str, Any] = {
        "nodeClassRef": {"group": names.AWS_GROUP, "kind": "EC2NodeClass", "name": str(pool.node_class)},
        "requirements": match_expressions(pool.requirements),
        "taints": msgspec.to_builtins(list(pool.taints)),
        "expireAfter": "Never",
    }
    if pool.startup_taints:
        template["startupTaints"] = msgspec.to_builtins(list(pool.startup_taints))
    disruption = {"consolidateAfter": f"{_CONSOLIDATE_AFTER_MINUTES}m"}
    spec = {"weight": pool.weight, "template": {"spec": template}, "disruption": disruption}
    if pool.limits:
        spec["limits"] = {"cpu": format_amount("cpu", pool.limits["cpu"])}
    return {"apiVersion": "karpenter.sh/v1", "kind": "NodePool", "metadata": {"name": pool.name}, "spec": spec}


def _allows_spot(pool: NodePool) -> bool:
    return Requirements.of(pool.requirements).get(names.CAPACITY_TYPE).allows("spot")


def _is_memory_floor(requirement: Requirement) -> bool:
    return requirement.key == names.INSTANCE_MEMORY and requirement.operator == "Gt"


def _with_relaxed_placement(
    edit: EditedCluster, workload: Workload, pod: Pod, new_tolerations: Sequence[Toleration]
) -> EditedCluster:
    """Add tolerations to a workload, and remove the custom labels from its node selector and node affinity.

    ``pod`` is any one of the workload's pods.
    """
    selector = {key: value for key, value in pod.node_selector.items() if not _is_custom_label(key)}
    terms = tuple(map(_without_custom_labels, pod.affinity_terms))
    if not all(terms):
        # A term with only custom labels should now allow every node. An empty term matches none, so drop the affinity.
        terms = ()

    spec_patch: dict[str, Any] = {}
    if terms != pod.affinity_terms:
        spec_patch |= node_affinity_patch(terms)
    if selector != pod.node_selector:
        removed_keys = sorted(pod.node_selector.keys() - selector.keys())
        spec_patch["nodeSelector"] = dict.fromkeys(removed_keys)  # in a merge patch, null removes a key
    if new_tolerations:
        # A patch replaces the whole list.
        old_tolerations = edit.facts.tolerations[workload.meta.uid]
        spec_patch["tolerations"] = [*old_tolerations, *msgspec.to_builtins(new_tolerations)]
    if not spec_patch:
        return edit

    command = patch_command(workload, spec_patch)
    tolerations = (*pod.tolerations, *new_tolerations)
    return with_workload_change(
        edit, workload, command, node_selector=selector, affinity_terms=terms, tolerations=tolerations
    )


def _selects_custom_label(pod: Pod) -> bool:
    """Return whether the pod's node selector or node affinity names a custom label."""
    keys = list(pod.node_selector)
    for term in pod.affinity_terms:
        keys += [requirement.key for requirement in term]
    return any(map(_is_custom_label, keys))


def _without_custom_labels(requirements: Iterable[Requirement]) -> tuple[Requirement, ...]:
    return tuple(requirement for requirement in requirements if not _is_custom_label(requirement.key))


def _is_custom_label(key: str) -> bool:
    """Return whether users choose this label's value, as they do a NodePool's name, but not a zone or architecture."""
    return normalize_label_key(key) not in LABELS_SET_AT_LAUNCH or key == names.NODEPOOL
