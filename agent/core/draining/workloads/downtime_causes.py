"""Lists the causes for which moving a pod to another node takes its workload down, or is not possible at all.

Reports show each workload with its cause, and with advice on how to remove that cause. The advice must be safe for
every workload that has the cause. That is why a database and a pod that must not run twice have causes of their own:
they must never be advised to run a second replica.

Several causes are about the *hand-over*, in which Joinery starts the replacement of a single replica before it evicts
the old pod. The end of the module finds the causes that come from PodDisruptionBudgets (PDBs).
"""

from enum import Enum
from typing import Final

from agent.core.draining.workloads.suggested_edits import SuggestedEdit, SuggestedFix
from agent.core.draining.workloads.workload_replicas import replicas_of
from agent.core.scheduling.eviction_rules import pdbs_blocking_eviction, pods_selected_by_pdb
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.kubernetes import Pod, PodDisruptionBudget

MAINTENANCE_WINDOW_ADVICE: Final = (
    "to choose when it restarts, set a maintenance window in its NodePool's spec.disruption.budgets"
)
"""The advice for a workload whose downtime cannot be avoided."""


class DowntimeCause(Enum):
    """What decides how a pod is affected by the removal of its node.

    Each value has three parts, which become these attributes:

    * ``code``: a short code for tables and JSON. Users' programs read it, so do not change it.
    * ``explanation``: the explanation, in which "it" is the workload.
    * ``advice``: advice against this cause alone, or "" if there is none. If it is a ``SuggestedEdit``, it is also in
      ``edit``.

    A pod may have several causes. So users are shown ``MoveEffect.advice``, which covers them all.

    The order of the members matters: reports list causes in it, and ``effects_on_workloads`` breaks ties by it. No two
    members may have the same value, or Enum makes one an alias of the other.
    """

    # A single replica that is not handed over
    NO_PROBE = (
        "no-probe",
        "it has no readiness probe, so its replacement would get requests before it listens",
        SuggestedEdit.ADD_PROBE,
    )
    OLD_POD = (
        "old-pod",
        "its pod is more than a day old, and may have state in its memory that a move would erase",
        SuggestedEdit.ALLOW_HAND_OVER,
    )
    HAND_OVER_OFF = (
        "no-hand-over",
        "it has one replica, and the setting handOver (start the new pod first) is off",
        SuggestedEdit.ENABLE_HAND_OVER,
    )
    # Like HAND_OVER_OFF, for a pod that seems to have data, and so must not be advised to run a second replica. Its
    # data blocks a voluntary disruption first, unless the user has opted in with an annotation, hence the text.
    HAND_OVER_OFF_WITH_DATA = (
        "opted-in",
        "its annotation allows a hand-over, but the setting handOver is off",
        SuggestedEdit.ENABLE_HAND_OVER,
    )
    NO_PERMISSION = (
        "no-right",
        "the daemon lacks the RBAC permission to patch pods, which the setting handOver needs",
        SuggestedEdit.GRANT_POD_PATCH,
    )

    # Data that would be lost with the pod
    EMPTY_DIR = "emptyDir", "it has an emptyDir that looks like data", SuggestedEdit.MARK_DISPOSABLE
    DATA_STORE = (
        "store",
        "its image or port suggests a database, a cache or a broker, and it has no volume to keep the data",
        SuggestedEdit.MARK_DISPOSABLE,
    )

    # A single replica for which a hand-over is not needed, not possible or not allowed
    NO_SERVICE = (
        "no-service",
        "it has one replica and no Service in use, so a move restarts its pod",
        "if a task can outlast the pod's terminationGracePeriodSeconds, raise that value",
    )
    RECREATE = (
        "recreate",
        "it has one replica, and its strategy (Recreate, or a maxSurge of 0) allows no second pod",
        MAINTENANCE_WINDOW_ADVICE,
    )
    VOLUME = (
        "volume",
        (
            "it has one replica, which claims a volume or a device, or writes to a network volume, so Joinery does "
            "not start a second pod first"
        ),
        MAINTENANCE_WINDOW_ADVICE,
    )
    NOT_A_DEPLOYMENT = (
        "single",
        "it has one replica, and Joinery can start the new pod before evicting the old one only for a Deployment",
        MAINTENANCE_WINDOW_ADVICE,
    )
    OPTED_OUT = (
        "opted-out",
        f'it has one replica, which is annotated {names.HAND_OVER}: "false"',
        MAINTENANCE_WINDOW_ADVICE,
    )
    AFFINITY = (
        "affinity",
        (
            "it has one replica, and pod affinity, anti-affinity, topologySpreadConstraints or a gang could keep a "
            "second pod from starting"
        ),
        SuggestedEdit.RELAX_AFFINITY,
    )
    HASH_SELECTOR = (
        "selector",
        f"a Service or a PodDisruptionBudget selects its only pod by {names.POD_TEMPLATE_HASH}",
        SuggestedEdit.CHANGE_SELECTOR,
    )
    UNREADY = (
        "unready",
        "its only pod is not ready, or an earlier hand-over (starting the new pod first) has failed",
        "",
    )
    ONLY_SERVING_REPLICA = (
        "primary",
        (
            "a Service sends requests to only one of the workload's pods, so the Service is down while that pod is "
            "rescheduled"
        ),
        MAINTENANCE_WINDOW_ADVICE,
    )

    # PodDisruptionBudgets
    PDB = "budget", "its PodDisruptionBudget allows no eviction", SuggestedEdit.RELAX_PDB
    OPERATOR_PDB = (
        "operator",
        "its operator's PodDisruptionBudget allows no eviction",
        SuggestedEdit.ADD_DATABASE_INSTANCE,
    )
    SWITCHOVER = (
        "switchover",
        "its node can be removed only after its operator has switched the database primary to another pod",
        "",
    )
    SEVERAL_PDBS = "two-budgets", "it has several PodDisruptionBudgets", SuggestedEdit.USE_ONE_PDB

    # A pod that is bound to its node, or cannot be evicted safely by itself
    NODE_DISK = "node-disk", "its data is on its node's disk", SuggestedEdit.NETWORK_VOLUME
    LOCAL_VOLUME = (
        "local-volume",
        "its local volume is marked as disposable and is lost with the node, after which you must delete the PVC",
        "",
    )
    PINNED = "pinned", "its nodeSelector or node affinity allows only one node", SuggestedEdit.UNPIN
    OVERLAP = (
        "overlap",
        (
            "its strategy is Recreate, but after an eviction the old and the new pod would briefly write to the same "
            "volume"
        ),
        SuggestedEdit.MAY_OVERLAP,
    )
    NO_CONTROLLER = "bare-pod", "no controller would recreate it", SuggestedEdit.ADD_CONTROLLER
    DO_NOT_DISRUPT = "annotation", "an annotation such as do-not-disrupt protects it", ""
    TIED = (
        "tied",
        (
            "its pods can only be evicted all at once, because they share a ReadWriteOnce volume, have a pod affinity "
            "for each other, or tolerate the drain's taint"
        ),
        "",
    )
    GANG = "gang", "its pods are a gang (scheduled all or nothing), so evicting one restarts them all", ""

    # Settings of the NodePool or the daemon
    DEADLINE = "deadline", "it is protected from eviction only until the NodePool's terminationGracePeriod runs out", ""
    EXPENDABLE = (
        "expendable",
        (
            "Joinery provides no node for its pod, which might not run again after an eviction, because the pod has a "
            "priority below the setting expendablePodsPriorityCutoff, has no controller, or is a one-off pod that "
            "cannot start"
        ),
        "",
    )
    HAND_OVER_SECONDS_ZERO = (
        "all-at-once",
        "the setting handOverSeconds is 0, so its pods are evicted without waiting for their replacements",
        "",
    )
    FORBIDDEN_BY_POOL = "pool", "its NodePool's settings rule out this kind of disruption for nodes that run pods", ""

    # Pods that run to completion
    RUNS_ONCE = "runs-once", "an evicted pod would not be rerun, so the node is kept until the pod finishes", ""
    RETRIED = (
        "retries",
        (
            "its Job reruns an evicted pod; consolidation lets a pod finish once it has run for ten minutes, unless "
            "the Job's podFailurePolicy ignores evictions"
        ),
        f'if its work must not start over, annotate its pod template {names.DO_NOT_DISRUPT}: "true"',
    )

    # Workloads that have no downtime at present
    YOUNG_POD = (
        "new-pod",
        (
            "it prevents consolidation of its node once the pod is a day old, because the pod might then have state in "
            "memory"
        ),
        (
            f'{SuggestedEdit.ALLOW_HAND_OVER}; if it does keep data, set that annotation to "false", which stops '
            "consolidation from moving the pod"
        ),
    )
    REPLACEMENT_STARTS_FIRST = "", "its new pod is ready before the old one stops", ""
    OTHER_REPLICAS_SERVE = "", "its other replicas serve meanwhile", ""

    def __init__(self, code: str, explanation: str, advice: str) -> None:
        self.code = code
        self.explanation = explanation
        self.advice = str(advice)
        self.edit = advice if isinstance(advice, SuggestedEdit) else None

    @property
    def advises_maintenance_window(self) -> bool:
        """Whether the downtime cannot be avoided, so that the user can only choose its time."""
        return self.advice == MAINTENANCE_WINDOW_ADVICE


