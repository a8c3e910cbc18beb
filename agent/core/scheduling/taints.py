"""Taints and tolerations (kubernetes.io/docs/concepts/scheduling-eviction/taint-and-toleration).

NoSchedule and NoExecute keep a pod off a node. PreferNoSchedule does so only while the pod has another option.
"""

import re
from collections.abc import Iterable
from datetime import datetime, timedelta
from typing import Final

from msgspec.structs import replace

from agent.model import names
from agent.model.kubernetes import Node, NodeClaim, Taint, Toleration

SOFT: Final = "PreferNoSchedule"
_COMPARED: Final = frozenset({"Gt", "Lt"})
"""Operators by which a taint's number must be greater or less than the toleration's (Kubernetes 1.35)."""
_INTEGER: Final = re.compile(r"0|-?[1-9][0-9]{0,18}")
_EPHEMERAL: Final = frozenset(
    {
        ("node.kubernetes.io/not-ready", "NoSchedule"),
        ("node.kubernetes.io/not-ready", "NoExecute"),
        ("node.kubernetes.io/unreachable", "NoSchedule"),
        ("node.cloudprovider.kubernetes.io/uninitialized", "NoSchedule"),
        (names.UNREGISTERED_TAINT, "NoExecute"),
        (names.UNREGISTERED_TAINT, "NoSchedule"),
    }
)
_STARTUP_PREFIXES: Final = (
    "readiness.k8s.io/",
    "startup-taint.cluster-autoscaler.kubernetes.io/",
    "ignore-taint.cluster-autoscaler.kubernetes.io/",
)
"""Of the Node Readiness Controller, and Cluster Autoscaler's present and former prefix for startup taints."""
_STARTUP_SUFFIXES: Final = ("/agent-not-ready", "cni.istio.io/not-ready")
"""The first is used by Cilium and by the CSI drivers for EBS, EFS, FSx and S3."""

STARTING: Final = timedelta(minutes=15)
"""How long after it has joined a node may still be waiting for an agent to remove a startup taint."""
REJOINS_WITHIN: Final = timedelta(minutes=5)
"""An adopted instance that has no node after this long is not just booting, and needs a person."""
NEVER_READY: Final = timedelta(minutes=30)
"""How long a joined node may take to become ready. A network plugin that is missing by then hardly ever starts."""

UNSCHEDULABLE: Final = Taint("node.kubernetes.io/unschedulable", "NoSchedule")
"""What ``spec.unschedulable`` means."""

DAEMON_TOLERATIONS: Final = tuple(
    Toleration(f"node.kubernetes.io/{key}", "Exists", effect=effect)
    for key, effect in (
        ("not-ready", "NoExecute"),
        ("unreachable", "NoExecute"),
        ("disk-pressure", "NoSchedule"),
        ("memory-pressure", "NoSchedule"),
        ("pid-pressure", "NoSchedule"),
        ("unschedulable", "NoSchedule"),
    )
)
"""What the DaemonSet controller adds to every pod that it makes."""


def tolerates(tolerations: Iterable[Toleration], taints: Iterable[Taint]) -> bool:
    """Return whether a pod with these tolerations may run on a node with these taints."""
    return untolerated(tolerations, taints) is None


def untolerated(tolerations: Iterable[Toleration], taints: Iterable[Taint], *, soft: bool = False) -> Taint | None:
    """Return the first taint that is not tolerated, or None. PreferNoSchedule counts only with ``soft``."""
    kept = tuple(tolerations)
    minded = (t for t in taints if (soft or t.effect != SOFT) and not any(_matches(k, t) for k in kept))
    return next(minded, None)


def is_startup_taint(key: str) -> bool:
    """Return whether the key is that of a well-known startup taint, which an agent removes once it runs on the node."""
    return key.startswith(_STARTUP_PREFIXES) or key.endswith(_STARTUP_SUFFIXES)


def is_ephemeral(taint: Taint) -> bool:
    """Return whether a starting node loses the taint by itself, so that pods can already be planned for the node."""
    return (taint.key, taint.effect) in _EPHEMERAL or is_startup_taint(taint.key)


def is_new(node: Node, now: datetime) -> bool:
    """Return whether the node joined so recently that its agents may still be starting."""
    return node.meta.created_at is not None and now - node.meta.created_at < STARTING


def awaits_agent(node: Node, now: datetime) -> bool:
    """Return whether the node is new and still has a taint that is about to be removed."""
    return bool(node.taints) and is_new(node, now) and any(is_passing(taint, node) for taint in node.taints)


def is_passing(taint: Taint, node: Node) -> bool:
    """Return whether a taint of a new node is about to be removed: a startup taint, or not-ready on a ready node.

    Even an initialized node can get one. Cilium's operator sets its taint only once it sees the node, and
    kube-controller-manager may taint a node as not ready some seconds after it has become ready.
    """
    return is_startup_taint(taint.key) or (taint.key == "node.kubernetes.io/not-ready" and node.ready == "True")


def lasting_taints(taints: Iterable[Taint], claim: NodeClaim) -> tuple[Taint, ...]:
    """Return the taints that remain once the claim's node is initialised: all but ephemeral and startup taints."""
    startup = {(t.key, t.effect) for t in claim.startup_taints}
    return tuple(t for t in taints if not is_ephemeral(t) and (t.key, t.effect) not in startup)


def without_starting_cordon(node: Node) -> Node:
    """Return a starting node without the cordon that Joinery has put on it until it can take its pods.

    The cordon's taint is left out too, also if it only lags behind a cordon that is gone.
    """
    if node.unschedulable and names.STARTING not in node.meta.annotations:
        return node
    taints = tuple(taint for taint in node.taints if taint.key != UNSCHEDULABLE.key or taint.value)
    return replace(node, unschedulable=False, taints=taints)


def booking_taint(request: str) -> Taint:
    """Return the taint that stands for the cordon of a node that is booked for this ProvisioningRequest.

    The taint exists only in plans. Its key is that of a cordon, so DaemonSets tolerate it. Its value is the request's
    ``namespace/name``.
    """
    return Taint(UNSCHEDULABLE.key, UNSCHEDULABLE.effect, request)


def booking_of(entries: Iterable[Taint | Toleration]) -> str:
    """Return the request named by a ``booking_taint`` or by its toleration, or "" if there is none among these."""
    # The API server accepts no slash in the value of a real taint or toleration.
    return next((entry.value for entry in entries if entry.key == UNSCHEDULABLE.key and "/" in entry.value), "")


def describe(taint: Taint) -> str:
    """Return the taint as kubectl writes it: ``key=value:effect``."""
    return f"{taint.key}={taint.value}:{taint.effect}" if taint.value else f"{taint.key}:{taint.effect}"


def _matches(toleration: Toleration, taint: Taint) -> bool:
    """Return whether the toleration tolerates the taint."""
    if toleration.effect and toleration.effect != taint.effect:
        return False
    if toleration.key and toleration.key != taint.key:
        return False
    if toleration.operator == "Exists":
        return True
    if not toleration.key:
        return False
    if toleration.operator in _COMPARED:
        mine, other = _parse_integer(toleration.value), _parse_integer(taint.value)
        return (
            mine is not None and other is not None and (other > mine if toleration.operator == "Gt" else other < mine)
        )
    return toleration.operator in {"", "Equal"} and toleration.value == taint.value


def _parse_integer(text: str) -> int | None:
    """Parse a 64-bit integer without leading zeros or a plus sign; return None for any other text."""
    number = int(text) if _INTEGER.fullmatch(text) else None
    return number if number is not None and -(1 << 63) <= number < 1 << 63 else None
