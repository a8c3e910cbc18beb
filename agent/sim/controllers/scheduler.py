"""A small kube-scheduler for the sandbox, Joinery's simulated cluster.

Joinery launches nodes for the pods that the scheduler has marked as unschedulable, and relies on it to bind them. So
``schedule`` binds each pending pod to the best node that passes the filters, or reports why none does, in
kube-scheduler's words: "0/3 nodes are available: 1 Insufficient cpu, 2 node(s) had untolerated taint(s)."

Filters run in kube-scheduler's order, and the first one that rejects a node gives the reason for that node. A pod that
needs a filter which is not implemented here stays Pending. The rules are at
kubernetes.io/docs/concepts/scheduling-eviction.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator
from typing import Final, NamedTuple

import msgspec

from agent import wire
from agent.core.scheduling.node_affinity import required_node_alternatives
from agent.core.scheduling.requirements import Requirements
from agent.core.scheduling.taints import UNSCHEDULABLE, tolerates
from agent.kube import api_paths
from agent.model.kubernetes import Node, Pod, Taint
from agent.model.resources import Resources
from agent.model.scheduling_constraints import TopologySpread
from agent.model.times import rfc3339
from agent.sim.controllers.input_and_output import POD_BINDING, ApiWrite, ClusterView, Manifest, find_condition
from agent.sim.machines.environment import NODES, PODS

DEFAULT_SCHEDULER: Final = "default-scheduler"
_NOT_READY_TAINT: Final = Taint("node.kubernetes.io/not-ready", "NoSchedule")


class _NodeInfo(msgspec.Struct):
    """A node with its pods and free resources. ``schedule`` updates both as it binds pods."""

    node: Node
    free: Resources
    pods: list[Pod] = []


class _DecodedPod(NamedTuple):
    """A pod in both forms, because the scheduler also reads fields that Joinery's ``Pod`` does not keep as they are."""

    manifest: Manifest
    pod: Pod


class _Unschedulable(NamedTuple):
    """No node fits the pod."""

    message: str


def schedule(view: ClusterView) -> Iterator[ApiWrite]:
    """Yield a binding for each pending pod that fits on a node, and a PodScheduled=False patch for the others."""
    all_pods = [_DecodedPod(manifest, wire.pod(msgspec.json.encode(manifest))) for manifest in view.items(PODS)]
    node_infos = _build_node_infos(view, [decoded.pod for decoded in all_pods])
    pending_pods = [decoded for decoded in all_pods if _needs_scheduling(decoded)]

    for manifest, pod in sorted(pending_pods, key=_queue_position):
        if manifest["spec"].get("schedulingGates"):
            message = "Scheduling is blocked due to non-empty scheduling gates"
            yield from _mark_unschedulable(view, manifest, message, reason="SchedulingGated")
            continue
        target = _choose_node(pod, node_infos)
        if isinstance(target, _Unschedulable):
            yield from _mark_unschedulable(view, manifest, target.message)
            continue
        # The view does not change during this call, so record the pod here for the pods that follow.
        target.free -= pod.requests
        target.pods.append(pod)
        yield _binding(pod, target.node)


def _build_node_infos(view: ClusterView, pods: list[Pod]) -> list[_NodeInfo]:
    """Return all nodes, sorted by name. Like kube-scheduler, this includes nodes that are being deleted."""
    nodes = [wire.node(msgspec.json.encode(manifest)) for manifest in view.items(NODES)]
    pods_by_node: dict[str, list[Pod]] = defaultdict(list)
    for pod in pods:
        if pod.node_name is not None and not pod.is_finished:
            pods_by_node[pod.node_name].append(pod)

    node_infos = []
    for node in sorted(nodes, key=lambda node: node.name):
        bound_pods = pods_by_node[node.name]
        requested = Resources.total(pod.requests for pod in bound_pods)
        node_infos.append(_NodeInfo(node, free=node.allocatable - requested, pods=bound_pods))
    return node_infos


