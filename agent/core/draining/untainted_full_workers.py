"""Exempts full workers from the memory taint where the taint would put all replicas on one node.

``full_node_taints`` gives nodes that are short of memory a PreferNoSchedule taint. That taint outweighs
kube-scheduler's spreading of replicas. With two fixed workers (nodes that Joinery did not launch), of which one is
tainted, all new replicas would land on the other. Without Joinery they would have been kept apart.

So where some pods would have exactly one untainted node to choose from, one full worker gets no taint. There is no
exemption for pods that can use a node of Joinery's, which was sized for pods that would otherwise overfill the worker.

* A node is *tainted* if it is in ``full_nodes`` and not exempt, whether or not the Node has the taint yet.
* A *sample* is one pod that stands for all replicas that may use the same nodes. Its *group* is those fixed workers.

One exemption can call for another. Say workers B and C are full, and the groups are {A, B} and {B, C}. B is exempted as
the alternative to A. That makes it the only untainted worker of the second group, so C is exempted too.
"""

from collections.abc import Collection, Hashable, Iterable, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Final, NamedTuple

from msgspec.structs import replace

from agent.core.draining.single_replica_blockers import is_serving
from agent.core.draining.workloads.workload_replicas import replicas_of
from agent.core.memory_usage.full_nodes import free_bytes
from agent.core.scheduling.full_node_avoidance import avoids_full_nodes, is_candidate_node
from agent.core.scheduling.node_fit import node_allows_pod
from agent.core.scheduling.taints import tolerates
from agent.core.state.cluster import ClusterState
from agent.core.state.kubelet_evictions import usable_memory_bytes
from agent.model import names
from agent.model.kubernetes import Meta, Node, Pod
from agent.model.names import NodeName

EXEMPTION_HYSTERESIS: Final = 0.1
"""How much more free memory a tainted worker needs to take over an exemption, as a share of the exempt one's memory."""


@dataclass(frozen=True, eq=False)  # hashed by identity, so that ``ClusterState.once`` can take it as an argument
class _Sample:
    pod: Pod


class _WorkerGroup(NamedTuple):
    """The fixed workers that one sample may use. A worker can be in several groups."""

    not_full: list[Node]
    full: list[Node]


class _SchedulableNodes(NamedTuple):
    fixed: list[Node]
    launched: list[Node]


def workers_exempt_from_taint(
    cluster: ClusterState,
    full_nodes: Collection[NodeName],
    draining_nodes: Collection[str] = (),
    moving_pods: Sequence[Pod] = (),
) -> set[NodeName]:
    """Return those of the full nodes that get no taint, so that all replicas have two nodes to choose from.

    ``draining_nodes`` cannot be chosen. ``moving_pods`` are about to be rescheduled, and must not overfill a worker.
    """
    groups = _scarce_groups(cluster, full_nodes, draining_nodes)
    exempt_nodes: set[NodeName] = set()
    # The order of the groups can matter: the first one in need picks a worker, which later ones then count.
    while (node := _next_exemption(cluster, groups, exempt_nodes, moving_pods)) is not None:
        exempt_nodes.add(node.name)
    return exempt_nodes


def _scarce_groups(
    cluster: ClusterState, full_nodes: Collection[NodeName], draining_nodes: Collection[str]
) -> list[_WorkerGroup]:
    """Return a group for each sample that has no node of Joinery's, and at most one worker that is not full."""
    workers = [node for node in cluster.once(_schedulable_nodes).fixed if node.name not in draining_nodes]
    full_workers = [node for node in workers if node.name in full_nodes]
    if not full_workers:
        return []
    other_workers = [node for node in workers if node.name not in full_nodes]

    groups: list[_WorkerGroup] = []
    for sample in cluster.once(_samples):
        if _can_use_launched_node(cluster, sample, draining_nodes):
            continue
        not_full = _candidates(cluster, sample, other_workers, limit=2)  # two are enough to keep replicas apart
        if len(not_full) <= 1:
            groups.append(_WorkerGroup(not_full, _candidates(cluster, sample, full_workers)))
    return groups


def _next_exemption(
    cluster: ClusterState,
    groups: Sequence[_WorkerGroup],
    exempt_nodes: Collection[NodeName],
    moving_pods: Sequence[Pod],
) -> Node | None:
    """Return the tainted worker with the most free memory in a group that has exactly one untainted node, or None."""
    for group in groups:
        untainted = group.not_full + [node for node in group.full if node.name in exempt_nodes]
        if len(untainted) != 1:
            continue  # with none, no node is preferred, and kube-scheduler spreads replicas as usual
        tainted = [node for node in group.full if node.name not in exempt_nodes]
        eligible = [node for node in tainted if _is_safe_without_taint(cluster, node, moving_pods)]
        if eligible:
            return max(eligible, key=lambda node: (_free_bytes_with_hysteresis(cluster, node), node.name))
    return None


