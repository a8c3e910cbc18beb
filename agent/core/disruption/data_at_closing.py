"""Warns of the nodes that data keeps running while their pool is closed."""

from collections.abc import Iterator, Sequence
from typing import Final

from agent.core.disruption_blockers.blocking_rules import Hold, lasting_hold
from agent.core.draining.workloads.pod_storage import give_up_commands, has_guessed_data
from agent.core.scheduling.do_not_disrupt import KEEPS_NODE, kept_by
from agent.core.scheduling.offerings import price_of
from agent.core.state.cluster import ClusterState
from agent.core.state.cron_windows import changes
from agent.model import names
from agent.model.commands import mark_disposable, protect_nodes
from agent.model.kubernetes import NodeClaim, NodePool
from agent.model.names import NodeName
from agent.model.plan import Notice
from agent.model.reasons import Reason, count

_MOST_NAMED: Final = 8


def notices(cluster: ClusterState) -> Iterator[Notice]:
    """Yield a warning for each pool in which data keeps a node that has seen a closing time.

    It stays by day, or it would be sent again each night. A node that is annotated to stay gets none.
    """
    for pool in (pool for pool in cluster.snapshot.pools if pool.closed):
        kept = list[tuple[NodeClaim, Hold]]()
        for claim in cluster.snapshot.claims:
            node = cluster.node_of(claim)
            if claim.pool != pool.name or claim.is_leaving or node is None or kept_by(node.meta, KEEPS_NODE):
                continue
            if (hold := lasting_hold(cluster, node)) is not None and _has_seen_closing(cluster, pool, claim):
                kept.append((claim, hold))
        if kept:
            reason = Reason("DataKeepsPoolOpen", _sentence(cluster, pool, kept))
            yield Notice("NodePool", pool.name, reason, uid=pool.meta.uid)


def _has_seen_closing(cluster: ClusterState, pool: NodePool, claim: NodeClaim) -> bool:
    now, zone = cluster.snapshot.now, pool.meta.annotations.get(names.TIME_ZONE, "")
    return any(time <= now for window in pool.closed for time in changes(window, claim.meta.created_at or now, zone))


def _sentence(cluster: ClusterState, pool: NodePool, kept: Sequence[tuple[NodeClaim, Hold]]) -> str:
    """Return what the nodes cost, whose data keeps them, and the commands that give it up."""
    prices = [price_of(cluster, claim) for claim, _ in kept]
    cost = f", at ${sum(prices) / 1e9:.4f}/h" if all(prices) else ""
    clauses = [f"NodePool {pool.name} keeps {count(len(kept), 'node')} while it is closed{cost}"]
    there = (pod for claim, _ in kept for pod in cluster.pods_on.get(NodeName(claim.node_name or ""), ()))
    guessed = [pod for pod in there if has_guessed_data(cluster, pod)]
    pods = {cluster.marks.owner_of(pod): pod for pod in guessed}
    if pods:
        named = sorted(pods)[:_MOST_NAMED]
        more = f" and {len(pods) - len(named)} more" if len(pods) > len(named) else ""
        whole = mark_disposable("nodepool", pool.name, destroys="their memory and files, at their next move")
        clauses += (
            f"{', '.join(map(str, named))}{more} may hold data that a move would lose",
            f"to give that up: {give_up_commands(cluster, (pods[owner] for owner in named))}",
            f"or, for all pods of the pool: {whole}",
        )
    told = {f"Pod {pod.key}" for pod in guessed}
    others = [(claim, hold) for claim, hold in kept if hold.blocker not in told]
    clauses += (f"node {claim.node_name} stays, because {hold.message}" for claim, hold in others[:1])
    nodes = [str(claim.node_name) for claim, _ in kept[:_MOST_NAMED]]
    return f"{'; '.join(clauses)}. To end only this warning: {protect_nodes(*nodes)}"
