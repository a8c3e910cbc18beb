"""Records the evictions that `joinery replace` makes itself when no daemon is running.

The daemon writes an Event and a history record for each pod that it evicts. The command can write the Event too, but
not the daemon's history files. So it lists the evicted pods in an annotation on their Node, and the next daemon to run
copies them into its history.
"""

import socket
from typing import Final

import msgspec

from agent import wire
from agent.core.draining.workloads.workload_names import workload_name
from agent.core.state.cluster import ClusterState
from agent.core.state.node_disruptions import NodeDisruption
from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.clock import utc_now
from agent.kube.events import EventRecorder
from agent.model import names
from agent.model.actions import EvictPod
from agent.model.pod_changes import EVICTED, ChangedPod, PodChange, pods_evicted_by_cli

_MAX_RECORDED_PODS: Final = 200
"""The annotation lists only this many of the latest evictions, because a Node's annotations are limited to 256 KiB."""


def record_eviction(api: KubeApi, cluster: ClusterState, action: EvictPod) -> str:
    """Write the evicted pod's Event, add the pod to its Node's annotation, and return a line to print.

    ``cluster`` must be the state from which the eviction was planned, so that it still has the pod.
    """
    pod = next(pod for pod in cluster.pods_by_node[action.node] if pod.meta.uid == action.pod.uid)
    # Read the Node again: the copy in ``cluster`` lacks the pods that were recorded since, which would be overwritten.
    node = wire.node(api.get(api_paths.nodes(action.node)))

    reason = NodeDisruption.of_fixed_worker(node).reason
    change = PodChange(EVICTED, node.name, reason.code, reason.message)
    EventRecorder(api, utc_now, socket.gethostname()).write_now(action.pod, change.event)

    evicted_pods = (*pods_evicted_by_cli(node), ChangedPod(utc_now(), str(workload_name(cluster, pod)), pod.key))
    annotations = {names.EVICTED_PODS: msgspec.json.encode(evicted_pods[-_MAX_RECORDED_PODS:]).decode()}
    api.merge_patch(api_paths.nodes(node.name), {"metadata": {"annotations": annotations}})
    return f"pod {pod.key} {EVICTED} from node {node.name}"
