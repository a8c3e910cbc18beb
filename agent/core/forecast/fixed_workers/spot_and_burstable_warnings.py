"""Warns when replacing fixed workers (nodes that Joinery did not launch) may put pods on less reliable instances.

A saving is misleading if it comes from a spot instance, which EC2 can reclaim, or from a burstable one, which may be
throttled or charged for CPU credits. Both the nodes to be launched and the remaining workers are checked. The warnings
do not block the replacement.
"""

from collections.abc import Collection, Iterator, Sequence
from typing import Final

from agent.core.scheduling.node_fit import pod_fits_node
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.actions import Launch
from agent.model.burstable import has_unknown_credits, t2_baseline_percent
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Node, Pod
from agent.model.messages.quoting import shell_quote

_SPOT_DESCRIPTION: Final = "a spot instance, which EC2 can reclaim at any time"
_T2_DESCRIPTION: Final = "a T2 instance, which EC2 slows down once its CPU credits are spent"


def instance_type_of(snapshot: Snapshot, node: Node) -> str:
    """Return a node's instance type from EC2 or else from its label, or "" if it is not known."""
    instance = snapshot.fixed_instances.get(node.name)
    if instance is not None:
        return instance.instance_type
    return node.meta.labels.get(names.INSTANCE_TYPE, "")


def instance_warnings(
    cluster: ClusterState, removed_nodes: Collection[str], moving_pods: Sequence[Pod], launches: Sequence[Launch]
) -> Iterator[str]:
    """Yield a message for each kind of instance on which the pods of the removed nodes may be worse off."""
    snapshot = cluster.snapshot
    # A message names only the first pod, so put those with most to lose first: pods with PVCs, then StatefulSets.
    pods = sorted(moving_pods, key=lambda pod: (not pod.claims, pod.owner_kind != "StatefulSet", pod.key))
    # Control-plane nodes are left out, because CoreDNS fits on all of them. Applications there get another warning.
    workers = (node for node in snapshot.nodes if not node.is_control_plane)
    remaining_workers = [node for node in workers if node.name not in removed_nodes and not node.unschedulable]
    spot_node_names = {node.name for node in snapshot.nodes if _is_spot(snapshot, node)}

    yield from _warnings_for(
        _SPOT_DESCRIPTION,
        cluster,
        pods=[pod for pod in pods if pod.node_name not in spot_node_names],  # the others are on spot already
        launches=[launch for launch in launches if launch.capacity_type == "spot"],
        nodes=[node for node in remaining_workers if node.name in spot_node_names],
    )
    yield from _warnings_for(
        _T2_DESCRIPTION,
        cluster,
        pods=pods,  # unlike for spot, this includes pods that are on a T2 instance already
        launches=[launch for launch in launches if t2_baseline_percent(launch.instance_type)],
        nodes=[node for node in remaining_workers if t2_baseline_percent(instance_type_of(snapshot, node))],
    )
    unpriced_types = sorted({launch.instance_type for launch in launches if has_unknown_credits(launch.instance_type)})
    if unpriced_types:
        yield (
            f"pods run on burstable instances ({', '.join(unpriced_types)}), whose CPU credits may add a cost that "
            "Joinery cannot estimate"
        )


def _warnings_for(
    description: str, cluster: ClusterState, pods: Sequence[Pod], launches: Sequence[Launch], nodes: Sequence[Node]
) -> Iterator[str]:
    """Yield one message if any of the pods is planned for these launches, and one if any fits on these nodes.

    The launches and nodes are all of the kind of instance that ``description`` names.
    """
    pool_by_pod: dict[str, str] = {}
    for launch in launches:
        pool_by_pod |= dict.fromkeys(launch.pods, launch.draft.pool)
    planned_pods = [pod for pod in pods if pod.key in pool_by_pod]
    if planned_pods:
        pool = pool_by_pod[planned_pods[0].key]
        yield f"{_name_pods(planned_pods)} would run on {description}, launched by NodePool {pool}"

    # kube-scheduler chooses among the existing nodes, so every node that fits counts, whatever the plan says.
    fitting_pods = [pod for pod in pods if _fits_on_any(cluster, pod, nodes)]
    if fitting_pods:
        nodes_to_cordon = [node.name for node in nodes if _can_take_any(cluster, node, fitting_pods)]
        cordon = f"first run: `kubectl cordon {shell_quote(*nodes_to_cordon)}`"
        pod_names = _name_pods(fitting_pods)
        yield (f"{pod_names} may run on {description}; to prevent that, which may reduce the saving, {cordon}")


def _fits_on_any(cluster: ClusterState, pod: Pod, nodes: Sequence[Node]) -> bool:
    return any(pod_fits_node(cluster, pod, node) for node in nodes)


def _can_take_any(cluster: ClusterState, node: Node, pods: Sequence[Pod]) -> bool:
    return any(pod_fits_node(cluster, pod, node) for pod in pods)


def _name_pods(pods: Sequence[Pod]) -> str:
    """Return a text such as "pod shop/db-0 and 2 more"."""
    others = f" and {len(pods) - 1} more" if len(pods) > 1 else ""
    return f"pod {pods[0].key}{others}"


def _is_spot(snapshot: Snapshot, node: Node) -> bool:
    instance = snapshot.fixed_instances.get(node.name)
    capacity_type = instance.capacity_type if instance is not None else node.meta.labels.get(names.CAPACITY_TYPE)
    return capacity_type == "spot"
