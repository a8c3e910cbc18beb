"""Reports nodes that fail as a whole: they are not Ready, evict pods, or have no free capacity for a DaemonSet.

``find_node_problems`` is the entry point. Unready nodes and memory shortages have modules of their own. This module
adds evictions for disk space or process IDs, and DaemonSet pods that stay Pending. Problems of one kind are merged, so
that ten nodes with a full disk cause one message.
"""

from collections import defaultdict
from collections.abc import Iterator
from datetime import timedelta
from typing import Final

from agent.core.scheduling.node_fit import free_capacity_of
from agent.core.scheduling.pod_classification import is_expendable
from agent.core.state.cluster import ClusterState
from agent.core.state.kubelet_evictions import EVICTION_SERIES_WINDOW, is_for_memory
from agent.model import names
from agent.model.inputs.memory_usage import KubeletEviction
from agent.model.kubernetes import Node, Pod
from agent.model.messages.quoting import quote_output, shell_quote
from agent.model.plan import Plan
from agent.model.reasons import pluralize
from agent.model.scheduling_constraints import single_required_value
from agent.report.formatting.money_and_units import format_clock_time
from agent.report.problems.node_problem_parts import build_node_problem, daemonset_name, format_node_and_others
from agent.report.problems.out_of_memory import find_out_of_memory_problems
from agent.report.problems.unready_nodes import find_unready_node_problems
from agent.report.status_document import Problem

EVICTION_BURST: Final = timedelta(minutes=5)
"""Evictions within this time count as one incident, because a kubelet evicts pod after pod until the pressure ends."""
DAEMONSET_PENDING_TIMEOUT: Final = timedelta(minutes=5)
"""How long a DaemonSet's pod may wait for free capacity on its node before that is reported."""


def find_node_problems(cluster: ClusterState, plan: Plan) -> Iterator[Problem]:
    """Yield the problems of failing nodes, and a notice for each Service whose replicas share one node."""
    yield from find_unready_node_problems(cluster, plan)
    yield from find_out_of_memory_problems(cluster, plan)
    for note in plan.colocation_notes:
        yield Problem("Service", note.service, "ReplicasGathered", note.message, note.title, handled=True)
    yield from _disk_or_pid_eviction_problems(cluster, plan)
    yield from _unschedulable_daemonset_problems(cluster)


def _disk_or_pid_eviction_problems(cluster: ClusterState, plan: Plan) -> Iterator[Problem]:
    """Yield one problem if any kubelet has recently evicted a pod for lack of disk space or process IDs.

    A single eviction is enough, because a disk that was full once stays nearly full.
    """
    now = cluster.snapshot.now
    # Evictions for memory are reported by ``find_out_of_memory_problems``.
    evictions = [
        eviction for eviction in plan.in_process_state.kubelet_evictions.values() if not is_for_memory(eviction)
    ]
    latest = max(evictions, key=lambda eviction: (eviction.at, eviction.pod), default=None)
    if latest is None or now - latest.at >= EVICTION_SERIES_WINDOW:
        return

    first_at = min(eviction.at for eviction in evictions)
    is_repeated = latest.at - first_at >= EVICTION_BURST
    verb = "are repeatedly evicted" if is_repeated else "were evicted"
    node_names = {eviction.node for eviction in evictions}
    title = f"pods {verb} on {format_node_and_others(latest.node, len(node_names) - 1)}"
    details = (
        f"kubelets have evicted {pluralize(len(evictions), 'pod')} since {format_clock_time(first_at, now)} UTC, most "
        f"recently {latest.pod} with {quote_output(latest.message)}; {_eviction_advice(cluster, latest)}; to see the "
        "evictions: `kubectl get events -A --field-selector reason=Evicted,source=kubelet`"
    )
    yield build_node_problem(cluster, latest.node, title, details, topic="evictions")


def _eviction_advice(cluster: ClusterState, eviction: KubeletEviction) -> str:
    if "resource: pids" in eviction.message or "PIDPressure" in eviction.message:  # the kubelet's own wording
        return "the node ran low on process IDs, so limit the processes of each pod (podPidsLimit of the kubelet)"
    # A fixed worker is a node that Joinery did not launch, so it has no EC2NodeClass.
    is_fixed_worker = any(node.name == eviction.node and node.is_fixed for node in cluster.snapshot.nodes)
    if is_fixed_worker:
        return "give the node's instance a larger disk, or limit what the pods write"
    return "give the nodes a larger disk (blockDeviceMappings of the EC2NodeClass), or limit what the pods write"


def _unschedulable_daemonset_problems(cluster: ClusterState) -> Iterator[Problem]:
    """Yield a problem for each DaemonSet whose pods do not fit on nodes that Joinery launched.

    This happens when a DaemonSet is created after those nodes were filled.
    """
    pending_pods = [
        pod for pod in cluster.unbound_pods if pod.is_daemonset_pod and pod.unschedulable and _is_overdue(cluster, pod)
    ]
    if not pending_pods:
        return

    nodes_by_name: dict[str, Node] = {node.name: node for node in cluster.snapshot.nodes}
    nodes_and_pods_by_daemonset: dict[str, list[tuple[str, Pod]]] = defaultdict(list)
    for pod in pending_pods:
        node = nodes_by_name.get(_target_node_name(pod))
        if node is None or node.ready != "True":
            continue
        claim = cluster.claim_of(node.name)
        if claim is None or claim.is_being_removed:
            continue
        if not pod.requests.fits_in(free_capacity_of(cluster, node)):  # otherwise it is pending for another reason
            nodes_and_pods_by_daemonset[pod.owner_uid].append((node.name, pod))

    for _, nodes_and_pods in sorted(nodes_and_pods_by_daemonset.items()):
        node_name, pod = min(nodes_and_pods, key=lambda node_and_pod: node_and_pod[0])
        yield _daemonset_problem(cluster, pod, node_name, other_node_count=len(nodes_and_pods) - 1)


def _target_node_name(pod: Pod) -> str:
    """Return the node to which the DaemonSet controller has tied the pod by a node affinity, or "" if there is none."""
    first_term = next(iter(pod.affinity_terms), ())  # the controller writes a single term
    return single_required_value(first_term, names.HOSTNAME) or ""


def _daemonset_problem(cluster: ClusterState, pod: Pod, node_name: str, other_node_count: int) -> Problem:
    daemonset = daemonset_name(cluster, pod)
    namespace = pod.meta.namespace
    title = f"DaemonSet {namespace}/{daemonset} does not fit on {format_node_and_others(node_name, other_node_count)}"
    details = (
        f"the scheduler cannot place pod {pod.key}: {quote_output(pod.unschedulable_message)}; Joinery sizes new "
        "nodes for the DaemonSet, but does not replace nodes that are already full; give the DaemonSet a higher "
        "priority (priorityClassName), so that it preempts other pods, which then get a new node: `kubectl edit "
        f"daemonset -n {shell_quote(namespace)} {shell_quote(daemonset)}`"
    )
    return build_node_problem(cluster, node_name, title, details, topic=f"no room/{namespace}/{daemonset}")


def _is_overdue(cluster: ClusterState, pod: Pod) -> bool:
    """Return whether a pending pod that is supposed to run has waited for ``DAEMONSET_PENDING_TIMEOUT``."""
    # An expendable pod has such a low priority that it is meant to wait for spare capacity.
    if pod.meta.deleted_at is not None or is_expendable(cluster.snapshot, pod):
        return False
    created_at = pod.meta.created_at
    return created_at is not None and cluster.snapshot.now - created_at >= DAEMONSET_PENDING_TIMEOUT
