"""Predicts where the pods of replaced nodes would go and which cannot move, by running the daemon's own decision."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from typing import Final

import msgspec

from agent.core.decide import decide, prepared
from agent.core.disruption_blockers.blocking_rules import held_by_place_out_of_reach, lasting_hold
from agent.core.disruption_blockers.candidates import as_candidate
from agent.core.draining.eviction_order import is_waited_for
from agent.core.draining.full_node_taints import tainted_during
from agent.core.draining.untainted_full_workers import prefers_untainted
from agent.core.draining.workloads.lost_data import why_left_files_keep
from agent.core.draining.workloads.service_endpoints import is_served_by_node
from agent.core.forecast.fixed_workers.spot_and_burstable_warnings import machine_drawbacks
from agent.core.forecast.limits_above_node_memory import limit_above_machine, machine_memory
from agent.core.memory_usage.effective_requests import with_used_memory
from agent.core.scheduling.do_not_disrupt import KEEPS_POD, kept_by, may_be_lost
from agent.core.scheduling.pod_classification import (
    budgets_of,
    is_active,
    is_reschedulable,
    may_be_evicted,
    needs_place,
)
from agent.core.state.cluster import ClusterState, nodes_by_name
from agent.core.state.local_volumes import why_data_keeps
from agent.model import names
from agent.model.actions import Launch
from agent.model.kubernetes import Meta, Node, NodeClaim, NodePool, Pod
from agent.model.names import ClassName
from agent.model.plan import Placement, Snapshot
from agent.model.reasons import Reason, Refusal

_NO_EC2: Final = "EC2 cannot be read, so it is not known what Joinery could buy; to see why: `joinery check`"
_NO_TYPES: Final = "the instance types of EC2NodeClass {} are not known yet; to see why: `joinery check`"
_UNDECIDED: Final = "no place was decided for it"


class UnmovablePod(msgspec.Struct, frozen=True):
    """A pod that blocks its node's replacement. It can never be evicted, or would not run again afterwards."""

    pod: Pod
    why: str


class Outlook(msgspec.Struct, frozen=True):
    """The predicted fate of the pods on the nodes that are to be replaced."""

    places: dict[str, str]
    """Maps each pod that fits on a ready node to that node's name."""
    coming: dict[str, str]
    """Maps each pod that must wait for a node to its NodeClaim, its node, or the instance type to be launched."""
    refused: tuple[Refusal, ...]
    """Every other pod that needs a place, also if it is only not known whether it would get one."""
    kept: tuple[UnmovablePod, ...]
    launches: tuple[Launch, ...]
    """The nodes that still have to be launched for these pods."""
    unknown: str = ""
    """A clause that says which missing fact may be why pods are refused; empty if none is missing."""
    data: dict[str, str] = {}
    """Maps each node that data on its disks keeps to a clause that names the data, and the way out."""
    gathered: tuple[str, ...] = ()
    """One pod of each workload whose replicas are on several nodes now, and would all be on one."""
    unreached: dict[str, str] = {}
    """Maps each node whose pods might move out of their load balancer's reach to a clause that says so."""
    above_machine: str = ""
    """A clause that names a container whose memory limit would exceed its machine; empty if there is none."""
    placements: tuple[Placement, ...] = ()
    """The plan's place for each pod that moves."""
    closing: str = ""
    """A clause that names the pools with a closing time into which pods would move; empty if there are none."""
    machines: tuple[str, ...] = ()
    """A clause for each move that may end on a spot instance, or on a burstable one with a drawback."""
    replica_launches: tuple[Launch, ...] = ()
    """The nodes that Joinery would launch afterwards to separate replicas. Only `joinery cost` computes them."""

    @property
    def all_launches(self) -> tuple[Launch, ...]:
        return (*self.launches, *self.replica_launches)

    @property
    def afterwards(self) -> tuple[str, ...]:
        """A clause for each drawback of the pods' new places."""
        return tuple(filter(None, (*self.machines, self.closing, self.above_machine)))


def marked(snapshot: Snapshot, chosen: Collection[str]) -> Snapshot:
    """Return the snapshot with the chosen nodes labelled for replacement, provisioning on and disruption off."""
    nodes = tuple(_with_replace_label(node) if node.name in chosen else node for node in snapshot.nodes)
    return msgspec.structs.replace(snapshot, nodes=nodes, provision=True, disrupt=False)


def _with_replace_label(node: Node) -> Node:
    meta = msgspec.structs.replace(node.meta, labels=node.meta.labels | {names.REPLACE: ""})
    return msgspec.structs.replace(node, meta=meta)


