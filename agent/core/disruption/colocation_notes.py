"""Reports the Services whose replicas all run on one node, if Joinery does not separate them itself.

Such a Service is down if that node fails. ``replica_separation`` usually moves one replica, but a setting, a volume or
a back-off may prevent that. The user then gets a note that names the risk and the reason, and where it is safe, a
command that adds a topology spread constraint.

A note is not an alert: nothing is down, and in a cluster with one node the risk may be intended.
"""

from collections.abc import Callable, Iterator
from typing import Final

import msgspec

from agent.core.disruption.separation.reporting import describe_backoff, describe_colocation
from agent.core.disruption_blockers.colocated_replicas import (
    ColocatedReplicas,
    colocated_replicas,
    pods_sharing_one_node,
)
from agent.core.disruption_blockers.separation_blockers import (
    ONE_WORKER,
    fixed_worker_directory,
    is_downtime_allowed,
    separation_blocker,
    workload_blocker,
)
from agent.core.disruption_blockers.serving_workers import has_two_serving_workers, is_ready_and_not_disrupted
from agent.core.disruption_blockers.unmovable_pods import pinned_host
from agent.core.draining.single_replica_blockers import services_with_users
from agent.core.draining.workloads.pod_storage import loses_data_on_eviction
from agent.core.draining.workloads.tied_pods import why_tied_together
from agent.core.draining.workloads.workload_replicas import topmost_owner
from agent.core.scheduling.pod_classification import local_volumes_of
from agent.core.scheduling.taints import tolerates
from agent.core.state.cluster import ClusterState
from agent.core.state.host_path_directories import has_host_path_data
from agent.model import names
from agent.model.kubernetes import Pod, Service, Workload
from agent.model.messages.quoting import shell_quote
from agent.model.plan import ColocationNote

_MAX_WORKLOADS: Final = 50
"""How many workloads are examined. This bounds the work, and the size of the status, in a large cluster."""


def status_notes(cluster: ClusterState) -> tuple[ColocationNote, ...]:
    """Return the notes for `joinery status`: one for each affected workload that Joinery is not about to separate."""

    def why_not_separated(replicas: ColocatedReplicas) -> str:
        return separation_blocker(cluster, replicas) or describe_backoff(cluster, replicas)

    return tuple(_build_notes(cluster, why_not_separated))


def workload_notes(cluster: ClusterState, *, has_all_namespaces: bool) -> list[str]:
    """Return the notes for `joinery workloads`, which considers only workloads and settings, not the daemon's state.

    ``has_all_namespaces`` is False if the cluster state holds the pods of only some namespaces.
    """

    def why_not_separated(replicas: ColocatedReplicas) -> str:
        blocker = workload_blocker(cluster, replicas)
        # Counting the workers that run pods behind Services needs the pods of all namespaces.
        if not blocker and has_all_namespaces and not has_two_serving_workers(cluster):
            return ONE_WORKER
        return blocker

    return [note.message for note in _build_notes(cluster, why_not_separated)]


def _build_notes(
    cluster: ClusterState, why_not_separated: Callable[[ColocatedReplicas], str]
) -> Iterator[ColocationNote]:
    """Yield a note for each affected workload for which ``why_not_separated`` returns a message other than ""."""
    pods_by_owner = cluster.once(pods_sharing_one_node)
    # The pods of Jobs often share a node, and must not use up ``_MAX_WORKLOADS``.
    long_running_uids = [uid for uid, pods in pods_by_owner.items() if pods[0].restart_policy == "Always"]
    for owner_uid in sorted(long_running_uids)[:_MAX_WORKLOADS]:
        replicas = colocated_replicas(cluster, owner_uid)
        if replicas is None or not _is_worth_a_note(cluster, replicas):
            continue
        service = _common_service(cluster, replicas)
        if service is None:
            continue
        if blocker := why_not_separated(replicas):
            yield _build_note(cluster, replicas, service, blocker)


