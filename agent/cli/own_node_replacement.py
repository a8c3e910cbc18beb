"""Implements `joinery replace` and its `--undo` for nodes that Joinery has launched.

The command does not drain such a node itself. It annotates the NodeClaim, which then counts as drifted, and the daemon
replaces the node as it would after any drift, within the NodePool's disruption budgets. The command predicts what that
will have to wait for by running the daemon's decision on a *snapshot* of the cluster's objects.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from agent import wire
from agent.cli.kubeconfig_options import echo
from agent.cli.printing import print_messages
from agent.core.decide import decide
from agent.core.disruption.methods.drift import DriftMethod
from agent.core.disruption.returning_nodes import UNDONE_BY_JOINERY
from agent.core.disruption_blockers.blocker import BlockerKind
from agent.core.disruption_blockers.candidates import as_candidate
from agent.core.disruption_blockers.node_blockers import find_blockers
from agent.core.forecast.effects_on_workloads import assess_workloads
from agent.core.state.cluster import ClusterState
from agent.core.state.node_disruptions import read_disruption_reason
from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.errors import Conflict
from agent.model import names
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Node, NodeClaim
from agent.model.messages.quoting import shell_quote
from agent.model.user_messages import UserMessage
from agent.report.plans import workloads_table

_BLOCKERS_NEEDING_USER_ACTION: Final = frozenset(
    {BlockerKind.ANNOTATION, BlockerKind.DATA, BlockerKind.LOST_TAG, BlockerKind.NO_CONTROLLER}
)
"""The disruption blockers that do not end by themselves.

The request is rejected for such a node. Otherwise it would take effect some day, when nobody expects it any more.
"""


def request_replacement(api: KubeApi, snapshot: Snapshot, nodes: Sequence[Node], *, dry_run: bool) -> bool:
    """Ask the daemon to replace the nodes, and print what will happen. Return False if any node was rejected."""
    cluster = ClusterState.of(snapshot)
    claims_by_node: dict[str, NodeClaim] = {}
    rejections: list[UserMessage] = []
    for node in nodes:
        claim = cluster.claim_of(node.name)
        rejection = _rejection_reason(cluster, claim, node)  # never empty if there is no NodeClaim
        if rejection:
            rejections.append(UserMessage.of(rejection, title=f"node {node.name} cannot be replaced", level="fail"))
        elif claim is not None and claim.is_being_removed:
            echo(f"node {node.name} is already being replaced")
        elif claim is not None:
            claims_by_node[node.name] = claim

    forecasts = assess_workloads(snapshot, lambda pod: pod.node_name in claims_by_node)
    warnings = [UserMessage.of(line, level="warn") for line in workloads_table.downtime_warnings(forecasts)]
    print_messages([*rejections, *warnings], err=True)

    delays_by_node = _predict_delays(snapshot, list(claims_by_node.values()))
    for name, claim in claims_by_node.items():
        if not dry_run:
            _annotate(api, claim, {names.REPLACE_REQUESTED: "true"}, uid=claim.uid)
        delay = f"; this is delayed, because {delays_by_node[name]}" if name in delays_by_node else ""
        echo(f"node {name} {'would be' if dry_run else 'will be'} replaced like a drifted node and terminated{delay}")

    if claims_by_node and not dry_run:
        node_names = list(claims_by_node)
        echo(f"To cancel: `joinery replace --undo {shell_quote(*node_names)}`")
        echo(f"Next: `joinery explain node/{shell_quote(node_names[0])}`")
    return not rejections


def _rejection_reason(cluster: ClusterState, claim: NodeClaim | None, node: Node) -> str:
    """Return why the node cannot be replaced unless the user acts, or "" if it can."""
    pool = cluster.pool_of(claim) if claim is not None else None
    if claim is None or pool is None:
        missing_kind = "NodeClaim" if claim is None else "NodePool"
        return (
            f"it has no {missing_kind}, so Joinery cannot launch a replacement node; see: `joinery explain "
            f"node/{shell_quote(node.name)}`"
        )

    candidate = as_candidate(cluster, claim, node, pool)
    for blocker in find_blockers(cluster, candidate, DriftMethod.reason):
        if blocker.kind in _BLOCKERS_NEEDING_USER_ACTION:
            return blocker.message
    return ""


def _predict_delays(snapshot: Snapshot, claims: Sequence[NodeClaim]) -> dict[str, str]:
    """Return, by node name, the first thing that would delay each replacement if it were requested now."""
    if not claims:
        return {}
    annotated_claims: dict[str, NodeClaim] = {}
    for claim in claims:
        annotations = claim.meta.annotations | {names.REPLACE_REQUESTED: "true"}
        annotated_claims[claim.name] = replace(claim, meta=replace(claim.meta, annotations=annotations))
    all_claims = tuple(annotated_claims.get(claim.name, claim) for claim in snapshot.claims)
    # Decide as if no action were in progress and disruptions may begin. Drift needs no search for consolidations.
    plan = decide(replace(snapshot, claims=all_claims, busy=(), disrupt=True, consolidate=False))

    delays_by_node: dict[str, str] = {}
    for blocked_node in plan.blocked:
        if blocked_node.reason == DriftMethod.reason:
            delays_by_node.setdefault(blocked_node.node, blocked_node.message)
    return delays_by_node


def undo_replacement(api: KubeApi, snapshot: Snapshot, nodes: Sequence[Node]) -> None:
    """Withdraw the requests to replace these nodes, even if their drains have begun."""
    cluster = ClusterState.of(snapshot)
    for node in nodes:
        claim = cluster.claim_of(node.name)
        if claim is not None and _withdraw_request(api, claim):
            echo(f"the request to replace node {node.name} is canceled; evicted pods are not moved back")
        else:
            echo(f"there is no request to replace node {node.name}")


def _withdraw_request(api: KubeApi, claim: NodeClaim) -> bool:
    """Remove the request from the NodeClaim, and cancel any disruption for drift. Return False if it has no request."""
    while True:
        latest = wire.node_claim(api.get(api_paths.node_claims(claim.name)))
        if names.REPLACE_REQUESTED not in latest.meta.annotations:
            return False

        annotations: dict[str, str | None] = {names.REPLACE_REQUESTED: None}
        disruption_reason = read_disruption_reason(latest)
        if disruption_reason is not None and disruption_reason.code == DriftMethod.reason:
            if latest.meta.deleted_at:
                # A deletion cannot be reverted, so ask the daemon to keep the node under a new NodeClaim.
                annotations[names.UNDO_DELETION] = UNDONE_BY_JOINERY
            else:
                # The daemon cancels a disruption that names no replacement.
                annotations[names.REPLACED_BY] = None

        # A conflict means that the daemon has taken its next step meanwhile, so read the NodeClaim again.
        with suppress(Conflict):
            _annotate(api, latest, annotations, resourceVersion=latest.meta.resource_version)
            return True


def _annotate(api: KubeApi, claim: NodeClaim, annotations: dict[str, str | None], **precondition: str) -> None:
    """Patch the annotations; None removes one. ``precondition`` is the ``uid`` or ``resourceVersion`` to require."""
    api.merge_patch(api_paths.node_claims(claim.name), {"metadata": {"annotations": annotations, **precondition}})
