"""Decides when a node joins and leaves load balancers, and how long it then waits until they send it nothing more.

Any node may be a target once a Service has a node port, because every node forwards to the Service's pods. It leaves
while its pods move, unless requests for them need it, or no other target is healthy. Its DaemonSets'
pods go last, because they carry the traffic. The target groups of a class are asked; controllers get a timer.
"""

from collections.abc import Collection, Iterator, Sequence
from datetime import datetime, timedelta
from typing import Final

from msgspec.structs import replace

from agent.core.cluster import ClusterState, target, waits_for
from agent.core.lifecycle import hand_over
from agent.core.lifecycle.draining import Drain, Wait, patience
from agent.core.lifecycle.replicas import is_replica, replicas_of
from agent.core.lifecycle.services import available_at, has_node_ports, is_served_by_node, target_groups_of
from agent.core.scheduling.pods import budgets_refusing_eviction, needs_place, protected_until
from agent.model import names
from agent.model.actions import Action, DisruptNode, SetTargetGroups
from agent.model.kubernetes import Node, NodeClaim, Pod
from agent.model.plan import Notice
from agent.model.reasons import Reason
from agent.model.target_groups import TargetGroup, group_name, target_groups_in
from agent.model.times import parse_time

DEREGISTERED_WITHIN: Final = timedelta(minutes=5)
"""How much longer a node waits while it cannot be taken out of a target group."""
LONGEST_DRAINING: Final = timedelta(hours=1)
"""The longest deregistration delay that a target group can have."""


def is_target(cluster: ClusterState, claim: NodeClaim | None, node: Node) -> bool:
    """Return whether load balancers may send the node requests, so that it has to leave them with care.

    Never so for a node that is not ready, or that somebody else has excluded from load balancers.
    """
    if not cluster.snapshot.settings.load_balancer_seconds or node.ready != "True":
        return False
    if (is_excluded(node) and _excluded_at(cluster, node) is None) or (claim and not claim.is_true("Initialized")):
        return False
    has_groups = claim is not None and bool(cluster.target_groups_of(claim) or target_groups_in(claim.meta))
    return has_groups or cluster.once(has_node_ports) or bool(why_last_target(cluster, node))


def is_excluded(node: Node) -> bool:
    """Return whether the node has the label that takes it out of load balancers."""
    return names.EXCLUDE_FROM_LOAD_BALANCERS in node.meta.labels


def why_last_target(cluster: ClusterState, node: Node, going: Collection[str] = (), *, pods_move: bool = False) -> str:
    """Return a clause if a target group would have no healthy target without this node, else "".

    Nodes that are out of use do not count as other targets, nor do those named in ``going``. If ``pods_move``
    that make their node healthy, every other registered target counts.
    """
    groups = cluster.snapshot.target_groups if cluster.snapshot.settings.load_balancer_seconds else None
    claim = cluster.claim_of(node.name) if groups else None
    for arn, group in (groups or {}).items():
        if group.fault and not group.is_gone and claim is not None and arn in target_groups_in(claim.meta):
            return f"target group {group_name(arn)} cannot be read, and may have no other healthy target"
        serving = group.healthy or (group.unhealthy if _answers_anywhere(cluster, group) else ())
        if cluster.instance_of(node.name) in serving:
            gone = {node.name, *going, *cluster.once(_out_of_use)}
            if set(group.registered if pods_move else serving) <= set(map(cluster.instance_of, gone)):
                return f"target group {group_name(arn)} has no other {'healthy ' * bool(group.healthy)}target"
    return ""


def _answers_anywhere(cluster: ClusterState, group: TargetGroup) -> bool:
    """Return whether the group's port is a node port that every node answers, whatever its health check says."""
    ports = (port for one in cluster.snapshot.services if not one.is_local for port in one.node_ports)
    return any(port in group.ports for port in ports)


