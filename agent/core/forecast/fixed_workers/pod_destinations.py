"""Predicts what would happen to the pods of some fixed workers (nodes that Joinery did not launch) on replacement.

`joinery replace` and `joinery cost` must know beforehand whether every pod would run again, and on which nodes. To
agree with what the daemon will really do, this module labels the workers for replacement in a copy of the snapshot, and
runs the daemon's own decision on that.

Messages have no capital letter or period, because reports embed them in sentences.
"""

from collections.abc import Collection, Iterable
from typing import Final

import msgspec

from agent.core.decide import decide, prepare_cluster
from agent.core.scheduling.displaced_pods import needs_replacement_capacity
from agent.core.scheduling.pod_classification import is_reschedulable
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.actions import Launch
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Node, Pod
from agent.model.plan import Placement, Plan
from agent.model.reasons import Reason, SchedulingFailure

_EC2_UNREADABLE: Final = (
    "EC2 cannot be read, so Joinery does not know which instance types it could launch; to see why: `joinery check`"
)
_TYPES_UNKNOWN: Final = "the instance types of EC2NodeClass {} are not known yet; to see why: `joinery check`"
_NO_PARTICULAR_POOL: Final = ""
_UNDECIDED: Final = "no target node was chosen for it"


class PodDestinations(msgspec.Struct, frozen=True):
    """Where the pods of the replaced nodes would run, and which would not."""

    placements: tuple[Placement, ...]
    """The plan's placement for each pod that moves."""
    launches: tuple[Launch, ...]
    """The nodes that still have to be launched for these pods."""
    ready_targets: dict[str, str]
    """The name of the target node for each pod that fits on a Ready node, by the pod's key."""
    awaited_targets: dict[str, str]
    """For each pod that must wait for a node: the NodeClaim's or node's name, or a text such as "a new m5.large"."""
    unschedulable: tuple[SchedulingFailure, ...]
    """The pods that need a node and would get none, or for which that is not known."""
    missing_information: str
    """A message that says which missing information may be why pods are unschedulable, or ""."""


def predict_destinations(cluster: ClusterState, node_names: Collection[str]) -> PodDestinations:
    """Return where the pods of these nodes would run. Raises ``PlanInvalid`` as ``decide`` does."""
    plan = _plan_replacement(cluster, node_names)
    moving_pods = {pod.key: pod for pod in moving_pods_of(cluster, node_names)}
    placements = tuple(placement for placement in plan.placements if placement.pod in moving_pods)
    ready_targets, awaited_targets = _describe_targets(cluster.snapshot, placements, plan.launches)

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
    return PodDestinations(
        placements=placements,
        launches=tuple(launch for launch in plan.launches if launch.id in needed_launch_ids),
        ready_targets=ready_targets,
        awaited_targets=awaited_targets,
        unschedulable=tuple(failures.values()),
        missing_information=missing_information if failures else "",
    )


def _plan_replacement(cluster: ClusterState, node_names: Collection[str]) -> Plan:
    """Return the daemon's plan if these nodes were labeled for replacement."""
    prepared = cluster.once(_prepare_for_any_replacement)
    # Marking the nodes as busy makes ``decide`` skip their drain steps, which are not needed here.
    busy = (*cluster.snapshot.busy, *node_names)
    labeled = msgspec.structs.replace(with_replace_labels(cluster.snapshot, node_names), busy=busy)
    return decide(labeled, prepared_cluster=prepared)


def _prepare_for_any_replacement(cluster: ClusterState) -> ClusterState:
    """Return the part of a decision that depends neither on the replace labels nor on ``busy``."""
    return prepare_cluster(with_replace_labels(cluster.snapshot, ()))


def with_replace_labels(snapshot: Snapshot, node_names: Collection[str]) -> Snapshot:
    """Return the snapshot with these nodes labeled for replacement, with provisioning on and disruption off."""
    nodes = tuple(_with_replace_label(node) if node.name in node_names else node for node in snapshot.nodes)
    return msgspec.structs.replace(snapshot, nodes=nodes, provision=True, disrupt=False)


def _with_replace_label(node: Node) -> Node:
    meta = msgspec.structs.replace(node.meta, labels=node.meta.labels | {names.REPLACE_LABEL: ""})
    return msgspec.structs.replace(node, meta=meta)


def moving_pods_of(cluster: ClusterState, node_names: Collection[str]) -> list[Pod]:
    return [pod for pod in cluster.bound_pods if pod.node_name in node_names and is_reschedulable(pod)]


def _describe_targets(
    snapshot: Snapshot, placements: Iterable[Placement], launches: Iterable[Launch]
) -> tuple[dict[str, str], dict[str, str]]:
    """Return the ``ready_targets`` and the ``awaited_targets`` of ``PodDestinations``."""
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
