"""Hands a single replica over: its successor is available before it is evicted.

The pod is released from its ReplicaSet, which then creates the successor, while Services keep sending requests to the
old pod. The Deployment stays its owner, so it ends with the Deployment, and GitOps tools see no change. All state is
on the pod, so any daemon can finish a hand-over, or cancel it if the node stays after all.
"""

from collections.abc import Iterable, Iterator
from datetime import datetime, timedelta
from typing import Final

import msgspec

from agent.core.cluster import ClusterState, target
from agent.core.lifecycle.draining import Drain, Wait, patience
from agent.core.lifecycle.replicas import replicas_of
from agent.core.lifecycle.services import available_at, services_of
from agent.core.scheduling.pods import budgets_of, budgets_refusing_eviction, is_active, is_expendable
from agent.model import names
from agent.model.actions import DeletePod, HandOverPod, ReturnPod, Target
from agent.model.kubernetes import Pod, Workload
from agent.model.messages import shell
from agent.model.names import ClaimName
from agent.model.reasons import Reason
from agent.model.times import parse_time

USUAL_GRACE_SECONDS: Final = 30
YOUNG: Final = timedelta(days=1)
"""A saving hands over only a pod that is younger. It was restarted lately anyway, so little is lost with its memory."""


class Interruption(msgspec.Struct, frozen=True):
    """A Deployment that serves no requests while its only pod moves."""

    deployment: str
    """``namespace/name``."""
    why: str
    """Why its pod cannot be handed over. Empty if only the setting handOver is missing."""


def applies(cluster: ClusterState, drain: Drain, pod: Pod) -> bool:
    """Return whether the pod is handed over when its turn comes, instead of being evicted."""
    if drain.departure.is_hurried or drain.goes_last(pod):
        return False  # no successor would be ready in time
    # Only data counts here: if a saving moves the pod at all, an eviction would be worse at any age.
    if drain.departure.is_saving and sign_of_data(cluster, pod) and not is_opted_in(pod):
        return False
    return is_possible(cluster, pod)


def is_possible(cluster: ClusterState, pod: Pod) -> bool:
    """Return whether a drain that has time for it would hand the pod over."""
    settings = cluster.snapshot.settings
    return settings.hand_over and bool(settings.hand_over_seconds) and _suits(cluster, pod)


def is_opted_in(pod: Pod) -> bool:
    """Return whether the pod's annotation allows every saving to hand it over."""
    return pod.meta.annotations.get(names.HAND_OVER) == "true"


def why_not_for_saving(cluster: ClusterState, pod: Pod) -> str:
    """Return why a saving is not reason enough to hand the pod over, or "" if it is.

    The successor starts with empty memory and empty folders, and for a moment both pods answer requests.
    """
    if is_opted_in(pod):
        return ""
    if sign := sign_of_data(cluster, pod):
        return f"it may hold data (it has {sign})"
    if pod.lacks_probe:
        return "it has no readiness probe, so its successor would get requests before it listens"
    claim = cluster.claim_of(pod.node_name or "")
    judged_at = cluster.snapshot.now
    if claim is not None and claim.is_leaving:
        # A saving that has begun is not given up because a pod comes of age while its new node boots.
        judged_at = claim.changed_at("DisruptionReason") or judged_at
    if pod.meta.created_at is None or judged_at - pod.meta.created_at >= YOUNG:
        return "it is more than a day old"
    return ""


def sign_of_data(cluster: ClusterState, pod: Pod) -> str:
    """Return what suggests that the pod keeps data in an emptyDir or in memory, such as "port 6379", or ""."""
    if pod.empty_dir and pod.meta.annotations.get(names.DISPOSABLE) != "true":
        return f"the emptyDir {pod.empty_dir}"
    for service in services_of(cluster, pod):
        if service.store_port:
            return f"port {service.store_port}"
    return pod.sign_of_store


def lacks_only_setting(cluster: ClusterState, pod: Pod) -> bool:
    """Return whether the setting handOver is off, and would make the pod's hand-over possible."""
    return not cluster.snapshot.settings.hand_over and _suits(cluster, pod)


def _suits(cluster: ClusterState, pod: Pod) -> bool:
    """Return whether a second pod could serve beside this one, whatever the settings say."""
    if not pod.ready or names.HANDED_OVER in pod.meta.annotations:
        return False  # with the annotation, it is being handed over, or that has failed once
    deployment = _single_deployment(cluster, pod)
    if deployment is None or _obstacle(cluster, pod, deployment):
        return False
    return not budgets_refusing_eviction(cluster, pod)


