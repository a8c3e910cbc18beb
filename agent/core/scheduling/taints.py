"""Matches tolerations against taints, and recognizes the taints that a node has only while it starts.

Matching follows kubernetes.io/docs/concepts/scheduling-eviction/taint-and-toleration. NoSchedule and NoExecute keep a
pod off a node. PreferNoSchedule, the *soft* effect, does so only while the pod has another option.

A new node has taints such as not-ready, which its agents (the network plugin or a CSI driver) remove once they run.
Planning has to ignore those taints. Otherwise Joinery would launch another node for the pods that wait for this one.

* A *startup* taint is one that a well-known agent removes (``is_startup_taint``).
* The *ephemeral* taints are those, plus the ones that Kubernetes or Joinery removes from a starting node.
* The *lasting* taints are all others, except those that the NodeClaim lists in ``startupTaints``.
"""

import re
from collections.abc import Iterable
from datetime import datetime, timedelta
from typing import Final

from msgspec.structs import replace

from agent.model import names
from agent.model.kubernetes import Node, NodeClaim, Taint, Toleration

PREFER_NO_SCHEDULE: Final = "PreferNoSchedule"

UNSCHEDULABLE: Final = Taint("node.kubernetes.io/unschedulable", "NoSchedule")
"""The taint of a cordoned node."""

