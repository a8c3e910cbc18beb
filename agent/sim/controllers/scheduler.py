"""The scheduler: binds each pending pod to the best node that passes the filters, or reports why none does.

Rules: kubernetes.io/docs/concepts/scheduling-eviction. Filters run in kube-scheduler's order, and the first one that
rejects a node gives the reason for that node. The scores are LeastAllocated and, above it, the taint of idle nodes.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator
from typing import Final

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
from agent.sim.controllers.input_and_output import ApiWrite, ClusterView, Manifest
from agent.sim.machines.environment import NODES, PODS

DEFAULT_SCHEDULER: Final = "default-scheduler"
NOT_READY: Final = Taint("node.kubernetes.io/not-ready", "NoSchedule")


class NodeWithFreeResources(msgspec.Struct):
    """A node and its free resources."""

    node: Node
    free: Resources
    pods: list[Pod] = []


def schedule(view: ClusterView) -> Iterator[ApiWrite]:
    """Yield a binding for each pending pod that fits on a node, and a PodScheduled=False patch for the others.

    Pods are handled by priority, then oldest first.
    """
    pods = [(p, wire.pod(msgspec.json.encode(p))) for p in view.items(PODS)]
    seats = _nodes_with_free_resources(view, [model for _, model in pods])
    waiting = [(raw, model) for raw, model in pods if _needs_scheduling(raw, model)]
    for raw, pod in sorted(waiting, key=lambda p: (-p[1].priority, str(p[1].meta.created_at), p[1].key)):
        if raw["spec"].get("schedulingGates"):
            yield from _mark_unschedulable(
                view, raw, "Scheduling is blocked due to non-empty scheduling gates", "SchedulingGated"
            )
            continue
        seat, message = _choose_node(pod, seats)
        if seat is None:
            yield from _mark_unschedulable(view, raw, message)
            continue
        seat.free -= pod.requests
        seat.pods.append(pod)
        yield _binding(pod, seat.node)


def _nodes_with_free_resources(view: ClusterView, pods: list[Pod]) -> list[NodeWithFreeResources]:
    """Return each node with its free resources, sorted by name. Like kube-scheduler, this ignores its deletion."""
    nodes = [wire.node(msgspec.json.encode(n)) for n in view.items(NODES)]
    bound = defaultdict[str, list[Pod]](list)
    for pod in pods:
        if pod.node_name is not None and not pod.is_finished:
            bound[pod.node_name].append(pod)
    return [
        NodeWithFreeResources(n, n.allocatable - Resources.total(pod.requests for pod in bound[n.name]), bound[n.name])
        for n in sorted(nodes, key=lambda n: n.name)
    ]


def _needs_scheduling(raw: Manifest, pod: Pod) -> bool:
    mine = raw["spec"].get("schedulerName", DEFAULT_SCHEDULER) == DEFAULT_SCHEDULER
    return mine and pod.node_name is None and pod.meta.deleted_at is None and not pod.is_finished


def _choose_node(pod: Pod, seats: list[NodeWithFreeResources]) -> tuple[NodeWithFreeResources | None, str]:
    """Return the fitting node with the largest share of free resources and "", or None and the reason why none fits."""
    if unknown := _unsupported_constraints(pod):
        return None, f"the sandbox's scheduler does not support {unknown}, so this pod is not scheduled."
    refusals: Counter[str] = Counter()
    fitting = []
    allowed = {spread.topology_key: _domains_within_skew(pod, spread, seats) for spread in pod.spread if spread.hard}
    for seat in seats:
        reasons = _rejection_reasons(pod, seat)
        if not reasons and any(seat.node.meta.labels.get(key) not in domains for key, domains in allowed.items()):
            reasons = ["node(s) didn't match pod topology spread constraints"]
        refusals.update(reasons)
        if not reasons:
            fitting.append(seat)
    if not fitting:
        summary = ", ".join(f"{count} {reason}" for reason, count in sorted(refusals.items()))
        tail = f": {summary}." if summary else "."
        return None, f"0/{len(seats)} nodes are available{tail}"
    return max(fitting, key=lambda s: (not _is_avoided(s.node), _free_share(pod, s), s.node.name)), ""


def _is_avoided(node: Node) -> bool:
    return node.is_idle or node.has_move_taint


def _domains_within_skew(pod: Pod, spread: TopologySpread, seats: list[NodeWithFreeResources]) -> set[str]:
    """Return the topology domains in which the pod would keep this constraint."""
    selector = Requirements.of(spread.selector or ())

    def counts(other: Pod) -> bool:
        is_beside = other.meta.namespace == pod.meta.namespace and other.meta.deleted_at is None
        return spread.selector is not None and is_beside and selector.admits(other.meta.labels)

    found = Counter[str]()
    for seat in seats:
        labels = seat.node.meta.labels
        taints = (*seat.node.taints, *[UNSCHEDULABLE] * seat.node.unschedulable)
        is_selected = not spread.honor_affinity or any(one.admits(labels) for one in required_node_alternatives(pod))
        is_tolerated = not spread.honor_taints or tolerates(pod.tolerations, taints)
        if spread.topology_key in labels and is_selected and is_tolerated:
            found[labels[spread.topology_key]] += sum(map(counts, seat.pods))
    fewest = min(found.values()) if len(found) >= (spread.min_domains or 1) else 0
    return {domain for domain, pods in found.items() if pods + counts(pod) - fewest <= spread.max_skew}


def _unsupported_constraints(pod: Pod) -> str:
    """Return the pod's hard constraints that this scheduler cannot check, comma-separated; empty if there are none."""
    fields = {
        "required pod affinity": pod.affinity,
        "required pod anti-affinity": pod.anti_affinity,
        "host ports": pod.host_ports,
        "volumes": pod.claims,
    }
    return ", ".join([*pod.unsupported, *(name for name, found in fields.items() if found)])