PDB_CAUSES: Final = frozenset({DowntimeCause.PDB, DowntimeCause.OPERATOR_PDB, DowntimeCause.SEVERAL_PDBS})
"""The causes that ``find_pdb_cause`` returns."""

_BUILT_IN_OWNER_KINDS: Final = frozenset({"", "ReplicaSet", "ReplicationController", "Job", "DaemonSet"})
"""A pod with any other owner kind, except StatefulSet, is taken to be an operator's. "" is a pod without an owner."""


def find_pdb_cause(cluster: ClusterState, pod: Pod) -> DowntimeCause | None:
    """Return in which way PDBs block the pod's eviction now, or None if they do not."""
    pdbs = pdbs_blocking_eviction(cluster, pod)
    if not pdbs:
        return None
    if len(pdbs) > 1:
        return DowntimeCause.SEVERAL_PDBS  # the Eviction API rejects any pod that has several
    return DowntimeCause.OPERATOR_PDB if belongs_to_operator(cluster, pdbs[0]) else DowntimeCause.PDB


def edits_to_unblock_pdb(cluster: ClusterState, pdb: PodDisruptionBudget) -> SuggestedFix:
    """Return the edits after which a PDB that blocks evictions allows one."""
    # A maxUnavailable above zero blocks only because pods are unavailable, so the PDB itself needs no change.
    # ``pdb.blocks`` means that its spec never allows an eviction, as with maxUnavailable: 0.
    if pdb.max_unavailable is not None and not pdb.blocks:
        return (SuggestedEdit.MAKE_PODS_READY,)
    if cluster.once(_has_unready_pod, pdb.key):
        return (SuggestedEdit.MAKE_PODS_READY, SuggestedEdit.RELAX_PDB)
    return (SuggestedEdit.RELAX_PDB,)


def _has_unready_pod(cluster: ClusterState, pdb_key: str) -> bool:
    return any(not pod.ready and not pod.is_finished for pod in pods_selected_by_pdb(cluster, pdb_key))


def belongs_to_operator(cluster: ClusterState, pdb: PodDisruptionBudget) -> bool:
    """Return whether an operator maintains the PDB, so that the user should not be advised to edit it."""
    pods = pods_selected_by_pdb(cluster, pdb.key)
    if pdb.is_owned:
        return True
    # Not every operator sets an owner reference. Such a PDB is recognized by selecting just one pod, the primary.
    if len(pods) != 1:
        return False
    primary = pods[0]
    if primary.owner_kind == "StatefulSet":
        # A PDB that selects one of several members singles out the primary.
        return len(replicas_of(cluster, primary.owner_uid).pods) > 1
    return primary.owner_kind not in _BUILT_IN_OWNER_KINDS
