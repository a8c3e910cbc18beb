"""The rules that block a node's disruption because a workload would go down, or the drain could not finish.

Each ``blocked_by_…`` function returns a blocker, or None if it does not block the node. ``blocking_rules.RULES`` says
to which reasons for disruption it applies.

In a *hand-over*, Joinery starts a pod's replacement before it evicts the pod. PDB stands for PodDisruptionBudget.
"""

from agent.core.disruption_blockers.blocker import ALSO_BLOCKED_BY, BlockerKind, DisruptionBlocker
from agent.core.disruption_blockers.candidates import Candidate, pods_needing_new_node
from agent.core.disruption_blockers.override_deadlines import time_to_drain
from agent.core.disruption_blockers.unused_local_volumes import describe_reserved_capacity, pvcs_at_risk
from agent.core.draining import single_replica_blockers
from agent.core.draining.eviction_order import tolerates_drain_taint
from agent.core.draining.hand_overs import released_pods, separation_waits
from agent.core.draining.workloads.awaited_replacements import find_unready_replacement
from agent.core.draining.workloads.downtime_causes import DowntimeCause
from agent.core.draining.workloads.replica_roles import is_serving_replica
from agent.core.draining.workloads.service_endpoints import is_reached_via_own_node, nodes_out_of_reach
from agent.core.draining.workloads.tied_pods import why_tied_together
from agent.core.draining.workloads.workload_replicas import replicas_of
from agent.core.lifecycle.volume_drivers import why_volumes_block_drain
from agent.core.scheduling.eviction_rules import find_pdbs_of, find_violated_pdb, pods_counted_by_pdbs
from agent.core.scheduling.node_fit import pod_fits_node
from agent.core.scheduling.pod_classification import is_reschedulable
from agent.core.state.cluster import ClusterState
from agent.core.state.disruption_times import maintenance_at
from agent.model.kubernetes import Pod


def blocked_by_only_replica(cluster: ClusterState, candidate: Candidate) -> DisruptionBlocker | None:
    """Block a node with a pod whose eviction would take its Service down."""
    blocking_pods: list[Pod] = []
    first_cause: DowntimeCause | None = None
    for pod in candidate.pods:
        cause = single_replica_blockers.why_not_consolidated(cluster, pod, candidate.pool)
        if cause is not None:
            blocking_pods.append(pod)
            first_cause = first_cause or cause
    if not blocking_pods:
        return None

    # Advice about these pods would not help if the node were still blocked afterward.
    other_blocker = blocked_by_tied_replicas(cluster, candidate) or blocked_by_returning_pods(cluster, candidate)
    if other_blocker is not None:
        advice = f"{ALSO_BLOCKED_BY}: {other_blocker.message}"
    else:
        advice = single_replica_blockers.how_to_free_node(cluster, blocking_pods)
    pod = blocking_pods[0]
    price = f"; the node costs ${candidate.price / 1e9:.4f}/h" if candidate.price else ""
    message = f"{single_replica_blockers.describe_only_replica(cluster, pod)}{price}; {advice}"
    return DisruptionBlocker(f"Pod {pod.key}", message, BlockerKind.ONLY_REPLICA, cause=first_cause)


def blocked_by_replica_shortage(cluster: ClusterState, candidate: Candidate) -> DisruptionBlocker | None:
    """Block a node with a pod that its workload cannot spare now, so that the drain could not finish."""
    for pod in candidate.pods:
        shortage = replicas_of(cluster, pod.owner_uid).shortage_message
        if shortage and is_serving_replica(cluster, pod):
            return DisruptionBlocker(
                f"Pod {pod.key}", f"pod {pod.key} cannot be evicted now: {shortage}", BlockerKind.REPLICAS
            )
    return None


