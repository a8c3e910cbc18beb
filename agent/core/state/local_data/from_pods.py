"""Finds the data that a pod shows to be on its node's own disks.

``marks`` looks up the annotation joinery.sh/disposable, by which users allow the loss of data. A *fixed worker* is a
node that Joinery did not launch.
"""

from collections.abc import Iterable, Iterator

from agent.core.state.data_records import (
    pvc_record,
)
from agent.core.state.disposable_annotations import DisposableAnnotations, is_annotated_disposable
from agent.core.state.host_path_directories import (
    has_host_path_data,
    needs_directory_of,
)
from agent.core.state.local_data.from_volumes import UnlocatedVolumes
from agent.core.state.local_volumes import (
    NODE_STORAGE,
    LocalVolume,
    describe_read_directory,
    describe_storage_replicas,
    describe_written_directory,
)
from agent.model.kubernetes import Node, Pod


def pods_that_may_show_data(pods: Iterable[Pod], unlocated: UnlocatedVolumes) -> Iterable[Pod]:
    """Leave out, for speed, the many pods for which ``data_shown_by_pod`` would yield nothing."""
    if unlocated.examples_by_driver:
        return pods
    has_host_path_volumes = bool(unlocated.host_paths_by_record)
    return [pod for pod in pods if pod.host_folder or pod.read_only_host_path or (has_host_path_volumes and pod.claims)]


def data_shown_by_pod(
    pod: Pod, node: Node, unlocated: UnlocatedVolumes, marks: DisposableAnnotations
) -> Iterator[LocalVolume]:
    """Yield the data that a pod shows to be on its node. A finished pod counts too, such as last night's backup."""
    if is_annotated_disposable(node.meta):
        return
    for driver, example in unlocated.examples_by_driver.items():
        if NODE_STORAGE[driver].runs_in(pod):
            yield describe_storage_replicas(driver, example, node)
    if pod.is_tied_to_node:
        return  # the directories of DaemonSets and the like serve only this node

    for pvc_name in pod.claims:
        data = unlocated.host_paths_by_record.get(pvc_record(f"{pod.meta.namespace}/{pvc_name}"))
        if data is not None:
            yield data

    # On a fixed worker, the directories of CI runners and of pods that are safe to evict count as well.
    if pod.host_folder and (has_host_path_data(pod, marks) or (node.is_fixed and not marks.covers(pod))):
        yield describe_written_directory(pod, marks)
    elif needs_directory_of(pod, node, marks):
        yield describe_read_directory(pod, marks)