def outlook(snapshot: Snapshot, chosen: Collection[str]) -> Outlook:
    """Predict where the pods of the chosen nodes would go. Raises ``PlanInvalid`` as ``decide`` does."""
    return with_drawbacks(snapshot, chosen, destinations(ClusterState.of(snapshot), chosen))


def destinations(cluster: ClusterState, chosen: Collection[str]) -> Outlook:
    """Return the part of the ``outlook`` that says whether the pods get a place. A search needs only that."""
    snapshot = cluster.snapshot
    # No step of a drain is decided for a busy node, and none is needed here.
    asked = msgspec.structs.replace(marked(snapshot, chosen), busy=(*snapshot.busy, *chosen))
    plan = decide(asked, like=cluster.once(_prepared_for_marks))
    leaving = {pod.key: pod for pod in _moving_pods(cluster, chosen)}
    ready = {node.name for node in snapshot.nodes if node.ready == "True"}
    types = {launch.id: launch for launch in plan.launches}
    places, coming = dict[str, str](), dict[str, str]()
    for placement in plan.placements:
        if placement.pod not in leaving:
            continue
        if placement.node is not None and placement.node in ready:
            places[placement.pod] = placement.node
        elif placement.launch is not None:
            coming[placement.pod] = f"a new {types[placement.launch].instance_type}"
        else:
            coming[placement.pod] = placement.claim or placement.node or ""
    bought = {placement.launch for placement in plan.placements if placement.pod in leaving}
    refused = {refusal.pod: refusal for refusal in plan.refusals if refusal.pod in leaving}
    unknown = _missing_fact(cluster)
    for key, pod in leaving.items():
        if key in places or key in coming or not needs_place(cluster, pod):
            continue
        if unknown or key not in refused:
            refused[key] = Refusal(key, (("", Reason("FailedScheduling", unknown or _UNDECIDED)),))
    return Outlook(
        places,
        coming,
        tuple(refused.values()),
        (),
        tuple(launch for launch in plan.launches if launch.id in bought),
        unknown=unknown if refused else "",
        placements=tuple(placement for placement in plan.placements if placement.pod in leaving),
        unreached=_unreached(cluster, chosen),
    )


def _prepared_for_marks(cluster: ClusterState) -> ClusterState:
    return prepared(marked(cluster.snapshot, ()))


def with_drawbacks(snapshot: Snapshot, chosen: Collection[str], ahead: Outlook) -> Outlook:
    """Complete the result of ``destinations`` with what keeps the chosen nodes, and what their pods would lose."""
    snapshot = marked(snapshot, chosen)
    cluster = ClusterState.of(snapshot)
    pods, moves, launches = _moving_pods(cluster, chosen), ahead.placements, ahead.launches
    data = {str(node.name): _why_data_keeps(cluster, node) for node in snapshot.nodes if node.name in chosen}
    return msgspec.structs.replace(
        ahead,
        kept=unmovable_pods(cluster, pods),
        data={node: why for node, why in sorted(data.items()) if why},
        gathered=_gathered(cluster, moves),
        above_machine=limit_above_machine(pods, machine_memory(snapshot, moves, launches)),
        closing=_closing_pools(snapshot, moves, launches),
        machines=tuple(machine_drawbacks(cluster, chosen, pods, launches)),
    )


def _moving_pods(cluster: ClusterState, chosen: Collection[str]) -> list[Pod]:
    return [pod for pod in cluster.bound if pod.node_name in chosen and is_reschedulable(pod)]


def _closing_pools(snapshot: Snapshot, moves: Sequence[Placement], launches: Iterable[Launch]) -> str:
    """Return a clause that names the pools with a closing time into which these moves lead, or ""."""
    nodes, claims, bought = ({getattr(one, key) for one in moves} for key in ("node", "claim", "launch"))
    pools = {node.meta.labels.get(names.NODEPOOL) for node in snapshot.nodes if node.name in nodes}
    pools |= {claim.pool for claim in snapshot.claims if claim.name in claims}
    pools |= {launch.draft.pool for launch in launches if launch.id in bought}
    closing = ", ".join(sorted(pool.name for pool in snapshot.pools if pool.closed and pool.name in pools))
    return f"pods run in NodePool {closing}, and may be down at its closing time ({names.CLOSED})" if closing else ""


def _why_data_keeps(cluster: ClusterState, node: Node) -> str:
    """Return a clause on the data that keeps a node which a person wants to remove, or "" if none does."""
    if (hold := lasting_hold(cluster, node)) is None:
        return why_left_files_keep(cluster, node)
    return why_data_keeps(cluster.local_volumes.get(node.name, ()), is_asked=True) or hold.message