def blocked_by_unready_replacement(cluster: ClusterState, candidate: Candidate) -> DisruptionBlocker | None:
    """Block a node with a single replica while the replacement of any evicted pod is not Ready.

    New nodes may be broken, and a single replica would find that out only by going down.
    """
    unready_pod = cluster.once(find_unready_replacement)
    if unready_pod is None:
        return None
    for pod in candidate.pods:
        if is_serving_replica(cluster, pod) and replicas_of(cluster, pod.owner_uid).size == 1:
            message = (
                f"pod {pod.key} has no second replica, so it is not moved while new nodes might be broken: the "
                f"replacement pod {unready_pod.key}, from an earlier move, is not ready"
            )
            return DisruptionBlocker(f"Pod {pod.key}", message, BlockerKind.REPLICAS)
    return None


def blocked_by_separation(cluster: ClusterState, candidate: Candidate) -> DisruptionBlocker | None:
    """Block the old and the new node of a replica that is being handed over because all replicas shared one node."""
    # The old pod of a hand-over is *released*: it has been taken out of its ReplicaSet, and still runs.
    if not cluster.once(released_pods.find_released_pods):
        return None
    for pod in candidate.pods:
        old_pod = pod if pod.released_from else released_pods.released_predecessor(cluster, pod)
        if old_pod is None:
            continue
        if wait := separation_waits.separation_wait(cluster, old_pod):
            message = (
                f"pod {old_pod.key} is being handed over (it serves until a new pod is ready on another node), because "
                "all replicas of its Deployment ran on one node"
            )
            return DisruptionBlocker(f"Pod {pod.key}", message, BlockerKind.REPLICAS, wait.until)
    return None


def blocked_by_tied_replicas(cluster: ClusterState, candidate: Candidate) -> DisruptionBlocker | None:
    """Block a node with Ready pods that could only be evicted all at once, and might not fit together elsewhere."""
    for pod in candidate.pods:
        if explanation := _why_tied_to_other_pods(cluster, pod):
            return DisruptionBlocker(
                f"Pod {pod.key}", f"pod {pod.key} {explanation}", BlockerKind.TIED_REPLICAS, cause=DowntimeCause.TIED
            )
    return None


def _why_tied_to_other_pods(cluster: ClusterState, pod: Pod) -> str:
    """Return why a replica can only be evicted together with others, or "". The text follows the pod's name."""
    explanation = why_tied_together(cluster, pod)
    # Replicas that may return to the draining node are tied too. With a PDB, ``blocked_by_returning_pods`` decides.
    if not explanation and tolerates_drain_taint(pod) and not find_pdbs_of(cluster, pod):
        replicas = replicas_of(cluster, pod.owner_uid)
        are_all_on_this_node = replicas.count_by_node.keys() <= {pod.node_name}
        if replicas.size > 1 and are_all_on_this_node:
            explanation = (
                "and all other replicas run on this node and tolerate a drain's taints, so their replacement pods "
                "could be scheduled back onto it and then all stop together"
            )
    return explanation if explanation and is_serving_replica(cluster, pod) else ""


def blocked_by_returning_pods(cluster: ClusterState, *candidates: Candidate) -> DisruptionBlocker | None:
    """Block nodes that are drained together if replacement pods could come back to them, and stall a drain forever.

    A pod that tolerates the drain's taint may be rescheduled onto the draining node. Such pods are stopped together
    with the instance, which is possible only if their PDB allows losing them all at once. Their replicas on other
    draining nodes count too, because all the replacement pods may end up on one node.
    """
    tolerating_pods: list[Pod] = []
    for candidate in candidates:
        tolerating_pods += [pod for pod in candidate.pods if tolerates_drain_taint(pod)]
    if not tolerating_pods or not cluster.pdbs_by_namespace:
        return None
    # With ``Candidate.only_pod``, the first loop saw just that pod, so add the others. A pod listed twice counts once.
    for candidate in candidates:
        pods_on_node = pods_needing_new_node(cluster, cluster.pods_by_node.get(candidate.node.name, ()))
        tolerating_pods += [pod for pod in pods_on_node if tolerates_drain_taint(pod)]

    violation = find_violated_pdb(cluster, tolerating_pods, cluster.once(_tolerating_pods_on_draining_nodes))
    if violation is None:
        return None
    _pdb, protected_pods = violation
    pod = protected_pods[0]
    message = (
        f"pod {pod.key} and its replicas would be rescheduled on a draining node, because they tolerate the drain's "
        "taint; limit their tolerations to the taints that they need"
    )
    return DisruptionBlocker(f"Pod {pod.key}", message, BlockerKind.TIED_REPLICAS, cause=DowntimeCause.TIED)


