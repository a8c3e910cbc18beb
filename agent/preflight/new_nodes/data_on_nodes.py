"""Warns about data that may be written to the disks of Joinery's nodes.

Joinery never removes a node that has data, unless the user has annotated that data as disposable (safe to lose). So a
node that receives data by accident is never consolidated or updated again. This can happen in two ways:

* A storage system such as LINSTOR runs on the node, and puts a volume there.
* A pod that writes to a hostPath is scheduled there, because nothing ties it to the node that has its files.
"""

from collections.abc import Iterator
from typing import Final

import msgspec

from agent import wire
from agent.core.draining.workloads.data_left_behind import nodes_with_data_left_behind
from agent.core.provisioning.nodepool_fit import may_run_in
from agent.core.state.host_path_directories import has_host_path_data
from agent.core.state.local_volumes import NODE_STORAGE
from agent.kube import api_paths
from agent.kube.list_objects import read_disposable_marks
from agent.kube.state_configmap import read_state_configmap
from agent.model import names
from agent.model.kubernetes import NodePool
from agent.preflight.check_context import CheckContext
from agent.preflight.finding import Finding, FindingSummary
from agent.preflight.list_formatting import format_name_list
from agent.preflight.pod_inspection import RunningPod

_CHECK: Final = "node-data"
_HOST_PATH_ADVICE: Final = (
    f"pin each workload to the node that has its data, with a nodeSelector on {names.HOSTNAME}; "
    "if losing a pod's hostPath data is acceptable, "
    f'annotate its workload {names.DISPOSABLE}: "true"'
)


def check_data_on_nodes(context: CheckContext) -> Iterator[Finding]:
    """Yield a warning for each storage system that may use Joinery's nodes, and one for all pods with hostPath data."""
    yield from _check_storage_systems(context)
    yield from _check_host_paths(context)


def _check_storage_systems(context: CheckContext) -> Iterator[Finding]:
    # ``pool.annotations`` are those that the pool gives its nodes.
    pools = [pool for pool in context.pools if pool.annotations.get(names.DISPOSABLE) != "true"]
    for storage in NODE_STORAGE.values():
        selectors = [pod.model.node_selector for pod in context.pods if storage.runs_in(pod.model)]
        affected_pools: list[str] = []
        for pool in pools:
            if any(_may_select_pool(selector, pool) for selector in selectors):
                affected_pools.append(pool.name)
        if not affected_pools:
            continue

        message = (
            f"{storage.name} may put the only copy of a volume on a node of NodePool "
            f"{format_name_list(affected_pools)}, and Joinery never removes a node that may hold such a copy"
        )
        fix = (
            f'{storage.keep_off_advice}; then add the annotation {names.DISPOSABLE}: "true" to the NodePools\' '
            "spec.template.metadata"
        )
        yield Finding(_CHECK, "warn", message, fix)


def _may_select_pool(selector: dict[str, str], pool: NodePool) -> bool:
    """Return whether a nodeSelector may select the pool's nodes. Labels under kubernetes.io/ are assumed to match."""
    return all(pool.labels.get(key) == value or key.startswith("kubernetes.io/") for key, value in selector.items())


def _check_host_paths(context: CheckContext) -> Iterator[Finding]:
    pods = _find_movable_pods_with_host_data(context)
    if not pods:
        return
    workloads = format_name_list(pod.workload for pod in pods)
    message = (
        f"pods of {workloads} store data in a hostPath, but are not pinned to the node that has the data. On a Joinery "
        "node, these pods would start without their files, and Joinery would never remove that node, to protect what "
        "they write there"
    )
    summary = (
        f"pods of {workloads} would lack their hostPath files on a new node, which is then never removed; set a "
        "nodeSelector"
    )
    yield Finding(_CHECK, "warn", message, _node_selector_advice(context, pods), FindingSummary(summary))


def _find_movable_pods_with_host_data(context: CheckContext) -> list[RunningPod]:
    """Return the pods that may run in a NodePool and have data in a hostPath, directly or through a PVC."""
    manifests = context.list_objects(api_paths.persistent_volumes())
    volumes = (wire.volume(msgspec.json.encode(manifest)) for manifest in manifests)
    # ``claim`` is NAMESPACE/NAME. A volume with node affinity (``terms``) already ties its pod to the right node.
    unpinned_pvcs = {volume.claim for volume in volumes if volume.host_folder and not volume.terms}
    disposable_annotations = read_disposable_marks(context.api)

    pods = []
    for pod in context.all_pods:  # includes finished pods, because a Job's pod stands for its CronJob's next run
        model = pod.model
        has_host_path = has_host_path_data(model, disposable_annotations)
        has_unpinned_pvc = any(f"{model.meta.namespace}/{pvc}" in unpinned_pvcs for pvc in model.claims)
        if not has_host_path and not has_unpinned_pvc:
            continue
        if model.is_tied_to_node:
            continue  # such a pod, like a DaemonSet's, only serves its own node
        if any(may_run_in(model, pool) for pool in context.pools):
            pods.append(pod)
    return pods


def _node_selector_advice(context: CheckContext, pods: list[RunningPod]) -> str:
    """Return advice that includes the nodeSelector for each workload whose files are all on one node."""
    stored_state = read_state_configmap(context.api, context.settings.namespace).stored
    former_node_by_writer = nodes_with_data_left_behind(stored_state)  # a writer is a pod's key or a workload
    nodes = (wire.node(msgspec.json.encode(node)) for node in context.list_objects(api_paths.nodes()))
    hostname_by_node = {str(node.name): node.meta.labels.get(names.HOSTNAME, node.name) for node in nodes}

    hostnames_by_workload: dict[str, set[str]] = {}
    for pod in pods:
        # If the daemon has seen the pod move away from its files, name the former node, as long as that still exists.
        data_node = former_node_by_writer.get(pod.model.key) or former_node_by_writer.get(pod.workload)
        if data_node not in hostname_by_node:
            data_node = pod.model.node_name
        if data_node is not None:
            hostname = hostname_by_node.get(data_node, data_node)
            hostnames_by_workload.setdefault(pod.workload, set()).add(hostname)

    parts = [_HOST_PATH_ADVICE, "before you pin a workload, make sure that its files are on that node"]
    for workload, hostnames in sorted(hostnames_by_workload.items()):
        if len(hostnames) == 1:
            [hostname] = hostnames
            parts.append(f"the nodeSelector for {workload} is {names.HOSTNAME}={hostname}")
    return "; ".join(parts)