def _unreached(before: ClusterState, chosen: Collection[str]) -> dict[str, str]:
    """Return the daemon's hold about load balancers for each chosen node whose drain has not been ordered yet."""
    snapshot = before.snapshot
    if not any(is_served_by_node(before, pod) for pod in before.bound if pod.node_name in chosen):
        return {}
    nodes = [msgspec.structs.replace(n, unschedulable=True) if n.name in chosen else n for n in snapshot.nodes]
    cluster = ClusterState.of(msgspec.structs.replace(snapshot, nodes=tuple(nodes)))
    claim, pool = NodeClaim(Meta(""), ClassName("")), NodePool(Meta(""), ClassName(""))  # a fixed node has neither
    found = dict[str, str]()
    for node in nodes:
        if node.name in chosen and names.REPLACE not in node.meta.labels:
            hold = held_by_place_out_of_reach(cluster, as_candidate(cluster, claim, node, pool))
            if hold is not None:
                found[node.name] = hold.message
    return found


def _missing_fact(cluster: ClusterState) -> str:
    """Return a clause that says why it is not known which nodes could be bought, or "" if that is known."""
    snapshot = cluster.snapshot
    if snapshot.machines is None:
        return _NO_EC2
    for pool in snapshot.pools:
        node_class = cluster.node_class.get(pool.node_class)
        if node_class is not None and (node_class.resolving or node_class.name not in snapshot.instance_types):
            return _NO_TYPES.format(node_class.name)
    return ""


def _gathered(cluster: ClusterState, moves: Sequence[Placement]) -> tuple[str, ...]:
    """Return one pod of each workload whose replicas these moves could bring from several nodes onto one.

    A place on a node that is tainted as full does not count, if kube-scheduler would send the pod elsewhere.
    """
    tainted = tainted_during(ClusterState.of(with_used_memory(cluster.snapshot)), moves)
    nodes = cluster.once(nodes_by_name)
    target = {one.pod: one.node or one.claim or f"launch {one.launch}" for one in moves}

    def passes(pod: Pod, places: Collection[str | None]) -> bool:
        if target.get(pod.key) not in tainted:
            return False
        others = (nodes.get(name or "", Node(Meta(""))) for name in places if name not in tainted)
        return any(prefers_untainted(pod, nodes[target[pod.key]], other) for other in others)

    replicas = defaultdict[str, list[Pod]](list)
    for pod in cluster.bound:
        if pod.owner_uid and pod.owner_kind in {"ReplicaSet", "StatefulSet"} and is_active(pod):
            replicas[pod.owner_uid].append(pod)
    gathered = list[str]()
    for pods in replicas.values():
        now = {pod.node_name for pod in pods}
        then = {target.get(pod.key, pod.node_name) for pod in pods}
        then = {target.get(pod.key, pod.node_name) for pod in pods if not passes(pod, then)}
        if len(now) > 1 and len(then) == 1:
            gathered.append(min(pod.key for pod in pods))
    return tuple(sorted(gathered))


def unmovable_pods(cluster: ClusterState, pods: Iterable[Pod]) -> tuple[UnmovablePod, ...]:
    """Return those of the pods that would block the replacement of their node."""
    return tuple(UnmovablePod(pod, why) for pod in pods if is_reschedulable(pod) and (why := _why_kept(cluster, pod)))


def _why_kept(cluster: ClusterState, pod: Pod) -> str:
    """Return why the pod would block the draining of its node forever, or an empty string if it would not."""
    if not is_active(pod) or not is_waited_for(pod, cluster.snapshot.now):
        return ""
    if pod.never_pulled_image and pod.owner_kind:
        return (
            f"has imagePullPolicy: Never, so another node may lack its image {pod.never_pulled_image}; push that to a "
            "registry, and set IfNotPresent"
        )
    if may_be_evicted(cluster, pod):
        # A pod that runs to completion is waited for, so it is not lost.
        lost = not pod.owner_kind and not may_be_lost(pod.meta) and pod.restart_policy == "Always"
        return (
            f'has no controller that would create it anew; to lose it, annotate it {names.SAFE_TO_EVICT}: "true"' * lost
        )
    if (mark := kept_by(pod.meta, KEEPS_POD)) is not None:
        return f"is annotated {mark}"
    if budgets := sorted(budget.meta.name for budget in budgets_of(cluster, pod)):
        some = "a PodDisruptionBudget that never lets a pod go" if len(budgets) == 1 else "several PodDisruptionBudgets"
        return f"has {some} ({', '.join(budgets)})"
    return f"is annotated {names.DO_NOT_DISRUPT}"
