"""Decides whether a pod's hostPath directory counts as data, which blocks the removal of its node.

It does not if it is only a cache, or if the user has marked it as *disposable* (safe to lose). A directory that a pod
only reads counts on a *fixed worker*, a node that Joinery did not launch, because new nodes may lack its files.

``local_data`` asks this about each pod. ``Pod.host_folder`` is the directory that the pod writes to, or
"" if it has none but system directories. ``marks`` looks up the annotation joinery.sh/disposable.
"""

from agent.core.state.disposable_annotations import DisposableAnnotations
from agent.model import names
from agent.model.commands import Command
from agent.model.kubernetes import Node, Pod


def has_host_path_data(pod: Pod, marks: DisposableAnnotations) -> bool:
    """Return whether the pod writes to a hostPath directory that counts as data on one of Joinery's nodes.

    The directory of a CI runner is only a cache. A runner is recognized as a pod that runs to completion, and that is
    owned either by no Job or by the Job of a KEDA ScaledJob.
    """
    if not pod.host_folder or pod.is_tied_to_node:
        return False
    is_ordinary_job = pod.owner_kind == "Job" and marks.owner_of(pod).kind != "ScaledJob"
    is_ci_runner = pod.restart_policy != "Always" and not is_ordinary_job
    return not is_ci_runner and not is_directory_disposable(pod, marks)


def is_directory_disposable(pod: Pod, marks: DisposableAnnotations) -> bool:
    """Return whether an annotation says that the pod's hostPath directory may be lost.

    For a StatefulSet's pod, ``safe-to-evict`` is not enough. Only joinery.sh/disposable is.
    """
    is_safe_to_evict = pod.meta.annotations.get(names.SAFE_TO_EVICT) == "true"
    return (is_safe_to_evict and pod.owner_kind != "StatefulSet") or marks.covers(pod)


def should_record_directory(pod: Pod, marks: DisposableAnnotations) -> bool:
    """Return whether the pod's hostPath directory should block the node's removal even after the pod is gone."""
    # If the pod's controller is deleted, a disposable annotation may have gone with it. A record would then block the
    # node for data that the user has already marked.
    return pod.phase != "Pending" and not marks.is_controller_deleted(pod)


def needs_directory_of(pod: Pod, node: Node, marks: DisposableAnnotations) -> bool:
    """Return whether the pod blocks the removal of its node, a fixed worker, because it reads a directory there.

    On another node the directory would be empty, and the pod might be Ready and serve nothing.
    """
    if not (node.is_fixed and pod.read_only_host_path) or marks.covers(pod):
        return False
    # A finished pod matters only if something like a CronJob runs it again. ``owner_of`` is the topmost owner,
    # or the pod itself if it has none.
    return not pod.is_finished or marks.owner_of(pod).kind not in {"Job", "Pod"}


def read_directory_opt_out_command(pod: Pod, marks: DisposableAnnotations) -> Command:
    """Return the command which says that the pod's workload does not need the fixed worker's copy of its directory."""
    # The annotation also allows the loss of the pod's memory and emptyDirs, so the command's warning must name them.
    may_have_other_data = pod.empty_dir or pod.data_store_evidence or pod.has_data_store_port
    other_data = ", the memory and the files" if may_have_other_data else ""
    return marks.marking_command(marks.owner_of(pod), f"the old node's copy of {pod.read_only_host_path}{other_data}")