def keeps_traffic(cluster: ClusterState, drain: Drain) -> Wait | None:
    """Return why the draining node stays in its load balancers for now, or None if it may leave them."""
    now = cluster.snapshot.now
    latest = _latest_exclusion(cluster, drain)
    if not _is_waited_for(cluster, drain) or is_excluded(drain.node) or (latest is not None and now >= latest):
        return None
    pods = [pod for pod in drain.waiting if not pod.goes_with_node and not drain.goes_last(pod)]
    if any(is_served_by_node(cluster, pod) and not _is_spared(cluster, drain, pod) for pod in pods):
        return Wait("it stays in its load balancers until its pods have moved", latest)
    if any(arn not in (cluster.snapshot.target_groups or ()) for arn in _joined_groups(drain)):
        return Wait("its target groups have not been read yet", latest, overdue_at=drain.since + patience(cluster))
    awaits_node = any(pod.key not in drain.places.ready and needs_place(cluster, pod) for pod in pods)
    may_be_replaced = awaits_node or cluster.once(_has_staying_claim)
    if (why := why_last_target(cluster, drain.node)) and (may_be_replaced or not drain.departure.is_ordered):
        clause = f"it stays in its load balancers, because {why}; see: aws elbv2 describe-target-health"
        return Wait(clause, latest, overdue_at=drain.since + patience(cluster))
    found_at = cluster.once(_first_target_found_at) if cluster.once(has_node_ports) else now
    found_at = found_at and max([found_at, *_replacements_found_at(cluster, drain)])
    if now < found_at if found_at is not None else awaits_node:
        end = min(filter(None, (found_at, latest)), default=None)
        return Wait("it stays in its load balancers while they find its replacement", end)
    return None


def wait_of(cluster: ClusterState, drain: Drain) -> Wait | None:
    """Return what the node waits for in its load balancers, or None if they are done with it."""
    excluded = _excluded_at(cluster, drain.node)
    if excluded is None or not is_excluded(drain.node) or not _is_waited_for(cluster, drain):
        return keeps_traffic(cluster, drain)
    if drain.departure.is_ordered and cluster.once(_first_target_found_at) is None:
        return None  # no node could take its requests, and the next one may need its place
    for why, end in _ends_of_requests(cluster, drain, excluded):
        until = min(end, drain.departure.deadline or end)
        if cluster.snapshot.now < until:
            return Wait(f"{why}, at most until {until:%H:%M:%S} UTC", until)
    return None


def wait_of_pod(cluster: ClusterState, drain: Drain, pod: Pod) -> Wait | None:
    """Return a wait for a pod that answers its node's requests, while load balancers let go of that node.

    Without the pod, the node would drop its share of the requests until its health check has failed. Only a person
    takes a fixed node out of a target group.
    """
    excluded = _excluded_at(cluster, drain.node) if is_excluded(drain.node) else None
    if excluded is None or not (pod.ready and is_served_by_node(cluster, pod) and _is_waited_for(cluster, drain)):
        return None
    instance = cluster.instance_of(drain.node.name)
    for arn, group in target_groups_of(cluster, pod).items() if drain.departure.claim is None else ():
        if instance in group.healthy:
            port = f",Port={group.ports[0]}" if len(group.ports) == 1 else ""
            clause = (
                f"pod {pod.key} still gets requests from target group {group_name(arn)}; while other pods serve, run: "
                f"aws elbv2 deregister-targets --region {cluster.snapshot.cluster.region} --target-group-arn {arn} "
                f"--targets Id={instance}{port}"
            )
            return Wait(clause, overdue_at=excluded)
    until = excluded + _delay(cluster)
    if cluster.snapshot.now >= until or not _has_time_to_leave_first(cluster, drain, excluded):
        return None
    return Wait(f"pod {pod.key} answers until load balancers have let go of its node", until)


