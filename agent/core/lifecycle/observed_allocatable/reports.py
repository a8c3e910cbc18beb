"""Remembers the allocatable resources that nodes report, so that ``corrections`` can compare them with the estimate.

Reports are grouped by a *type key*, which names an instance type in one version of an EC2NodeClass. Editing the class
discards them, because its kubelets may then reserve other amounts.

A report is remembered for a day after its node is gone, because a node that turned out too small may be removed before
the next one confirms its report.
"""

import heapq
from collections.abc import Iterable, Mapping
from datetime import datetime, timedelta
from typing import Final, NamedTuple

from msgspec.structs import replace

from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.ec2 import NodeClass
from agent.model.inputs.observations import AllocatableReport
from agent.model.kubernetes import Node
from agent.model.names import ClaimUid
from agent.model.resources import CPU, EPHEMERAL_STORAGE, MEMORY, PODS, Resources

OBSERVED_RESOURCES: Final = (CPU, MEMORY, PODS, EPHEMERAL_STORAGE)
"""Extended resources, such as GPUs, are not observed."""
_REPORT_LIFETIME: Final = timedelta(days=1)
"""How long an amount counts after a node last reported it. At worst, two useless nodes are launched per day."""

type TypeKey = str
type Reports = dict[ClaimUid, AllocatableReport]


class NodesOfType(NamedTuple):
    """The current nodes that share a type key, and the allocatable resources that Joinery estimates for them."""

    estimate: Resources
    nodes: dict[ClaimUid, Node]


def type_key_of(node_class: NodeClass, instance_type_name: str) -> TypeKey:
    """Return the type key. Saved snapshots contain it, so keep its format."""
    return f"{node_class.name}/{node_class.hash}/{instance_type_name}"


def is_class_unchanged(cluster: ClusterState, type_key: TypeKey) -> bool:
    """Return whether the type key's EC2NodeClass still exists, and has not been edited."""
    _, _, instance_type_name = type_key.rpartition("/")
    return any(type_key == type_key_of(node_class, instance_type_name) for node_class in cluster.snapshot.classes)


def nodes_by_type(cluster: ClusterState) -> dict[TypeKey, NodesOfType]:
    """Return the nodes that have reported their allocatable resources."""
    groups: dict[TypeKey, NodesOfType] = {}
    for claim in cluster.snapshot.claims:
        node = cluster.node_of(claim)
        instance_type = cluster.instance_type_of(claim)
        node_class = cluster.node_classes_by_name.get(claim.node_class)
        if node is None or instance_type is None or node_class is None or node.allocatable.memory_bytes <= 0:
            continue
        if claim.meta.annotations.get(names.NODECLASS_HASH, node_class.hash) != node_class.hash:
            continue  # launched before the class was edited

        type_key = type_key_of(node_class, instance_type.name)
        if type_key not in groups:
            groups[type_key] = NodesOfType(estimate=replace(instance_type.allocatable, extended=()), nodes={})
        groups[type_key].nodes[claim.uid] = node
    return groups


def unexpired_reports(cluster: ClusterState) -> dict[TypeKey, Reports]:
    """Return the reports of earlier cycles that still count. A type that has none left has no entry."""
    now = cluster.snapshot.now
    reports_by_type = {}
    for type_key, reports in cluster.snapshot.in_process_state.lowest_allocatable_reports.items():
        recent = {uid: report for uid, report in reports.items() if now - report.seen_at < _REPORT_LIFETIME}
        if recent and is_class_unchanged(cluster, type_key):
            reports_by_type[type_key] = recent
    return reports_by_type


def lowest_reports(earlier: Reports, group: NodesOfType, now: datetime) -> Reports:
    """Return those of a type's earlier and current reports that are among the two lowest for some resource.

    Two are enough to recognize an outlier. Of equal reports, the latest are kept.
    """
    reports = dict(earlier)
    for uid, node in group.nodes.items():
        reports[uid] = AllocatableReport(now, capped_at_estimate(node.allocatable, group.estimate))

    latest_first = sorted(reports, key=lambda uid: reports[uid].seen_at, reverse=True)
    kept_uids: set[ClaimUid] = set()
    for resource in OBSERVED_RESOURCES:
        ranked = ((reports[uid].allocatable.amount(resource), age, uid) for age, uid in enumerate(latest_first))
        kept_uids.update(uid for _amount, _age, uid in heapq.nsmallest(2, ranked))
    return {uid: reports[uid] for uid in sorted(kept_uids)}


def highest_amounts(earlier: Mapping[ClaimUid, Resources], groups: Iterable[NodesOfType]) -> dict[ClaimUid, Resources]:
    """Return the most that each current node has ever reported. ``earlier`` is the last cycle's result."""
    highest_by_claim = {}
    for group in groups:
        for uid, node in group.nodes.items():
            highest = earlier.get(uid, node.allocatable)
            if highest != node.allocatable:  # only a shortcut, because it rarely changes
                highest = node.allocatable.max_with(highest)
            highest_by_claim[uid] = highest
    return highest_by_claim


def capped_at_estimate(reported: Resources, estimate: Resources) -> Resources:
    """Return the smaller of the two amounts for each of the ``OBSERVED_RESOURCES``."""
    # A new node reports its disk late, so zero means that it is not known yet.
    reported_storage_bytes = reported.ephemeral_storage_bytes or estimate.ephemeral_storage_bytes
    return Resources(
        min(reported.cpu_milli, estimate.cpu_milli),
        min(reported.memory_bytes, estimate.memory_bytes),
        min(reported.pods, estimate.pods),
        min(reported_storage_bytes, estimate.ephemeral_storage_bytes),
    )