def _is_safe_without_taint(cluster: ClusterState, node: Node, moving_pods: Iterable[Pod]) -> bool:
    """Return whether the moving pods could neither overfill the node, nor come straight back to it."""
    allowed_pods = [pod for pod in moving_pods if node_allows_pod(cluster, pod, node)]
    could_come_back = any(pod.node_name == node.name for pod in allowed_pods)
    requested_bytes = sum(pod.requests.memory_bytes for pod in allowed_pods)
    return not could_come_back and requested_bytes <= max(free_bytes(cluster, node), 0)


def _free_bytes_with_hysteresis(cluster: ClusterState, node: Node) -> float:
    """Return the node's free bytes, with a bonus if the Node has no taint, so that an exemption does not flap."""
    bonus = 0 if node.has_memory_full_taint else EXEMPTION_HYSTERESIS * usable_memory_bytes(node)
    return free_bytes(cluster, node) + bonus


def _schedulable_nodes(cluster: ClusterState) -> _SchedulableNodes:
    """Return the nodes that accept new pods, and are not being removed."""
    fixed_nodes: list[Node] = []
    launched_nodes: list[Node] = []
    for node in cluster.snapshot.nodes:
        claim = cluster.claim_of(node.name)
        if claim is None:
            # A control-plane node counts only if it accepts pods without any toleration.
            if _is_schedulable(node) and (not node.is_control_plane or tolerates((), node.taints)):
                fixed_nodes.append(node)
        elif claim.is_being_removed:
            continue
        elif not claim.is_true("Initialized"):
            # A starting node counts already, with the taints that it will have once it is ready.
            launched_nodes.append(replace(node, taints=claim.taints))
        elif _is_schedulable(node):
            launched_nodes.append(node)
    return _SchedulableNodes(fixed_nodes, launched_nodes)


def _is_schedulable(node: Node) -> bool:
    is_being_removed = node.is_disrupted or node.meta.deleted_at is not None or names.REPLACE_LABEL in node.meta.labels
    return node.ready == "True" and not node.unschedulable and not is_being_removed


def _samples(cluster: ClusterState) -> list[_Sample]:
    """Return a sample without any scheduling rules, and one for each set of rules that Services' replicas have."""
    ready_pod_by_owner = {pod.owner_uid: pod for pod in cluster.bound_pods if pod.ready}
    pod_by_rules: dict[Hashable, Pod] = {}
    for pod in ready_pod_by_owner.values():
        if (
            is_serving(cluster, pod)
            and replicas_of(cluster, pod.owner_uid).expected_count > 1
            and avoids_full_nodes(pod)
        ):
            # Each replica has volumes of its own, so drop this pod's, and their node affinity (``extra_node_terms``).
            pod_by_rules.setdefault(_scheduling_rules(pod), replace(pod, claims=(), extra_node_terms=()))
    pod_without_rules = Pod(Meta(""))  # stands for ordinary pods, even if none of them runs yet
    return [_Sample(pod) for pod in (pod_without_rules, *pod_by_rules.values())]


def _scheduling_rules(pod: Pod) -> Hashable:
    """Return the fields by which ``is_candidate_node`` picks a sample's nodes. Pods that agree in them share one."""
    return pod.tolerations, frozenset(pod.node_selector.items()), pod.affinity_terms


def _can_use_launched_node(cluster: ClusterState, sample: _Sample, draining_nodes: Collection[str]) -> bool:
    """Return whether the sample can use a node of Joinery's that is not draining."""
    limit = len(draining_nodes) + 1  # for speed: if 2 nodes are draining, any 3 include one that is not
    return any(node.name not in draining_nodes for node in cluster.once(_launched_candidates, sample, limit))


def _launched_candidates(cluster: ClusterState, sample: _Sample, limit: int) -> list[Node]:
    return _candidates(cluster, sample, cluster.once(_schedulable_nodes).launched, limit)


def _candidates(cluster: ClusterState, sample: _Sample, nodes: Iterable[Node], limit: int | None = None) -> list[Node]:
    return list(islice((node for node in nodes if is_candidate_node(cluster, sample.pod, node)), limit))