def begin(cluster: ClusterState, drain: Drain, pod: Pod) -> HandOverPod:
    """Return the action that releases a pod to which the hand-over applies."""
    deployment = _single_deployment(cluster, pod)
    assert deployment is not None
    reason = Reason("HandOver", f"pod {pod.key} serves on node {drain.node.name} until its successor is ready")
    return HandOverPod(reason, target(pod.meta), drain.node.name, Target(deployment.meta.name, deployment.meta.uid))


def is_released(pod: Pod) -> bool:
    """Return whether the pod was taken out of its ReplicaSet, and still runs."""
    return bool(pod.released_from) and not pod.owner_kind and is_active(pod)


def cancellations(cluster: ClusterState) -> tuple[ReturnPod | DeletePod, ...]:
    """Return the actions that end the hand-overs on nodes which are no longer drained.

    No controller manages a released pod, so it would serve beside every later release.
    """
    draining = {node.name for departure, node in cluster.departures() if departure.since is not None} - cluster.kept
    actions = list[ReturnPod | DeletePod]()
    for pod in filter(is_released, cluster.bound):
        if pod.node_name in draining:
            continue
        deployment, replica_set = _former_owners(cluster, pod)
        if replica_set is not None and names.POD_TEMPLATE_HASH not in pod.meta.labels:
            why = f"node {pod.node_name} stays, so pod {pod.key} goes back to its ReplicaSet"
            actions.append(_return(pod, why, may_retry=True))
        elif replica_set is None and deployment is not None and not _is_still_needed(cluster, pod, deployment):
            actions.append(_deletion(cluster, pod))
    return tuple(actions)


def wait_of(cluster: ClusterState, drain: Drain, pod: Pod) -> Wait | None:
    """Return what a released pod waits for, or None if it is to be evicted."""
    deployment, replica_set = _former_owners(cluster, pod)
    successors = replicas_of(cluster, deployment.meta.uid).pods if deployment is not None else []
    has_no_place = any(successor.node_name is None and drain.goes_last(successor) for successor in successors)
    is_wait_in_vain = drain.departure.is_hurried or has_no_place
    if replica_set is None and deployment is not None:
        if is_wait_in_vain or not _is_still_needed(cluster, pod, deployment):
            deletion = _deletion(cluster, pod)
            return Wait(deletion.reason.message, action=deletion)
        clause = f"pod {pod.key} serves until a new pod of Deployment {deployment.meta.name} does"
        return Wait(clause, overdue_at=_overdue_at(cluster, drain, pod))

    times = (available_at(cluster, successor, drain.node) for successor in successors)
    available = min(filter(None, times), default=None)
    if is_wait_in_vain or (available is not None and available <= cluster.snapshot.now):
        return None
    if replica_set is not None and replica_set.is_over_quota and not successors:
        # Evicted as it is, its end would not wake the ReplicaSet, which is backing off.
        why = f"the quota of ReplicaSet {pod.released_from} allows no pod beside {pod.key}"
        return Wait(why, action=_return(pod, why, may_retry=False))
    is_told = available is not None or any(not successor.ready for successor in successors)  # by ``halted_moves``
    look = f"`kubectl describe replicaset -n {shell(pod.meta.namespace)} {shell(pod.released_from)}`"
    clause = f"pod {pod.key} serves until its successor does ({look})"
    return Wait(clause, available, overdue_at=None if is_told else _overdue_at(cluster, drain, pod))


def _overdue_at(cluster: ClusterState, drain: Drain, pod: Pod) -> datetime:
    released_at = parse_time(pod.meta.annotations.get(names.HANDED_OVER, "")) or drain.since
    return released_at + patience(cluster)


def _former_owners(cluster: ClusterState, pod: Pod) -> tuple[Workload | None, Workload | None]:
    """Return a released pod's Deployment and ReplicaSet. The ReplicaSet is None once it wants no pods."""
    known = cluster.once(_by_name)
    deployment = known.get(("Deployment", pod.meta.namespace, pod.released_from.rpartition("-")[0]))
    return deployment, known.get(("ReplicaSet", pod.meta.namespace, pod.released_from))


def _is_still_needed(cluster: ClusterState, pod: Pod, deployment: Workload) -> bool:
    """Return whether the Deployment wants pods, and has none that could stand in for the released one.

    Kubernetes does not know that this pod serves. So after two rollouts that fail, it scales the pod's ReplicaSet to
    zero, and would delete the pod if it were returned.
    """
    return deployment.replicas > 0 and not pod.is_crashing and not replicas_of(cluster, deployment.meta.uid).ready