def _rejection_reasons(pod: Pod, seat: NodeWithFreeResources) -> list[str]:
    """Return the reasons of the first filter that rejects the node for this pod; empty if the pod fits."""
    node = seat.node
    if node.unschedulable and not tolerates(pod.tolerations, (UNSCHEDULABLE,)):
        return ["node(s) were unschedulable"]
    # kube-controller-manager taints a node that is not ready.
    unready = (NOT_READY,) if node.ready != "True" else ()
    if not tolerates(pod.tolerations, (*node.taints, *unready)):
        return ["node(s) had untolerated taint(s)"]
    if not any(a.admits(node.meta.labels) for a in required_node_alternatives(pod)):
        return ["node(s) didn't match Pod's node affinity/selector"]
    return [
        "Too many pods" if name == "pods" else f"Insufficient {name}"
        for name, amount in pod.requests.items()
        if amount > seat.free.amount(name)
    ]


def _free_share(pod: Pod, seat: NodeWithFreeResources) -> float:
    """Return the fraction of the node that would be free with the pod on it, averaged over CPU and memory."""
    left, whole = seat.free - pod.requests, seat.node.allocatable
    shares = (left.cpu_milli / max(1, whole.cpu_milli), left.memory_bytes / max(1, whole.memory_bytes))
    return sum(shares) / len(shares)


def _binding(pod: Pod, node: Node) -> ApiWrite:
    """Return the write that binds the pod to the node."""
    target = {"apiVersion": "v1", "kind": "Node", "name": node.name}
    metadata = {"name": pod.meta.name, "namespace": pod.meta.namespace, "uid": pod.meta.uid}
    body = {"apiVersion": "v1", "kind": "Binding", "metadata": metadata, "target": target}
    return ApiWrite("create", "", api_paths.pods(pod.meta.namespace, pod.meta.name) + "/binding", body)


def _mark_unschedulable(
    view: ClusterView, raw: Manifest, message: str, reason: str = "Unschedulable"
) -> Iterator[ApiWrite]:
    """Yield a patch that sets the pod's PodScheduled condition to False, unless it already has this message."""
    current = next((c for c in raw.get("status", {}).get("conditions") or () if c["type"] == "PodScheduled"), None)
    if current is not None and current.get("message") == message and current["status"] == "False":
        return
    since = current["lastTransitionTime"] if current is not None and current["status"] == "False" else rfc3339(view.now)
    condition = {
        "type": "PodScheduled",
        "status": "False",
        "reason": reason,
        "message": message,
        "lastTransitionTime": since,
    }
    path = api_paths.status(api_paths.pods(raw["metadata"]["namespace"], raw["metadata"]["name"]))
    yield ApiWrite("patch", PODS, path, {"status": {"phase": "Pending", "conditions": [condition]}})
