"""Predicts what would happen to the pods of some fixed workers (nodes that Joinery did not launch) on replacement.

`joinery replace` and `joinery cost` must know beforehand whether every pod would run again, and on which nodes. To
agree with what the daemon will really do, this module labels the workers for replacement in a copy of the snapshot, and
runs the daemon's own decision on that.

``forecast_replacement`` returns the whole forecast. It has two halves, which a search over many sets of workers calls
separately: ``predict_placements`` finds a node for each pod, and ``with_drawbacks`` adds the blockers and warnings.

Messages have no capital letter or period, because reports embed them in sentences.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from typing import Final

import msgspec

from agent.core.decide import decide, prepare_cluster
from agent.core.disruption_blockers.candidates import as_candidate
from agent.core.disruption_blockers.data_blockers import find_data_blocker
from agent.core.disruption_blockers.rules.target_node_rules import blocked_by_load_balancer_reach
from agent.core.draining.eviction_order import must_stop_before_termination
from agent.core.draining.full_node_taints import nodes_tainted_during_moves
from agent.core.draining.workloads.lost_data import describe_data_left_behind
from agent.core.draining.workloads.service_endpoints import is_reached_via_own_node
from agent.core.forecast.fixed_workers.spot_and_burstable_warnings import instance_warnings
from agent.core.forecast.limits_above_node_memory import describe_limit_above_node_memory, node_memory_by_pod
from agent.core.memory_usage.effective_requests import with_used_memory
from agent.core.scheduling.displaced_pods import needs_replacement_capacity
from agent.core.scheduling.do_not_disrupt import POD_PROTECTIONS, find_protecting_annotation, is_annotated_safe_to_evict
from agent.core.scheduling.eviction_rules import find_pdbs_of, may_be_evicted
from agent.core.scheduling.full_node_avoidance import prefers_untainted
from agent.core.scheduling.pod_classification import is_active, is_reschedulable
from agent.core.state.cluster import ClusterState, nodes_by_name
from agent.core.state.local_volumes import describe_blocking_data
from agent.model import names
from agent.model.actions import Launch
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Meta, Node, NodeClaim, NodePool, Pod
from agent.model.names import ClassName
from agent.model.plan import Placement
from agent.model.reasons import Reason, SchedulingFailure

_EC2_UNREADABLE: Final = (
    "EC2 cannot be read, so Joinery does not know which instance types it could launch; to see why: `joinery check`"
)
_TYPES_UNKNOWN: Final = "the instance types of EC2NodeClass {} are not known yet; to see why: `joinery check`"
_NO_PARTICULAR_POOL: Final = ""
_UNDECIDED: Final = "no target node was chosen for it"


class UnmovablePod(msgspec.Struct, frozen=True):
    """A pod that blocks its node's replacement. It can never be evicted, or would not run again afterwards."""

    pod: Pod
    message: str
    """A message that continues after the pod's name, such as "has several PodDisruptionBudgets"."""


class ReplacementForecast(msgspec.Struct, frozen=True):
    """The forecast for the pods of the nodes that are to be replaced.

    The fields ``unmovable``, ``data_blockers``, ``pods_losing_spread``, ``memory_limit_warning``,
    ``closing_time_warning`` and ``instance_warnings`` are filled in by ``with_drawbacks``. Before that they are empty,
    which does not mean that the removal is safe. Afterwards, an empty message means that there is nothing to report.
    """

    ready_targets: dict[str, str]
    """The name of the target node for each pod that fits on a Ready node, by the pod's key."""
    awaited_targets: dict[str, str]
    """For each pod that must wait for a node: the NodeClaim's or node's name, or a text such as "a new m5.large"."""
    unschedulable: tuple[SchedulingFailure, ...]
    """The pods that need a node and would get none, or for which that is not known."""
    unmovable: tuple[UnmovablePod, ...]
    launches: tuple[Launch, ...]
    """The nodes that still have to be launched for these pods."""
    missing_information: str = ""
    """A message that says which missing information may be why pods are unschedulable."""
    data_blockers: dict[str, str] = {}
    """For each node whose data blocks its removal, a message that names the data and says what the user can do."""
    pods_losing_spread: tuple[str, ...] = ()
    """The key of one pod of each workload whose replicas are on several nodes now, and would all be on one."""
    load_balancer_blockers: dict[str, str] = {}
    """A message for each node whose pods might be rescheduled to where their load balancer does not reach them."""
    memory_limit_warning: str = ""
    """A message that names a container whose memory limit would exceed its new node's memory."""
    placements: tuple[Placement, ...] = ()
    """The plan's placement for each pod that moves."""
    closing_time_warning: str = ""
    """A message that names the pools that would get pods, but are scheduled to have no nodes at certain hours."""
    instance_warnings: tuple[str, ...] = ()
    """Warnings about pods that may land on a spot instance, or on a burstable one with a drawback."""
    replica_launches: tuple[Launch, ...] = ()
    """The nodes that Joinery would launch afterwards to separate replicas. Only `joinery cost` computes them."""

    @property
    def all_launches(self) -> tuple[Launch, ...]:
        return (*self.launches, *self.replica_launches)

    @property
    def drawbacks(self) -> tuple[str, ...]:
        """The warnings about the pods' new nodes. The blockers that ``with_drawbacks`` also adds are not among them."""
        messages = (*self.instance_warnings, self.closing_time_warning, self.memory_limit_warning)
        return tuple(message for message in messages if message)


