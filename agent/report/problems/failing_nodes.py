"""Finds nodes that fail as a whole: they hang, evict pods, or have no room for a DaemonSet."""

from collections import defaultdict
from collections.abc import Iterator
from datetime import timedelta
from typing import Final

from agent.core.disruption.methods.repair import repair_brakes
from agent.core.disruption_blockers.blocking_rules import lasting_hold
from agent.core.disruption_blockers.nodepool_budgets import allowed_disruptions
from agent.core.scheduling.node_fit import room_of
from agent.core.scheduling.pod_classification import is_expendable
from agent.core.state import node_health
from agent.core.state.cluster import ClusterState
from agent.core.state.failing_pods import EVICTIONS_WITHIN, is_for_memory
from agent.model import names
from agent.model.kubernetes import Node, NodeClaim, Pod
from agent.model.plan import Plan
from agent.model.reasons import count, duration
from agent.model.scheduling_constraints import named_value
from agent.model.user_messages import quoted, shell
from agent.report.formatting.money_and_units import clock
from agent.report.problems.out_of_memory import out_of_memory
from agent.report.problems.pods_not_starting import and_others, daemonset_name, node_trouble, pool_of
from agent.report.problems.replicas_on_one_node import gathered_replicas
from agent.report.status_document import Trouble

LONGER_THAN_A_REBOOT: Final = timedelta(minutes=5)
REPLACED_WITHIN: Final = timedelta(minutes=6)
"""Kubernetes deletes the pods of a node that is not ready after five minutes, and most then start elsewhere."""
ONE_SHORTAGE: Final = timedelta(minutes=5)
"""Evictions that are less than this apart count as one: a kubelet evicts pod after pod until it has enough room."""
ROOM_WITHIN: Final = timedelta(minutes=5)
"""How long the pod of a DaemonSet may wait for room on its node."""


def node_troubles(cluster: ClusterState, plan: Plan) -> Iterator[Trouble]:
    """Yield the troubles of the control plane, of hanging nodes, of full ones and of DaemonSets without room."""
    yield from _unready_control_plane_nodes(cluster)
    yield from _hanging_nodes(cluster, plan)
    yield from out_of_memory(cluster, plan)
    yield from gathered_replicas(cluster)
    yield from _disk_evictions(cluster, plan)
    yield from _daemonsets_without_room(cluster)


def _unready_control_plane_nodes(cluster: ClusterState) -> Iterator[Trouble]:
    """Yield a trouble for each control-plane node that has not been ready for longer than a reboot takes.

    No pod need be stuck there, but the loss of another one may cost etcd its majority.
    """
    nodes = [node for node in cluster.snapshot.nodes if names.CONTROL_PLANE in node.meta.labels]
    ready = sum(node.ready == "True" for node in nodes)
    for node in nodes:
        if node.ready == "True" or node.ready_since is None:
            continue
        lasted = cluster.snapshot.now - node.ready_since
        if lasted >= LONGER_THAN_A_REBOOT:
            title = f"control-plane node {node.name} is not ready"
            message = (
                f"{title}; this has lasted {duration(lasted.total_seconds())}, and leaves {ready} of "
                f"{count(len(nodes), 'control-plane node')} ready; Joinery does not repair it, so restart or replace "
                f"its machine; to see its last report: `kubectl describe node {shell(node.name)}`"
            )
            yield Trouble("Node", node.name, "ControlPlaneNotReady", message, title)


