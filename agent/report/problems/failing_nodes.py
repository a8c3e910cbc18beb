"""Finds nodes that fail as a whole: they hang, evict pods, or have no room for a DaemonSet."""

from collections import defaultdict
from collections.abc import Iterator
from datetime import timedelta
from typing import Final

from agent.core.scheduling.node_fit import free_capacity_of
from agent.core.scheduling.pod_classification import is_expendable
from agent.core.state.cluster import ClusterState
from agent.core.state.kubelet_evictions import EVICTION_SERIES_WINDOW, is_for_memory
from agent.model import names
from agent.model.kubernetes import Node, Pod
from agent.model.plan import Plan
from agent.model.reasons import pluralize
from agent.model.scheduling_constraints import single_required_value
from agent.model.user_messages import quote_output, shell_quote
from agent.report.formatting.money_and_units import format_clock_time
from agent.report.problems.out_of_memory import out_of_memory
from agent.report.problems.pods_not_starting import and_others, daemonset_name, node_trouble
from agent.report.problems.unready_nodes import unready_nodes
from agent.report.status_document import Problem

ONE_SHORTAGE: Final = timedelta(minutes=5)
"""Evictions that are less than this apart count as one: a kubelet evicts pod after pod until it has enough room."""
ROOM_WITHIN: Final = timedelta(minutes=5)
"""How long the pod of a DaemonSet may wait for room on its node."""


def node_troubles(cluster: ClusterState, plan: Plan) -> Iterator[Problem]:
    """Yield the troubles of nodes that are not ready, of full ones and of DaemonSets without room."""
    yield from unready_nodes(cluster, plan)
    yield from out_of_memory(cluster, plan)
    for note in plan.colocation_notes:
        yield Problem("Service", note.service, "ReplicasGathered", note.message, note.title, handled=True)
    yield from _disk_evictions(cluster, plan)
    yield from _daemonsets_without_room(cluster)


def _disk_evictions(cluster: ClusterState, plan: Plan) -> Iterator[Problem]:
    """Yield one trouble if a kubelet has lately evicted a pod for lack of disk space, or of process IDs.

    A disk that was full once stays nearly full. Evictions for memory have a trouble of their own.
    """
    now = cluster.snapshot.now
    evictions = [one for one in plan.in_process_state.kubelet_evictions.values() if not is_for_memory(one)]
    last = max(evictions, key=lambda eviction: (eviction.at, eviction.pod), default=None)
    if last is None or now - last.at >= EVICTION_SERIES_WINDOW:
        return

    nodes = {eviction.node for eviction in evictions}
    is_repeated = last.at - min(eviction.at for eviction in evictions) >= ONE_SHORTAGE
    title = f"pods {'are evicted again and again' if is_repeated else 'were evicted'} on "
    title += and_others(last.node, len(nodes) - 1)
    is_fixed = any(node.name == last.node and node.is_fixed for node in cluster.snapshot.nodes)
    disk = (
        "its machine a larger disk" if is_fixed else "the nodes a larger disk (blockDeviceMappings of the EC2NodeClass)"
    )
    cure = f"give {disk}, or limit what the pods write"
    if "resource: pids" in last.message or "PIDPressure" in last.message:
        cure = "limit the processes of each pod (podPidsLimit of the kubelet)"
    since = format_clock_time(min(eviction.at for eviction in evictions), now)
    rest = (
        f"kubelets have evicted {pluralize(len(evictions), 'pod')} since {since} UTC, last {last.pod} with "
        f"{quote_output(last.message)}; {cure}; to see them: "
        "`kubectl get events -A --field-selector reason=Evicted,source=kubelet`"
    )
    yield node_trouble(cluster, last.node, title, rest, "evictions")


def _daemonsets_without_room(cluster: ClusterState) -> Iterator[Problem]:
    """Yield a trouble for each DaemonSet whose pods find no room on Joinery's nodes, as when it is newer than they."""
    snapshot = cluster.snapshot
    waiting = [
        pod for pod in cluster.unbound_pods if pod.is_daemonset_pod and pod.unschedulable and _has_waited(cluster, pod)
    ]
    if not waiting:
        return
    nodes: dict[str, Node] = {node.name: node for node in snapshot.nodes}
    by_daemonset = defaultdict[str, list[tuple[str, Pod]]](list)
    for pod in waiting:
        # A DaemonSet ties each pod to its node by a node affinity.
        first_term = next(iter(pod.affinity_terms), ())
        node = nodes.get(single_required_value(first_term, names.HOSTNAME) or "")
        if node is None or node.ready != "True":
            continue
        claim = cluster.claim_of(node.name)
        if (
            claim is not None
            and not claim.is_being_removed
            and not pod.requests.fits_in(free_capacity_of(cluster, node))
        ):
            by_daemonset[pod.owner_uid].append((node.name, pod))
    for _, full_nodes in sorted(by_daemonset.items()):
        name, pod = min(full_nodes, key=lambda entry: entry[0])
        daemonset, namespace = daemonset_name(cluster, pod), pod.meta.namespace
        title = f"DaemonSet {namespace}/{daemonset} has no room on {and_others(name, len(full_nodes) - 1)}"
        rest = (
            f"the scheduler says of {pod.key}: {quote_output(pod.unschedulable_message)}; new nodes get room for it, but "
            "full ones are not replaced for it; give it a priorityClassName above that of other pods, which then make "
            f"room and get a new node: `kubectl edit daemonset -n {shell_quote(namespace)} {shell_quote(daemonset)}`"
        )
        yield node_trouble(cluster, name, title, rest, f"no room/{namespace}/{daemonset}")


def _has_waited(cluster: ClusterState, pod: Pod) -> bool:
    """Return whether a pod that is neither deleted nor expendable has been pending for ``ROOM_WITHIN``."""
    created, now = pod.meta.created_at, cluster.snapshot.now
    is_wanted = pod.meta.deleted_at is None and not is_expendable(cluster.snapshot, pod)
    return is_wanted and created is not None and now - created >= ROOM_WITHIN