def _return(pod: Pod, why: str, *, may_retry: bool) -> ReturnPod:
    assert pod.node_name is not None
    template_hash = pod.released_from.rpartition("-")[2]
    return ReturnPod(Reason("HandOver", why), target(pod.meta), pod.node_name, template_hash, may_retry)


def _deletion(cluster: ClusterState, pod: Pod) -> DeletePod:
    """Return the deletion of a released pod that its ReplicaSet would have deleted.

    A PodDisruptionBudget that expects no pods may refuse an eviction for ever.
    """
    assert pod.node_name is not None
    claim = cluster.claim_of(pod.node_name)
    why = Reason("HandOver", f"ReplicaSet {pod.released_from} no longer wants pod {pod.key}")
    grace = pod.termination_grace_seconds if pod.termination_grace_seconds is not None else USUAL_GRACE_SECONDS
    return DeletePod(why, target(pod.meta), pod.node_name, claim.name if claim is not None else ClaimName(""), grace)


def interruptions(cluster: ClusterState, pods: Iterable[Pod]) -> Iterator[Interruption]:
    """Yield the Deployments behind a Service that would have no ready pod while one of these pods moves."""
    for pod in sorted(filter(is_active, pods), key=lambda pod: pod.key):
        if (deployment := _single_deployment(cluster, pod)) is not None:
            why = _obstacle(cluster, pod, deployment)
            if why or not cluster.snapshot.settings.hand_over:
                yield Interruption(f"{deployment.meta.namespace}/{deployment.meta.name}", why)


def can_run_twice(cluster: ClusterState, pod: Pod) -> bool:
    """Return whether the pod belongs to a Deployment that allows a successor beside it, whatever its size."""
    deployment = _deployment_of(cluster, pod)
    return deployment is not None and not _obstacle(cluster, pod, deployment)


def _deployment_of(cluster: ClusterState, pod: Pod) -> Workload | None:
    workloads = cluster.snapshot.workloads
    replica_set = workloads.get(pod.owner_uid)
    owner = workloads.get(replica_set.owner_uid) if replica_set is not None else None
    return owner if owner is not None and owner.kind == "Deployment" else None


def _single_deployment(cluster: ClusterState, pod: Pod) -> Workload | None:
    """Return the pod's Deployment if that wants one replica and a Service selects the pod, else None."""
    deployment = _deployment_of(cluster, pod)
    is_single = deployment is not None and deployment.replicas == 1
    return deployment if is_single and services_of(cluster, pod) else None


def _obstacle(cluster: ClusterState, pod: Pod, deployment: Workload) -> str:
    """Return why a second pod of the Deployment cannot serve beside this one, or "" if it can."""
    if pod.meta.annotations.get(names.HAND_OVER) == "false":
        return f'its pod is annotated {names.HAND_OVER}: "false"'
    if not deployment.may_surge:
        return "its strategy allows no second pod"
    if pod.claims or pod.device_claims:
        return "its pod claims a volume or a device"
    if pod.writes_to_network_volume:
        return "its pod writes to a network volume"
    # A rule about single nodes does no harm, since the successor goes to another node anyway.
    topology_keys = {term.topology_key for term in pod.anti_affinity}
    topology_keys |= {constraint.topology_key for constraint in pod.spread if constraint.hard}
    if pod.gang or pod.affinity or topology_keys - {names.HOSTNAME}:
        return "its pod's place depends on other pods"
    if is_expendable(cluster.snapshot, pod):
        return "no node is bought for its pod, whose priority is too low"
    # The release takes this label from the pod.
    selectors = [service.selector for service in services_of(cluster, pod)]
    selectors += [budget.selector or () for budget in budgets_of(cluster, pod)]
    for selector in selectors:
        if any(requirement.key == names.POD_TEMPLATE_HASH for requirement in selector):
            return f"a Service or a PodDisruptionBudget selects its pod by {names.POD_TEMPLATE_HASH}"
    if not cluster.snapshot.may_patch_pods:
        return "the daemon may not patch pods, which handOver needs"
    return ""


def _by_name(cluster: ClusterState) -> dict[tuple[str, str, str], Workload]:
    """Return the workloads by kind, namespace and name."""
    return {(owner.kind, owner.meta.namespace, owner.meta.name): owner for owner in cluster.snapshot.workloads.values()}
