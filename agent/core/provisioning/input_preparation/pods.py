"""Expresses Joinery's own placement rules as constraints and tolerations on copies of the pods.

The scheduler knows only Kubernetes' rules. So, for example, "keep data off spot instances" becomes a node requirement
on the capacity type. The copies serve only for planning, and are never sent to the API server.

Node requirements go into ``Pod.extra_node_terms``, a list of alternatives that the scheduler tries in order.
"""

from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from msgspec.structs import replace

from agent.core.draining.workloads.pod_storage import DataLocation, data_location_of
from agent.core.lifecycle.scheduler_disagreements.rejected_pods import LaunchRetry, pods_to_retry
from agent.core.provisioning import dedicated_job_nodes, worker_directories
from agent.core.provisioning.consolidation_tolerations import with_consolidation_tolerations
from agent.core.provisioning.gang_placement import with_gang_constraints
from agent.core.provisioning.runaway_launches import find_blocked_pods
from agent.core.scheduling.daemonset_affinity import with_daemonset_affinity_resolved
from agent.core.scheduling.node_affinity import with_node_requirement
from agent.core.scheduling.pod_classification import is_expendable
from agent.core.scheduling.volumes import ANYWHERE, StorageIndex
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Pod
from agent.model.names import PodKey
from agent.model.reasons import Reason
from agent.model.scheduling_constraints import Requirement

_DATA_ON_NODE: Final = frozenset({DataLocation.NODE_DISK, DataLocation.EMPTY_DIR, DataLocation.MEMORY})
_NOT_SPOT: Final = Requirement(names.CAPACITY_TYPE, "NotIn", ("spot",))


class PreparedPods(NamedTuple):
    """The pods as the scheduler is to see them."""

    to_place: tuple[Pod, ...]
    bound: tuple[Pod, ...]
    """The pods that remain on their nodes."""
    known_unschedulable: dict[PodKey, Reason]
    """The pods of ``to_place`` for which no node is launched, each with the reason."""
    excluded_pools: dict[PodKey, dict[str, Reason]]
    """For the pods that are restricted to certain NodePools: why each other pool is ruled out."""


def prepare_pods(cluster: ClusterState, storage: StorageIndex, pods: tuple[Pod, ...]) -> PreparedPods:
    """Apply Joinery's rules to the pods to place, which are pending, or are to be rescheduled from their nodes.

    There are three stages: node terms, tolerations and affinities. Add a new rule to the stage of what it changes.
    """
    # A rescheduled pod no longer counts as bound: its volumes have to be attached again, wherever they are now.
    rescheduled_keys = {pod.key for pod in pods if pod.node_name is not None}
    bound_pods = tuple(pod for pod in cluster.bound_pods if pod.key not in rescheduled_keys)
    retries = pods_to_retry(cluster)

    # 1. Node terms. Each rule narrows the terms that the pod already has, so none undoes another.
    pods, volume_problems = storage.with_volume_needs(pods, bound_pods)
    pods = _kept_off_rejected_nodes(pods, retries)
    pods, excluded_pools = worker_directories.restricted_to_nodes_with_directory(cluster, pods)
    pods = tuple(_preferring_no_spot(pod) if data_location_of(cluster, pod) in _DATA_ON_NODE else pod for pod in pods)

    # 2. Tolerations. They follow stage 1, because ``excluded_pools`` lists only pools that the real pod tolerates.
    pods = with_consolidation_tolerations(cluster, pods)
    pods = dedicated_job_nodes.with_tolerations(cluster, pods)

    # 3. Affinities. An affinity to a DaemonSet is resolved only if all terms are by host name, and a gang may add one
    # by zone. So gangs come last.
    pods = with_daemonset_affinity_resolved(cluster, pods)
    pods, bound_pods = with_gang_constraints(cluster.snapshot, pods, bound_pods)

    # If a pod has several of these reasons, the last one is reported.
    known_unschedulable = (
        volume_problems | find_blocked_pods(cluster, pods, retries) | _expendable_pod_reasons(cluster.snapshot, pods)
    )
    return PreparedPods(pods, bound_pods, known_unschedulable, excluded_pools)


def _kept_off_rejected_nodes(pods: tuple[Pod, ...], retries: Mapping[PodKey, LaunchRetry]) -> tuple[Pod, ...]:
    """Return the pods, with each retried one barred from the nodes on which kube-scheduler has rejected it."""
    if not retries:
        return pods
    return tuple(
        with_node_requirement(pod, retries[pod.key].node_exclusion) if pod.key in retries else pod for pod in pods
    )


def _preferring_no_spot(pod: Pod) -> Pod:
    """Return a copy of the pod that gets a spot instance only if its NodePool has nothing else."""
    terms_without_spot = with_node_requirement(pod, _NOT_SPOT).extra_node_terms
    fallback_terms = pod.extra_node_terms or ANYWHERE
    return replace(pod, extra_node_terms=terms_without_spot + fallback_terms)


def _expendable_pod_reasons(snapshot: Snapshot, pods: Iterable[Pod]) -> dict[PodKey, Reason]:
    """Return the pods whose priority is too low to launch a node for them, each with a reason that says so."""
    cutoff = snapshot.settings.expendable_pods_priority_cutoff
    rule = f"no node is launched for pods whose priority is below {cutoff} (the setting expendablePodsPriorityCutoff)"
    return {
        pod.key: Reason(
            "FailedScheduling",
            f"its priority is {pod.priority}, and {rule}; the pod waits for free capacity on existing nodes",
        )
        for pod in pods
        if is_expendable(snapshot, pod)
    }
