"""Helpers that test_waiting_for_jobs.py shares with other tests."""

from typing import Any

import msgspec

from agent.model import names
from agent.model.kubernetes import DISRUPTED, Condition, Pod
from tests.build import NOW
from tests.core.disruption.rules_disruption_helpers import Own, own

replace = msgspec.structs.replace
DRIFTED: dict[str, Any] = {"annotations": {names.NODEPOOL_HASH: "0", names.NODEPOOL_HASH_VERSION: "v"}}


def draining(why: str, *pods: Pod, **fields: Any) -> Own:
    """Return a node whose claim is being deleted for a reason, or by a person if that is empty."""
    there = own(1, *pods, taints=(DISRUPTED,), **fields)
    about = replace(there.claim.meta, deleted_at=NOW, finalizers=(names.TERMINATION_FINALIZER,))
    said = (*there.claim.conditions, Condition("DisruptionReason", "True" if why else "False", why))
    labels = there.node.meta.labels | {names.EXCLUDE_FROM_LOAD_BALANCERS: "karpenter"}
    node = replace(there.node, meta=replace(there.node.meta, labels=labels))
    return there._replace(claim=replace(there.claim, meta=about, conditions=said), node=node)
