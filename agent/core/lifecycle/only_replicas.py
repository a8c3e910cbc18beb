"""Says whether a saving would take a Service down by evicting its only ready pod, and what the user can do about it."""

from collections import Counter
from datetime import timedelta
from typing import Final

from agent.core.cluster import ClusterState
from agent.core.lifecycle import hand_over
from agent.core.lifecycle.replicas import replicas_of, workload_of
from agent.core.lifecycle.services import services_of
from agent.core.scheduling.pods import is_active, is_expendable
from agent.model import names
from agent.model.kubernetes import NodePool, Pod, Service
from agent.model.messages import shell

RECOVERS_WITHIN: Final = timedelta(hours=1)
"""A pod that has not been ready for longer is broken. Until then it may be starting, or its node may have rebooted."""


def is_serving(cluster: ClusterState, pod: Pod) -> bool:
    """Return whether the pod is a ready replica to which a Service sends requests."""
    return pod.ready and _is_lasting(cluster, pod) and bool(services_with_users(cluster, pod))


def services_with_users(cluster: ClusterState, pod: Pod) -> list[Service]:
    """Return the pod's Services, except those that only offer metrics. A pod that may hold data keeps those too."""
    services = services_of(cluster, pod)
    return [one for one in services if not one.is_only_for_metrics or hand_over.sign_of_data(cluster, pod)]


def _is_lasting(cluster: ClusterState, pod: Pod) -> bool:
    """Return whether the pod is meant to go on running, and would get a successor on another node."""
    if not (is_active(pod) and pod.owner_uid and pod.restart_policy == "Always"):
        return False
    return not (pod.goes_with_node or is_expendable(cluster.snapshot, pod))


def is_only_replica(cluster: ClusterState, pod: Pod) -> bool:
    """Return whether the pod is a StatefulSet's only one, or one of its Services has no other ready replica.

    That includes a pod that is not ready for a while, because a move would only prolong its outage.
    """
    if not _is_lasting(cluster, pod) or _is_broken(cluster, pod):
        return False
    # A database may be reached without a Service that selects it: Patroni writes its endpoints itself.
    if pod.owner_kind == "StatefulSet" and replicas_of(cluster, pod.owner_uid).size == 1:
        return True
    return bool(_dependent_services(cluster, pod))


def stays_in_savings(cluster: ClusterState, pod: Pod, pool: NodePool) -> bool:
    """Return whether no saving may move the pod, because it is an only replica that a saving cannot hand over."""
    if pool.allows_downtime or not is_only_replica(cluster, pod):
        return False
    return not hand_over.is_possible(cluster, pod) or bool(hand_over.why_not_for_saving(cluster, pod))


def _is_broken(cluster: ClusterState, pod: Pod) -> bool:
    if pod.owner_kind == "StatefulSet" and pod.phase == "Running" and not pod.is_crashing:
        return False  # a database may recover for hours, or be under repair
    since = pod.ready_since or pod.meta.created_at
    return not pod.ready and (since is None or cluster.snapshot.now - since >= RECOVERS_WITHIN)


def _dependent_services(cluster: ClusterState, pod: Pod) -> list[str]:
    """Return the names of the Services that select the pod, and no other ready pod of its workload."""
    services = services_with_users(cluster, pod)
    if not services:
        return []
    ready = cluster.once(_ready_pods_by_service, workload_of(cluster, pod.owner_uid))
    return [service.meta.name for service in services if ready[service.meta.name] <= int(pod.ready)]


def _ready_pods_by_service(cluster: ClusterState, workload_uid: str) -> Counter[str]:
    """Count the workload's ready pods by the name of each Service. One may select only some, such as a primary."""
    ready = (pod for pod in replicas_of(cluster, workload_uid).pods if pod.ready and is_active(pod))
    return Counter(service.meta.name for pod in ready for service in services_of(cluster, pod))


def why_it_stays(cluster: ClusterState, pod: Pod) -> str:
    """Return a sentence about a pod for which ``stays_in_savings`` is true."""
    services = _dependent_services(cluster, pod)
    if not services:
        return f"a move would interrupt pod {pod.key}, which is the only one of its StatefulSet"
    service = min(services)
    if not pod.ready:
        return f"pod {pod.key} is not ready, and a move would keep Service {service} down for longer"
    if hand_over.is_possible(cluster, pod):
        why = hand_over.why_not_for_saving(cluster, pod)
        return f"pod {pod.key} is the only ready pod behind Service {service}, and no saving hands it over: {why}"
    return f"a move would take Service {service} down, because pod {pod.key} is the only ready pod behind it"


def remedies(cluster: ClusterState, pod: Pod, pool: NodePool) -> str:
    """Return a clause with the ways to let savings move such a pod, the gentlest first."""
    allow = f"`kubectl annotate nodepool {shell(pool.name)} {names.ALLOW_DOWNTIME}=true`"
    if replicas_of(cluster, pod.owner_uid).ready > 1:
        return f"accept the downtime: {allow}"  # the Service selects only this replica, however many there are
    ways = [_hand_over_remedy(cluster, pod)]
    if hand_over.sign_of_data(cluster, pod) and not pod.claims:
        # A second replica would have other data.
        ways.append(f"accept the downtime and the loss of its data: {allow}")
    else:
        ways += ["add a replica", f"accept the downtime: {allow}"]
    return ", or ".join(filter(None, ways))


def _hand_over_remedy(cluster: ClusterState, pod: Pod) -> str:
    """Return what a user has to do so that savings hand the pod over, or "" if none can."""
    steps = list[str]()
    if hand_over.lacks_only_setting(cluster, pod):
        steps.append("set handOver: true (from Kubernetes 1.30 on)")
    elif not hand_over.is_possible(cluster, pod):
        return ""
    if hand_over.why_not_for_saving(cluster, pod):
        annotate = f'annotate its pod template {names.HAND_OVER}: "true"'
        if hand_over.sign_of_data(cluster, pod):
            steps.append(f"{annotate} if its data may be lost")
        elif pod.lacks_probe:
            steps.append("give it a readiness probe")
        else:
            steps.append(annotate)
    return " and ".join(steps)
