"""Says whether the user allows the loss of a pod's memory and files, and builds the commands that allow it.

The user does so by marking the workload as *disposable*, with the annotation joinery.sh/disposable.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.commands import Command
from agent.model.kubernetes import Pod


def is_disposable(cluster: ClusterState, pod: Pod) -> bool:
    """Return whether the user has said that the pod's memory and files may be lost."""
    return cluster.disposable.covers(pod)


def always_allows_hand_over(pod: Pod) -> bool:
    """Return whether the pod is annotated to always allow a hand-over, which implies that it has no data.

    In a hand-over, consolidation starts the pod's replacement on another node, and then evicts the pod.
    """
    return pod.meta.annotations.get(names.HAND_OVER) == "true"


def mark_disposable_command(cluster: ClusterState, pod: Pod) -> Command:
    """Return the kubectl command that marks the pod's workload as disposable. It restarts no pod."""
    paths = [path for path in (pod.empty_dir_paths or pod.empty_dir, pod.host_folder) if path]
    data_location = ", ".join(paths) if paths else "the memory and files"
    return cluster.disposable.marking_command(cluster.disposable.owner_of(pod), data_location)


def mark_disposable_commands(cluster: ClusterState, pods: Iterable[Pod]) -> str:
    """Return a separate ``mark_disposable_command`` for each of the pods' workloads, so the user decides on each."""
    pod_by_owner = {cluster.disposable.owner_of(pod): pod for pod in pods}
    commands = [mark_disposable_command(cluster, pod_by_owner[owner]) for owner in sorted(pod_by_owner)]
    return " and ".join(str(command) for command in commands)


def as_disposable(pod: Pod) -> Pod:
    """Return a copy of the pod that is annotated as disposable, to find out what would still block its eviction."""
    annotations = pod.meta.annotations | {names.DISPOSABLE: "true"}
    return replace(pod, meta=replace(pod.meta, annotations=annotations))
