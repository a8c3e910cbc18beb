"""Tells of the evictions that `joinery replace` makes itself, as the daemon tells of its own."""

import socket
from typing import Final

import msgspec

from agent import wire
from agent.core.disruption.effects_on_pods import workload_name
from agent.core.state.cluster import ClusterState
from agent.core.state.node_disruptions import NodeDisruption
from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.clock import utc_now
from agent.kube.events import EventRecorder
from agent.model import names
from agent.model.actions import EvictPod
from agent.model.pod_changes import EVICTED, ChangedPod, PodChange, pods_evicted_by_cli

MOST_NOTED: Final = 200
"""A Node's annotations may have 256 KiB in all."""


def tell_of_eviction(api: KubeApi, cluster: ClusterState, action: EvictPod) -> str:
    """Write the evicted pod's Event, note it on its Node for the next daemon's record, and return a line to print."""
    pod = next(pod for pod in cluster.pods_by_node[action.node] if pod.meta.uid == action.pod.uid)
    node = wire.node(api.get(api_paths.nodes(action.node)))
    why = NodeDisruption.of_fixed_worker(node).reason
    change = PodChange(EVICTED, node.name, why.code, why.message)
    EventRecorder(api, utc_now, socket.gethostname()).write_now(action.pod, change.event)
    noted = (*pods_evicted_by_cli(node), ChangedPod(utc_now(), str(workload_name(cluster, pod)), pod.key))
    annotations = {names.EVICTED_PODS: msgspec.json.encode(noted[-MOST_NOTED:]).decode()}
    api.merge_patch(api_paths.nodes(node.name), {"metadata": {"annotations": annotations}})
    return f"pod {pod.key} {EVICTED} from node {node.name}"
