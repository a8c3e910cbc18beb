"""Decides the next step of a deleted claim's node: taint, drain, detach, terminate, remove.

The order is Karpenter's. If the instance went first (a crash, reclaimed spot), Kubernetes' out-of-service taint
clears the pods and volumes that it left: kubernetes.io/docs/concepts/cluster-administration/node-shutdown.
Volumes of pods that stay until the end are not waited for: they are detached only once no pod uses them.
"""

from collections.abc import Iterable, Sequence
from datetime import datetime, timedelta
from functools import cached_property

from msgspec.structs import replace

from agent.core import health
from agent.core.cluster import ClusterState, target
from agent.core.departures import SPOT_NOTICE, annotated_time, deadline_of
from agent.core.lifecycle import delays, draining, hand_over, load_balancers, replicas, turns
from agent.core.lifecycle.claims import LOOKS_UNTIL_GONE, Step, intent_of, lost_tags_notice
from agent.core.lifecycle.draining import Drain, Wait
from agent.core.lifecycle.ending_pods import EndingPods
from agent.core.lifecycle.places import Places, room_of, suits
from agent.core.scheduling.input import SchedulingResult
from agent.core.scheduling.pods import budgets_refusing_eviction, is_active, needs_place, protected_until
from agent.model import names
from agent.model.actions import (
    Action,
    BeginTermination,
    CordonNode,
    DeleteNode,
    RemoveFinalizer,
    SetCondition,
    UndisruptNode,
)
from agent.model.actions import TerminateMachine as Terminate
from agent.model.ec2 import Machine
from agent.model.kubernetes import Condition, Node, NodeClaim, Pod, Status, Taint, VolumeAttachment
from agent.model.names import NodeName, PodKey
from agent.model.plan import Notice
from agent.model.reasons import Reason

OUT_OF_SERVICE = Taint("node.kubernetes.io/out-of-service", "NoExecute", "nodeshutdown")
"""Pods are sent away and, once the node is not Ready, deleted without their kubelet; volumes are detached at once."""
NOT_READY_TOLERATED = timedelta(minutes=5)
"""How long a drain pauses while its node is not ready. Kubernetes leaves pods on such a node for as long."""
PODS_REPORT_WITHIN = timedelta(seconds=30)
"""How long after a node has recovered its pods may still be marked as unready."""
CLOSED_BEFORE_DEADLINE = timedelta(minutes=30)
"""How long before its deadline a draining node stops taking pods that wait at a cap."""
_NO_NODE = NodeName("")
LOOKS_BEFORE_FORGETTING = 2
"""How many EC2 lookups must find no instance before a claim whose launch was never answered is removed."""