def _hanging_nodes(cluster: ClusterState, plan: Plan) -> Iterator[Trouble]:
    """Yield a trouble for each pool with nodes that are not ready and keep pods from starting elsewhere.

    A node that its data keeps has a warning of its own. So has one that never became ready, or whose drain hangs.
    """
    kept_nodes = {notice.name for notice in plan.notices if notice.reason.code == "NodeKept"}
    by_pool = defaultdict[str, list[tuple[Node, list[Pod]]]](list)
    for node in cluster.snapshot.nodes:
        if node.ready == "True" or node.ready_since is None or node.name in kept_nodes:
            continue
        claim, lasted = cluster.claim_of(node.name), cluster.snapshot.now - node.ready_since
        if claim is None or (claim.is_true("Initialized") and claim.meta.deleted_at is None):
            stuck = [pod for pod in cluster.pods_on.get(node.name, ()) if _is_stuck(cluster, pod, lasted)]
            if stuck:
                by_pool[pool_of(cluster, node.name) or node.name].append((node, stuck))
    for pool, hanging in sorted(by_pool.items()):
        node, stuck = min(hanging, key=lambda entry: entry[0].name)
        title = f"pods are stuck on {and_others(node.name, len(hanging) - 1)}"
        yield node_trouble(cluster, node.name, title, _hang_and_advice(cluster, node, stuck), f"not ready/{pool}")


def _is_stuck(cluster: ClusterState, pod: Pod, unready_for: timedelta) -> bool:
    """Return whether nothing takes the place of a pod whose node has not been ready for that long.

    The pod of a StatefulSet, or one with a volume, is not replaced until its kubelet confirms that it has ended.
    """
    if pod.is_finished or pod.goes_with_node or is_expendable(cluster.snapshot, pod):
        return False
    if pod.owner_kind == "StatefulSet" or pod.claims:
        return unready_for >= LONGER_THAN_A_REBOOT
    return pod.meta.deleted_at is None and unready_for >= REPLACED_WITHIN


def _hang_and_advice(cluster: ClusterState, node: Node, stuck: list[Pod]) -> str:
    """Return clauses on how long the node has hung, which pods are stuck there, and how to free them."""
    snapshot, claim = cluster.snapshot, cluster.claim_of(node.name)
    lasted = duration((snapshot.now - (node.ready_since or snapshot.now)).total_seconds())
    first = min(stuck, key=lambda pod: (not pod.claims, pod.key))
    pods = f"pod {first.key}"
    if len(stuck) > 1:
        pods += f" and {len(stuck) - 1} more"
    why = "its kubelet does not report" if node.ready == "Unknown" else "its kubelet reports a fault"
    clauses = [f"the node has not been ready for {lasted} ({why}), and {pods} cannot start elsewhere meanwhile"]
    instance = cluster.instance_of(node.name)
    # A kubelet on a cloned disk may report the instance of another node.
    if instance and sum(cluster.instance_of(one.name) == instance for one in snapshot.nodes) == 1:
        region = snapshot.cluster.region
        reboot = f"`aws ec2 reboot-instances --region {shell(region)} --instance-ids {shell(instance)}`"
        clauses.append(f"to restart its machine: {reboot}")
    else:
        clauses.append("restart its machine")
    if claim is None:
        taint = f"`kubectl taint node {shell(node.name)} node.kubernetes.io/out-of-service=nodeshutdown:NoExecute`"
        clauses.append(f"to free its pods, only once the machine is surely off: {taint}")
    elif lasting_hold(cluster, node) is None:
        clauses += _repair_outlook(cluster, claim, node)
        clauses.append(f"to replace the node now: `kubectl delete nodeclaim {shell(claim.name)}`")
    return "; ".join(clauses)


def _repair_outlook(cluster: ClusterState, claim: NodeClaim, node: Node) -> list[str]:
    """Return a clause on when the node's repair is due, or on the budget or brake that forbids it; else nothing."""
    now, pool = cluster.snapshot.now, cluster.pool_of(claim)
    problems = node_health.problems(node, cluster.snapshot.settings)
    if pool is None or not problems or node_health.is_exempt(claim, node):
        return []
    due = problems[0].due_at
    allowed, budget = allowed_disruptions(pool, node_health.UNHEALTHY, max(due, now), total=1, going=0)
    if not allowed:
        return [f"it is not repaired while {budget}"]
    if brake := cluster.once(repair_brakes).get(pool.name):
        return [brake.message]
    return [f"its repair is due at {clock(due, now)} UTC"] if due > now else []


