"""Lists the kinds of back-off: what has failed, how long its retry is delayed, and under which key that is stored.

A back-off's *subject* is the thing that failed. Its key in the ConfigMap is the kind's prefix followed by the subject,
such as ``replacement/default-x7k2p``. Prefixes, subjects and reason codes are a stored format, so do not change them.
"""

from datetime import timedelta
from enum import Enum
from typing import Final

from agent.model.inputs.stored_state import Backoff
from agent.model.reasons import Reason


class BackoffKind(Enum):
    """A kind of back-off. Each value is: key prefix, reason code ("" if it varies), first delay, maximum delay."""

    # Kinds that delay a retry.

    LAUNCH = "", "", timedelta(seconds=5), timedelta(hours=1)
    """A workload's new nodes terminate early or cannot run it. Subject: the UID of its controller, or of a bare pod."""

    STATIC_POOL = "nodepool/", "", timedelta(seconds=5), timedelta(hours=1)
    """Like ``LAUNCH``, for the nodes of a static NodePool. Subject: the pool's name."""

    SCHEDULER_REFUSES = "", "SchedulerRefuses", timedelta(hours=1), timedelta(days=1)
    """kube-scheduler does not bind a pod although a node has capacity for it. Subject: the pod's UID."""

    GANG = "gang/", "GangIncomplete", timedelta(minutes=3), timedelta(minutes=30)
    """A pending gang (pods that must start together) got only some of its nodes. Subject: the gang's name."""

    GANG_REPLACEMENT = "gang-replacement/", "GangIncomplete", timedelta(minutes=10), timedelta(hours=4)
    """A running gang got only some of its replacement nodes. Subject: the gang's name."""

    REPLACEMENT = "replacement/", "ReplacementFailed", timedelta(minutes=10), timedelta(hours=1)
    """A node's replacement did not become ready. Subject: the name of the old node's NodeClaim."""

    MISSING_DEVICES = "devices/", "DevicesMissing", timedelta(hours=1), timedelta(hours=1)
    """A new node did not get its devices. Subject: ``pool/resource``."""

    FAILED_JOIN = "join/", "Avoided", timedelta(minutes=30), timedelta(hours=4)
    """An instance did not become a ready node, so launches avoid its zone or type. Subject: ``pool/zone/type``."""

    EARLY_END = "early/", "Avoided", timedelta(minutes=15), timedelta(hours=4)
    """EC2 terminated a new node, so launches avoid that offering. Subject: ``pool/capacity type/type/zone``."""

    SWITCHOVER = "switchover/", "NoSwitchover", timedelta(hours=6), timedelta(days=1)
    """A node was cordoned so that an operator would move its pod, but the PDB still blocks. Subject: its NodeClaim."""

    REPAIR = "repair/", "Repaired", timedelta(days=1), timedelta(days=7)
    """A node was repaired. Delays repairs if its replacements have the same problem. Subject: ``pool/condition``."""

    MOVE = "move/", "MoveFailed", timedelta(days=7), timedelta(days=56)
    """An evicted pod's replacement requested more, or did not go to the planned node. Subject: the controller's UID."""

    OUT_OF_MEMORY = "memory/", "OutOfMemory", timedelta(hours=1), timedelta(hours=1)
    """A pod was moved because it ran out of memory. Delays its consolidation. Subject: the controller's UID."""

    SEPARATION = "separation/", "ReplicasGathered", timedelta(minutes=15), timedelta(days=1)
    """A replica was moved because all replicas shared a node. Delays the next try. Subject: the ReplicaSet's UID."""

    SECOND_NODE = "second-node/", "ReplicasGathered", timedelta(minutes=15), timedelta(hours=8)
    """A node for a ``SEPARATION`` failed to launch or did not help. Delays launches. Subject: the ReplicaSet's UID."""

    # Kinds that delay nothing. They use the same storage to remember an event for a fixed time.

    UNDECLARED_TAINT = "taint/", "UndeclaredTaint", timedelta(days=1), timedelta(days=1)
    """Counts the new nodes on which an unexpected taint kept pods off. Subject: ``pool/taint``."""

    FAILING_POOL = "failing/", "JoinFailed", timedelta(days=365), timedelta(days=365)
    """Keeps reporting that a NodePool's new nodes fail to join. Subject: the pool's name."""

    UNFORESEEN_DAEMONSET = "daemonset/", "UnforeseenDaemonSet", timedelta(days=30), timedelta(days=30)
    """A DaemonSet took capacity that was planned for other pods. Subject: ``pool/namespace/name``."""

    ONLY_WORKER = "only-worker/", "ReplicasGathered", timedelta(days=30), timedelta(days=30)
    """Replicas separated in a burst may return to the only worker. Subject: ``node/workload``."""

    MEMORY_LEAK = "leak/", "MemoryLeak", timedelta(days=7), timedelta(days=7)
    """A workload outgrew node after node. Kept as long as a memory peak. Subject: the workload."""

    LOST_DATA = "lost/", "DataLost", timedelta(days=1), timedelta(days=1)
    """Data was lost with its instance. Subject: ``node``, or ``node/pods`` for data inside pods."""

    DATA_LEFT_BEHIND = "folder/", "DataLeftBehind", timedelta(days=365), timedelta(days=365)
    """A pod started away from its hostPath data. Subject: ``node/namespace/workload``."""

    MISSING_DIRECTORY = "directory/", "DirectoryMissing", timedelta(days=365), timedelta(days=365)
    """A pod lacks a hostPath directory that a fixed worker has. Subject: ``worker/workload:path``."""

    def __init__(self, prefix: str, code: str, first_delay: timedelta, max_delay: timedelta) -> None:
        self.prefix = prefix
        self.code = code
        self.first_delay = first_delay
        self.max_delay = max_delay

    def accepts(self, reason: Reason) -> bool:
        """Return whether a back-off of this kind can have this reason."""
        return self.code in {"", reason.code}

    def key(self, subject: str) -> str:
        """Return the key under which the subject's back-off of this kind is stored."""
        return self.prefix + subject


_KINDS_BY_PREFIX: Final = {kind.prefix: kind for kind in BackoffKind if kind.prefix}
_KINDS_WITHOUT_PREFIX: Final = {BackoffKind.LAUNCH, BackoffKind.SCHEDULER_REFUSES}
assert set(BackoffKind) == {*_KINDS_BY_PREFIX.values(), *_KINDS_WITHOUT_PREFIX}, "each kind needs its own prefix"
assert all(prefix.endswith("/") and prefix.count("/") == 1 for prefix in _KINDS_BY_PREFIX)


def kind_of(key: str, backoff: Backoff) -> BackoffKind:
    """Return the kind of a stored back-off."""
    first_word, slash, _ = key.partition("/")
    kind = _KINDS_BY_PREFIX.get(first_word + slash)
    if kind is not None and kind.accepts(backoff.reason):
        return kind
    # Only the reason code tells the two kinds without a prefix apart. Whatever is not recognized counts as LAUNCH.
    if BackoffKind.SCHEDULER_REFUSES.accepts(backoff.reason):
        return BackoffKind.SCHEDULER_REFUSES
    return BackoffKind.LAUNCH