class Drains:
    """The drains of all nodes in one cycle. They share the places that the plan found, and the turns of replicas."""

    def __init__(self, cluster: ClusterState, scheduled: SchedulingResult | None = None) -> None:
        self._cluster = cluster
        self._scheduled = scheduled or SchedulingResult()

    @cached_property
    def places(self) -> Places:
        """Where the plan puts the pods that need a node."""
        return Places.of(self._cluster, self._scheduled)

    @cached_property
    def by_node(self) -> dict[NodeName, Drain]:
        """The drain of each node that has one."""
        begun = [(departure, node) for departure, node in self._cluster.departures() if departure.since is not None]
        drains = [Drain.of(self._cluster, departure, node, self.places) for departure, node in begun]
        stranding = turns.stranding_nodes(self._cluster, drains)
        return {one.node.name: replace(one, may_strand=one.node.name in stranding) for one in drains}

    @cached_property
    def _ending(self) -> EndingPods:
        return EndingPods(self._cluster, self.by_node.values())

    @cached_property
    def _turns(self) -> dict[PodKey, Wait]:
        """What the replicas wait for that may not leave yet."""
        cluster = self._cluster
        due = list[tuple[Drain, Pod]]()
        for drain in self.by_node.values():
            if drain.departure.is_hurried:
                continue
            for pod in _due_pods(cluster, drain):
                if replicas.is_replica(cluster, pod) and draining.is_evictable(drain, pod, cluster.snapshot.now):
                    due.append((drain, pod))
        reclaimed = [one for one in self.by_node.values() if one.departure.is_reclaimed and one.node.ready == "True"]
        return turns.waits(cluster, due) | turns.last_to_serve(cluster, reclaimed)

    def step(self, drain: Drain) -> Step | None:
        """Return who leaves the node now, and what the others wait for. None: its pods and requests are gone."""
        cluster = self._cluster
        now = cluster.snapshot.now
        balancers = load_balancers.wait_of(cluster, drain)
        for_budget = self._ending.node_waits.get(drain.node.name)
        if not drain.waiting and balancers is None and for_budget is None:
            return None
        due = list[Pod]()
        waits = list[Wait]()
        for pod in _due_pods(cluster, drain):
            wait = hand_over.wait_of(cluster, drain, pod) if hand_over.is_released(pod) else self._turns.get(pod.key)
            wait = wait or turns.wait_of_unready(cluster, drain, pod)
            wait = wait or load_balancers.wait_of_pod(cluster, drain, pod)
            wait = wait or self._ending.wait_of(drain, pod)
            if wait is None:
                due.append(pod)
            else:
                waits.append(wait)
        leaving = _first_to_leave(cluster, drain, due)
        handed = [pod for pod in leaving if hand_over.applies(cluster, drain, pod)]
        actions = (
            *draining.removals(drain, (pod for pod in leaving if pod not in handed), now),
            *(hand_over.begin(cluster, drain, pod) for pod in handed),
            *(wait.action for wait in waits if wait.action is not None),
        )
        waits = [*delays.waits_for_pods(cluster, drain, due), *waits, *filter(None, [balancers, for_budget])]
        deadline = drain.departure.deadline
        times = (
            *draining.check_times(drain.departure, drain.waiting, now),
            *(problem.due_at for problem in health.problems(drain.node, cluster.snapshot.settings)),
            *(time for wait in waits for time in (wait.next_at, wait.overdue_at)),
            *(delays.told_at(draining.deletion_requested_at(p, now)) for p in drain.waiting if p.meta.deleted_at),
            delays.told_at(drain.since),
            deadline and deadline - SPOT_NOTICE,
        )
        return Step(actions, delays.notices(cluster, drain, waits), next_at=earliest_after(now, *times))


def pause_step(cluster: ClusterState, drain: Drain) -> Step | None:
    """Return a step that only waits, if the node has stopped being ready during its drain and may recover, else None.

    Its pods count as unready meanwhile, and for a moment after, so that they would get no care.
    """
    node = drain.node
    departure = drain.departure
    if node.ready_since is None or node.ready_since <= drain.since or not drain.waiting:
        return None
    if departure.claim is not None and names.FAILED_CHECK in departure.claim.meta.annotations:
        return None
    until = node.ready_since + (PODS_REPORT_WITHIN if node.ready == "True" else NOT_READY_TOLERATED)
    if departure.deadline is not None and departure.deadline - until < NOT_READY_TOLERATED:
        return None
    wait = Wait("it was not ready, and may recover")
    return Step((), delays.notices(cluster, drain, [wait]), next_at=until) if cluster.snapshot.now < until else None


def _due_pods(cluster: ClusterState, drain: Drain) -> list[Pod]:
    """Return the pods that leave next, if their workloads can spare them.

    Pods without another place come after all others have moved and the load balancers have let go. Pods that serve
    the node come after those. Before a deadline no replica waits for a lower tier, which could use up its time.
    """
    is_serving = load_balancers.wait_of(cluster, drain) is not None
    last = [pod for pod in drain.moving if drain.goes_last(pod)]
    pods = drain.waiting
    if is_serving or last:
        pods = [pod for pod in pods if not pod.goes_with_node]
    if is_serving or len(last) < len(drain.moving):
        pods = [pod for pod in pods if pod not in last]
    due = draining.next_to_leave(pods, drain.work)
    due = [pod for pod in due if not replicas.may_be_sole_webhook(cluster, pod)] or due
    if drain.departure.deadline is not None:
        due += [pod for pod in pods if pod not in due and replicas.is_replica(cluster, pod)]
    return due