def forecast_replacement(snapshot: Snapshot, node_names: Collection[str]) -> ReplacementForecast:
    """Return the whole forecast for replacing these nodes. Raises ``PlanInvalid`` as ``decide`` does."""
    forecast = predict_placements(ClusterState.of(snapshot), node_names)
    return with_drawbacks(snapshot, node_names, forecast)


def with_replace_labels(snapshot: Snapshot, node_names: Collection[str]) -> Snapshot:
    """Return the snapshot with these nodes labeled for replacement, with provisioning on and disruption off."""
    nodes = tuple(_with_replace_label(node) if node.name in node_names else node for node in snapshot.nodes)
    return msgspec.structs.replace(snapshot, nodes=nodes, provision=True, disrupt=False)


def _with_replace_label(node: Node) -> Node:
    meta = msgspec.structs.replace(node.meta, labels=node.meta.labels | {names.REPLACE_LABEL: ""})
    return msgspec.structs.replace(node, meta=meta)


def _moving_pods(cluster: ClusterState, node_names: Collection[str]) -> list[Pod]:
    return [pod for pod in cluster.bound_pods if pod.node_name in node_names and is_reschedulable(pod)]


def predict_placements(cluster: ClusterState, node_names: Collection[str]) -> ReplacementForecast:
    """Return the part of the forecast that says where the pods of these nodes would run, and which would not."""
    snapshot = cluster.snapshot
    # Marking the nodes as busy makes ``decide`` skip their drain steps, which are not needed here.
    # Only the replace labels and ``busy`` may differ from the shared state. ``decide`` would miss any other change.
    hypothetical = msgspec.structs.replace(
        with_replace_labels(snapshot, node_names), busy=(*snapshot.busy, *node_names)
    )
    plan = decide(hypothetical, prepared_cluster=cluster.once(_shared_decision_state))
    moving_pods = {pod.key: pod for pod in _moving_pods(cluster, node_names)}
    placements = tuple(placement for placement in plan.placements if placement.pod in moving_pods)
    ready_targets, awaited_targets = _describe_targets(snapshot, placements, plan.launches)

    missing_information = _missing_information(cluster)
    unplaced_pods = (pod for key, pod in moving_pods.items() if key not in ready_targets and key not in awaited_targets)
    failures = {failure.pod: failure for failure in plan.scheduling_failures if failure.pod in moving_pods}
    # A pod that needs a node and has none must be reported even if the plan has no failure for it. If information is
    # missing, that replaces the plan's own reason, which may be wrong.
    for pod in unplaced_pods:
        has_reliable_reason = pod.key in failures and not missing_information
        if not has_reliable_reason and needs_replacement_capacity(cluster, pod):
            reason = Reason("FailedScheduling", missing_information or _UNDECIDED)
            failures[pod.key] = SchedulingFailure(pod.key, ((_NO_PARTICULAR_POOL, reason),))

    # The plan may also launch nodes for pods that are Pending anyway.
    needed_launch_ids = {placement.launch for placement in placements}
    return ReplacementForecast(
        ready_targets=ready_targets,
        awaited_targets=awaited_targets,
        unschedulable=tuple(failures.values()),
        unmovable=(),
        launches=tuple(launch for launch in plan.launches if launch.id in needed_launch_ids),
        missing_information=missing_information if failures else "",
        placements=placements,
        load_balancer_blockers=_load_balancer_blockers(cluster, node_names),
    )


def _describe_targets(
    snapshot: Snapshot, placements: Iterable[Placement], launches: Iterable[Launch]
) -> tuple[dict[str, str], dict[str, str]]:
    """Return the ``ready_targets`` and the ``awaited_targets`` of a ``ReplacementForecast``."""
    ready_nodes = {node.name for node in snapshot.nodes if node.ready == "True"}
    launch_by_id = {launch.id: launch for launch in launches}
    ready_targets: dict[str, str] = {}
    awaited_targets: dict[str, str] = {}
    for placement in placements:
        if placement.node is not None and placement.node in ready_nodes:
            ready_targets[placement.pod] = placement.node
        elif placement.launch is not None:
            awaited_targets[placement.pod] = f"a new {launch_by_id[placement.launch].instance_type}"
        else:
            awaited_targets[placement.pod] = placement.claim or placement.node or ""
    return ready_targets, awaited_targets


