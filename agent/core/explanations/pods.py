"""Explains why a pod gets a node or not, for `joinery explain`.

An explanation must not contradict what Joinery does, so it is taken from the plan for the whole cluster.
``launch_options`` adds what each NodePool could do for the pod.
"""

from typing import Literal

import msgspec

from agent.core.disruption.separation.reporting import separated_pods
from agent.core.draining.hand_overs.released_pods import is_released, is_separating
from agent.core.explanations.launch_options import PoolLaunchOption, launch_options
from agent.core.lifecycle.failed_launches import launch_error_message
from agent.core.lifecycle.scheduler_disagreements.unbound_pods import scheduler_objections
from agent.core.memory_usage.effective_requests import describe_effective_request, with_used_memory
from agent.core.scheduling.pod_classification import find_preemptors, is_pending
from agent.core.state.cluster import ClusterState
from agent.model.actions import Launch
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Pod
from agent.model.names import PodKey
from agent.model.plan import Placement, Plan
from agent.model.reasons import SchedulingFailure

State = Literal["Running", "Finished", "Placed", "Refused", "Waiting", "NotPending"]
"""The state of a pod, as `joinery explain` prints it.

* Running: it is on a node, and the plan does not reschedule it.
* Finished: it has succeeded or failed.
* Placed: the plan has an existing or a new node for it.
* Refused: the plan has found that it can get no node.
* Waiting: it needs a node, but the plan has not decided on it, as while pending pods are being batched.
* NotPending: it has no node, but it is not a pod for which Joinery launches one.
"""


class PodExplanation(msgspec.Struct, frozen=True):
    """The explanation for one pod."""

    pod: PodKey
    state: State
    message: str
    """A phrase about the pod, such as "is on node a". Empty if ``placement`` or ``failure`` says everything."""
    placement: Placement | None = None
    launch: Launch | None = None
    """The launch of the pod's new node, if this plan has one."""
    failure: SchedulingFailure | None = None
    """Why the pod is unschedulable, if it is."""
    pools: tuple[PoolLaunchOption, ...] = ()
    """In the order in which pools are tried. Empty for DaemonSet pods and static pods."""
    launch_error: str = ""
    """EC2's last error message, if the pod waits for a NodeClaim that EC2 has failed to launch."""
    used_memory: str = ""
    """A phrase about the memory that Joinery plans for the pod, if that is more than it requests."""


def explain_pod(snapshot: Snapshot, plan: Plan, key: PodKey) -> PodExplanation | None:
    """Explain why the pod has or gets a node, or does not. Return None if there is no such pod.

    ``plan`` must have been made from ``snapshot``.
    """
    # Like the decision, count each pod for the memory that it really uses.
    snapshot = with_used_memory(snapshot)
    pod = next((pod for pod in snapshot.pods if pod.key == key), None)
    if pod is None:
        return None
    cluster = ClusterState.of(snapshot)
    placement = next((placement for placement in plan.placements if placement.pod == key), None)
    failure = next((failure for failure in plan.scheduling_failures if failure.pod == key), None)
    state, message = _state_and_message(cluster, pod, placement, failure)

    launch = None
    if placement is not None and placement.launch is not None:
        launch = next((launch for launch in plan.launches if launch.id == placement.launch), None)
    pool_options: tuple[PoolLaunchOption, ...] = ()
    if not pod.is_daemonset_pod and not pod.is_mirror:
        pool_options = tuple(launch_options(cluster, plan, pod, snapshot.pools))

    return PodExplanation(
        pod=key,
        state=state,
        message=message + _separation_clause(cluster, pod),
        placement=placement,
        launch=launch,
        failure=failure,
        pools=pool_options,
        launch_error=launch_error_message(cluster, placement.claim) if placement is not None else "",
        used_memory=describe_effective_request(pod),
    )


def _state_and_message(
    cluster: ClusterState, pod: Pod, placement: Placement | None, failure: SchedulingFailure | None
) -> tuple[State, str]:
    """Return the pod's state and a phrase that explains it, which is "" if ``placement`` or ``failure`` does that."""
    if pod.is_finished:
        return "Finished", f"has ended ({pod.phase}) and needs no node"
    if placement is not None:
        return "Placed", _placed_message(cluster, pod, placement)
    if failure is not None:
        return "Refused", ""
    if pod.node_name is not None:
        return "Running", f"is on node {pod.node_name}"

    if pod.is_daemonset_pod or pod.is_mirror:
        return "NotPending", f"belongs to a {pod.owner_kind}, and Joinery launches no nodes for such pods"
    if pod.meta.deleted_at is not None:
        return "NotPending", "is being deleted, so no node is launched for it"
    if not is_pending(pod):
        cause = "the scheduler has not marked the pod as unschedulable (PodScheduled is not Unschedulable)"
        return "NotPending", f"{cause}: the pod is still being scheduled, or has a scheduling gate"
    if find_preemptors(cluster.snapshot, (pod,)):
        return "NotPending", f"the scheduler is preempting other pods for it on node {pod.nominated_node}"
    return "Waiting", "no node has capacity for the pod, and Joinery plans no launch for it at the moment"


def _placed_message(cluster: ClusterState, pod: Pod, placement: Placement) -> str:
    """Return the phrase for a pod that the plan has a node for, or "" if the placement says everything."""
    if separated_pods(cluster, (placement,)):
        return f"is moving from node {pod.node_name}, because all replicas of its Deployment run there"
    if objection := scheduler_objections(cluster, (placement,)).get(pod.key):
        return f'is not bound yet, and the scheduler last reported "{objection}"'
    if pod.node_name:
        return f"is leaving node {pod.node_name}, which is being removed"
    return ""


def _separation_clause(cluster: ClusterState, pod: Pod) -> str:
    """Return the clause that follows "is on node a" or "is leaving node a…" for a released pod, and "" for any other.

    Joinery separates the replicas of a Deployment if they all run on one node. It *releases* one pod from its
    ReplicaSet, and that pod keeps serving until its replacement is ready on another node.
    """
    if not (is_released(pod) and is_separating(cluster, pod)):
        return ""
    return (
        " until its replacement pod is ready on another node, because all replicas of its Deployment ran on this node"
    )