def _is_spared(cluster: ClusterState, drain: Drain, pod: Pod) -> bool:
    """Return whether the pod may move now, and all other replicas serve through nodes that stay."""
    now = cluster.snapshot.now
    is_kept = protected_until(pod, now) is not None or bool(budgets_refusing_eviction(cluster, pod))
    if is_kept or not _has_time_to_leave_first(cluster, drain, now):
        return False
    if hand_over.is_released(pod):
        return hand_over.wait_of(cluster, drain, pod) is None
    if not is_replica(cluster, pod) or pod.key not in drain.places.ready:
        return False
    replicas = replicas_of(cluster, pod.owner_uid)
    gone = cluster.once(_out_of_use)
    times = (available_at(cluster, one, drain.node) for one in replicas.pods if one.node_name not in gone)
    return sum(time is not None and time <= now for time in times) >= max(1, replicas.size - 1)


def _has_time_to_leave_first(cluster: ClusterState, drain: Drain, excluded: datetime) -> bool:
    """Return whether the pods of a node that is excluded at this time can still move once load balancers let go."""
    deadline = drain.departure.deadline
    return deadline is None or excluded + 2 * _delay(cluster) <= deadline


def with_traffic_kept(cluster: ClusterState, actions: Sequence[Action]) -> tuple[Action, ...]:
    """Return the actions, in which each disruption says whether its node stays in load balancers for now."""

    def keeps(action: DisruptNode) -> bool:
        claim = cluster.claim[names.ClaimName(action.claim.name)]
        node = cluster.node_of(claim)
        return node is not None and is_target(cluster, claim, node)

    return tuple(replace(x, keeps_traffic=True) if isinstance(x, DisruptNode) and keeps(x) else x for x in actions)


def target_group_changes(cluster: ClusterState) -> tuple[SetTargetGroups, ...]:
    """Return the actions that put initialized nodes into their classes' target groups, and take excluded ones out.

    A claim lists the groups that it has joined. It leaves a group that its class no longer names only once it has
    joined all others, so that a mistyped ARN empties nothing.
    """
    seen, actions = cluster.snapshot.target_groups, list[SetTargetGroups]()
    if seen is None:
        return ()
    for claim in cluster.snapshot.claims:
        named, joined = cluster.target_groups_of(claim), target_groups_in(claim.meta)
        if not (named or joined) or not claim.is_true("Initialized") or claim.name in cluster.snapshot.busy:
            continue
        node = cluster.node_of(claim)
        machine = cluster.machine_of(claim)
        if node is None or machine is None or machine.state != "running":
            continue
        listed = {arn: machine.id in seen[arn].registered for arn in named if arn in seen and not seen[arn].fault}
        if is_excluded(node):
            # A process may have died between a registration and its record.
            unrecorded = (arn for arn in named if listed.get(arn) and claim.meta.deleted_at is not None)
            join, leave = tuple[str, ...](), tuple(dict.fromkeys((*joined, *unrecorded)))
        else:
            missing = [arn for arn in named if arn not in joined or not listed.get(arn, True)]
            join = tuple(arn for arn in missing if arn not in seen or not seen[arn].is_gone)
            is_known = claim.node_class in cluster.node_class
            leave = tuple(arn for arn in joined if arn not in named) if is_known and not missing else ()
        if join or leave:
            what = f"{'joins' if join else 'leaves'} target group {', '.join(map(group_name, join or leave))}"
            reason = Reason("TargetGroups", f"node {node.name} {what}")
            actions.append(SetTargetGroups(reason, target(claim.meta), machine.id, join, leave))
    return tuple(actions)


def notices(cluster: ClusterState) -> tuple[Notice, ...]:
    """Return a warning for each target group of a class that cannot be read."""
    faults = {arn: group.fault for arn, group in (cluster.snapshot.target_groups or {}).items() if group.fault}
    return tuple(
        Notice("EC2NodeClass", one.name, Reason("TargetGroupUnreadable", sentence), uid=one.meta.uid)
        for one in cluster.snapshot.classes
        for sentence in (
            f"target group {group_name(a)} cannot be read: {faults[a]}" for a in one.target_groups if a in faults
        )
    )


