"""Lists the causes for which moving a pod to another node takes its workload down, or is not possible at all.

Reports show each workload with its cause, and with advice on how to remove that cause. The advice must be safe for
every workload that has the cause. That is why a database and a pod that must not run twice have causes of their own:
they must never be advised to run a second replica.

Several causes are about the *hand-over*, in which Joinery starts the replacement of a single replica before it evicts
the old pod. The end of the module finds the causes that come from PodDisruptionBudgets (PDBs).
"""

from enum import Enum
from typing import Final

from agent.core.draining.workloads.suggested_edits import Edit, Remedy
from agent.core.draining.workloads.workload_replicas import replicas_of
from agent.core.scheduling.pod_classification import budgets_refusing_eviction, pods_of_budget
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.kubernetes import Pod, PodDisruptionBudget

WINDOW: Final = "choose the time of its restart with a maintenance window"
"""The advice for a workload whose downtime cannot be avoided."""


class Cause(Enum):
    """What decides how a pod is affected by the removal of its node.

    Each value has three parts, which become these attributes:

    * ``word``: a short code for tables and JSON. Users' programs read it, so do not change it.
    * ``why``: the explanation, in which "it" is the workload.
    * ``remedy``: advice against this cause alone, or "" if there is none. If it is an ``Edit``, it is also in ``edit``.

    A pod may have several causes. So users are shown ``MoveEffect.remedy``, which covers them all.
    """

    # A single replica that is not handed over
    NO_PROBE = (
        "no-probe",
        "it has no readiness probe, so its successor would get requests before it listens",
        Edit.PROBE,
    )
    OLD = "old-pod", "it is more than a day old, and may have state in its memory", Edit.OPT_IN
    NO_HAND_OVER = "no-hand-over", "it has one replica, and the setting handOver is off", Edit.TURN_ON
    OPTED_IN = "opted-in", "its annotation allows a hand-over, but the setting handOver is off", Edit.TURN_ON
    NO_RIGHT = "no-right", "the daemon may not patch pods, which handOver needs", Edit.GRANT

    # Data that would be lost with the pod
    EMPTY_DIR = "emptyDir", "it has an emptyDir that looks like data", Edit.GIVE_UP
    STORE = (
        "store",
        "its image or port is that of a database, a cache or a broker, and it has no volume",
        Edit.GIVE_UP,
    )

    # A single replica for which a hand-over is not needed, not possible or not allowed
    NO_SERVICE = (
        "no-service",
        "it has one replica and no Service with users, so it is simply evicted",
        "if a task can outlast its terminationGracePeriodSeconds, raise that",
    )
    RECREATE = "recreate", "it has one replica, and its strategy allows no second pod", WINDOW
    VOLUME = "volume", "it has one replica, which claims a volume or a device, or writes to a network volume", WINDOW
    STATEFUL = "single", "it has one replica, and only a Deployment can start its new pod first", WINDOW
    OPTED_OUT = "opted-out", f'it has one replica, which is annotated {names.HAND_OVER}: "false"', WINDOW
    AFFINITY = "affinity", "it has one replica, whose place depends on other pods", Edit.PREFER
    HASH = (
        "selector",
        f"a Service or a PodDisruptionBudget selects its only pod by {names.POD_TEMPLATE_HASH}",
        Edit.SELECT,
    )
    UNREADY = "unready", "its only pod is not ready, or a hand-over of it has failed", ""
    PRIMARY = "primary", "a Service has only one of its pods, and is down while that moves", WINDOW

    # PodDisruptionBudgets
    BUDGET = "budget", "its PodDisruptionBudget allows no eviction", Edit.OPEN_BUDGET
    OPERATOR_BUDGET = "operator", "its operator's PodDisruptionBudget allows no eviction", Edit.INSTANCE
    SWITCHOVER = "switchover", "its operator is asked for a switchover, and the node stays if none comes", ""
    BUDGETS = "two-budgets", "it has several PodDisruptionBudgets", Edit.ONE_BUDGET

    # A pod that is bound to its node, or cannot be evicted safely by itself
    NODE_DISK = "node-disk", "its data is on its node's disk", Edit.NETWORK_VOLUME
    LOCAL_VOLUME = "local-volume", "its disposable volume ends with its node, and its claim must then be deleted", ""
    PINNED = "pinned", "it may run only on one node", Edit.UNPIN
    OVERLAP = (
        "overlap",
        "its strategy is Recreate, but an eviction would run it twice on a shared volume",
        Edit.MAY_OVERLAP,
    )
    NO_CONTROLLER = "bare-pod", "no controller would create it again", Edit.CONTROLLER
    ANNOTATED = "annotation", "an annotation such as do-not-disrupt protects it", ""
    TIED = "tied", "a shared volume, an affinity or their tolerations let its pods leave a node only together", ""
    GANG = "gang", "its pods are a gang, which restarts as a whole", ""

    # Settings of the NodePool or the daemon
    DEADLINE = "deadline", "its pool's terminationGracePeriod ends its protection", ""
    EXPENDABLE = "expendable", "no node is bought or kept for it, and it may not run again", ""
    AT_ONCE = "all-at-once", "the setting handOverSeconds is 0, so its pods are evicted without a wait", ""
    POOL = "pool", "its NodePool does not remove nodes in use for this reason", ""

    # Pods that run to completion
    WORK = "runs-once", "nothing would run it again, so its node waits for it", ""
    RETRIED = (
        "retries",
        "its Job runs it again; consolidation waits for it after ten minutes, unless the Job ignores evictions",
        f'if it must not begin again, annotate its pod template {names.DO_NOT_DISRUPT}: "true"',
    )

    # Workloads that have no downtime at present
    YOUNG = (
        "new-pod",
        "after a day it keeps its node, since it may have state in its memory",
        f'{Edit.OPT_IN}; if it does, "false" stops consolidation from moving it',
    )
    SURGE = "", "its new pod is ready before the old one stops", ""
    REPLICAS = "", "its other replicas serve meanwhile", ""

    def __init__(self, code: str, explanation: str, advice: str) -> None:
        self.word = code
        self.why = explanation
        self.remedy = str(advice)
        self.edit = advice if isinstance(advice, Edit) else None