DAEMONSET_TOLERATIONS: Final = tuple(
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
"""The tolerations that the DaemonSet controller adds to every pod that it creates."""

STARTUP_TAINT_TIMEOUT: Final = timedelta(minutes=15)
"""How long after joining a node may still be waiting for an agent to remove a startup taint."""
REJOIN_TIMEOUT: Final = timedelta(minutes=5)
"""How long an adopted instance (one whose NodeClaim was rebuilt from its tags) may take to register its node.

After that, it is not just booting, and a user has to act.
"""
READY_TIMEOUT: Final = timedelta(minutes=30)
"""How long a joined node may take to become ready. A network plugin that is missing by then hardly ever starts."""

_NUMERIC_OPERATORS: Final = frozenset({"Gt", "Lt"})
"""The toleration operators that compare the taint's value as a number (since Kubernetes 1.35)."""
_INTEGER_PATTERN: Final = re.compile(r"0|-?[1-9][0-9]{0,18}")

_EPHEMERAL_TAINTS: Final = frozenset(
    {
        ("node.kubernetes.io/not-ready", "NoSchedule"),
        ("node.kubernetes.io/not-ready", "NoExecute"),
        ("node.kubernetes.io/unreachable", "NoSchedule"),
        ("node.cloudprovider.kubernetes.io/uninitialized", "NoSchedule"),
        (names.UNREGISTERED_TAINT, "NoExecute"),
        (names.UNREGISTERED_TAINT, "NoSchedule"),
    }
)
"""The key and effect of the taints that Kubernetes or Joinery removes from a starting node."""
_STARTUP_PREFIXES: Final = (
    "readiness.k8s.io/",  # Node Readiness Controller
    "startup-taint.cluster-autoscaler.kubernetes.io/",
    "ignore-taint.cluster-autoscaler.kubernetes.io/",  # the former name of the prefix above
)
_STARTUP_SUFFIXES: Final = (
    "/agent-not-ready",  # Cilium, and the CSI drivers for EBS, EFS, FSx and S3
    "cni.istio.io/not-ready",
)


def tolerates(tolerations: Iterable[Toleration], taints: Iterable[Taint]) -> bool:
    """Return whether the tolerations cover all NoSchedule and NoExecute taints."""
    return first_untolerated_taint(tolerations, taints) is None


def first_untolerated_taint(
    tolerations: Iterable[Toleration], taints: Iterable[Taint], *, soft: bool = False
) -> Taint | None:
    """Return the first taint that is not tolerated, or None. PreferNoSchedule taints count only if ``soft`` is set."""
    tolerations = tuple(tolerations)
    for taint in taints:
        if not soft and taint.effect == PREFER_NO_SCHEDULE:
            continue
        if not any(_matches(toleration, taint) for toleration in tolerations):
            return taint
    return None


def is_startup_taint(key: str) -> bool:
    """Return whether the key is that of a well-known startup taint, which an agent removes once it runs on the node."""
    return key.startswith(_STARTUP_PREFIXES) or key.endswith(_STARTUP_SUFFIXES)


def is_ephemeral(taint: Taint) -> bool:
    """Return whether a starting node loses the taint by itself, so that pods can already be planned for the node."""
    return (taint.key, taint.effect) in _EPHEMERAL_TAINTS or is_startup_taint(taint.key)


def has_just_joined(node: Node, now: datetime) -> bool:
    """Return whether the node joined so recently that its agents may still be starting."""
    return node.meta.created_at is not None and now - node.meta.created_at < STARTUP_TAINT_TIMEOUT


def awaits_taint_removal(node: Node, now: datetime) -> bool:
    """Return whether the node is new and still has a taint that is about to be removed."""
    if not node.taints or not has_just_joined(node, now):
        return False
    return any(is_about_to_be_removed(taint, node) for taint in node.taints)


def is_about_to_be_removed(taint: Taint, node: Node) -> bool:
    """Return whether a taint of a new node is about to be removed: a startup taint, or not-ready on a ready node.

    Even an initialized node can get such a taint. Cilium's operator sets its taint only once it sees the node, and
    kube-controller-manager may taint a node as not ready some seconds after it has become ready.
    """
    if is_startup_taint(taint.key):
        return True
    return taint.key == "node.kubernetes.io/not-ready" and node.ready == "True"


def lasting_taints(taints: Iterable[Taint], claim: NodeClaim) -> tuple[Taint, ...]:
    """Return the taints that remain once the node is initialized: all except ephemeral ones and ``startupTaints``."""
    startup_taints = {(taint.key, taint.effect) for taint in claim.startup_taints}
    return tuple(
        taint for taint in taints if not is_ephemeral(taint) and (taint.key, taint.effect) not in startup_taints
    )


def without_starting_cordon(node: Node) -> Node:
    """Return a starting node as it will be once Joinery uncordons it.

    Joinery cordons a new node until the pods that it was launched for can be bound to it. A node that somebody else
    has cordoned is returned unchanged.
    """
    is_cordoned_by_others = node.unschedulable and names.STARTUP_CORDON not in node.meta.annotations
    if is_cordoned_by_others:
        return node
    # The cordon's taint lags behind ``spec.unschedulable``, so it is also dropped from a node that is uncordoned
    # already. A taint with this key and a value is not a cordon's: see ``booking_taint``.
    taints = tuple(taint for taint in node.taints if taint.key != UNSCHEDULABLE.key or taint.value)
    return replace(node, unschedulable=False, taints=taints)


def booking_taint(request_key: str) -> Taint:
    """Return the taint that reserves a node for the ProvisioningRequest with this ``namespace/name``.

    The real node is cordoned ("booked") until the request's pods arrive. In plans, this taint stands for the cordon,
    so that only the request's pods tolerate it. It has a cordon's key, so DaemonSet pods tolerate it too.
    """
    return Taint(UNSCHEDULABLE.key, UNSCHEDULABLE.effect, request_key)


def booked_request_of(entries: Iterable[Taint | Toleration]) -> str:
    """Return the ProvisioningRequest that a ``booking_taint`` or its toleration names, or "" if there is neither."""
    for entry in entries:
        # The API server accepts no slash in the value of a real taint or toleration.
        if entry.key == UNSCHEDULABLE.key and "/" in entry.value:
            return entry.value
    return ""


def format_taint(taint: Taint) -> str:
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
    if not toleration.key:  # an empty key is a wildcard only with Exists
        return False
    if toleration.operator in _NUMERIC_OPERATORS:
        bound = _parse_int64(toleration.value)
        value = _parse_int64(taint.value)
        if bound is None or value is None:
            return False
        return value > bound if toleration.operator == "Gt" else value < bound
    return toleration.operator in {"", "Equal"} and toleration.value == taint.value


def _parse_int64(text: str) -> int | None:
    """Parse a 64-bit integer without leading zeros or a plus sign. Return None for any other text."""
    if not _INTEGER_PATTERN.fullmatch(text):
        return None
    number = int(text)
    return number if -(1 << 63) <= number < (1 << 63) else None