def _ends_of_requests(cluster: ClusterState, drain: Drain, excluded: datetime) -> Iterator[tuple[str, datetime]]:
    """Yield each thing that a node has to wait for after it was ``excluded``, with the end of that wait."""
    yield "load balancers may still send it requests", excluded + _delay(cluster)
    for arn in _joined_groups(drain):
        yield f"it is still in target group {group_name(arn)}", excluded + _delay(cluster) + DEREGISTERED_WITHIN
    groups = cluster.snapshot.target_groups
    claim = drain.departure.claim
    if groups is not None and claim is not None and any(arn not in groups for arn in cluster.target_groups_of(claim)):
        yield "its target groups have not been read yet", excluded + _delay(cluster) + DEREGISTERED_WITHIN
    for arn, group in (groups or {}).items():
        if cluster.instance_of(drain.node.name) in group.draining:
            yield f"target group {group_name(arn)} is draining it", excluded + LONGEST_DRAINING


def _joined_groups(drain: Drain) -> tuple[str, ...]:
    """Return the ARNs of the target groups into which Joinery has put the node."""
    claim = drain.departure.claim
    return target_groups_in(claim.meta) if claim is not None else ()


def _is_waited_for(cluster: ClusterState, drain: Drain) -> bool:
    return not drain.departure.is_hurried and is_target(cluster, drain.departure.claim, drain.node)


def _latest_exclusion(cluster: ClusterState, drain: Drain) -> datetime | None:
    """Return when the node must leave its load balancers to meet its deadline. Its pods get half of the drain."""
    deadline = drain.departure.deadline
    return None if deadline is None else deadline - min(_delay(cluster), (deadline - drain.since) / 2)


def _out_of_use(cluster: ClusterState) -> set[str]:
    """Return the names of the nodes that are drained, excluded or not ready, whatever a health check still says."""
    drained = {str(node.name) for departure, node in cluster.departures() if departure.since is not None}
    return drained | {node.name for node in cluster.snapshot.nodes if is_excluded(node) or node.ready != "True"}


def _has_staying_claim(cluster: ClusterState) -> bool:
    """Return whether one of Joinery's nodes is starting, or stays and is ready."""
    for claim in cluster.snapshot.claims:
        node = cluster.node_of(claim)
        if not claim.is_leaving and (not claim.is_true("Initialized") or (node is not None and node.ready == "True")):
            return True
    return False


def _first_target_found_at(cluster: ClusterState) -> datetime | None:
    """Return from when on load balancers can be expected to use some worker that stays. None: there is none."""
    gone = cluster.once(_out_of_use)
    times = list[datetime]()
    for pair in cluster.state_nodes():
        node = pair.node
        claim = pair.claim
        if node is None or node.name in gone or cluster.is_control_plane(node):
            continue
        since = claim.changed_at("Initialized") if claim is not None else node.ready_since
        times.append(since + _delay(cluster) if since is not None else cluster.snapshot.now)
    return min(times, default=None)


def _replacements_found_at(cluster: ClusterState, drain: Drain) -> Iterator[datetime]:
    """Yield when load balancers should use each replacement of the node that is not known to be healthy yet.

    Yields nothing if no other node is drained, or for a saving. Load balancers can spare one node, and underused ones.
    """
    claim = drain.departure.claim
    others = (one for one, node in cluster.departures() if one.since is not None and node.name != drain.node.name)
    if claim is None or drain.departure.is_saving or not any(others):
        return
    groups = [(cluster.snapshot.target_groups or {}).get(arn) for arn in _joined_groups(drain)]
    for new in filter(None, map(cluster.claim.get, waits_for(claim))):
        is_healthy = groups and all(one and cluster.instance_of(new.node_name) in one.healthy for one in groups)
        if not is_healthy and (since := new.changed_at("Initialized")) is not None:
            yield since + _delay(cluster)


def _excluded_at(cluster: ClusterState, node: Node) -> datetime | None:
    """Return when Joinery excluded the node from load balancers, or None. A time far ahead does not count."""
    written = parse_time(node.meta.annotations.get(names.EXCLUDED_AT, ""))
    return written if written is not None and written <= cluster.snapshot.now + LONGEST_DRAINING else None


def _delay(cluster: ClusterState) -> timedelta:
    return timedelta(seconds=cluster.snapshot.settings.load_balancer_seconds)
