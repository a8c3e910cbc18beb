"""Turns a simulation of several nodes into one ``DisruptNode`` action for each.

The simulation only says where all the pods go. Each action must say which launches replace its node, which NodeClaims
its drain waits for, how much it saves, and what is lost with the node.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence

import msgspec

from agent.core.consolidation.savings import Replacement
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.disruption_blockers.shortened_drains import drain_deadline
from agent.core.scheduling.input_and_result import SchedulingResult
from agent.core.scheduling.pod_classification import is_expendable
from agent.core.scheduling.unrepeatable_work import never_started
from agent.core.state.cluster import ClusterState
from agent.core.state.disruption_policies import Urgency, policy_of
from agent.core.state.node_disruptions import NodeDisruption
from agent.core.state.replacement_progress import is_ready_to_take_over
from agent.model.actions import DisruptNode, Launch, object_ref
from agent.model.names import ClaimName, NodeName, PodKey
from agent.model.reasons import Reason, ReasonCode, format_duration


class DisruptActionFactory:
    """Creates the actions for nodes that were simulated together."""

    def __init__(
        self, cluster: ClusterState, candidates: Sequence[Candidate], before: SchedulingResult, replacement: Replacement
    ) -> None:
        """``before`` is the plan without the disruption of the ``candidates``, and ``replacement`` the one with it."""
        launches = replacement.launches
        self._cluster = cluster
        self._old_price = sum(c.price for c in candidates) or 1  # an unknown price is 0, and this is a divisor
        self._new_price = sum(launch.price_nano_usd for launch in launches)
        self._launch_by_id = {launch.id: launch for launch in launches}
        self._placement_by_pod = {placement.pod: placement for placement in replacement.result.placements}
        self._starting_claim_by_node: dict[str | None, ClaimName] = {
            claim.node_name: claim.name
            for claim in cluster.snapshot.claims
            if claim.node_name is not None and not is_ready_to_take_over(cluster, claim)
        }
        self._unassigned_static_launches: list[Launch] = [
            launch for launch in launches if cluster.pools_by_name[launch.draft.pool].replicas is not None
        ]
        self._incoming_pods_by_node: defaultdict[str | None, list[PodKey]] = defaultdict(list)
        for placement in before.placements:
            self._incoming_pods_by_node[placement.node].append(placement.pod)

    def create(self, candidate: Candidate, reason: ReasonCode, message: str, *, immediately: bool) -> DisruptNode:
        """Return the node's disruption. Call it once for each node, because it uses up the launches of static pools."""
        cluster = self._cluster
        launch_ids, awaited_claims = self._assign_replacements(candidate)
        message_suffix = _describe_run_once_pods(cluster, candidate, reason) + _describe_lost_data(cluster, candidate)
        # If nodes at $3 and $1 are replaced by one at $2, their shares are $1.50 and $0.50.
        share_of_new_price = self._new_price * candidate.price // self._old_price
        return DisruptNode(
            reason=Reason(reason, message + message_suffix),
            claim=object_ref(candidate.claim.meta),
            node=object_ref(candidate.node.meta),
            pool=candidate.pool.name,
            savings_nano_usd=candidate.price - share_of_new_price,
            replacements=tuple(sorted(launch_ids)),
            waits_for=() if immediately else tuple(sorted(awaited_claims)),
            expendable=pods_needing_no_node(cluster, candidate.node.name),
            deadline=drain_deadline(cluster, candidate, reason),
        )

    def _assign_replacements(self, candidate: Candidate) -> tuple[set[int], set[ClaimName]]:
        """Return the IDs of the launches that replace the node, and the NodeClaims that its drain must wait for."""
        # A pod that the plan had sent to this node needs the replacement as much as one that runs there.
        pod_keys = [pod.key for pod in candidate.pods] + self._incoming_pods_by_node[candidate.node.name]
        placements = [self._placement_by_pod[key] for key in pod_keys if key in self._placement_by_pod]
        launch_ids = {p.launch for p in placements if p.launch is not None and p.launch in self._launch_by_id}

        # A static pool (one with spec.replicas) replaces each of its nodes, whatever runs on it.
        static_launch = next((s for s in self._unassigned_static_launches if s.draft.pool == candidate.pool.name), None)
        if static_launch is not None:
            self._unassigned_static_launches.remove(static_launch)
            launch_ids.add(static_launch.id)

        # The drain waits for every target node that is not ready, even if that was launched for other pods.
        awaited_claims = {self._launch_by_id[launch_id].draft.name for launch_id in launch_ids}
        for placement in placements:
            if placement.claim is not None:
                awaited_claims.add(ClaimName(placement.claim))
            if placement.node in self._starting_claim_by_node:
                awaited_claims.add(self._starting_claim_by_node[placement.node])
        return launch_ids, awaited_claims


