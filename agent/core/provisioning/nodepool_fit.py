"""Tells whether a pod's tolerations and node selectors let it onto the nodes of a pool, whatever their size."""

from agent.core.provisioning.node_templates import pool_labels
from agent.core.scheduling.node_affinity import node_affinity
from agent.core.scheduling.requirements import Requirements
from agent.core.scheduling.taints import tolerates
from agent.model import names
from agent.model.kubernetes import NodePool, Pod
from agent.model.labels import DECIDED


def may_run_in(pod: Pod, pool: NodePool) -> bool:
    """Return whether the pod tolerates the pool's taints and selects no label that its nodes cannot have.

    The pod of a DaemonSet is tied to one node, so only its nodeSelector counts. A static pod runs nowhere else.
    """
    offered = Requirements.of(pool.requirements) & Requirements.from_labels(pool_labels(pool))
    wanted = (Requirements.from_labels(pod.node_selector),) if pod.is_daemon else node_affinity(pod)
    open_labels = DECIDED - {names.HOSTNAME}
    fits = any(offered.incompatible(one, open_labels) is None for one in wanted)
    return fits and not pod.is_mirror and tolerates(pod.tolerations, pool.taints)