BY_BUDGETS: Final = frozenset({Cause.BUDGET, Cause.OPERATOR_BUDGET, Cause.BUDGETS})
"""The causes that ``budget_cause`` returns."""

_BUILT_IN_OWNER_KINDS: Final = frozenset({"", "ReplicaSet", "ReplicationController", "Job", "DaemonSet"})
"""A pod with any other owner kind, except StatefulSet, is taken to be an operator's. "" is a pod without an owner."""


def budget_cause(cluster: ClusterState, pod: Pod) -> Cause | None:
    """Return in which way PDBs block the pod's eviction now, or None if they do not."""
    pdbs = budgets_refusing_eviction(cluster, pod)
    if not pdbs:
        return None
    if len(pdbs) > 1:
        return Cause.BUDGETS  # the Eviction API rejects any pod that has several
    return Cause.OPERATOR_BUDGET if belongs_to_operator(cluster, pdbs[0]) else Cause.BUDGET


def edits_to_open(cluster: ClusterState, pdb: PodDisruptionBudget) -> Remedy:
    """Return the edits after which a PDB that blocks evictions allows one."""
    # A maxUnavailable above zero blocks only because pods are unavailable, so the PDB itself needs no change.
    if pdb.max_unavailable is not None and not pdb.blocks:
        return (Edit.READY,)
    if cluster.once(_has_unready_pod, pdb.key):
        return (Edit.READY, Edit.OPEN_BUDGET)
    return (Edit.OPEN_BUDGET,)


def _has_unready_pod(cluster: ClusterState, pdb_key: str) -> bool:
    return any(not pod.ready and not pod.is_finished for pod in pods_of_budget(cluster, pdb_key))


def belongs_to_operator(cluster: ClusterState, pdb: PodDisruptionBudget) -> bool:
    """Return whether an operator maintains the PDB, so that the user should not be advised to edit it."""
    pods = pods_of_budget(cluster, pdb.key)
    if pdb.is_owned:
        return True
    # Not every operator sets an owner reference. Such a PDB is recognized by selecting just one pod, the primary.
    if len(pods) != 1:
        return False
    primary = pods[0]
    if primary.owner_kind == "StatefulSet":
        return len(replicas_of(cluster, primary.owner_uid).pods) > 1
    return primary.owner_kind not in _BUILT_IN_OWNER_KINDS