def _is_worth_a_note(cluster: ClusterState, replicas: ColocatedReplicas) -> bool:
    """Return whether the replicas will go on sharing their node, and the user has not accepted that risk."""
    node = replicas.node
    is_tainted_control_plane = node.is_control_plane and not tolerates((), node.taints)
    if is_tainted_control_plane:
        return False  # kubeadm starts CoreDNS there before any worker has joined
    # A rollout or an autoscaler may still separate new replicas. If the node is being removed, they move anyway.
    has_settled = replicas.settled_at <= cluster.snapshot.now
    if not has_settled or not is_ready_and_not_disrupted(cluster, node):
        return False
    return not is_downtime_allowed(cluster, replicas)


def _common_service(cluster: ClusterState, replicas: ColocatedReplicas) -> Service | None:
    """Return the first Service by name that selects all the replicas, or None. Those only for metrics are ignored."""
    for service in sorted(services_with_users(cluster, replicas.pod_to_move), key=lambda service: service.meta.name):
        if all(service in services_with_users(cluster, pod) for pod in replicas.pods):
            return service
    return None


def _build_note(cluster: ClusterState, replicas: ColocatedReplicas, service: Service, blocker: str) -> ColocationNote:
    service_name = f"{service.meta.namespace}/{service.meta.name}"
    title = describe_colocation(cluster, replicas)
    parts = [
        f"{title}, so Service {service_name} is down if that node fails",
        f"Joinery does not separate them because {blocker}",
    ]
    # A spread constraint would leave a replica Pending, or take it away from its data.
    is_tied = any(_is_tied_to_node(cluster, pod) for pod in replicas.pods)
    uses_host_path_on_fixed_worker = bool(fixed_worker_directory(cluster, replicas))
    if not is_tied and not uses_host_path_on_fixed_worker:
        parts.append(_spread_advice(cluster, replicas, service))
    return ColocationNote(service_name, title, "; ".join(parts))


def _is_tied_to_node(cluster: ClusterState, pod: Pod) -> bool:
    """Return whether local data, an affinity or the like requires the pod to run on its present node."""
    has_data_on_node = bool(local_volumes_of(cluster, pod)) or has_host_path_data(pod, cluster.disposable)
    if has_data_on_node:
        return True
    return bool(pod.affinity or pinned_host(cluster, pod) or why_tied_together(cluster, pod))


def _spread_advice(cluster: ClusterState, replicas: ColocatedReplicas, service: Service) -> str:
    """Return the advice to require a topology spread, with its side effects and, if possible, a command."""
    has_data = any(loses_data_on_eviction(cluster, pod) for pod in replicas.pods)
    restart = "restarts the pods and loses their data" if has_data else "restarts the pods"
    # `_spread_command` sets maxSkew for the present number of replicas, so each further one may need its own node.
    cost = "may add a node to the bill, or several if the workload scales up"
    advice = f"to separate them, require a topology spread over {names.HOSTNAME}, which {restart}, and {cost}"
    workload = topmost_owner(replicas.pod_to_move, cluster.snapshot.workloads)
    # Editing a bare ReplicaSet would not reach its running pods, and an operator would undo an edit of its workload.
    if workload is None or workload.kind == "ReplicaSet" or workload.owner_uid:
        return advice
    return f"{advice}: `{_spread_command(workload, service, len(replicas.pods))}`"


def _spread_command(workload: Workload, service: Service, replica_count: int) -> str:
    """Return the kubectl command that adds a spread constraint to the workload."""
    constraint: dict[str, object] = {
        "topologyKey": names.HOSTNAME,
        # For 3 replicas, this allows 2 + 1 and forbids only 3 + 0. An even spread could need more nodes.
        "maxSkew": replica_count - 1,
        "minDomains": 2,  # without it, a single node has no skew
        "whenUnsatisfiable": "DoNotSchedule",
        "nodeTaintsPolicy": "Honor",
        # A Service's selector has exactly one value for each label.
        "labelSelector": {"matchLabels": {label.key: label.values[0] for label in service.selector or ()}},
    }
    if workload.kind == "Deployment":
        # Otherwise the old pods of a rollout would count too.
        constraint["matchLabelKeys"] = [names.POD_TEMPLATE_HASH]
    patch = msgspec.json.encode({"spec": {"template": {"spec": {"topologySpreadConstraints": [constraint]}}}}).decode()
    arguments = shell_quote(workload.kind.lower(), workload.meta.name, "-n", workload.meta.namespace, "-p", patch)
    return f"kubectl patch {arguments}"