def _needs_scheduling(decoded: _DecodedPod) -> bool:
    manifest, pod = decoded
    if manifest["spec"].get("schedulerName", DEFAULT_SCHEDULER) != DEFAULT_SCHEDULER:
        return False
    return pod.node_name is None and pod.meta.deleted_at is None and not pod.is_finished


def _queue_position(decoded: _DecodedPod) -> tuple[int, str, str]:
    """Return a sort key that puts the highest priority first, and then the oldest pod."""
    pod = decoded.pod
    return -pod.priority, str(pod.meta.created_at), pod.key  # ``str``, because the time may be None


def _choose_node(pod: Pod, node_infos: list[_NodeInfo]) -> _NodeInfo | _Unschedulable:
    """Return the best node for the pod, or why no node fits."""
    if unsupported := _unsupported_constraints(pod):
        return _Unschedulable(f"the sandbox's scheduler does not support {unsupported}, so this pod is not scheduled.")

    # Hard means DoNotSchedule. Kubernetes allows a pod only one such constraint for each topologyKey.
    hard_spreads = (spread for spread in pod.spread if spread.hard)
    domains_by_key = {spread.topology_key: _domains_within_skew(pod, spread, node_infos) for spread in hard_spreads}
    node_counts_by_reason: Counter[str] = Counter()
    feasible = []
    for info in node_infos:
        reasons = _rejection_reasons(pod, info, domains_by_key)
        node_counts_by_reason.update(reasons)
        if not reasons:
            feasible.append(info)
    if feasible:
        return max(feasible, key=lambda info: _score(pod, info))

    summary = ", ".join(f"{count} {reason}" for reason, count in sorted(node_counts_by_reason.items()))
    ending = f": {summary}." if summary else "."
    return _Unschedulable(f"0/{len(node_infos)} nodes are available{ending}")


def _unsupported_constraints(pod: Pod) -> str:
    """Return the pod's hard constraints that this scheduler cannot check, comma-separated, or "" if there are none."""
    constraints_by_name = {
        "required pod affinity": pod.affinity,
        "required pod anti-affinity": pod.anti_affinity,
        "host ports": pod.host_ports,
        "volumes": pod.claims,  # PersistentVolumeClaims
    }
    used_names = [name for name, constraints in constraints_by_name.items() if constraints]
    return ", ".join([*pod.unsupported, *used_names])


def _domains_within_skew(pod: Pod, spread: TopologySpread, node_infos: list[_NodeInfo]) -> set[str]:
    """Return the topology domains, such as zones, in which adding the pod would not exceed the constraint's maxSkew.

    For example, if zones a, b and c have 2, 1 and 1 matching pods and maxSkew is 1, these are b and c.
    """
    selector = Requirements.of(spread.selector or ())

    def is_counted(other: Pod) -> bool:
        if spread.selector is None:
            return False  # a missing selector selects no pod, whereas an empty one selects all
        if other.meta.namespace != pod.meta.namespace or other.meta.deleted_at is not None:
            return False
        return selector.admits(other.meta.labels)

    # An eligible domain without matching pods gets an entry of 0, so that it counts toward the minimum.
    pod_counts_by_domain: Counter[str] = Counter()
    for info in node_infos:
        if _is_eligible_for_spread(pod, spread, info.node):
            domain = info.node.meta.labels[spread.topology_key]
            pod_counts_by_domain[domain] += sum(map(is_counted, info.pods))

    # With fewer domains than minDomains, Kubernetes treats the missing ones as empty.
    has_enough_domains = len(pod_counts_by_domain) >= (spread.min_domains or 1)
    global_minimum = min(pod_counts_by_domain.values()) if has_enough_domains else 0
    added_pods = 1 if is_counted(pod) else 0
    max_count = global_minimum + spread.max_skew
    return {domain for domain, count in pod_counts_by_domain.items() if count + added_pods <= max_count}


def _is_eligible_for_spread(pod: Pod, spread: TopologySpread, node: Node) -> bool:
    """Return whether the node is eligible by the constraint's topologyKey, nodeAffinityPolicy and nodeTaintsPolicy."""
    if spread.topology_key not in node.meta.labels:
        return False
    if spread.honor_affinity and not _matches_node_affinity(pod, node):
        return False
    taints = (*node.taints, UNSCHEDULABLE) if node.unschedulable else node.taints
    return not spread.honor_taints or tolerates(pod.tolerations, taints)