def _disk_evictions(cluster: ClusterState, plan: Plan) -> Iterator[Trouble]:
    """Yield one trouble if a kubelet has lately evicted a pod for lack of disk space, or of process IDs.

    A disk that was full once stays nearly full. Evictions for memory have a trouble of their own.
    """
    now = cluster.snapshot.now
    evictions = [one for one in plan.memory.kubelet_evictions.values() if not is_for_memory(one)]
    last = max(evictions, key=lambda eviction: (eviction.at, eviction.pod), default=None)
    if last is None or now - last.at >= EVICTIONS_WITHIN:
        return

    nodes = {eviction.node for eviction in evictions}
    is_repeated = last.at - min(eviction.at for eviction in evictions) >= ONE_SHORTAGE
    title = f"pods {'are evicted again and again' if is_repeated else 'were evicted'} on "
    title += and_others(last.node, len(nodes) - 1)
    is_fixed = any(node.name == last.node for node in cluster.snapshot.nodes) and not cluster.claim_of(last.node)
    disk = (
        "its machine a larger disk" if is_fixed else "the nodes a larger disk (blockDeviceMappings of the EC2NodeClass)"
    )
    cure = f"give {disk}, or limit what the pods write"
    if "resource: pids" in last.message or "PIDPressure" in last.message:
        cure = "limit the processes of each pod (podPidsLimit of the kubelet)"
    since = clock(min(eviction.at for eviction in evictions), now)
    rest = (
        f"kubelets have evicted {count(len(evictions), 'pod')} since {since} UTC, last {last.pod} with "
        f"{quoted(last.message)}; {cure}; to see them: "
        "`kubectl get events -A --field-selector reason=Evicted`"
    )
    yield node_trouble(cluster, last.node, title, rest, "evictions")


def _daemonsets_without_room(cluster: ClusterState) -> Iterator[Trouble]:
    """Yield a trouble for each DaemonSet whose pods find no room on Joinery's nodes, as when it is newer than they."""
    snapshot = cluster.snapshot
    waiting = [pod for pod in cluster.unbound if pod.is_daemon and pod.unschedulable and _has_waited(cluster, pod)]
    if not waiting:
        return
    nodes: dict[str, Node] = {node.name: node for node in snapshot.nodes}
    by_daemonset = defaultdict[str, list[tuple[str, Pod]]](list)
    for pod in waiting:
        # A DaemonSet ties each pod to its node by a node affinity.
        first_term = next(iter(pod.affinity_terms), ())
        node = nodes.get(named_value(first_term, names.HOSTNAME) or "")
        if node is None or node.ready != "True":
            continue
        claim = cluster.claim_of(node.name)
        if claim is not None and not claim.is_leaving and not pod.requests.fits_in(room_of(cluster, node)):
            by_daemonset[pod.owner_uid].append((node.name, pod))
    for _, full_nodes in sorted(by_daemonset.items()):
        name, pod = min(full_nodes, key=lambda entry: entry[0])
        daemonset, namespace = daemonset_name(cluster, pod), pod.meta.namespace
        title = f"DaemonSet {namespace}/{daemonset} has no room on {and_others(name, len(full_nodes) - 1)}"
        rest = (
            f"the scheduler says of {pod.key}: {quoted(pod.unschedulable_message)}; new nodes get room for it, but "
            "full ones are not replaced for it; give it a priorityClassName above that of other pods, which then make "
            f"room and get a new node: `kubectl edit daemonset -n {shell(namespace)} {shell(daemonset)}`"
        )
        yield node_trouble(cluster, name, title, rest, f"no room/{namespace}/{daemonset}")


def _has_waited(cluster: ClusterState, pod: Pod) -> bool:
    """Return whether a pod that is neither deleted nor expendable has been pending for ``ROOM_WITHIN``."""
    created, now = pod.meta.created_at, cluster.snapshot.now
    is_wanted = pod.meta.deleted_at is None and not is_expendable(cluster.snapshot, pod)
    return is_wanted and created is not None and now - created >= ROOM_WITHIN