def _first_to_leave(cluster: ClusterState, drain: Drain, due: Sequence[Pod]) -> list[Pod]:
    """Return the evictable pods, without those that could take the only room of another one.

    That order holds for the first minute only, because a webhook may refuse an eviction for ever.
    """
    now = cluster.snapshot.now
    pods = [pod for pod in due if draining.is_evictable(drain, pod, now)]
    if drain.departure.is_hurried or delays.is_long(drain.since, now):
        return pods
    placed = [pod for pod in pods if pod.key in drain.places.ready and not budgets_refusing_eviction(cluster, pod)]
    first = drain.places.with_fewest_places(cluster, placed)
    return [pod for pod in pods if pod in first or pod not in placed]


def waits_only_for_work(cluster: ClusterState, claim: NodeClaim) -> bool:
    """Return whether the claim's drain has no pod left to move, and waits for pods to finish their work."""
    drain = _drain_of(cluster, claim)
    return drain is not None and bool(drain.work) and not drain.moving


def holds_up_no_other(cluster: ClusterState, claim: NodeClaim, *, of_repairs: bool = False) -> bool:
    """Return whether the claim's drain only waits: for work, for load balancers, or for pods that nothing deletes.

    Pods that a deadline will delete hold up other nodes, so that deadlines come one after the other. A repair cannot
    wait for that, so ``of_repairs`` they hold up none unless the drain is a repair too.
    """
    drain = _drain_of(cluster, claim)
    if drain is None or not all(_is_kept(cluster, pod) for pod in drain.moving):
        return False
    if drain.moving and drain.departure.deadline is not None and (not of_repairs or health.is_under_repair(claim)):
        return False
    return bool(drain.moving or drain.work) or load_balancers.wait_of(cluster, drain) is not None


def _is_kept(cluster: ClusterState, pod: Pod) -> bool:
    """Return whether the pod is annotated to stay, or its PodDisruptionBudget is closed although all replicas serve."""
    if protected_until(pod, cluster.snapshot.now) is not None:
        return True
    workload = replicas.replicas_of(cluster, pod.owner_uid)
    is_whole = len(workload.pods) >= workload.size and all(_serves_steadily(cluster, one) for one in workload.pods)
    return is_active(pod) and is_whole and bool(budgets_refusing_eviction(cluster, pod))


def _serves_steadily(cluster: ClusterState, pod: Pod) -> bool:
    """Return whether the pod has been ready for so long that the status of its PodDisruptionBudget counts it."""
    since = pod.ready_since or pod.meta.created_at
    return pod.ready and is_active(pod) and (since is None or cluster.snapshot.now - since >= PODS_REPORT_WITHIN)


def _drain_of(cluster: ClusterState, claim: NodeClaim) -> Drain | None:
    node = cluster.node_of(claim) if claim.meta.deleted_at is not None else None
    return cluster.once(Drains).by_node.get(node.name) if node is not None else None


def next_step(cluster: ClusterState, claim: NodeClaim, drains: Drains | None = None) -> Step:
    """Return the next termination step of a claim with a deletionTimestamp. An empty step means wait."""
    if cluster.snapshot.machines is None or names.TERMINATION_FINALIZER not in claim.meta.finalizers:
        return Step()
    drains = drains or Drains(cluster)
    machine, node = cluster.machine_of(claim), _worker_node(cluster, claim)
    if (untagged := cluster.untagged_machine_of(claim)) is not None:
        step = (_drain_step(cluster, drains, claim, node) if node is not None else None) or Step()
        return Step(step.actions, (lost_tags_notice(cluster, claim, untagged),), next_at=step.next_at)
    if not cluster.is_listed(claim) and not _surely_absent(cluster, claim):
        return Step()
    if machine is not None and machine.alive:
        if node is None or machine.state == "stopped":
            return Step((_terminate(claim, machine),))
        return _drain_step(cluster, drains, claim, node) or _last_step(
            cluster, claim, drains.by_node[node.name], machine
        )
    ends = machine is not None and machine.state == "shutting-down"
    if node is not None and (not ends or node.ready == "Unknown"):
        left = _out_of_service_step(cluster, claim, node)
        if left is not None:
            return left
    if ends:
        return Step(_shutdown_conditions(cluster, claim, node))
    if node is None:
        return Step((RemoveFinalizer(reason=_deletion_reason(claim), claim=target(claim.meta)),))
    if node.meta.deleted_at is None or names.TERMINATION_FINALIZER in node.meta.finalizers:
        return Step((DeleteNode(reason=_deletion_reason(claim), node=target(node.meta)),))
    return _held_by_finalizers(cluster, claim, node)


