"""The checks at the end of the demo. If any of them does not hold, the demo fails."""

import re
from typing import Any, Final

import msgspec

from agent.join.userdata_formats import extract_boot_script
from agent.model import names
from agent.sim.aws.subprocess_client import ListedInstance
from agent.sim.sandbox import is_ours

TOKEN: Final = re.compile(r"\b[a-z0-9]{6}\.[a-z0-9]{16}\b")
"""Matches a bootstrap token."""


class DemoObservations(msgspec.Struct, frozen=True):
    """The observations from before, during and after the story that the checks need."""

    workers: int
    """How many scan workers were requested."""
    ran: frozenset[str]
    """The names of the nodes that scan workers ran on."""
    ran_count: int
    """How many scan workers ran at the same time."""
    fixed_before: dict[str, tuple[str, tuple[str, ...]]]
    """The UID and taints of each fixed node, by name."""
    fixed_after: dict[str, tuple[str, tuple[str, ...]]]
    instances: tuple[ListedInstance, ...]
    """Every instance that EC2 knows, the terminated ones included."""
    fixed_instances: frozenset[str]
    claims: tuple[str, ...]
    nodes: frozenset[str]
    pending: tuple[str, ...]


class Check(msgspec.Struct, frozen=True):
    """A statement, whether it holds, and the details to show if it does not."""

    sentence: str
    holds: bool
    found: str = ""


def checks(seen: DemoObservations) -> tuple[Check, ...]:
    """Evaluate the demo's final checks: the workers ran, nothing of Joinery's is left, no fixed node changed."""
    ours = [i for i in seen.instances if is_ours(i.tags)]
    alive = [i.id for i in ours if i.alive]
    bought = {i.id for i in ours}
    strangers = [i.id for i in seen.instances if i.id not in seen.fixed_instances and i.id not in bought]
    touched = sorted(n for n, was in seen.fixed_before.items() if seen.fixed_after.get(n) != was)
    stopped = [i.id for i in seen.instances if i.id in seen.fixed_instances and i.state != "running"]
    leaked = [i.id for i in ours if TOKEN.search(i.user_data) or TOKEN.search(extract_boot_script(i.user_data))]
    return (
        Check(
            f"{seen.workers} of {seen.workers} scan workers ran, on nodes that Joinery bought",
            seen.ran_count == seen.workers and bool(seen.ran) and seen.ran <= bought,
            f"{seen.ran_count} ran, on {', '.join(sorted(seen.ran)) or 'no node'}",
        ),
        Check("no user data held a bootstrap token", bool(ours) and not leaked, ", ".join(leaked) or "no instance"),
        Check("0 instances of Joinery's are left", bool(ours) and not alive, ", ".join(alive) or "none was bought"),
        Check(
            "0 NodeClaims and none of their nodes are left",
            not _leftovers(seen, bought),
            ", ".join(_leftovers(seen, bought)),
        ),
        Check("0 pods are pending", not seen.pending, ", ".join(seen.pending)),
        Check(
            f"{len(seen.fixed_before)} fixed nodes are the same, with the same taints",
            bool(seen.fixed_before) and not touched,
            ", ".join(touched) or "there were none",
        ),
        Check(
            f"{len(seen.fixed_instances)} fixed instances run, and EC2 has no other",
            bool(seen.fixed_instances) and not stopped and not strangers,
            ", ".join([*stopped, *strangers]) or "there were none",
        ),
    )


def _leftovers(seen: DemoObservations, bought: set[str]) -> list[str]:
    return [*seen.claims, *sorted(seen.nodes & bought)]


def fixed_nodes(nodes: tuple[dict[str, Any], ...], fixed: frozenset[str]) -> dict[str, tuple[str, tuple[str, ...]]]:
    """Return the UID and taints of each existing fixed node, by name.

    Karpenter labels and a cordon are listed with the taints, so that they count as a change too.
    """
    found = {}
    for node in nodes:
        metadata, spec = node["metadata"], node.get("spec") or {}
        if metadata["name"] in fixed:
            marks = [t["key"] + t.get("value", "") + t["effect"] for t in spec.get("taints") or ()]
            marks += [label for label in metadata.get("labels") or {} if label.startswith(names.KARPENTER_GROUP)]
            marks += ["unschedulable"] if spec.get("unschedulable") else []
            found[metadata["name"]] = (str(metadata["uid"]), tuple(sorted(marks)))
    return found
