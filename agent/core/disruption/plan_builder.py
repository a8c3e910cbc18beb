"""The disruption plan under construction. Each reason is decided as if the earlier decisions were carried out."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from datetime import datetime, timedelta

import msgspec

from agent.core.consolidation.savings import Replacement
from agent.core.disruption.simulation import Simulation, simulate
from agent.core.disruption_blockers.blocking_rules import Hold, drain_deadline
from agent.core.disruption_blockers.candidates import LONG, Candidate, idle_since
from agent.core.disruption_blockers.nodepool_budgets import BudgetUse
from agent.core.disruption_blockers.running_gangs import kept_for_gangs, sharing_gangs
from agent.core.draining.eviction_order import deletion_requested_at
from agent.core.draining.workloads.workload_replicas import ending_without_successor, replicas_of, savings_wait_until
from agent.core.provisioning.provisioner import may_launch, scheduling_input
from agent.core.scheduling.input_and_result import SchedulingResult
from agent.core.scheduling.pod_classification import is_expendable, is_reschedulable, preempting, promised_pods
from agent.core.scheduling.unrepeatable_work import never_started
from agent.core.state.cluster import ClusterState, StateNode, target
from agent.core.state.leaving_nodes import Departure, Urgency, policy_of
from agent.core.verification.pod_moves import check_moves
from agent.model.actions import DisruptNode
from agent.model.kubernetes import Pod
from agent.model.names import ClaimName, NodeName, PodKey
from agent.model.reasons import Blocked, Reason, ReasonCode, duration


class Planning:
    """The disruptions decided so far in this cycle, with methods to simulate and add more."""

    def __init__(
        self,
        cluster: ClusterState,
        candidates: Sequence[Candidate],
        pods: Iterable[Pod],
        result: SchedulingResult,
        events: Mapping[str, datetime],
    ) -> None:
        """Start a plan without disruptions. ``result`` is the scheduler's placement of the pending ``pods``."""
        self.cluster = cluster
        self.candidates = candidates
        self.pods = tuple(pods)
        self.result = result
        self.budgets = BudgetUse(cluster)
        self.actions: list[DisruptNode] = []
        self.blocked: list[Blocked] = []
        self.unconsolidatable: tuple[Blocked, ...] = ()
        self.consolidatable: tuple[ClaimName, ...] = ()
        self.closed = frozenset[str]()
        """The names of the nodes and claims to which consolidation moves no pods."""
        self.finishing: tuple[ClaimName, ...] = ()
        """Nodes that consolidation would remove once their work has finished."""
        self.times: list[datetime] = list(filter(None, [cluster.once(savings_wait_until)]))
        """The times at which the decision may change just because time has passed."""
        self.homeless = set[PodKey]()
        """The pods that would have no place, and whose node is to go for another reason than consolidation."""
        self.gone = set[str]()
        """Names of the nodes and claims that this plan disrupts."""
        self.kept_for_gangs = kept_for_gangs(cluster, self.pods)
        """The holds on unused nodes that wait for the other nodes of a gang, by claim name."""
        self._promised = _promised(cluster, result) | _nominated_nodes(cluster)
        self._events = events

    def simulate(
        self,
        candidates: Sequence[Candidate],
        reason: ReasonCode,
        *,
        launch: bool = True,
        closed: Collection[str] = (),
        braked: bool = True,
        into_promised: bool = False,
    ) -> Simulation:
        """Simulate the removal of these nodes. Return where their pods would go, and which nodes would be launched.

        Args:
            candidates: The nodes to remove.
            reason: Why they are removed.
            launch: Whether new nodes may be launched.
            closed: Names of nodes that must not receive pods.
            braked: Whether maxNodes, maxPricePerHour and launchesPerMinute apply.
            into_promised: Whether the pods may go to nodes that are reserved for other pods.
        """
        if not candidates:
            return Simulation(Replacement(self.result, ()))
        inputs = scheduling_input(
            self.cluster,
            self.with_pods_of(candidates),
            without={*self.gone, *(name for c in candidates for name in (c.claim.name, c.node.name))},
            closed={*closed, *(() if into_promised else self._promised)},
            launch=launch and may_launch(self.cluster.snapshot),
        )
        simulation = simulate(self.cluster, inputs, self.result, candidates, reason, braked=braked)
        if inputs.launch and not policy_of(reason).is_saving:
            self.homeless |= simulation.homeless
        return simulation

    def with_pods_of(self, candidates: Iterable[Candidate]) -> tuple[Pod, ...]:
        """Return the pods scheduled so far in this plan, together with the pods of these nodes."""
        known = {pod.key: pod for pod in self.pods}
        return tuple((known | {pod.key: pod for c in candidates for pod in c.pods}).values())

    def awaiting(self) -> set[ClaimName]:
        """Return the claims that were launched for a pod which has yet to move, and is not planned for another node.

        Such a plan does not count while a moving pod is ending, because its successor's room may still look free.
        Nor does a plan for an idle node or for that of the pod's other replicas, both of which kube-scheduler avoids.
        """
        moving = moving_pods(self.cluster)
        if not moving:
            return set()
        avoided = {node.name for node in self.cluster.snapshot.nodes if node.is_idle}
        planned = {
            placement.pod: placement.node for placement in self.result.placements if placement.node not in avoided
        }
        for pod in self.cluster.snapshot.pods:
            if pod.key not in moving:
                continue
            if pod.meta.deleted_at is not None:
                planned = {}
                break
            if pod.key in planned and planned[pod.key] in replicas_of(self.cluster, pod.owner_uid).per_node:
                del planned[pod.key]
        found = set[ClaimName]()
        for claim in self.cluster.snapshot.claims:
            if any(key in moving and planned.get(key) in {None, claim.node_name} for key in promised_pods(claim)):
                found.add(claim.name)
        return found

    def hold(self, node: str, hold: Hold, reason: ReasonCode) -> None:
        """Record that ``hold`` blocks the node's disruption for this reason.

        If the hold ends at a known time, that time is added to ``times``.
        """
        self.blocked.append(hold.of(node, reason))
        if hold.until is not None:
            self.times.append(hold.until)

    def disrupt(
        self,
        candidates: Sequence[Candidate],
        reason: ReasonCode,
        sentences: Mapping[ClaimName, str],
        simulation: Simulation | None = None,
        *,
        at_once: bool = False,
    ) -> None:
        """Add an action to the plan that disrupts each of these nodes, and add the replacements from ``simulation``.

        ``sentences`` explains each disruption, by claim name. Normally a node is drained only when its replacements are
        ready. The nodes of one gang wait until the replacements of all of them are ready.

        With ``at_once``, the nodes are drained immediately, and the new places of their pods are not verified.

        Raises:
            PlanInvalid: A pod of these nodes would not fit in its new place.
        """
        simulation = simulation or Simulation(Replacement(self.result, ()))
        launches = simulation.replacement.launches
        result = simulation.replacement.result
        if not at_once:
            check_moves(self.cluster, {c.node.name for c in candidates}, result, simulation.homeless)
        places = {placement.pod: placement for placement in result.placements}
        starting: dict[str | None, ClaimName] = {
            claim.node_name: claim.name
            for claim in self.cluster.snapshot.claims
            if claim.node_name is not None and not self.cluster.can_replace(claim)
        }
        by_id = {launch.id: launch for launch in launches}
        price = sum(c.price for c in candidates) or 1
        bought = sum(launch.price_nano_usd for launch in launches)
        # A static pool replaces each of its nodes, whatever is on it.
        static = [launch for launch in launches if self.cluster.pool[launch.draft.pool].replicas is not None]
        # A pod that this plan had sent to one of these nodes needs its replacement as much as one that runs there.
        expected = defaultdict[str | None, list[PodKey]](list)
        for placement in self.result.placements:
            expected[placement.node].append(placement.pod)
        actions = dict[ClaimName, DisruptNode]()
        for candidate in candidates:
            keys = (*(pod.key for pod in candidate.pods), *expected[candidate.node.name])
            moved = [places[key] for key in keys if key in places]
            replacements = {p.launch for p in moved if p.launch in by_id and p.launch is not None}
            same = next((launch for launch in static if launch.draft.pool == candidate.pool.name), None)
            if same is not None:
                static.remove(same)
                replacements.add(same.id)
            # The drain waits for every node that is to take its pods and is not ready, whoever bought it.
            coming = {ClaimName(p.claim) for p in moved if p.claim is not None}
            coming |= {by_id[number].draft.name for number in replacements}
            coming |= {starting[p.node] for p in moved if p.node in starting}
            self.gone |= {candidate.claim.name, candidate.node.name}
            losses = _work_clause(self.cluster, candidate, reason) + _data_clause(self.cluster, candidate)
            actions[candidate.claim.name] = DisruptNode(
                reason=Reason(reason, sentences[candidate.claim.name] + losses),
                claim=target(candidate.claim.meta),
                node=target(candidate.node.meta),
                pool=candidate.pool.name,
                savings_nano_usd=candidate.price - bought * candidate.price // price,
                replacements=tuple(sorted(replacements)),
                waits_for=() if at_once else tuple(sorted(coming)),
                expendable=needing_no_node(self.cluster, candidate.node.name),
                deadline=drain_deadline(self.cluster, candidate, reason),
            )
        if not at_once:
            for group in sharing_gangs(candidates):
                actions |= _waiting_for_all({c.claim.name: actions[c.claim.name] for c in group})
        self.actions += actions.values()
        self.pods = self.with_pods_of(candidates)
        self.result = msgspec.structs.replace(result, refusals=(*result.refusals, *simulation.refusals))

    def promised(self) -> frozenset[str]:
        """Return the names of the nodes and claims whose room is meant for pods that have not come yet."""
        starting = (claim for claim in self.cluster.snapshot.claims if not claim.is_true("Initialized"))
        real = {pod.key for pod in self.pods if pod.placeholder_for is None}
        taken = (placement.node for placement in self.result.placements if placement.pod in real)
        named = (name for claim in starting for name in (claim.name, claim.node_name))
        return self._promised.union(filter(None, (*taken, *named)))

    def no_destinations(self) -> frozenset[str]:
        """Return the names of the nodes and claims that consolidation must not move pods to.

        These are nodes that are not ready yet, are reserved for other pods, or are still within their consolidateAfter.
        The end of each such wait is added to ``self.times``, so that a cycle runs then.
        """
        closed = set(self._promised)
        for claim in self.cluster.snapshot.claims:
            node = self.cluster.node_of(claim)
            pool = self.cluster.pool_of(claim)
            if node is None or not claim.is_true("Initialized") or node.ready != "True":
                closed |= {claim.name, node.name if node is not None else claim.name}
            elif claim.name in self.kept_for_gangs:
                closed.add(node.name)
            elif pool is not None and pool.consolidate_after_seconds and (since := idle_since(claim, self._events)):
                ends = since + timedelta(seconds=pool.consolidate_after_seconds)
                if ends > self.cluster.snapshot.now:
                    closed.add(node.name)
                    self.times.append(ends)
        return frozenset(closed)


