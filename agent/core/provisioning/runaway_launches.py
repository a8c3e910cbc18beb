"""Stops launching nodes for pods that earlier launches did not help.

Suppose that an agent taints every new node, and the NodePool does not declare that taint. The pod stays Pending, and
another node is launched for it in each cycle. Karpenter calls this a runaway scale-up. Here, at most two nodes are
launched for such a pod.

``find_blocked_pods`` judges by the nodes that exist now, and adds two similar rules from ``lifecycle.launch_backoff``
and ``failing_workloads``.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable
from typing import Final

from agent.core.lifecycle.launch_backoff.delayed_pods import pods_in_backoff
from agent.core.provisioning.failing_workloads import find_pods_of_failing_workloads
from agent.core.provisioning.undeclared_taints.detection import RepelledPod, find_tainted_nodes
from agent.core.scheduling.pod_classification import pods_launched_for
from agent.core.scheduling.taints import (
    format_taint,
)
from agent.core.state.cluster import ClusterState
from agent.model.kubernetes import Pod
from agent.model.names import PodKey
from agent.model.reasons import Reason

_MAX_TAINTED_NODES: Final = 2
"""Launches for a pod stop when taints keep it off this many of its new nodes. One such node may be an accident."""
_MAX_LISTED_NODES: Final = 2


def find_blocked_pods(
    cluster: ClusterState, pods: Iterable[Pod], retried: Collection[PodKey] = ()
) -> dict[PodKey, Reason]:
    """Return the pods for which no more nodes are launched, each with the reason.

    A pod is blocked while its launches are backing off, if its workload fails on two nodes that were launched for it,
    or if taints keep it off two such nodes. The ``retried`` pods are to be tried on one new node, so they are not
    blocked just because kube-scheduler has rejected them on the existing ones.
    """
    pods = tuple(pods)
    # If several rules block a pod, the last one gives the reason.
    reason_by_pod = pods_in_backoff(cluster, pods, retried) | find_pods_of_failing_workloads(cluster, pods)
    for pod_key, attempts in _attempts_by_pod(cluster, pods).items():
        if len(attempts) >= _MAX_TAINTED_NODES:
            reason_by_pod[pod_key] = _runaway_reason(attempts)
    return reason_by_pod


def _attempts_by_pod(cluster: ClusterState, pods: Iterable[Pod]) -> dict[PodKey, list[RepelledPod]]:
    """Return for each pod the nodes that were launched for it, and that an undeclared taint keeps it off."""
    tainted_nodes = find_tainted_nodes(cluster)
    pod_by_key = {pod.key: pod for pod in pods} if tainted_nodes else {}
    attempts: dict[PodKey, list[RepelledPod]] = defaultdict(list)
    for tainted in tainted_nodes:
        # `joinery resume` allows new attempts, so the nodes from before it do not count.
        if not cluster.snapshot.configmap.is_resumed_since(tainted.node.meta.created_at):
            for repelled in tainted.repelled_among(pods_launched_for(tainted.claim), pod_by_key):
                attempts[repelled.pod].append(repelled)
    return attempts


def _runaway_reason(attempts: list[RepelledPod]) -> Reason:
    """Return why a pod gets no more nodes. ``attempts`` has one entry for each node that a taint keeps it off."""
    descriptions = sorted(f"{attempt.node.name} has {format_taint(attempt.taint)}" for attempt in attempts)
    examples = ", ".join(descriptions[:_MAX_LISTED_NODES])
    message = (
        f"{len(attempts)} nodes were launched for the pod, but it does not tolerate their taints ({examples}), so no "
        "more are launched. Find out what sets the taint. If the taint is temporary, add it to the NodePool's "
        "startupTaints; otherwise tolerate or remove it. To try new nodes anyway: `joinery resume`"
    )
    return Reason("FailedScheduling", message)
