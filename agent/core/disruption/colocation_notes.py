"""Notes the Services whose replicas all run on one node and that Joinery does not separate, with the fix.

Such a note is no alarm: nothing is down, and on a cluster with one node the risk may be intended.
"""

from collections.abc import Callable, Iterator
from typing import Final

import msgspec

from agent.core.disruption.replica_separation import describe, why_delayed
from agent.core.disruption_blockers import colocated_replicas as colocation
from agent.core.disruption_blockers.colocated_replicas import ColocatedReplicas
from agent.core.disruption_blockers.unmovable_pods import pinned_host
from agent.core.draining.single_replica_blockers import services_with_users
from agent.core.draining.workloads.pod_storage import has_data_to_lose
from agent.core.draining.workloads.workload_replicas import topmost_owner, why_tied_together
from agent.core.scheduling.pod_classification import local_volumes_of
from agent.core.scheduling.taints import tolerates
from agent.core.state.cluster import ClusterState
from agent.core.state.local_volumes import has_lasting_folder
from agent.model import names
from agent.model.kubernetes import Pod, Service, Workload
from agent.model.plan import ColocationNote
from agent.model.user_messages import shell

MOST_EXAMINED: Final = 50
"""Bounds the work, and the size of the status, in a large cluster."""


def status_notes(cluster: ClusterState) -> tuple[ColocationNote, ...]:
    """Return a note for each workload whose replicas share a node, unless Joinery is about to separate them."""

    def why_not_separated(replicas: ColocatedReplicas) -> str:
        return colocation.separation_blocker(cluster, replicas) or why_delayed(cluster, replicas)

    return tuple(_notes(cluster, why_not_separated))


def workload_notes(cluster: ClusterState, *, has_all_namespaces: bool) -> list[str]:
    """Return the notes that follow from workloads and settings alone, for `joinery workloads`."""

    def why_not_separated(replicas: ColocatedReplicas) -> str:
        blocker = colocation.workload_blocker(cluster, replicas)
        # The pods of one namespace do not show how many workers serve.
        if not blocker and has_all_namespaces and not colocation.has_two_serving_workers(cluster):
            return colocation.ONE_WORKER
        return blocker

    return [note.message for note in _notes(cluster, why_not_separated)]


def _notes(cluster: ClusterState, why_not_separated: Callable[[ColocatedReplicas], str]) -> Iterator[ColocationNote]:
    pods_by_owner = cluster.once(colocation.pods_sharing_one_node)
    # The pods of Jobs often share a node, and must not use up the bound.
    server_uids = [uid for uid, pods in pods_by_owner.items() if pods[0].restart_policy == "Always"]
    for owner_uid in sorted(server_uids)[:MOST_EXAMINED]:
        replicas = colocation.colocated_replicas(cluster, owner_uid)
        if replicas is None or not _is_worth_a_note(cluster, replicas):
            continue
        service = _common_service(cluster, replicas)
        if service is not None and (why := why_not_separated(replicas)):
            yield _note(cluster, replicas, service, why)


def _is_worth_a_note(cluster: ClusterState, replicas: ColocatedReplicas) -> bool:
    """Return whether the replicas are going to stay on their node, and the user has not accepted that."""
    node = replicas.node
    if cluster.is_control_plane(node) and not tolerates((), node.taints):
        return False  # kubeadm starts CoreDNS there before any worker has joined
    is_lasting = replicas.due_at <= cluster.snapshot.now and colocation.is_staying(cluster, node)
    return is_lasting and not colocation.is_downtime_allowed(cluster, replicas)


def _common_service(cluster: ClusterState, replicas: ColocatedReplicas) -> Service | None:
    """Return the first Service that selects all the replicas, or None."""
    for service in sorted(services_with_users(cluster, replicas.youngest), key=lambda service: service.meta.name):
        if all(service in services_with_users(cluster, pod) for pod in replicas.pods):
            return service
    return None


def _note(cluster: ClusterState, replicas: ColocatedReplicas, service: Service, why: str) -> ColocationNote:
    service_name = f"{service.meta.namespace}/{service.meta.name}"
    title = describe(cluster, replicas)
    clauses = [f"{title}, so Service {service_name} is down if that node fails", f"Joinery moves none because {why}"]
    # A spread constraint would leave a replica Pending, or take it away from its data.
    if not any(_is_tied_to_node(cluster, pod) for pod in replicas.pods):
        clauses.append(_spread_advice(cluster, replicas, service))
    return ColocationNote(service_name, title, "; ".join(clauses))


def _is_tied_to_node(cluster: ClusterState, pod: Pod) -> bool:
    has_data_on_node = bool(local_volumes_of(cluster, pod)) or has_lasting_folder(pod, cluster.marks)
    return has_data_on_node or bool(pod.affinity or pinned_host(cluster, pod) or why_tied_together(cluster, pod))


def _spread_advice(cluster: ClusterState, replicas: ColocatedReplicas, service: Service) -> str:
    """Return a clause that advises a required spread constraint, with its side effects and, if possible, a command."""
    has_data = any(has_data_to_lose(cluster, pod) for pod in replicas.pods)
    restart = "restarts the pods and loses their data" if has_data else "restarts the pods"
    # The skew suits the present number of replicas. Joinery may launch a node for each further one.
    cost = "may add a node to the bill, or several if they scale up"
    advice = f"to separate them, require a topology spread over {names.HOSTNAME}, which {restart}, and {cost}"
    workload = topmost_owner(replicas.youngest, cluster.snapshot.workloads)
    # An operator would undo the edit.
    if workload is None or workload.kind == "ReplicaSet" or workload.owner_uid:
        return advice
    return f"{advice}: `{_spread_command(workload, service, len(replicas.pods))}`"


def _spread_command(workload: Workload, service: Service, replica_count: int) -> str:
    """Return the command for a constraint that only forbids one node for all. An even spread could need more nodes."""
    constraint: dict[str, object] = {
        "topologyKey": names.HOSTNAME,
        "maxSkew": replica_count - 1,
        "minDomains": 2,  # without it, a single node has no skew
        "whenUnsatisfiable": "DoNotSchedule",
        "nodeTaintsPolicy": "Honor",
        "labelSelector": {"matchLabels": {label.key: label.values[0] for label in service.selector or ()}},
    }
    if workload.kind == "Deployment":  # or the old pods of a rollout would count too
        constraint["matchLabelKeys"] = [names.POD_TEMPLATE_HASH]
    patch = msgspec.json.encode({"spec": {"template": {"spec": {"topologySpreadConstraints": [constraint]}}}}).decode()
    arguments = shell(workload.kind.lower(), workload.meta.name, "-n", workload.meta.namespace, "-p", patch)
    return f"kubectl patch {arguments}"
