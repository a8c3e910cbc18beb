"""Verifies the outcome of `joinery demo`, which fails if any of these checks does.

The demo scales a Deployment of "scan workers" up and back to zero, in a simulated cluster. Afterwards, the pods must
have run on nodes that Joinery launched, nothing of those nodes may remain, and the *fixed* nodes and instances, which
Joinery did not launch, must be unchanged.

A check also fails if it had nothing to examine. Otherwise a demo that launched no instance would pass most of them.
"""

import re
from typing import Any, Final

import msgspec

from agent.join.userdata_formats import extract_boot_script
from agent.model import names
from agent.sim.aws.subprocess_client import ListedInstance
from agent.sim.sandbox import is_launched_by_joinery

_BOOTSTRAP_TOKEN: Final = re.compile(r"\b[a-z0-9]{6}\.[a-z0-9]{16}\b")

NodeFingerprint = tuple[str, tuple[str, ...]]
"""What must not change on a fixed node: its UID, and a sorted list of its taints, Karpenter labels and cordon."""


class DemoObservations(msgspec.Struct, frozen=True):
    """What the demo has observed. Unless a field says otherwise, this is the state at its end."""

    worker_count: int
    """How many scan worker pods were requested."""
    worker_nodes: frozenset[str]
    """The names of the nodes that those pods ran on after the scale-up."""
    running_worker_count: int
    """How many of those pods ran at the same time."""
    fixed_before: dict[str, NodeFingerprint]
    """The fixed nodes before the daemon started, by name."""
    fixed_after: dict[str, NodeFingerprint]
    instances: tuple[ListedInstance, ...]
    """Every instance that EC2 knows, including the terminated ones."""
    fixed_instance_ids: frozenset[str]
    """The IDs of the fixed nodes' instances."""
    nodeclaims: tuple[str, ...]
    """The names of all NodeClaims."""
    nodes: frozenset[str]
    """The names of all Nodes."""
    pending_pods: tuple[str, ...]
    """The names of the pods that have no node."""


class Check(msgspec.Struct, frozen=True):
    """The result of one check."""

    description: str
    """The statement that should be true, as the demo prints it."""
    passed: bool
    found: str = ""
    """What was observed instead. It is only meaningful, and only printed, if the check failed."""


def evaluate_checks(observed: DemoObservations) -> tuple[Check, ...]:
    """Return the result of every check, in the order in which they are printed."""
    launched = [instance for instance in observed.instances if is_launched_by_joinery(instance.tags)]
    # Joinery names a node after its instance ID, so these are also the names of the launched nodes.
    launched_ids = {instance.id for instance in launched}
    return (
        _check_workers_ran(observed, launched_ids),
        _check_no_token_leaked(launched),
        _check_instances_terminated(launched),
        _check_objects_deleted(observed, launched_ids),
        Check("0 pods are pending", passed=not observed.pending_pods, found=", ".join(observed.pending_pods)),
        _check_fixed_nodes_unchanged(observed),
        _check_only_fixed_instances_remain(observed, launched_ids),
    )


def _check_workers_ran(observed: DemoObservations, launched_ids: set[str]) -> Check:
    ran_on_launched_nodes = bool(observed.worker_nodes) and observed.worker_nodes <= launched_ids
    return Check(
        f"{observed.worker_count} of {observed.worker_count} scan workers ran, on nodes that Joinery launched",
        passed=observed.running_worker_count == observed.worker_count and ran_on_launched_nodes,
        found=f"{observed.running_worker_count} ran, on {', '.join(sorted(observed.worker_nodes)) or 'no node'}",
    )


def _check_no_token_leaked(launched: list[ListedInstance]) -> Check:
    leaking_ids = [instance.id for instance in launched if _contains_token(instance.user_data)]
    return Check(
        "no user data held a bootstrap token",
        passed=bool(launched) and not leaking_ids,
        found=", ".join(leaking_ids) or "no instance",
    )


def _contains_token(user_data: str) -> bool:
    if _BOOTSTRAP_TOKEN.search(user_data):
        return True
    # The script may be encoded inside the userData, where the first search cannot see it.
    return _BOOTSTRAP_TOKEN.search(extract_boot_script(user_data)) is not None


def _check_instances_terminated(launched: list[ListedInstance]) -> Check:
    alive_ids = [instance.id for instance in launched if instance.alive]
    return Check(
        "0 of Joinery's instances are left",
        passed=bool(launched) and not alive_ids,
        found=", ".join(alive_ids) or "none was launched",
    )


def _check_objects_deleted(observed: DemoObservations, launched_ids: set[str]) -> Check:
    leftover_names = [*observed.nodeclaims, *sorted(observed.nodes & launched_ids)]
    return Check(
        "0 NodeClaims and none of their nodes are left",
        passed=not leftover_names,
        found=", ".join(leftover_names),
    )


def _check_fixed_nodes_unchanged(observed: DemoObservations) -> Check:
    before = observed.fixed_before
    changed_names = sorted(name for name in before if observed.fixed_after.get(name) != before[name])
    return Check(
        f"{len(before)} fixed nodes and their taints are unchanged",
        passed=bool(before) and not changed_names,
        found=", ".join(changed_names) or "there were none",
    )


def _check_only_fixed_instances_remain(observed: DemoObservations, launched_ids: set[str]) -> Check:
    """Check that every fixed instance runs, and that each other instance was launched by Joinery."""
    fixed_ids = observed.fixed_instance_ids
    stopped_ids = []
    unknown_ids = []
    for instance in observed.instances:
        if instance.id in fixed_ids:
            if instance.state != "running":
                stopped_ids.append(instance.id)
        elif instance.id not in launched_ids:
            unknown_ids.append(instance.id)
    return Check(
        f"{len(fixed_ids)} fixed instances run, and EC2 has no other",
        passed=bool(fixed_ids) and not stopped_ids and not unknown_ids,
        found=", ".join([*stopped_ids, *unknown_ids]) or "there were none",
    )


def fingerprint_fixed_nodes(
    nodes: tuple[dict[str, Any], ...], fixed_names: frozenset[str]
) -> dict[str, NodeFingerprint]:
    """Return the fingerprint of each of the nodes whose name is in ``fixed_names``, by name."""
    return {node["metadata"]["name"]: _fingerprint(node) for node in nodes if node["metadata"]["name"] in fixed_names}


def _fingerprint(node: dict[str, Any]) -> NodeFingerprint:
    metadata = node["metadata"]
    spec = node.get("spec") or {}
    traits = [taint["key"] + taint.get("value", "") + taint["effect"] for taint in spec.get("taints") or ()]
    traits += [label for label in metadata.get("labels") or {} if label.startswith(names.KARPENTER_GROUP)]
    if spec.get("unschedulable"):
        traits.append("unschedulable")
    return str(metadata["uid"]), tuple(sorted(traits))