def _held_by_finalizers(cluster: ClusterState, claim: NodeClaim, node: Node) -> Step:
    """Return the step for a claim whose instance is gone, while other controllers' finalizers keep its Node.

    The step marks the claim InstanceTerminating, which frees its place in the disruption budgets. After a minute it
    also names the finalizers in a notice.
    """
    now, since = cluster.snapshot.now, node.meta.deleted_at
    sentence = (
        f"the instance of node {node.name} is gone; the Node and its NodeClaim stay until these finalizers are "
        f"removed from the Node: {', '.join(node.meta.finalizers)}"
    )
    notice = Notice("NodeClaim", claim.name, Reason("FailedDraining", sentence), uid=claim.uid)
    notices = (notice,) if delays.is_long(since, now) else ()
    return Step(
        _set_condition(claim, "InstanceTerminating", "True"),
        notices,
        next_at=earliest_after(now, delays.told_at(since)),
    )


def _worker_node(cluster: ClusterState, claim: NodeClaim) -> Node | None:
    node = cluster.node_of(claim)
    return None if node is None or cluster.is_control_plane(node) else node


def _surely_absent(cluster: ClusterState, claim: NodeClaim) -> bool:
    """Return whether it is certain that the claim has no instance. Call this only if EC2 lists none for it.

    It is certain if no launch was requested, or if EC2 refused the launch. Otherwise the instance must be missing from
    several listings, because EC2's list lags behind.
    """
    looks = cluster.snapshot.memory.empty_lookups.get(claim.uid, 0)
    if claim.provider_id is not None:
        return looks >= LOOKS_UNTIL_GONE
    intent, answer = intent_of(claim), cluster.snapshot.memory.answers.get(claim.uid)
    # EC2 refused the last attempt. It refused every earlier one too, or no later one would have been made.
    refused = intent is not None and answer is not None and answer.attempt == intent.attempt
    return intent is None or refused or looks >= LOOKS_BEFORE_FORGETTING


def _deletion_reason(claim: NodeClaim) -> Reason:
    return Reason("ClaimDeleted", f"NodeClaim {claim.name} is being deleted")


def _terminate(claim: NodeClaim, machine: Machine, drained: NodeName = _NO_NODE, staying: Iterable[Pod] = ()) -> Action:
    """Return the termination. The node ``drained`` is first checked once more for pods other than ``staying``."""
    known = tuple(pod.meta.uid for pod in staying if is_active(pod) and not (pod.is_daemon or pod.is_mirror))
    return Terminate(_deletion_reason(claim), machine.id, target(claim.meta), claim.uid, drained, known)


def _drain_step(cluster: ClusterState, drains: Drains, claim: NodeClaim, node: Node) -> Step | None:
    """Return the step that marks or drains a node whose instance still runs, or None if it is drained."""
    drain = drains.by_node[node.name]
    if (pause := pause_step(cluster, drain)) is not None:
        return pause
    if (reopening := _reopening(cluster, claim, drain)) is not None:
        return reopening
    keeps_traffic = load_balancers.keeps_traffic(cluster, drain) is not None
    is_marked = node.is_disrupted and node.unschedulable if keeps_traffic else _is_marked(node)
    deadline = None if drain.departure.policy.is_saving else drain.departure.deadline
    is_dated = deadline in {None, annotated_time(claim.meta, names.TERMINATION_TIMESTAMP)}
    if not (is_marked and is_dated):
        reason = _deletion_reason(claim)
        return Step((BeginTermination(reason, target(claim.meta), target(node.meta), deadline, keeps_traffic),))
    if (step := drains.step(drain)) is None:
        return None
    return replace(step, actions=(*step.actions, *_set_condition(claim, "Drained", "Unknown", "Draining")))


