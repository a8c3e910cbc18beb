"""Simulates, for `joinery cost`, the edits that make it safe to replace fixed workers (nodes Joinery did not launch).

The daemon sizes new nodes by what manifests declare. On large workers, a cluster often gets by with less: pods use more
memory than they request, replicas are apart without a rule, and the system uses more than the kubelet reserves. So this
step declares all three, from what the command has measured.
"""

from collections import defaultdict
from collections.abc import Collection, Mapping
from typing import Any, Final, NamedTuple

import msgspec
from msgspec.structs import replace

from agent.core.forecast.fixed_workers.edited_cluster import (
    EditedCluster,
    KubectlArguments,
    find_editable_workloads,
    match_expressions,
    patch_command,
    with_workload_change,
    workload_arguments,
)
from agent.core.forecast.fixed_workers.measured_usage import MIB, find_underestimated_pods
from agent.core.forecast.fixed_workers.node_topology import workloads_on_several_nodes, zone_of
from agent.core.memory_usage.effective_requests import with_used_memory
from agent.core.provisioning.nodepool_fit import may_run_in
from agent.core.scheduling.pod_classification import is_reschedulable
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.commands import add_labels
from agent.model.kubernetes import Node, Pod, Workload
from agent.model.names import ClassName
from agent.model.resources import Resources
from agent.model.scheduling_constraints import TopologySpread

_RESERVE_STEP_BYTES: Final = 16 * MIB
_MIN_RESERVE_INCREASE_BYTES: Final = 128 * MIB
"""Changing an EC2NodeClass's systemReserved replaces all its nodes. A smaller increase is not worth that."""


class FirstContainer(msgspec.Struct, frozen=True):
    """The first container of a workload's pods, with its memory request and limit in bytes (0 if not set)."""

    name: str
    request: int = 0
    limit: int = 0


class _UnderestimatedWorkload(NamedTuple):
    workload: Workload
    replicas: list[Pod]
    """All its pods. Their ``requests`` include the unrequested memory that the daemon or the command has measured."""


class _MissingSpread(NamedTuple):
    workload: Workload
    spread: TopologySpread
    other_spreads: list[TopologySpread]
    """The workload's constraints with other topology keys."""


def with_declared_needs(
    edit: EditedCluster, node_names: Collection[str], containers: Mapping[str, FirstContainer]
) -> EditedCluster:
    """Add the memory requests, spread constraints and reserved memory that make it safe to replace these nodes.

    ``containers`` has each workload's first container, by the workload's UID.
    """
    # In ``cluster``, unlike in ``edit.snapshot``, the pods' requests include the usage that the daemon knows.
    cluster = ClusterState.of(with_used_memory(edit.snapshot))
    underestimated_workloads = _find_underestimated_workloads(edit, cluster, node_names, containers)
    missing_spreads = _find_missing_spreads(edit, cluster, node_names)
    reserve_bytes_by_class = _needed_reserves(edit, cluster, node_names)

    for workload, replicas in underestimated_workloads:
        edit = _with_memory_request(edit, workload, containers[workload.meta.uid], replicas)
    edit = _with_spread_constraints(edit, missing_spreads)
    return _with_reserved_memory(edit, reserve_bytes_by_class)


def _find_underestimated_workloads(
    edit: EditedCluster, cluster: ClusterState, node_names: Collection[str], containers: Mapping[str, FirstContainer]
) -> list[_UnderestimatedWorkload]:
    """Return the workloads on these nodes whose measured memory usage is more than the daemon knows.

    A workload that is not measured gets no request. A guess would look like a fact, and silence all warnings about it.
    """
    editable_workloads = find_editable_workloads(cluster)
    underestimated_pods = find_underestimated_pods(edit.snapshot, edit.facts.measured)
    replicas_by_owner: dict[str, list[Pod]] = defaultdict(list)
    for pod in filter(is_reschedulable, cluster.bound_pods):
        if pod.owner_uid in editable_workloads and editable_workloads[pod.owner_uid].meta.uid in containers:
            replicas_by_owner[pod.owner_uid].append(underestimated_pods.get(pod.key, pod))

    return [
        _UnderestimatedWorkload(editable_workloads[owner_uid], replicas)
        for owner_uid, replicas in replicas_by_owner.items()
        if any(pod.key in underestimated_pods and pod.node_name in node_names for pod in replicas)
    ]


def _with_memory_request(
    edit: EditedCluster, workload: Workload, container: FirstContainer, replicas: list[Pod]
) -> EditedCluster:
    """Raise the container's memory request by a typical replica's ``unrequested_memory_bytes``."""
    # Every replica's value covers the workload's peak usage. The minimum ignores a single replica that leaks memory.
    typical_pod = min(replicas, key=lambda pod: pod.unrequested_memory_bytes)
    # Usage is known only for the whole pod, so the first container gets all that is missing.
    request_bytes = container.request + typical_pod.unrequested_memory_bytes
    if container.limit:
        request_bytes = min(request_bytes, container.limit)  # Kubernetes rejects a request above the limit
    request_bytes -= request_bytes % MIB
    if request_bytes <= container.request:
        return edit

    request_option = f"--requests=memory={request_bytes // MIB}Mi"
    command = ("set", "resources", *workload_arguments(workload), "-c", container.name, request_option)
    added_bytes = request_bytes - container.request
    pod_requests = replace(typical_pod.requests, memory_bytes=typical_pod.requested_bytes + added_bytes)
    return with_workload_change(edit, workload, command, requests=pod_requests)


