"""Finds the workloads whose suspected data blocks a saving of `joinery cost`.

Joinery does not evict a pod that seems to have data in its memory, an emptyDir or a hostPath directory, such as a Redis
without a volume. That is only a guess: it may be a cache. The user can annotate the workload as *disposable*, which
allows the loss of its data, but should be asked to decide only if that saves money.

So ``advice`` searches a second time for removable *fixed workers* (nodes that Joinery did not launch), in a copy of the
cluster from ``with_suspected_data_disposable``. Then ``find_blocking_data`` finds the workloads that the better result
depends on.

An ``EditedCluster`` is a snapshot of the cluster, with facts about its fixed nodes. ``facts.prices`` has a key for each
of them.
"""

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from agent.core.draining.workloads.disposable_pods import as_disposable, mark_disposable_command
from agent.core.draining.workloads.pod_storage import has_pod_or_host_data, sign_of_data
from agent.core.draining.workloads.pod_volume_claims import pvc_served_by
from agent.core.draining.workloads.workload_replicas import topmost_owner
from agent.core.forecast.fixed_workers.edited_cluster import EditedCluster
from agent.core.forecast.fixed_workers.keep_reasons import why_never_removable
from agent.core.state.cluster import ClusterState
from agent.model.commands import Command
from agent.model.kubernetes import Pod


class DisposableCommands(msgspec.Struct, frozen=True):
    """The commands that mark the data of some workloads as disposable. These workloads all run on the same nodes."""

    nodes: tuple[str, ...]
    commands: Sequence[Command]
    is_needed: bool
    """Whether the saving needs these commands.

    If not, the nodes are kept to receive the pods of the removed workers. But the commands would allow removing them
    instead, in case another worker turns out to have real data.
    """


class SuspectedData(msgspec.Struct, frozen=True):
    """The workloads that block a saving, because they seem to have data that an eviction would erase."""

    signs: Mapping[str, str]
    """For each workload, what suggests that it has data, such as "the emptyDir data"."""
    commands: Sequence[Command]
    """The command that marks each workload as disposable, in the same order."""
    by_node: Sequence[DisposableCommands]
    """The same commands, grouped by node, followed by the optional groups (see ``DisposableCommands.is_needed``)."""


class _CommandGroup(NamedTuple):
    """What the commands of one ``DisposableCommands`` have in common. The needed groups sort first."""

    is_optional: bool
    nodes: tuple[str, ...]


def with_suspected_data_disposable(edit: EditedCluster) -> EditedCluster | None:
    """Return the cluster with all suspected data marked as disposable, or None if that unblocks no fixed worker."""
    snapshot = edit.snapshot
    suspected_pods = {pod.key: pod for pod in _pods_with_suspected_data(ClusterState.of(snapshot))}
    affected_names = {pod.node_name for pod in suspected_pods.values()} & edit.facts.prices.keys()
    if not affected_names:
        return None

    pods = tuple(as_disposable(pod) if pod.key in suspected_pods else pod for pod in snapshot.pods)
    unblocked_cluster = ClusterState.of(replace(snapshot, pods=pods))
    affected_workers = (node for node in snapshot.nodes if node.name in affected_names)
    are_all_still_blocked = all(why_never_removable(unblocked_cluster, node, edit.facts) for node in affected_workers)
    if are_all_still_blocked:
        return None
    return replace(edit, snapshot=unblocked_cluster.snapshot)


def find_blocking_data(edit: EditedCluster, unblocked: EditedCluster, nodes: Collection[str]) -> SuspectedData:
    """Return the workloads whose suspected data prevents the removal of these nodes.

    Args:
        edit: The cluster as it is.
        unblocked: The result of ``with_suspected_data_disposable``, plus any edits to workloads that the removal needs.
        nodes: The fixed workers that can be removed from ``unblocked``.
    """
    cluster = ClusterState.of(edit.snapshot)
    suspected_pods = _pods_with_suspected_data(cluster)
    affected_names = {pod.node_name for pod in suspected_pods} & edit.facts.prices.keys()
    blocked_only_by_data = _removal_candidates(unblocked, affected_names)

    # An owner is the object that would be annotated as disposable. It is one of three kinds:
    # * needed, if its pod is on a removed node or is restarted by an edit: it gets a sign and a command;
    # * optional, if its pod is on another worker that only suspected data blocks: it gets only a command;
    # * irrelevant: it gets neither.
    sign_by_owner = {}
    command_by_owner = {}
    nodes_by_owner: dict[object, set[str]] = defaultdict(set)
    for pod in suspected_pods:
        owner = cluster.disposable.owner_of(pod)
        workload = topmost_owner(pod, edit.snapshot.workloads)
        is_restarted_by_edit = workload is not None and workload.meta.uid in unblocked.changed_workload_uids
        if pod.node_name in nodes or is_restarted_by_edit:
            sign_by_owner[owner] = f"the directory {pod.host_folder}" if pod.host_folder else sign_of_data(cluster, pod)
        elif pod.node_name not in blocked_only_by_data:
            continue
        command_by_owner[owner] = mark_disposable_command(cluster, pod)
        nodes_by_owner[owner].add(str(pod.node_name))

    commands_by_group: dict[_CommandGroup, list[Command]] = defaultdict(list)
    for owner in sorted(command_by_owner):
        group = _CommandGroup(is_optional=owner not in sign_by_owner, nodes=tuple(sorted(nodes_by_owner[owner])))
        commands_by_group[group].append(command_by_owner[owner])

    return SuspectedData(
        signs={str(owner): sign for owner, sign in sorted(sign_by_owner.items())},
        commands=[command_by_owner[owner] for owner in sorted(sign_by_owner)],
        by_node=[
            DisposableCommands(group.nodes, commands, is_needed=not group.is_optional)
            for group, commands in sorted(commands_by_group.items())
        ],
    )


def _removal_candidates(edit: EditedCluster, node_names: Collection[str | None]) -> set[str]:
    """Return those of the fixed workers whose removal nothing rules out in this cluster."""
    cluster = ClusterState.of(edit.snapshot)
    nodes = (node for node in edit.snapshot.nodes if node.name in node_names)
    return {node.name for node in nodes if why_never_removable(cluster, node, edit.facts) is None}


def _pods_with_suspected_data(cluster: ClusterState) -> list[Pod]:
    """Return the scheduled pods that seem to have data, and are not marked as disposable."""
    pods = []
    for pod in cluster.snapshot.pods:
        # On a fixed worker, the hostPath directory of any pod blocks the removal, which ``has_pod_or_host_data`` omits.
        has_host_directory = bool(pod.host_folder) and not pod.is_tied_to_node and not cluster.disposable.covers(pod)
        if not has_host_directory and not has_pod_or_host_data(cluster, pod):
            continue
        # A pod that serves a PVC by NFS from its own files has data for certain.
        if pod.node_name is not None and not pvc_served_by(cluster, pod):
            pods.append(pod)
    return pods
