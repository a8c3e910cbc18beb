"""Keeps disruption from restarting a gang once for each of its nodes.

Evicting one pod of a gang restarts all of them. So a gang is never moved for a saving, and its nodes that have to be
replaced are replaced together.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Sequence

from agent.core.cluster import ClusterState
from agent.core.disruption.budgets import next_change
from agent.core.disruption.candidates import BudgetUse, Candidate, Hold
from agent.core.scheduling.gangs import gang_name, pause_in_force, pending_gangs, replacement_pause, unused_claims
from agent.model.kubernetes import Pod
from agent.model.names import ClaimName


def sharing_gangs(candidates: Iterable[Candidate]) -> list[list[Candidate]]:
    """Group the nodes that run pods of the same gang, in the given order. Nodes without a gang are left out.

    If two gangs share a node, their nodes are one group.
    """
    members = [c for c in candidates if c.gangs]
    linked = dict[str, set[str]]()
    for c in members:
        names = set(c.gangs).union(*(linked.get(name, ()) for name in c.gangs))
        linked |= dict.fromkeys(names, names)
    groups = dict[str, list[Candidate]]()
    for c in members:
        groups.setdefault(min(linked[min(c.gangs)]), []).append(c)
    return list(groups.values())


def held_by_gang(cluster: ClusterState, candidate: Candidate) -> Hold | None:
    """Return an obstacle to disruption if the node runs part of a gang that also runs on other nodes, else None.

    Evicting that part would restart the whole gang. Pods that the drain would wait for do not count.
    """
    del cluster
    spared = candidate.work if candidate.claim.termination_grace_seconds is None else ()
    for pod in candidate.pods if candidate.gangs else ():
        if (nodes := candidate.gangs.get(gang_name(pod))) and pod not in spared:
            where = f"gang {gang_name(pod)}, which runs on {len(nodes)} nodes"
            return Hold(f"Pod {pod.key}", f"pod {pod.key} belongs to {where}; moving it would restart all of the gang")
    return None


def held_by_pause(cluster: ClusterState, group: Iterable[Candidate]) -> Hold | None:
    """Return a hold if the last replacement for a gang on these nodes was incomplete and its pause is not over."""
    for name in sorted({name for c in group for name in c.gangs}):
        if (pause := pause_in_force(cluster.snapshot, replacement_pause(name))) is not None:
            return Hold(f"Pod {pause.pod}", pause.reason.message, pause.until)
    return None


def held_by_other_node(cluster: ClusterState, group: Iterable[Candidate], known: Collection[str]) -> Hold | None:
    """Return an obstacle if a gang on these nodes also runs on a node that is not a disruption candidate, else None.

    ``known`` holds the names of the candidates. Nodes that are already leaving, and nodes that Joinery did not launch,
    are no obstacle.
    """
    others = {node: name for c in group for name, nodes in c.gangs.items() for node in nodes if node not in known}
    for claim in cluster.snapshot.claims if others else ():
        node = cluster.node_of(claim)
        if node is not None and node.name in others and claim.pool in cluster.pool and not claim.is_leaving:
            sentence = f"gang {others[node.name]} also runs on node {node.name}, which cannot go just now"
            return Hold(f"Node {node.name}", sentence)
    return None


def held_by_budgets(cluster: ClusterState, budgets: BudgetUse, group: Sequence[Candidate], reason: str) -> Hold | None:
    """Return a hold if the budgets do not allow all of these nodes to go at once, else None."""
    for name, needed in Counter(c.pool.name for c in group).items():
        allowed, sentence = budgets.allowed(cluster.pool[name], reason)
        if allowed < needed:
            return as_group(
                group, Hold(f"NodePool {name}", sentence, next_change(cluster.pool[name], cluster.snapshot.now))
            )
    return None


def as_group(group: Sequence[Candidate], hold: Hold) -> Hold:
    """Return the obstacle of one node as an obstacle for all nodes of the group."""
    together = f"{len(group)} nodes of gang {min(group[0].gangs)} go together, so that it restarts only once"
    return Hold(hold.blocker, f"{together}, and {hold.message}", hold.until)


def kept_for_gangs(cluster: ClusterState, pods: Iterable[Pod]) -> dict[ClaimName, Hold]:
    """Return an obstacle to disruption, by claim name, for each unused node that was bought for a pending gang.

    This keeps such a node from being removed as empty while the gang waits for its other nodes.
    """
    return {
        claim.name: Hold(
            f"Pod {next(iter(gang.pods))}",
            f"it was bought for gang {gang.name}, and is given back if the gang does not get its other nodes",
        )
        for gang in (pending_gangs(cluster, pods) if unused_claims(cluster) else ())
        for claim in gang.claims
    }