def _find_missing_spreads(
    edit: EditedCluster, cluster: ClusterState, node_names: Collection[str]
) -> list[_MissingSpread]:
    """Return a spread constraint for each workload on these nodes whose replicas are apart without a rule that says so.

    A workload that may be autoscaled gets none, because one full node or zone would cap its replicas in all others.
    """
    autoscaled = edit.facts.autoscaled
    if autoscaled is None:
        return []  # any workload may be autoscaled
    editable_workloads = {
        owner_uid: workload
        for owner_uid, workload in find_editable_workloads(cluster).items()
        if (workload.kind, workload.meta.namespace, workload.meta.name) not in autoscaled
    }
    missing_spreads: list[_MissingSpread] = []
    for topology_key, replicas in workloads_on_several_nodes(cluster):
        pod = replicas[0]
        workload = editable_workloads.get(pod.owner_uid)
        if workload is None or _has_required_spread(pod, topology_key):
            continue
        if not any(replica.node_name in node_names for replica in replicas):
            continue

        # This skew forbids only that all replicas are in one domain: with 4 replicas, it allows 3 + 1 but not 4 + 0.
        # An even spread could need more nodes. ``_spread_command`` must write the same constraint.
        max_skew = len(replicas) - 1
        spread = TopologySpread(topology_key, max_skew, workload.selector, min_domains=2, honor_taints=True)
        other_spreads = [constraint for constraint in pod.spread if constraint.topology_key != topology_key]
        missing_spreads.append(_MissingSpread(workload, spread, other_spreads))
    return missing_spreads


def _with_spread_constraints(edit: EditedCluster, missing_spreads: Collection[_MissingSpread]) -> EditedCluster:
    for workload, spread, other_spreads in missing_spreads:
        edit = with_workload_change(edit, workload, _spread_command(workload, spread), spread=(*other_spreads, spread))
    needs_zone_labels = any(missing.spread.topology_key == names.ZONE for missing in missing_spreads)
    return _with_zone_labels(edit) if needs_zone_labels else edit


def _has_required_spread(pod: Pod, topology_key: str) -> bool:
    """Return whether the pod has a required anti-affinity or spread constraint with this topology key."""
    if any(term.topology_key == topology_key for term in pod.anti_affinity):
        return True
    return any(constraint.hard and constraint.topology_key == topology_key for constraint in pod.spread)


def _spread_command(workload: Workload, spread: TopologySpread) -> KubectlArguments:
    manifest = {
        "topologyKey": spread.topology_key,
        "maxSkew": spread.max_skew,
        "minDomains": spread.min_domains,
        "whenUnsatisfiable": "DoNotSchedule",
        "nodeTaintsPolicy": "Honor",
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
        label_commands.append(command.words[1:])  # without the word "kubectl"
    snapshot = replace(edit.snapshot, nodes=tuple(nodes))
    return replace(edit, snapshot=snapshot, commands=(*label_commands, *edit.commands))


def _with_reserved_memory(edit: EditedCluster, needed_bytes_by_class: defaultdict[ClassName, int]) -> EditedCluster:
    """Raise each EC2NodeClass's systemReserved memory to what the nodes that it would replace use beyond their pods."""
    snapshot = edit.snapshot
    types_by_class = dict(snapshot.instance_types)
    patches: dict[str, dict[str, Any]] = {}
    for node_class in snapshot.classes:
        types = types_by_class.get(node_class.name, ())
        # With CEL expressions, ``system_reserved`` may not hold what the kubelet really reserves.
        if not types or node_class.kubelet.expressions:
            continue
        # One setting serves all types of the class, so it must be enough for the type that reserves least.
        smallest_reserve = min(instance_type.overhead.memory_bytes for instance_type in types)
        missing_bytes = _round_up_to_reserve_step(needed_bytes_by_class[node_class.name] - smallest_reserve)
        if missing_bytes < _MIN_RESERVE_INCREASE_BYTES:
            continue

        increase = Resources(memory_bytes=missing_bytes)
        types_by_class[node_class.name] = tuple(
            replace(instance_type, overhead=instance_type.overhead + increase) for instance_type in types
        )
        reserved_bytes = node_class.kubelet.system_reserved.memory_bytes + missing_bytes
        patches[node_class.name] = {"spec": {"kubelet": {"systemReserved": {"memory": f"{reserved_bytes // MIB}Mi"}}}}
    snapshot = replace(snapshot, instance_types=types_by_class)
    return replace(edit, snapshot=snapshot, class_patches=patches)


def _needed_reserves(
    edit: EditedCluster, cluster: ClusterState, node_names: Collection[str]
) -> defaultdict[ClassName, int]:
    """Return the bytes that each EC2NodeClass must reserve: the largest overhead of a node whose pods it may get."""
    needed_bytes: defaultdict[ClassName, int] = defaultdict(int)
    for node in edit.snapshot.nodes:
        if node.name not in node_names:
            continue
        pods = cluster.pods_by_node.get(node.name, ())
        # A new node is sized for the requests of its DaemonSets anyway.
        daemon_request_bytes = sum(pod.requests.memory_bytes for pod in pods if pod.is_daemonset_pod)
        overhead_bytes = edit.facts.measured.overhead_of(cluster, node.name) - daemon_request_bytes
        for pool in edit.snapshot.pools:
            if any(may_run_in(pod, pool) for pod in pods if is_reschedulable(pod)):
                needed_bytes[pool.node_class] = max(needed_bytes[pool.node_class], overhead_bytes)
    return needed_bytes


def _round_up_to_reserve_step(size_bytes: int) -> int:
    steps = (size_bytes + _RESERVE_STEP_BYTES - 1) // _RESERVE_STEP_BYTES
    return steps * _RESERVE_STEP_BYTES
