"""Simulates, for `joinery cost`, adding topology spread constraints that keep a workload's replicas apart.

Replicas often run on different nodes or in different zones without a rule that says so. If those nodes are replaced,
all replicas may end up on one new node.
"""

from collections import defaultdict
from collections.abc import Collection
from typing import NamedTuple

from msgspec.structs import replace

from agent.core.forecast.fixed_workers.edited_cluster import (
    EditedCluster,
    KubectlArguments,
    find_editable_workloads,
    match_expressions,
    patch_command,
    with_workload_change,
)
from agent.core.forecast.fixed_workers.node_topology import workloads_on_several_nodes, zone_of
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.commands import add_labels
from agent.model.kubernetes import Node, Pod, Workload
from agent.model.scheduling_constraints import TopologySpread


class MissingSpread(NamedTuple):
    """A spread constraint to add to a workload."""

    workload: Workload
    spread: TopologySpread
    other_spreads: list[TopologySpread]
    """The workload's constraints with other topology keys."""


def find_missing_spreads(
    cluster: ClusterState, autoscaled: Collection[tuple[str, str, str]] | None, node_names: Collection[str]
) -> list[MissingSpread]:
    """Return a spread constraint for each workload on these nodes whose replicas are apart without a rule that says so.

    A workload that may be autoscaled gets none, because one full node or zone would cap its replicas in all others.
    ``autoscaled`` has the kind, namespace and name of those, or is None if they are not known.
    """
    if autoscaled is None:
        return []
    editable_workloads = {
        owner_uid: workload
        for owner_uid, workload in find_editable_workloads(cluster).items()
        if (workload.kind, workload.meta.namespace, workload.meta.name) not in autoscaled
    }
    missing_spreads: list[MissingSpread] = []
    for topology_key, replicas in workloads_on_several_nodes(cluster):
        pod = replicas[0]
        workload = editable_workloads.get(pod.owner_uid)
        if workload is None or _has_required_spread(pod, topology_key):
            continue
        if not any(replica.node_name in node_names for replica in replicas):
            continue

        # This skew forbids only that all replicas are in one domain: with 4 replicas, it allows 3 + 1 but not 4 + 0.
        # An even spread could need more nodes.
        max_skew = len(replicas) - 1
        spread = TopologySpread(topology_key, max_skew, workload.selector, min_domains=2, honor_taints=True)
        other_spreads = [constraint for constraint in pod.spread if constraint.topology_key != topology_key]
        missing_spreads.append(MissingSpread(workload, spread, other_spreads))
    return missing_spreads


def _has_required_spread(pod: Pod, topology_key: str) -> bool:
    """Return whether the pod has a required anti-affinity or spread constraint with this topology key."""
    if any(term.topology_key == topology_key for term in pod.anti_affinity):
        return True
    return any(constraint.hard and constraint.topology_key == topology_key for constraint in pod.spread)


def with_spreads(edit: EditedCluster, missing_spreads: Collection[MissingSpread]) -> EditedCluster:
    """Add these constraints to their workloads, and the zone labels that they need to the nodes."""
    # ``workloads_on_several_nodes`` gives each ReplicaSet or StatefulSet one topology key, either zone or host.
    for workload, spread, other_spreads in missing_spreads:
        edit = with_workload_change(edit, workload, _spread_command(workload, spread), spread=(*other_spreads, spread))
    needs_zone_labels = any(missing.spread.topology_key == names.ZONE for missing in missing_spreads)
    return _with_zone_labels(edit) if needs_zone_labels else edit


def _spread_command(workload: Workload, spread: TopologySpread) -> KubectlArguments:
    manifest = {
        "topologyKey": spread.topology_key,
        "maxSkew": spread.max_skew,
        "minDomains": spread.min_domains,
        "whenUnsatisfiable": "DoNotSchedule" if spread.hard else "ScheduleAnyway",
        "nodeTaintsPolicy": "Honor" if spread.honor_taints else "Ignore",
        "labelSelector": {"matchExpressions": match_expressions(workload.selector)},
    }
    if workload.kind == "Deployment":
        # Otherwise the old pods of a rollout would count too.
        manifest["matchLabelKeys"] = [names.POD_TEMPLATE_HASH]
    # A strategic patch merges this list by topologyKey, so the workload keeps its ``other_spreads``.
    return patch_command(workload, {"topologySpreadConstraints": [manifest]}, patch_type="strategic")


def _with_zone_labels(edit: EditedCluster) -> EditedCluster:
    """Add the zone label to the nodes that lack it, before all other commands.

    A pod that spreads over zones cannot be scheduled to a node without that label.
    """
    nodes: list[Node] = []
    unlabeled_by_zone: dict[str, list[str]] = defaultdict(list)
    for node in edit.snapshot.nodes:
        zone = zone_of(edit.snapshot, node)
        if zone and names.ZONE not in node.meta.labels:
            unlabeled_by_zone[zone].append(node.name)
            meta = replace(node.meta, labels=node.meta.labels | {names.ZONE: zone})
            nodes.append(replace(node, meta=meta))
        else:
            nodes.append(node)

    label_commands: list[KubectlArguments] = []
    for zone, node_names in unlabeled_by_zone.items():
        command = add_labels("--overwrite", "node", *node_names, f"{names.ZONE}={zone}")
        label_commands.append(command.arguments)
    snapshot = replace(edit.snapshot, nodes=tuple(nodes))
    return replace(edit, snapshot=snapshot, commands=(*label_commands, *edit.commands))