def _shared_decision_state(cluster: ClusterState) -> ClusterState:
    """Return the part of a decision that is the same whichever nodes are replaced, so that it is computed only once."""
    return prepare_cluster(with_replace_labels(cluster.snapshot, ()))


def _missing_information(cluster: ClusterState) -> str:
    """Return a message that says why it is not known which nodes could be launched, or "" if that is known."""
    snapshot = cluster.snapshot
    if snapshot.instances is None:
        return _EC2_UNREADABLE
    for pool in snapshot.pools:
        node_class = cluster.node_classes_by_name.get(pool.node_class)
        if node_class is not None and (node_class.resolving or node_class.name not in snapshot.instance_types):
            return _TYPES_UNKNOWN.format(node_class.name)
    return ""


def _load_balancer_blockers(cluster: ClusterState, node_names: Collection[str]) -> dict[str, str]:
    """Return a message for each of these nodes whose pods a load balancer might not reach after they have moved.

    Nodes that are already labeled for replacement are not checked.
    """
    snapshot = cluster.snapshot
    if not any(is_reached_via_own_node(cluster, pod) for pod in cluster.bound_pods if pod.node_name in node_names):
        return {}
    # Cordon all of these nodes, so that none counts as a target for the pods of another.
    nodes = tuple(
        msgspec.structs.replace(node, unschedulable=True) if node.name in node_names else node
        for node in snapshot.nodes
    )
    cordoned_cluster = ClusterState.of(msgspec.structs.replace(snapshot, nodes=nodes))
    # The daemon's rule needs a NodeClaim and a NodePool, and a fixed node has neither.
    empty_claim = NodeClaim(Meta(""), ClassName(""))
    empty_pool = NodePool(Meta(""), ClassName(""))

    messages: dict[str, str] = {}
    for node in nodes:
        if node.name in node_names and names.REPLACE_LABEL not in node.meta.labels:
            candidate = as_candidate(cordoned_cluster, empty_claim, node, empty_pool)
            blocker = blocked_by_load_balancer_reach(cordoned_cluster, candidate)
            if blocker is not None:
                messages[node.name] = blocker.message
    return messages


def with_drawbacks(
    snapshot: Snapshot, node_names: Collection[str], forecast: ReplacementForecast
) -> ReplacementForecast:
    """Complete the result of ``predict_placements`` with what blocks the removal, and what the pods would lose."""
    snapshot = with_replace_labels(snapshot, node_names)
    cluster = ClusterState.of(snapshot)
    pods = _moving_pods(cluster, node_names)
    placements = forecast.placements
    launches = forecast.launches
    data_messages = {str(node.name): _data_blocker(cluster, node) for node in snapshot.nodes if node.name in node_names}
    return msgspec.structs.replace(
        forecast,
        unmovable=unmovable_pods(cluster, pods),
        data_blockers={name: message for name, message in sorted(data_messages.items()) if message},
        pods_losing_spread=_workloads_losing_spread(cluster, placements),
        memory_limit_warning=describe_limit_above_node_memory(pods, node_memory_by_pod(snapshot, placements, launches)),
        closing_time_warning=_closing_time_warning(snapshot, placements, launches),
        instance_warnings=tuple(instance_warnings(cluster, node_names, pods, launches)),
    )


def _data_blocker(cluster: ClusterState, node: Node) -> str:
    """Return a message about the data that blocks a removal which the user has asked for, or "" if there is none."""
    blocker = find_data_blocker(cluster, node)
    if blocker is None:
        return describe_data_left_behind(cluster, node)
    # Unlike the blocker's message, this one can say how to delete the data.
    volume_message = describe_blocking_data(cluster.local_volumes.get(node.name, ()), removal_requested=True)
    return volume_message or blocker.message


def _closing_time_warning(snapshot: Snapshot, placements: Sequence[Placement], launches: Iterable[Launch]) -> str:
    """Return a message if these placements lead into pools that have no nodes at certain hours, else ""."""
    target_node_names = {placement.node for placement in placements}
    claim_names = {placement.claim for placement in placements}
    launch_ids = {placement.launch for placement in placements}
    target_pools = {node.meta.labels.get(names.NODEPOOL) for node in snapshot.nodes if node.name in target_node_names}
    target_pools |= {claim.pool for claim in snapshot.claims if claim.name in claim_names}
    target_pools |= {launch.draft.pool for launch in launches if launch.id in launch_ids}

    closing_pools = ", ".join(sorted(pool.name for pool in snapshot.pools if pool.closed and pool.name in target_pools))
    if not closing_pools:
        return ""
    return (
        f"pods run in NodePool {closing_pools}, and may be down during that NodePool's scheduled shutdown "
        f"({names.CLOSED_WINDOWS})"
    )


