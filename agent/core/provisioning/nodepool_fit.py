"""Tells whether a pod's tolerations and node affinity would let it run on the nodes of a NodePool.

Reports and checks use this quick test when they need no full scheduling run. It ignores resource requests, limits,
the available instance types, and rules about other pods.
"""

from collections.abc import Sequence
from typing import Final

from agent.core.provisioning.node_templates import pool_labels
from agent.core.scheduling.node_affinity import node_affinity
from agent.core.scheduling.requirements import Requirements
from agent.core.scheduling.taints import tolerates
from agent.model import names
from agent.model.kubernetes import NodePool, Pod
from agent.model.labels import LABELS_SET_AT_LAUNCH

_SELECTABLE_LABELS: Final = LABELS_SET_AT_LAUNCH - {names.HOSTNAME}
"""Labels, such as the zone, that a pod may select even if the pool does not mention them, because every node gets them.

The host name is not among them: a pod that selects one is tied to an existing node.
"""


def may_run_in(pod: Pod, pool: NodePool) -> bool:
    """Return whether the pod tolerates the pool's taints, and selects no label that the pool's nodes cannot have."""
    pool_requirements = Requirements.of(pool.requirements) & Requirements.from_labels(pool_labels(pool))
    labels_match = any(
        pool_requirements.incompatible_key(term, _SELECTABLE_LABELS) is None for term in _node_terms(pod)
    )
    # A mirror pod stands for a static pod, which runs only on its own node.
    return labels_match and not pod.is_mirror and tolerates(pod.tolerations, pool.taints)


def _node_terms(pod: Pod) -> Sequence[Requirements]:
    """Return the pod's alternative requirements on node labels, of which a node must meet one."""
    if pod.is_daemonset_pod:
        # The DaemonSet controller ties each pod to one node by node affinity, so only the nodeSelector says anything.
        return (Requirements.from_labels(pod.node_selector),)
    return node_affinity(pod)