def _reopening(cluster: ClusterState, claim: NodeClaim, drain: Drain) -> Step | None:
    """Return the step that lends a stuck drain's free room to pods that wait at a cap, or None if none needs it.

    The node counts against the cap for as long as its own pods have no place. It stays open until one can leave.
    """
    node = drain.node
    places = drain.places
    due = [pod for pod in _due_pods(cluster, drain) if needs_place(cluster, pod)] if places.capped else []
    closes_at = drain.departure.deadline and drain.departure.deadline - CLOSED_BEFORE_DEADLINE
    now = cluster.snapshot.now
    is_stuck = bool(due) and all(pod.key in places.capped for pod in due) and not drain.may_strand
    is_due = now >= drain.since + draining.patience(cluster) and (closes_at is None or now < closes_at)
    if not (is_stuck and is_due) or drain.departure.is_hurried or drain.departure.is_ordered:
        return None
    room = room_of(cluster, node)
    fitting = (pod for pod in cluster.unbound if pod.key in places.capped and pod.requests.fits_in(room))
    drained = claim.condition("Drained")
    is_open = drained is not None and drained.status == "False"
    if not is_open and not any(suits(cluster, node, claim.taints, pod) for pod in fitting):
        return None
    reason = Reason("DisruptionBlocked", f"node {node.name} takes pods that wait at a cap until its own have a place")
    if actions := _set_condition(claim, "Drained", "False", "Reopened"):
        return Step(actions)
    if node.is_disrupted:
        return Step((UndisruptNode(reason, target(node.meta), None),))
    if node.unschedulable:
        return Step((CordonNode(reason, None, target(node.meta), None),))
    clause = f"it takes pods again, because its own have no place: {places.refused[due[0].key]}"
    wait = Wait(clause, overdue_at=drain.since)
    return Step((), delays.notices(cluster, drain, [wait]), next_at=closes_at)


def _last_step(cluster: ClusterState, claim: NodeClaim, drain: Drain, machine: Machine) -> Step:
    """Return the step for a drained node: wait until its volumes are detached, then terminate the instance."""
    now = cluster.snapshot.now
    node = drain.node
    deadline = drain.departure.deadline
    pods = cluster.pods_on.get(node.name, ())
    is_late = deadline is not None and now >= deadline
    attached = pending_detachments(cluster, node, [pod for pod in pods if not pod.is_finished])
    if attached and node.ready == "True" and not is_late:
        actions = (*_set_condition(claim, "Drained", "True"), *_set_volumes_detached(claim, attached, now))
        since = claim.changed_at("VolumesDetached")
        notices = delays.still_attached(drain.departure, node, attached) if delays.is_long(since, now) else ()
        return Step(actions, notices, next_at=earliest_after(now, deadline, delays.told_at(since)))
    return Step((_terminate(claim, machine, _NO_NODE if is_late else node.name, pods),))


def _shutdown_conditions(cluster: ClusterState, claim: NodeClaim, node: Node | None) -> tuple[Action, ...]:
    """Return the actions that update the conditions of a claim whose instance is shutting down.

    The conditions are Drained, VolumesDetached and InstanceTerminating. They are written this late so that they cannot
    delay the termination.
    """
    now, pods = cluster.snapshot.now, cluster.pods_on.get(node.name, ()) if node is not None else ()
    drained = node is None or not draining.waiting(cluster, node, (), cluster.departure(claim))
    attached = (
        pending_detachments(cluster, node, [pod for pod in pods if not pod.is_finished]) if node is not None else ()
    )
    return (
        *(_set_condition(claim, "Drained", "True") if drained else ()),
        *_set_volumes_detached(claim, attached, now),
        *_set_condition(claim, "InstanceTerminating", "True"),
    )