def _waiting_for_all(actions: Mapping[ClaimName, DisruptNode]) -> dict[ClaimName, DisruptNode]:
    """Return copies of the disruptions in which each node waits for the replacements of all of them."""
    launches = tuple(sorted({number for action in actions.values() for number in action.replacements}))
    claims = tuple(sorted({name for action in actions.values() for name in action.waits_for}))
    return {
        name: msgspec.structs.replace(action, replacements=launches, waits_for=claims)
        for name, action in actions.items()
    }


def _data_clause(cluster: ClusterState, candidate: Candidate) -> str:
    """Return a clause for the disruption's message that names a volume on the node's disks, or "" if it has none."""
    volumes = cluster.local_volumes.get(candidate.node.name, ())
    if (first := min(volumes, key=lambda volume: volume.is_disposable, default=None)) is None:
        return ""
    data = "disposable data" if first.is_disposable else "data"
    return f"; the {data} of {first.holder} is lost with it"


def _work_clause(cluster: ClusterState, candidate: Candidate, reason: ReasonCode) -> str:
    """Return a clause for the disruption's message, saying whether the node's run-once pods may finish first.

    Run-once pods, such as CI jobs, lose their work when they are evicted. Returns "" if the node has none.
    """
    if not candidate.work:
        stuck = (pod for pod in cluster.pods_on.get(candidate.node.name, ()) if never_started(cluster.snapshot, pod))
        return next((f"; pod {pod.key} has never started ({pod.waiting or 'Pending'})" for pod in stuck), "")
    first = min(pod.key for pod in candidate.work)
    seconds = candidate.claim.termination_grace_seconds
    departure = Departure.of_claim(
        cluster.snapshot, candidate.claim, candidate.node, None, candidate.pool, candidate.work
    )
    if departure.is_hurried or departure.is_reclaimed or policy_of(reason).urgency is Urgency.REPAIR:
        return f"; this cannot wait for work that cannot be repeated, such as pod {first}"
    limit = f", for at most {duration(seconds)} (terminationGracePeriod)" if seconds is not None else ""
    return f"; work that cannot be repeated, such as pod {first}, may finish first{limit}"