def _workloads_losing_spread(cluster: ClusterState, placements: Sequence[Placement]) -> tuple[str, ...]:
    """Return the key of one pod of each workload whose replicas could move from several nodes onto a single one.

    Unlike ``memory_and_spread_check``, this ignores zones, and does not look for a better placement than the plan's.
    """
    # The daemon gives nodes whose memory is full a PreferNoSchedule taint. A replica that is planned for such a node
    # may then join the other replicas instead, so its planned node is not counted.
    tainted_nodes = nodes_tainted_during_moves(ClusterState.of(with_used_memory(cluster.snapshot)), placements)
    nodes = cluster.once(nodes_by_name)
    target_by_pod = {
        placement.pod: placement.node or placement.claim or f"launch {placement.launch}" for placement in placements
    }

    def is_repelled_by_taint(pod: Pod, workload_targets: Collection[str | None]) -> bool:
        """Return whether kube-scheduler would prefer another of the workload's nodes to the pod's tainted target."""
        if target_by_pod.get(pod.key) not in tainted_nodes:
            return False
        tainted_node = nodes[target_by_pod[pod.key]]
        untainted_names = (name for name in workload_targets if name not in tainted_nodes)
        # A node that does not exist yet is represented by one without labels.
        untainted_nodes = (nodes.get(name or "", Node(Meta(""))) for name in untainted_names)
        return any(prefers_untainted(pod, tainted_node, node) for node in untainted_nodes)

    replicas_by_owner: dict[str, list[Pod]] = defaultdict(list)
    for pod in cluster.bound_pods:
        if pod.owner_uid and pod.owner_kind in {"ReplicaSet", "StatefulSet"} and is_active(pod):
            replicas_by_owner[pod.owner_uid].append(pod)

    pod_keys: list[str] = []
    for replicas in replicas_by_owner.values():
        current_nodes = {pod.node_name for pod in replicas}
        planned_nodes = {target_by_pod.get(pod.key, pod.node_name) for pod in replicas}
        unrepelled_pods = [pod for pod in replicas if not is_repelled_by_taint(pod, planned_nodes)]
        likely_nodes = {target_by_pod.get(pod.key, pod.node_name) for pod in unrepelled_pods}
        if len(current_nodes) > 1 and len(likely_nodes) == 1:
            pod_keys.append(min(pod.key for pod in replicas))
    return tuple(sorted(pod_keys))


def unmovable_pods(cluster: ClusterState, pods: Iterable[Pod]) -> tuple[UnmovablePod, ...]:
    """Return those of the pods that would block the replacement of their node."""
    unmovable: list[UnmovablePod] = []
    for pod in filter(is_reschedulable, pods):
        if message := _why_unmovable(cluster, pod):
            unmovable.append(UnmovablePod(pod, message))
    return tuple(unmovable)


def _why_unmovable(cluster: ClusterState, pod: Pod) -> str:
    """Return why the pod can never be evicted or would not run again afterwards, or "" if it can move."""
    if not is_active(pod) or not must_stop_before_termination(pod, cluster.snapshot.now):
        return ""
    if pod.never_pulled_image and pod.owner_kind:
        return (
            f"has imagePullPolicy: Never, so another node may lack its image {pod.never_pulled_image}; push the image "
            "to a registry, and set imagePullPolicy: IfNotPresent"
        )
    if not may_be_evicted(cluster, pod):
        return _why_not_evictable(cluster, pod)
    # The drain waits for a pod that runs to completion, so only a long-running one would be lost.
    would_be_lost = not pod.owner_kind and not is_annotated_safe_to_evict(pod.meta) and pod.restart_policy == "Always"
    if would_be_lost:
        return (
            "has no controller that would recreate it; if losing the pod is acceptable, annotate it "
            f'{names.SAFE_TO_EVICT}: "true"'
        )
    return ""


def _why_not_evictable(cluster: ClusterState, pod: Pod) -> str:
    """Return a message that names the annotation or the PodDisruptionBudgets that forbid the pod's eviction."""
    if (annotation := find_protecting_annotation(pod.meta, POD_PROTECTIONS)) is not None:
        return f"is annotated {annotation}"
    pdb_names = sorted(pdb.meta.name for pdb in find_pdbs_of(cluster, pod))
    if len(pdb_names) == 1:
        return f"has a PodDisruptionBudget that never allows an eviction ({pdb_names[0]})"
    if pdb_names:
        # The Eviction API rejects a pod that several PDBs select, whatever they allow.
        return f"has several PodDisruptionBudgets ({', '.join(pdb_names)})"
    return f"is annotated {names.DO_NOT_DISRUPT}"
