"""Simulates, for `joinery cost`, that workloads with dedicated (tainted) workers share their nodes with each other.

A worker that is dedicated to one small workload is mostly idle, and a dedicated NodePool would be too. So this step
adds one NodePool for all such workloads, gives them tolerations, and removes the selectors that tie them to a worker.

A *dedicated pool* is a tainted NodePool that would otherwise take such a worker's pods. A *custom label* is one whose
value users choose. ``FixedWorkerFacts`` holds what the snapshot lacks, such as the tolerations in each pod template.
"""

from collections.abc import Collection, Iterable, Sequence
from typing import Any

import msgspec

from agent.core.forecast.fixed_workers.edited_cluster import (
    EditedCluster,
    find_editable_workloads,
    is_unremovable_fixed_node,
    node_affinity_patch,
    patch_command,
    with_workload_change,
)
from agent.core.forecast.fixed_workers.fixed_worker_facts import FixedWorkerFacts
from agent.core.forecast.fixed_workers.keep_reasons import incoming_ports
from agent.core.forecast.fixed_workers.shared_pool import (
    find_or_add_shared_pool,
    is_custom_label,
    without_custom_labels,
)
from agent.core.provisioning.nodepool_fit import may_run_in
from agent.core.scheduling.pod_classification import is_reschedulable
from agent.core.scheduling.taints import tolerates
from agent.core.state.cluster import ClusterState
from agent.model.kubernetes import Node, NodePool, Pod, Taint, Toleration, Workload


def with_shared_nodes(edit: EditedCluster) -> EditedCluster:
    """Let the workloads of tainted workers run on each other's workers, on untainted ones, or in a new shared pool.

    The workloads get tolerations; the workers keep their taints, and the new pool is tainted too. The reason is that
    such workers are often burstable instances, whose CPU credits other workloads would spend.
    """
    cluster = ClusterState.of(edit.snapshot)
    workload_by_owner = _patchable_workloads(cluster, edit.facts)
    nodes = [node for node in edit.snapshot.nodes if _can_be_shared(cluster, node, edit.facts, workload_by_owner)]
    pods = [pod for node in nodes for pod in _reschedulable_pods(cluster, node)]
    dedicated_pools = [pool for pool in edit.snapshot.pools if _is_dedicated_to_any(pool, pods)]
    if not dedicated_pools:
        return edit

    edited, shared_pool = find_or_add_shared_pool(edit, dedicated_pools)
    taints = _distinct_taints(nodes, shared_pool)
    pod_by_owner = {pod.owner_uid: pod for pod in pods if pod.owner_uid in workload_by_owner}
    for owner_uid, pod in pod_by_owner.items():
        edited = _with_relaxed_placement(edited, workload_by_owner[owner_uid], pod, _missing_tolerations(pod, taints))
    return edited


def _patchable_workloads(cluster: ClusterState, facts: FixedWorkerFacts) -> dict[str, Workload]:
    """Return the editable workloads whose tolerations are known, which a patch must repeat, by ``Pod.owner_uid``."""
    workloads = find_editable_workloads(cluster)
    return {owner_uid: workload for owner_uid, workload in workloads.items() if workload.meta.uid in facts.tolerations}


def _reschedulable_pods(cluster: ClusterState, node: Node) -> Iterable[Pod]:
    return filter(is_reschedulable, cluster.pods_by_node.get(node.name, ()))


def _missing_tolerations(pod: Pod, taints: Iterable[Taint]) -> list[Toleration]:
    return [Toleration(taint.key, value=taint.value) for taint in taints if not tolerates(pod.tolerations, (taint,))]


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
    for pod in _reschedulable_pods(cluster, node):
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


def _with_relaxed_placement(
    edit: EditedCluster, workload: Workload, pod: Pod, new_tolerations: Sequence[Toleration]
) -> EditedCluster:
    """Add tolerations to a workload, and remove the custom labels from its node selector and node affinity.

    ``pod`` is any one of the workload's pods.
    """
    selector = {key: value for key, value in pod.node_selector.items() if not is_custom_label(key)}
    terms = tuple(map(without_custom_labels, pod.affinity_terms))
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
    return any(map(is_custom_label, keys))