def _out_of_service_step(cluster: ClusterState, claim: NodeClaim, node: Node) -> Step | None:
    """Return the step that releases the pods and volumes of a node whose instance is gone, or None when done.

    The step sets the out-of-service taint, so that Kubernetes deletes the pods and detaches the volumes. It then waits
    for the volumes. Without the tainted Node, detaching would take six minutes.
    """
    now, pods = cluster.snapshot.now, cluster.pods_on.get(node.name, ())
    staying = [pod for pod in pods if draining.stays(pod, OUT_OF_SERVICE)]
    stranded = any(not pod.is_finished and pod.meta.deleted_at is None and pod not in staying for pod in pods)
    attached = pending_detachments(cluster, node, staying)
    if (stranded or attached) and not node.has_taint(OUT_OF_SERVICE.key):
        why = Reason(
            "InstanceGone", f"the instance of node {node.name} is gone, but its pods or volumes are still bound to it"
        )
        return Step((BeginTermination(why, target(claim.meta), target(node.meta)),))
    if not attached:
        return None
    since = claim.changed_at("VolumesDetached")
    notices = delays.lost_with_volumes(node, attached) if delays.is_long(since, now) else ()
    return Step(
        _set_volumes_detached(claim, attached, now), notices, next_at=earliest_after(now, delays.told_at(since))
    )


def _set_volumes_detached(claim: NodeClaim, attached: Sequence[VolumeAttachment], now: datetime) -> tuple[Action, ...]:
    """Return the action that updates the claim's VolumesDetached condition, or an empty tuple if it is up to date.

    The status is True if no volume is attached. Otherwise it is Unknown until the drain's deadline, and False after it.
    """
    if not attached:
        return _set_condition(claim, "VolumesDetached", "True")
    deadline = deadline_of(claim)
    if deadline is not None and now >= deadline:
        return _set_condition(claim, "VolumesDetached", "False", "TerminationGracePeriodElapsed")
    return _set_condition(claim, "VolumesDetached", "Unknown", "AwaitingVolumeDetachment")


def _set_condition(claim: NodeClaim, kind: str, status: Status, reason: str = "") -> tuple[Action, ...]:
    """Return the action that sets a condition on the claim, or an empty tuple if it is already set.

    ``reason`` defaults to the condition's type. Use Karpenter's reasons, because dashboards rely on them.
    """
    held, code = claim.condition(kind), reason or kind
    if held is not None and (held.status, held.reason) == (status, code):
        return ()
    return (SetCondition(_deletion_reason(claim), target(claim.meta), Condition(kind, status, code, reason)),)


def earliest_after(now: datetime, *times: datetime | None) -> datetime | None:
    """Return the earliest of the times that lie ahead, or None."""
    return min((t for t in times if t is not None and t > now), default=None)


def _is_marked(node: Node) -> bool:
    return node.has_taint(names.DISRUPTED_TAINT) and names.EXCLUDE_FROM_LOAD_BALANCERS in node.meta.labels


def pending_detachments(cluster: ClusterState, node: Node, staying: Iterable[Pod]) -> tuple[VolumeAttachment, ...]:
    """Return the node's volume attachments that are still to be detached, sorted by name.

    Volumes of the ``staying`` pods are left out.
    """
    snapshot = cluster.snapshot
    # Without a PersistentVolume (a volume written into the pod itself) nobody can tell whose it is.
    attached = [a for a in snapshot.attachments if a.node_name == node.name and a.volume]
    claims = (
        {f"{pod.meta.namespace}/{name}" for pod in staying for name in pod.claims} if attached else frozenset[str]()
    )
    if claims:
        kept = {v.meta.name for v in snapshot.volumes if v.claim in claims}
        kept |= {c.volume for c in snapshot.volume_claims if f"{c.meta.namespace}/{c.meta.name}" in claims}
        attached = [a for a in attached if a.volume not in kept]
    return tuple(sorted(attached, key=lambda a: a.meta.name))