def _matches_node_affinity(pod: Pod, node: Node) -> bool:
    """Return whether the node satisfies the pod's nodeSelector and required node affinity."""
    return any(alternative.admits(node.meta.labels) for alternative in required_node_alternatives(pod))


def _rejection_reasons(pod: Pod, info: _NodeInfo, domains_by_key: dict[str, set[str]]) -> list[str]:
    """Return the reasons of the first filter that rejects the node for this pod. The list is empty if the pod fits.

    ``domains_by_key`` has the domains that the pod's hard topology spread constraints allow, by topologyKey.
    """
    node = info.node
    if node.unschedulable and not tolerates(pod.tolerations, (UNSCHEDULABLE,)):
        return ["node(s) were unschedulable"]

    # kube-controller-manager would add this taint. No controller of the sandbox does, so it is assumed here.
    taints = node.taints if node.ready == "True" else (*node.taints, _NOT_READY_TAINT)
    if not tolerates(pod.tolerations, taints):
        return ["node(s) had untolerated taint(s)"]

    if not _matches_node_affinity(pod, node):
        return ["node(s) didn't match Pod's node affinity/selector"]

    lacking_resources = [name for name, amount in pod.requests.items() if amount > info.free.amount(name)]
    if lacking_resources:
        return ["Too many pods" if name == "pods" else f"Insufficient {name}" for name in lacking_resources]

    if any(node.meta.labels.get(key) not in domains for key, domains in domains_by_key.items()):
        return ["node(s) didn't match pod topology spread constraints"]
    return []


def _score(pod: Pod, info: _NodeInfo) -> tuple[bool, float, str]:
    """Return a key by which the best node is the largest. The node's name only breaks ties."""
    node = info.node
    # Joinery steers pods away from a node with these two PreferNoSchedule taints, which outweigh free resources.
    is_avoided = node.is_idle or node.has_move_taint
    return not is_avoided, _free_fraction(pod, info), node.name


def _free_fraction(pod: Pod, info: _NodeInfo) -> float:
    """Return the LeastAllocated score: the node's free fraction with the pod on it, averaged over CPU and memory."""
    remaining = info.free - pod.requests
    allocatable = info.node.allocatable
    cpu_fraction = remaining.cpu_milli / max(1, allocatable.cpu_milli)
    memory_fraction = remaining.memory_bytes / max(1, allocatable.memory_bytes)
    return (cpu_fraction + memory_fraction) / 2


def _binding(pod: Pod, node: Node) -> ApiWrite:
    target = {"apiVersion": "v1", "kind": "Node", "name": node.name}
    metadata = {"name": pod.meta.name, "namespace": pod.meta.namespace, "uid": pod.meta.uid}
    body = {"apiVersion": "v1", "kind": "Binding", "metadata": metadata, "target": target}
    return ApiWrite("create", POD_BINDING, api_paths.pods(pod.meta.namespace, pod.meta.name) + "/binding", body)


def _mark_unschedulable(
    view: ClusterView, manifest: Manifest, message: str, reason: str = "Unschedulable"
) -> Iterator[ApiWrite]:
    """Yield a patch that sets the pod's PodScheduled condition to False, unless it already is, with this message."""
    current = find_condition(manifest, "PodScheduled")
    if current is None or current["status"] != "False":
        transition_time = rfc3339(view.now)
    elif current.get("message") != message:
        transition_time = current["lastTransitionTime"]  # a new message is not a transition
    else:
        return

    condition = {
        "type": "PodScheduled",
        "status": "False",
        "reason": reason,
        "message": message,
        "lastTransitionTime": transition_time,
    }
    metadata = manifest["metadata"]
    path = api_paths.status(api_paths.pods(metadata["namespace"], metadata["name"]))
    yield ApiWrite("patch", PODS, path, {"status": {"phase": "Pending", "conditions": [condition]}})