def with_shared_replacements(actions: Mapping[ClaimName, DisruptNode]) -> dict[ClaimName, DisruptNode]:
    """Return copies of the disruptions in which each node waits for the replacements of all of them."""
    launch_ids: set[int] = set()
    awaited_claims: set[ClaimName] = set()
    for action in actions.values():
        launch_ids.update(action.replacements)
        awaited_claims.update(action.waits_for)
    replacements = tuple(sorted(launch_ids))
    waits_for = tuple(sorted(awaited_claims))
    return {
        name: msgspec.structs.replace(action, replacements=replacements, waits_for=waits_for)
        for name, action in actions.items()
    }


def _describe_lost_data(cluster: ClusterState, candidate: Candidate) -> str:
    """Return a suffix for the disruption's message that names a volume on the node's disks, or "" if it has none."""
    volumes = cluster.local_volumes.get(candidate.node.name, ())
    if not volumes:
        return ""
    # A volume that no user has marked as disposable is the greater loss.
    volume = min(volumes, key=lambda volume: volume.is_disposable)
    data = "disposable data" if volume.is_disposable else "data"
    return f"; the {data} of {volume.owner} is lost with the node"


def _describe_run_once_pods(cluster: ClusterState, candidate: Candidate, reason: ReasonCode) -> str:
    """Return a suffix for the disruption's message that says whether the node's run-once pods may finish first.

    Run-once pods, such as CI jobs, lose their work when they are evicted. If the node has none that must finish, the
    suffix names a pod that has never started, or is "".
    """
    if not candidate.must_finish_pods:
        for pod in cluster.pods_by_node.get(candidate.node.name, ()):
            if never_started(cluster.snapshot, pod):
                return (
                    f"; Joinery can remove the node despite pod {pod.key}, because that pod has never started "
                    f"({pod.waiting or 'Pending'})"
                )
        return ""

    first_pod = min(pod.key for pod in candidate.must_finish_pods)
    disruption = NodeDisruption.of_claim(
        cluster.snapshot,
        candidate.claim,
        candidate.node,
        instance=None,
        pool=candidate.pool,
        pods=candidate.must_finish_pods,
    )
    cannot_wait = (
        disruption.skips_graceful_drain or disruption.is_reclaimed or policy_of(reason).urgency is Urgency.REPAIR
    )
    if cannot_wait:
        return f"; the drain cannot wait, so it interrupts work that cannot be rerun, such as pod {first_pod}"
    limit = ""
    if (grace_seconds := candidate.claim.termination_grace_seconds) is not None:
        limit = f", for at most {format_duration(grace_seconds)} (terminationGracePeriod)"
    return (
        f"; work that cannot be rerun, such as pod {first_pod}, is allowed to finish before the node is removed{limit}"
    )


def pods_needing_no_node(cluster: ClusterState, node_name: NodeName) -> tuple[PodKey, ...]:
    """Return the pods that an operator runs only for this node, and the expendable ones (such as low priority)."""
    pods = cluster.pods_by_node.get(node_name, ())
    return tuple(pod.key for pod in pods if pod.belongs_to_node or is_expendable(cluster.snapshot, pod))