def needing_no_node(cluster: ClusterState, node: NodeName) -> tuple[PodKey, ...]:
    """Return the node pods and the expendable pods on the node. They need no other node."""
    there = cluster.pods_on.get(node, ())
    return tuple(pod.key for pod in there if pod.belongs_to_node or is_expendable(cluster.snapshot, pod))


def moving_pods(cluster: ClusterState) -> frozenset[PodKey]:
    """Return the pods that have yet to move from nodes that are leaving or being replaced.

    A node that was launched for these pods must not be removed as empty, because they are about to move there. A pod
    that has been terminating for ``LONG`` no longer counts, unless its successor is known to wait for its end.
    """
    now = cluster.snapshot.now
    there = (pod for _, node in cluster.departures() for pod in cluster.pods_on.get(node.name, ()))
    moving = (pod for pod in there if is_reschedulable(pod) or deletion_requested_at(pod, now) > now - LONG)
    return frozenset(pod.key for pod in (*moving, *ending_without_successor(cluster)))


def _nominated_nodes(cluster: ClusterState) -> frozenset[str]:
    """Return the names of nodes on which kube-scheduler is making room for a pod by preemption.

    The plan does not place such a pod, so the room that it needs would look free.
    """
    coming = preempting(cluster.snapshot, cluster.unbound)
    return frozenset(pod.nominated_node for pod in cluster.unbound if pod.nominated_node and pod.key in coming)


def _promised(cluster: ClusterState, before: SchedulingResult) -> frozenset[str]:
    """Return the names of the nodes and claims that are reserved as replacements for leaving nodes.

    Such a node looks empty until the pods arrive, so other pods must be kept from using its room. Replacements that
    have not joined yet and get pods in ``before`` are left out, because their room already counts as used.
    """
    moving = set(moving_pods(cluster))
    for claim in cluster.snapshot.claims:
        if claim.name in cluster.snapshot.busy and (node := cluster.node_of(claim)) is not None:
            moving |= {pod.key for pod in cluster.pods_on.get(node.name, ())}
    receiving = {placement.claim for placement in before.placements}
    reserved = set[str]()
    for claim in cluster.snapshot.claims:
        if not moving or claim.name in receiving or claim.is_leaving:
            continue
        if not moving.isdisjoint(promised_pods(claim)):
            reserved |= StateNode(cluster.node_of(claim), claim).names
    return frozenset(reserved)