def _tolerating_pods_on_draining_nodes(cluster: ClusterState) -> dict[str, list[Pod]]:
    """Return, by PDB key, the pods on nodes that are being removed whose replacements may come back to those nodes."""
    tolerating_pods = []
    for _disruption, node in cluster.disruptions():
        for pod in cluster.pods_by_node.get(node.name, ()):
            if tolerates_drain_taint(pod) and is_reschedulable(pod):
                tolerating_pods.append(pod)
    return pods_counted_by_pdbs(cluster, tolerating_pods)


def blocked_by_unused_volume(cluster: ClusterState, candidate: Candidate) -> DisruptionBlocker | None:
    """Block a node whose pods could take the capacity that a stopped workload needs beside its local volume."""
    message = describe_reserved_capacity(cluster, candidate.pods, pvcs_at_risk(cluster, candidate.pods))
    if not message:
        return None
    return DisruptionBlocker(f"Node {candidate.node.name}", message, BlockerKind.NO_TARGET_NODE)


def blocked_by_volume_driver(cluster: ClusterState, candidate: Candidate) -> DisruptionBlocker | None:
    """Block a node with a pod whose volume could not be attached to another node.

    terminationGracePeriod does not override this, because the pod would then be down needlessly.
    """
    now = cluster.snapshot.now
    maintenance = maintenance_at(candidate.claim)
    if maintenance is not None and now < maintenance <= now + time_to_drain(candidate):
        return None  # EC2's maintenance is about to take the node's other pods down too
    for pod in candidate.pods:
        if message := why_volumes_block_drain(cluster, pod):
            return DisruptionBlocker(f"Pod {pod.key}", message, BlockerKind.NO_TARGET_NODE)
    return None


def blocked_by_load_balancer_reach(cluster: ClusterState, candidate: Candidate) -> DisruptionBlocker | None:
    """Block a node with a pod whose load balancer might reach no replica after the eviction.

    This concerns pods that are reached only through their own node. The risk exists if the replacement pod could land
    on a node that the load balancer does not use, or if all other replicas already run on such nodes.
    """
    for pod in candidate.pods:
        if not (pod.ready and is_reached_via_own_node(cluster, pod)):
            continue
        replicas = replicas_of(cluster, pod.owner_uid)
        unreached_nodes = nodes_out_of_reach(cluster, pod, candidate.node)
        unreached_replica_count = sum(replicas.count_by_node[node.name] for node, _explanation in unreached_nodes)
        is_only_reached_replica = unreached_replica_count == len(replicas.pods) - 1

        for node, explanation in unreached_nodes:
            has_replica = node.name in replicas.count_by_node
            is_schedulable = node.ready == "True" and not node.unschedulable
            is_kept_off_by_replica = has_replica and keeps_replicas_apart(pod)
            may_get_replacement = is_schedulable and not is_kept_off_by_replica and pod_fits_node(cluster, pod, node)
            if may_get_replacement or (has_replica and is_only_reached_replica):
                message = (
                    f"replicas of pod {pod.key} can run on node {node.name}, where they get no requests, because that "
                    f"node {explanation}; make that node reachable for requests, or keep the replicas off that node "
                    "with a node affinity"
                )
                return DisruptionBlocker(f"Pod {pod.key}", message, BlockerKind.NO_TARGET_NODE)
    return None


def keeps_replicas_apart(pod: Pod) -> bool:
    """Return whether a host port or a required anti-affinity may keep the pod's replicas on separate nodes."""
    # Only a preferred term has a weight.
    return bool(pod.host_ports) or any(not term.weight for term in pod.anti_affinity)
