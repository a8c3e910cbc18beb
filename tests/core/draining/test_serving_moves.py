"""Drains cause no downtime: paced evictions, hand-overs of single replicas, and load balancer deregistration."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from agent.aws.price_table import bundled_price_table
from agent.core.decide import decide
from agent.core.disruption_blockers.candidates import as_candidate
from agent.core.disruption_blockers.node_blockers import find_first_blocker
from agent.core.draining.load_balancers.targets import why_last_target
from agent.core.draining.single_replica_blockers import why_not_consolidated
from agent.core.explanations.nodes import explain_node
from agent.core.state.cluster import ClusterState
from agent.model import actions as a
from agent.model import names
from agent.model.inputs.decision_settings import DecisionSettings
from agent.model.inputs.stored_state import Backoff, MovePeriod, ReplicasBeforeDrain, StateConfigMap, StoredState
from agent.model.kubernetes import DISRUPTED, DISRUPTING, Condition, PodDisruptionBudget, Service, Taint, Workload
from agent.model.reasons import Reason
from agent.model.scheduling_constraints import HostPort, PodAffinityTerm, PodCount, Requirement, TopologySpread
from agent.model.target_groups import TargetGroup
from agent.report.plans.explain import node_text
from agent.report.status.document_builder import build_status_document
from agent.snapshot.services_and_controllers import make_selector_decoder
from tests.build import NOW, amounts, claim, conditions, machine, meta, node, node_class, pod, pool, snapshot

OLD, OTHER, NEW = (machine(number, claim=f"workers-{number}") for number in (1, 2, 3))
WEB = (Requirement("app", "In", ("web",)),)
SERVICE = Service(meta("web", namespace="default"), "Service", WEB)
NODE_PORT = replace(SERVICE, has_node_port=True)
LOCAL = replace(NODE_PORT, is_local=True)
ARN, SECOND = (f"arn:aws:elasticloadbalancing:ap-northeast-2:123456789012:targetgroup/{n}/0a1b" for n in ("web", "api"))
ON = DecisionSettings(hand_over=True)
LONG_AGO = -86_400


def at(seconds):
    return NOW + timedelta(seconds=seconds)


def annotated(thing, **annotations):
    return replace(thing, meta=replace(thing.meta, annotations=thing.meta.annotations | annotations))


def running(instance, *, since=LONG_AGO):
    steps = conditions("Launched", "Registered", "Initialized", at=at(since))
    return claim(instance.tags[names.TAG_CLAIM], instance=instance, conditions=steps, node_name=instance.id)


def going(instance, reason="Drifted"):
    held = running(instance)
    why = (Condition("DisruptionReason", "True", reason, "", NOW),) if reason else ()
    return replace(held, meta=replace(held.meta, deleted_at=NOW), conditions=(*held.conditions, *why))


def serving(instance):
    about = meta(instance.id, annotations={names.CORDON_REASON: "drain"})
    return node(instance, taints=(DISRUPTING,), unschedulable=True, meta=about)


def excluded(instance, since=0):
    labels, annotations = {names.EXCLUDE_FROM_LOAD_BALANCERS: "karpenter"}, {names.EXCLUDED_AT: at(since).isoformat()}
    about = meta(instance.id, labels=labels, annotations=annotations)
    return node(instance, taints=(DISRUPTED,), unschedulable=True, meta=about)


def web(name, on=OLD, *, ready=LONG_AGO, created=LONG_AGO, **fields):
    """A replica that has been ready since that second; with None one that is not."""
    about = meta(name, namespace="default", labels={"app": "web"}, created_at=at(created))
    since = None if ready is None else at(ready)
    given = {"meta": about, "owner_uid": "uid-web-abc", "ready": ready is not None, "ready_since": since} | fields
    return pod(name, cpu="10m", memory="10Mi", node=on.id, **given)


def ending(one):
    return replace(one, meta=replace(one.meta, deleted_at=at(30), deletion_grace_seconds=30))


def released(since=0):
    return annotated(
        web("a", owner_kind="", owner_uid="", released_from="web-abc"), **{names.HANDED_OVER: at(since).isoformat()}
    )


def workloads(replicas, *, kind="ReplicaSet", **deployment):
    owner = Workload(meta("web", namespace="default"), "Deployment", WEB, replicas, **deployment)
    one = Workload(meta("web-abc", namespace="default"), kind, WEB, replicas, owner.meta.uid)
    return {each.meta.uid: each for each in (owner, one)}


def world(*pods, replicas=3, seconds=0, old=None, **fields):
    """One node that is drained, and one that is ready."""
    about = {
        "now": at(seconds),
        "claims": (old or going(OLD), running(NEW)),
        "nodes": (excluded(OLD), node(NEW, taints=())),
        "instances": (OLD, OTHER, NEW),
        "pods": pods,
        "workloads": workloads(replicas),
        "pools": (pool(consolidate_after_seconds=None),),
    }
    return snapshot(**(about | fields))


def done(found, *kinds):
    kinds = kinds or (a.EvictPod, a.DeletePod, a.HandOverPod, a.ReturnPod, a.CordonNode, a.TerminateMachine)
    return [x for x in decide(found).actions if isinstance(x, kinds)]


def evicted(found):
    actions = done(found)
    assert all(isinstance(x, a.EvictPod) for x in actions), actions
    return sorted(x.pod.name for x in actions)


def kinds_of(found):
    return [type(x) for x in done(found)]


def moved(since=0):
    """What the daemon has stored since it evicted the first replica."""
    return StateConfigMap(stored=StoredState(recent_moves={"uid-web-abc": MovePeriod(at(since), at(since + 360))}))


def warnings(found):
    return [f"{n.reason.code}: {n.reason}" for n in decide(found).notices if n.warning]


def told(found):
    return " | ".join(
        f"{n.reason.code}{'!' * n.warning}: {n.reason}" for n in decide(found).notices if n.kind == "Node"
    )


# Replicas leave in turn.


@pytest.mark.parametrize(("replicas", "at_once"), [(1, 1), (3, 1), (7, 1), (8, 2), (20, 5)])
def test_quarter_of_the_replicas_is_evicted_at_a_time_and_at_least_one(replicas, at_once):
    assert len(evicted(world(*(web(f"p{n:02}") for n in range(replicas)), replicas=replicas))) == at_once


def test_next_replica_is_evicted_once_the_replacement_pod_gets_traffic():
    def state(*more, seconds):
        return world(web("b"), web("c"), *more, seconds=seconds, services=(SERVICE,))

    assert evicted(state(ending(web("a")), seconds=1)) == []
    assert evicted(state(web("d", NEW, ready=None, created=1), seconds=20)) == []
    waiting = state(web("d", NEW, ready=20), seconds=34)
    assert (evicted(waiting), decide(waiting).next_at) == ([], at(35))
    assert (
        "Draining: node i-00000000000000001 cannot be removed yet: "
        "pod default/b is not evicted until enough other replicas "
        "are serving" in told(waiting)
    )
    assert evicted(state(web("d", NEW, ready=20), seconds=35)) == ["b"]


def test_replacement_pod_with_local_traffic_policy_counts_once_load_balancers_find_it():
    def state(seconds, service=LOCAL, **fields):
        pods = web("b"), web("c"), web("d", NEW, ready=20, **fields)
        classes = (annotated(node_class(), **{names.TARGET_GROUPS: ARN}),)
        return world(
            *pods, seconds=seconds, services=(service,), nodes=(serving(OLD), node(NEW, taints=())), classes=classes
        )

    assert (evicted(state(199)), evicted(state(200))) == ([], ["b"])
    assert done(state(35, SERVICE, host_ports=(HostPort(80, "TCP"),)), a.EvictPod) == []


def stored_by(found):
    return StateConfigMap(stored=decide(found).stored)


def test_operator_pods_wait_indefinitely_for_a_replacement_pod_even_after_a_restart():
    stored = stored_by(world(web("a"), web("b"), web("c"), workloads={}))

    def state(*more, seconds):
        return world(web("b"), web("c"), *more, seconds=seconds, workloads={}, configmap=stored)

    assert evicted(state(seconds=10)) == []
    assert evicted(state(web("a", NEW, ready=20, created=15), seconds=30)) == ["b"]
    stored = stored_by(state(seconds=86_400))
    assert evicted(state(seconds=86_401)) == []
    [warning] = warnings(state(seconds=86_401))
    assert "its controller has yet to create 1 missing pod" in warning
    assert warning.endswith("if you scaled the workload down on purpose, run: `joinery resume`")
    stored = replace(stored, stored=replace(stored.stored, replicas_before_drain={}))  # as `joinery resume` leaves it
    assert evicted(state(seconds=86_402)) == ["b"]


def test_rollout_or_scale_up_after_an_eviction_causes_no_move_halted_warning():
    stored = stored_by(world(web("a"), replicas=1))
    successor = web("b", NEW, ready=20, created=5)
    after = {"claims": (running(NEW),), "nodes": (node(NEW, taints=()),)}
    for seconds in (30, 400):
        stored = stored_by(world(successor, replicas=1, seconds=seconds, configmap=stored, **after))
    assert "uid-web-abc" in stored.stored.recent_moves
    rollout = workloads(1)
    rollout["next"] = replace(rollout["uid-web-abc"], meta=meta("web-def", namespace="default", created_at=at(1200)))
    for sets in (rollout, workloads(2)):  # a ReplicaSet is seen a moment before its pod
        assert warnings(world(successor, seconds=1200, workloads=sets, configmap=stored, **after)) == []


def test_old_instance_is_not_terminated_until_a_pod_of_a_recreate_rollout_is_ready():
    sets = workloads(1)
    stored = stored_by(world(web("a"), replicas=1))
    stored = stored_by(world(web("b", NEW, ready=None, created=5), replicas=1, seconds=30, configmap=stored))
    sets["next"] = replace(sets["uid-web-abc"], meta=meta("web-def", namespace="default", created_at=at(900)))
    sets["uid-web-abc"] = replace(sets["uid-web-abc"], replicas=0)

    def ends_machine(*pods):
        return bool(done(world(*pods, seconds=1000, workloads=sets, configmap=stored), a.TerminateMachine))

    assert not ends_machine()
    assert not ends_machine(web("c", NEW, ready=None, created=900, owner_uid="next"))
    assert ends_machine(web("c", NEW, ready=920, created=900, owner_uid="next"))


def test_drain_waits_for_no_more_ready_replicas_than_there_were_before():
    stored = stored_by(world(web("a"), web("b"), web("broken", ready=None)))
    pods = (web("b"), web("c", NEW, ready=20, created=5), web("broken-again", NEW, ready=None, created=5))
    assert evicted(world(*pods, seconds=700, configmap=stored)) == ["b"]
    assert warnings(world(*pods, seconds=700, configmap=stored)) == []


def test_single_database_is_evicted_after_the_other_pods_unless_they_are_protected():
    database = web("db", owner_kind="StatefulSet", owner_uid="uid-db")
    assert evicted(world(web("a"), database, replicas=1)) == ["a"]
    assert evicted(world(ending(web("a")), database, replicas=1)) == []
    assert evicted(world(database, replicas=1)) == ["db"]
    assert evicted(world(annotated(web("a"), **{names.DO_NOT_DISRUPT: "true"}), database, replicas=1)) == ["db"]


def test_consolidation_does_not_evict_a_pod_that_became_the_only_replica_mid_drain():
    about = {"replicas": 1, "services": (SERVICE,), "old": going(OLD, "Underutilized")}
    assert evicted(world(web("a"), **about)) == []
    assert done(world(web("a"), seconds=599, **about), a.StampClaim) == []
    [called_off] = done(world(web("a"), seconds=600, **about), a.StampClaim)
    assert "is no longer being removed: eviction would take Service web down" in called_off.reason.message
    frugal = annotated(pool(consolidate_after_seconds=None), **{names.ALLOW_DOWNTIME: "true"})
    assert evicted(world(web("a"), pools=(frugal,), **about)) == ["a"]


def held_in_saving(*pods, **fields):
    cluster = ClusterState.of(world(*pods, replicas=len(pods), **({"services": (SERVICE,)} | fields)))
    return [one.meta.name for one in pods if why_not_consolidated(cluster, one, pool())]


@pytest.mark.parametrize(("unready_for", "held"), [(10, ["a"]), (3599, ["a"]), (3600, [])])
def test_unready_single_replica_blocks_consolidation_while_it_may_recover(unready_for, held):
    assert held_in_saving(web("a", ready=None, ready_since=at(-unready_for))) == held
    assert held_in_saving(web("a", ready=None, created=-unready_for)) == held


def test_unready_replica_does_not_block_consolidation_while_another_is_ready():
    assert held_in_saving(web("a", ready=None, created=0), web("b", NEW)) == ["b"]


def test_primary_with_its_own_service_blocks_consolidation():
    primary = web("a", meta=meta("a", namespace="default", labels={"app": "web", "role": "primary"}))
    writes = Service(meta("writes", namespace="default"), "Service", (Requirement("role", "In", ("primary",)),))
    assert held_in_saving(primary, web("b", NEW)) == []
    assert held_in_saving(primary, web("b", NEW), services=(SERVICE, writes)) == ["a"]


def test_only_webhook_pod_is_evicted_after_the_pods_whose_replacements_need_it():
    text = b'{"metadata": {"name": "web", "namespace": "default"}, '
    text += b'"spec": {"selector": {"app": "web"}, "ports": [{"port": 443}]}}'
    app = pod("app", cpu="10m", memory="10Mi", node=OLD.id, owner_uid="other", ready=True)

    def state(*more):
        return world(web("injector"), *more, replicas=1, services=(make_selector_decoder("v1", "Service")(text),))

    assert evicted(state(app)) == ["app"]
    assert evicted(state(ending(app))) == []
    assert evicted(state()) == ["injector"]


def test_node_is_excluded_from_load_balancers_before_its_only_local_pod_is_evicted():
    def state(at_node, seconds=0, *, other_ready=LONG_AGO, marks=None):
        pods = annotated(web("a"), **marks or {}), web("b", NEW, ready=other_ready)
        return world(*pods, replicas=2, seconds=seconds, services=(LOCAL,), nodes=(at_node, node(NEW, taints=())))

    [begun] = done(state(serving(OLD)))
    assert (type(begun), bool(begun.labels)) == (a.CordonNode, True)
    assert (evicted(state(excluded(OLD), 179)), evicted(state(excluded(OLD), 180))) == ([], ["a"])
    assert done(state(serving(OLD), other_ready=0)) == []
    assert done(state(serving(OLD), marks={names.DO_NOT_DISRUPT: "true"})) == []


def test_last_local_pod_of_a_fixed_worker_waits_until_a_user_deregisters_the_target():
    fixed = annotated(excluded(OLD), **{names.CORDONED_AT: NOW.isoformat()})
    fixed = replace(
        fixed, unschedulable=True, meta=replace(fixed.meta, labels=fixed.meta.labels | {names.REPLACE_LABEL: ""})
    )

    def state(*targets):
        groups = {ARN: TargetGroup(targets, healthy=targets, ports=(30080,))}
        about = {"claims": (running(NEW),), "instances": (NEW,), "nodes": (fixed, node(NEW, taints=()))}
        return world(web("a"), web("b", NEW), replicas=2, seconds=200, services=(LOCAL,), target_groups=groups, **about)

    [told] = [notice for notice in decide(state(OLD.id, NEW.id)).notices if notice.name == OLD.id]
    assert told.warning
    assert told.reason.message.count(f"--target-group-arn {ARN} --targets Id={OLD.id},Port=30080") == 1
    assert (evicted(state(OLD.id, NEW.id)), evicted(state(NEW.id))) == ([], ["a"])


@pytest.mark.parametrize("is_labelled", [True, False])
def test_node_is_not_removed_if_its_local_pod_could_land_outside_the_load_balancer(is_labelled):
    service = replace(LOCAL, is_load_balancer=is_labelled)
    labels = {names.EXCLUDE_FROM_LOAD_BALANCERS: ""} if is_labelled else {}
    groups = {} if is_labelled else {ARN: TargetGroup((OLD.id, NEW.id), healthy=(OLD.id,))}

    def hold(*taints):
        unused = node(OTHER, taints=taints, meta=meta(OTHER.id, labels=labels))
        about = {"nodes": (node(OLD, taints=()), unused), "services": (service,), "target_groups": groups}
        cluster = ClusterState.of(world(web("a"), replicas=1, old=running(OLD), **about))
        return find_first_blocker(cluster, as_candidate(cluster, running(OLD), about["nodes"][0], pool()), "Drifted")

    assert f"can run on node {OTHER.id}, where they get no requests" in hold().message
    assert hold(Taint("dedicated", "NoSchedule")) is None


def test_last_target_of_a_fail_open_group_is_retained_only_if_its_port_responds():
    def why(service):
        groups = {ARN: TargetGroup((NEW.id,), unhealthy=(NEW.id,), ports=(30080,))}
        found = world(services=(replace(service, node_ports=(30080,)),), target_groups=groups)
        return why_last_target(ClusterState.of(found), node(NEW, taints=()))

    assert (why(NODE_PORT), why(LOCAL)) == ("target group web has no other target", "")


def test_newly_unready_replica_is_not_evicted_unless_it_crashes_or_all_others_are_ready():
    def state(other, seconds=20, **fields):
        lapsed = web("a", ready=None, ready_since=at(10), started_at=at(LONG_AGO))
        return world(replace(lapsed, **fields), other, replicas=2, seconds=seconds)

    broken = web("b", NEW, ready=None)
    assert (evicted(state(broken)), evicted(state(broken, 610))) == ([], ["a"])
    assert evicted(state(broken, is_crashing=True)) == evicted(state(broken, started_at=at(9))) == ["a"]
    assert evicted(state(web("b", NEW))) == ["a"]


def test_replica_excluded_from_load_balancers_does_not_count_as_available():
    def state(cut_off, seconds):
        both = {
            "claims": (going(OLD), going(OTHER, "Expired"), running(NEW)),
            "nodes": (excluded(OLD), serving(OTHER), node(NEW, taints=())),
        }
        return world(cut_off, web("a", OTHER), replicas=2, seconds=seconds, services=(LOCAL,), **both)

    assert (evicted(state(web("b"), 1)), evicted(state(web("b"), 180))) == ([], ["b"])
    assert evicted(state(annotated(web("b"), **{names.DO_NOT_DISRUPT: "true"}), 180)) == []


def test_evictions_are_paced_across_all_draining_nodes():
    both = {
        "claims": (going(OLD), going(OTHER, "Expired"), running(NEW)),
        "nodes": (excluded(OLD), excluded(OTHER), node(NEW, taints=())),
    }
    assert evicted(world(web("b"), web("a", OTHER), replicas=2, **both)) == ["a"]


def test_do_not_disrupt_pod_does_not_delay_the_eviction_of_other_replicas():
    protected = annotated(web("a"), **{names.DO_NOT_DISRUPT: "true"})
    assert evicted(world(protected, web("b"), web("c"))) == ["b"]


@pytest.mark.parametrize(
    ("fields", "replicas", "waits"),
    [
        ({}, 1, True),
        ({"started_at": at(-5)}, 1, True),
        ({"started_at": at(-3600)}, 1, False),
        ({"waiting": "ImagePullBackOff: no such image"}, 1, False),
        ({"crash": "exit code 1"}, 1, False),
        ({}, 3, False),
    ],
)
def test_single_replica_that_may_be_starting_is_not_evicted_without_a_target_node(fields, replicas, waits):
    starting = web("a", ready=None, **fields)
    alone = world(starting, replicas=replicas, claims=(going(OLD),), nodes=(excluded(OLD),), instances=(OLD,))

    assert evicted(alone) == ([] if waits else ["a"])
    assert evicted(world(starting, replicas=replicas)) == ["a"]


def test_unready_pods_are_evicted_at_once_and_different_workloads_in_parallel():
    others = web("x", owner_uid="other"), web("y", owner_uid="other")
    assert evicted(world(web("a", ready=None, created=0), web("b"), web("c"), *others)) == ["a", "x"]


def test_a_replica_that_has_failed_for_long_is_not_waited_for():
    assert evicted(world(web("a"), web("b"), web("c", NEW, ready=None))) == ["a"]


@pytest.mark.parametrize("successors", [(web("d", NEW, ready=None, created=100),), ()], ids=["unready", "not created"])
def test_drain_halts_with_one_warning_if_a_replacement_pod_never_becomes_ready(successors):
    def state(seconds):
        return world(web("b"), web("c"), *successors, seconds=seconds, configmap=moved())

    assert (evicted(state(599)), warnings(state(599))) == ([], [])
    assert evicted(state(7 * 86_400)) == []
    [said] = warnings(state(700))
    assert said.startswith("MoveHalted: Joinery has paused evictions from Deployment default/web")


def test_no_further_node_is_disrupted_while_a_replacement_pod_is_not_ready():
    def state(ready):
        expired = replace(running(OLD), expire_after_seconds=1)
        pods = web("b"), web("c"), web("d", NEW, ready=ready, created=100)
        nodes = node(OLD, taints=()), node(NEW, taints=())
        return world(*pods, seconds=86_400, claims=(expired, running(NEW)), nodes=nodes, configmap=moved())

    assert done(state(None), a.DisruptNode) == []
    assert [x.claim.name for x in done(state(200), a.DisruptNode)] == ["workers-1"]


def test_replicas_count_once_if_a_dump_reads_the_deployment_as_a_replica_set():
    read = {uid: replace(one, kind="ReplicaSet") for uid, one in workloads(2).items()}
    assert evicted(world(web("a"), web("b"), workloads=read)) == ["a"]


def test_pod_pinned_by_node_name_is_not_evicted_in_a_loop_and_blocks_termination():
    def state(created, seconds):
        old = going(OLD)
        old = replace(old, conditions=(*old.conditions, Condition("Drained", "Unknown", "Draining", "", NOW)))
        return kinds_of(world(web("a", ready=None, created=created), replicas=1, seconds=seconds, old=old))

    assert (state(0, 1), state(0, 4)) == ([], [a.EvictPod])
    assert state(4, 5) == state(4, 86_400) == []


def test_last_ready_replica_is_not_evicted_even_if_the_other_was_already_broken():
    found = world(web("a"), web("b", NEW, ready=None), replicas=2, seconds=600)
    assert evicted(found) == []
    assert [said.partition(":")[0] for said in warnings(found)] == ["FailedDraining"]


def test_pod_waits_for_a_new_node_unless_a_user_deleted_its_node_and_none_can_launch():
    def state(reason, **fields):
        return world(web("a"), web("b"), replicas=2, claims=(going(OLD, reason),), nodes=(excluded(OLD),), **fields)

    full = {"settings": DecisionSettings(max_nodes=1), "seconds": 600}
    assert (evicted(state("")), len(decide(state("")).launches)) == ([], 1)
    assert (evicted(state("", **full)), evicted(state("Drifted", **full))) == (["a", "b"], [])
    assert "pod default/a has no other node to run on" in warnings(state("Drifted", **full))[0]


@pytest.mark.parametrize(("of_pool", "leaving"), [("workers", []), ("other", ["a"])])
def test_eviction_waits_at_a_pool_limit_only_if_a_nodeclaim_of_it_is_being_deleted(of_pool, leaving):
    launched = conditions("Launched", at=at(LONG_AGO))
    never_joined = claim("workers-2", pool=of_pool, instance=OTHER, conditions=launched)
    pools = (pool(limits={"nodes": int(of_pool == "workers")}), pool("other", taints=(Taint("other", "NoSchedule"),)))
    about = {"claims": (going(OLD, ""), never_joined), "nodes": (excluded(OLD),), "instances": (OLD, OTHER)}
    found = world(web("a"), replicas=1, pools=pools, **about)
    assert (len(done(found, a.DeleteClaim)), evicted(found)) == (1, leaving)


def test_nodeclaim_counts_against_the_limit_until_deleted_even_with_a_pod_in_back_off():
    never_joined = claim("workers-2", instance=OTHER, conditions=conditions("Launched", at=at(LONG_AGO)))
    refused = pod("refused")
    backoff = Backoff(1, NOW, at(3600), Reason("SchedulerRefuses", "no node suits it"), refused.key)
    stored = StateConfigMap(stored=StoredState(backoffs={refused.meta.uid: backoff}))
    about = {"claims": (never_joined,), "instances": (OTHER,), "configmap": stored}
    found = snapshot(pods=(refused, pod("other", owner_uid="other")), pools=(pool(limits={"nodes": 1}),), **about)
    assert (len(done(found, a.DeleteClaim)), decide(found).launches) == (1, ())


def test_pod_with_the_fewest_possible_target_nodes_is_evicted_first():
    def sized(name, cpu):
        return replace(web(name, owner_uid=name), requests=amounts(cpu, "10Mi"))

    claims = going(OLD), running(OTHER), running(NEW)
    rooms = (node(one, taints=(), allocatable=amounts(cpu, "8Gi")) for one, cpu in ((OTHER, "600m"), (NEW, "1")))
    rooms = (replace(one, allocatable=replace(one.allocatable, pods=10)) for one in rooms)
    found = world(sized("a", "500m"), sized("b", "900m"), claims=claims, nodes=(excluded(OLD), *rooms))
    assert evicted(found) == ["b"]


def test_daemon_that_restarts_late_in_a_drain_still_evicts_one_replica_at_a_time():
    assert evicted(world(web("a"), web("b"), replicas=2, seconds=1800)) == ["a"]


def test_uncreated_pod_of_a_deployment_is_awaited_even_beside_a_pod_that_stays_pending():
    stranded = replace(web("p", ready=None), node_name=None, phase="Pending", node_selector={"disk": "none"})

    def state(seconds):
        pods = web("a"), web("b"), replace(stranded, unschedulable=True)
        return world(*pods, replicas=4, seconds=seconds, old=going(OLD, reason=""))

    timeout = DecisionSettings().hand_over_seconds
    assert (evicted(state(timeout - 1)), decide(state(timeout - 1)).next_at) == ([], at(timeout))
    assert evicted(state(timeout)) == ["a"]


def test_a_rollout_is_waited_for_until_it_is_stuck():
    sets = workloads(1)
    sets["next"] = replace(sets["uid-web-abc"], meta=meta("web-def", namespace="default"))
    pods = (web("a"), web("b", NEW, ready=None, created=0, owner_uid="next"))
    assert evicted(world(*pods, workloads=sets)) == []
    assert evicted(world(*pods, workloads=sets, seconds=600)) == ["a"]


def test_permissive_pdb_does_not_override_eviction_pacing():
    budget = PodDisruptionBudget(
        meta("web", namespace="default"), WEB, max_unavailable=PodCount(3), disruptions_allowed=3
    )
    assert evicted(world(web("a"), web("b"), web("c"), pdbs=(budget,))) == ["a"]


NOTICES = {
    "spot": annotated(
        replace(going(OLD), interruption=NOW),
        **{names.INTERRUPTION: NOW.isoformat(), names.TERMINATION_TIMESTAMP: at(120).isoformat()},
    ),
    "maintenance": annotated(
        going(OLD), **{names.MAINTENANCE: at(120).isoformat(), names.TERMINATION_TIMESTAMP: at(120).isoformat()}
    ),
}


@pytest.mark.parametrize("reason", ["", "Closed", "Static", "Maintenance", "Rebalance", "Interrupted", "Unheard"])
def test_evictions_are_paced_for_every_non_urgent_disruption_reason(reason):
    assert evicted(world(web("a"), web("b"), web("c"), old=going(OLD, reason))) == ["a"]


@pytest.mark.parametrize("why", NOTICES)
def test_after_interruption_notice_evictions_are_paced_until_only_the_grace_period_is_left(why):
    b, c = web("b", termination_grace_seconds=30), web("c", termination_grace_seconds=50)
    assert evicted(world(web("a"), b, c, old=NOTICES[why])) == ["a"]
    assert evicted(world(b, c, old=NOTICES[why], seconds=64)) == []
    assert decide(world(b, c, old=NOTICES[why], seconds=64)).next_at == at(65)
    assert evicted(world(b, c, old=NOTICES[why], seconds=65)) == ["c"]
    assert evicted(world(b, old=NOTICES[why], seconds=85)) == ["b"]


def noticed(*pods, seconds, **fields):
    """A spot node without any other, two minutes before its end."""
    alone = {"claims": (NOTICES["spot"],), "nodes": (excluded(OLD),), "services": (SERVICE,), "replicas": 1}
    return world(*pods, seconds=seconds, **(alone | fields))


@pytest.mark.parametrize(("grace", "evicted_at"), [(30, 85), (90, 25), (120, 0), (300, 55)])
def test_after_interruption_notice_pod_without_target_runs_until_grace_period_or_half_time(grace, evicted_at):
    only = web("a", termination_grace_seconds=grace)
    assert evicted(noticed(only, seconds=evicted_at)) == ["a"]
    assert not evicted_at or evicted(noticed(only, seconds=evicted_at - 1)) == []


def test_after_interruption_notice_worker_is_evicted_first_and_database_in_time_to_detach():
    labels = {"meta": meta("worker", namespace="default", created_at=at(LONG_AGO)), "owner_uid": "uid-worker"}
    worker = web("worker", termination_grace_seconds=30, **labels)
    database = web("db", owner_kind="StatefulSet", claims=("data",), termination_grace_seconds=30)
    assert evicted(noticed(worker, database, seconds=34)) == []
    assert evicted(noticed(worker, database, seconds=35)) == ["worker"]
    assert evicted(noticed(database, seconds=64)) == []
    assert evicted(noticed(database, seconds=65)) == ["db"]


def queue_worker(name, grace):
    about = meta(name, namespace="default", created_at=at(LONG_AGO))
    return web(name, termination_grace_seconds=grace, meta=about)


def test_after_interruption_notice_worker_is_evicted_early_enough_for_a_slow_database():
    database = web("db", owner_kind="StatefulSet", owner_uid="db", claims=("data",), termination_grace_seconds=70)
    assert evicted(noticed(queue_worker("a", 10), database, seconds=14)) == []
    assert evicted(noticed(queue_worker("a", 10), database, seconds=15)) == ["a"]


@pytest.mark.parametrize(("of_workers", "of_database"), [(30, 1800), (900, 1800), (3600, 30), (3600, 3600)])
def test_worker_evictions_are_paced_whatever_the_grace_periods_of_workers_and_database(of_workers, of_database):
    old = annotated(going(OLD), **{names.TERMINATION_TIMESTAMP: at(1800).isoformat()})
    database = web("db", owner_kind="StatefulSet", owner_uid="db", termination_grace_seconds=of_database)
    workers = [queue_worker(name, of_workers) for name in "abc"]
    assert [name for name in evicted(world(*workers, database, old=old, seconds=400)) if name != "db"] == ["a"]


def test_evictions_from_an_unhealthy_node_that_still_serves_are_paced_until_its_deadline():
    old = annotated(going(OLD, "Unhealthy"), **{names.TERMINATION_TIMESTAMP: at(600).isoformat()})
    assert evicted(world(web("a"), web("b"), web("c"), old=old)) == ["a"]


def test_replicas_with_a_grace_period_longer_than_the_drain_are_paced_for_its_first_half():
    old = annotated(going(OLD), **{names.TERMINATION_TIMESTAMP: at(600).isoformat()})
    pods = [web(name, termination_grace_seconds=604_800) for name in "abc"]
    assert evicted(world(*pods, old=old, seconds=294)) == ["a"]
    assert evicted(world(*pods, old=old, seconds=295)) == ["a", "b", "c"]


def test_remaining_replicas_are_deleted_together_at_the_deadline():
    old = annotated(going(OLD), **{names.TERMINATION_TIMESTAMP: at(100).isoformat()})
    assert kinds_of(world(web("b"), web("c"), old=old, seconds=100)) == [a.DeletePod] * 2


def test_hand_over_seconds_of_zero_disables_pacing_and_hand_overs():
    limits = replace(ON, hand_over_seconds=0)
    assert evicted(world(web("a"), web("b"), web("c"), settings=limits)) == ["a", "b", "c"]
    assert evicted(world(web("a"), replicas=1, services=(SERVICE,), settings=limits)) == ["a"]


# A single replica is handed over.


def single(*pods, **fields):
    return world(*pods, **({"replicas": 1, "services": (SERVICE,), "settings": ON} | fields))


def test_single_replica_is_handed_over_only_if_the_setting_is_on():
    [action] = done(single(web("a")))
    assert (type(action), action.deployment) == (a.HandOverPod, a.ObjectRef("web", "uid-web"))
    assert evicted(single(web("a"), settings=DecisionSettings())) == ["a"]


BY_HASH = (*WEB, Requirement(names.POD_TEMPLATE_HASH, "DoesNotExist"))
NOT_HANDED_OVER = {
    "its strategy (Recreate, or a maxSurge of 0) allows no second pod": {"workloads": workloads(1, may_surge=False)},
    "claims a volume": {"pod": web("a", claims=("data",))},
    "a network volume": {"pod": web("a", writes_to_network_volume=True)},
    "could keep a second pod from starting": {"pod": web("a", anti_affinity=(PodAffinityTerm(names.ZONE, WEB),))},
    "topologySpreadConstraints": {"pod": web("a", spread=(TopologySpread(names.ZONE, 1, WEB),))},
    "is annotated": {"pod": annotated(web("a"), **{names.HAND_OVER: "false"})},
    "lacks the RBAC permission to patch pods": {"may_patch_pods": False},
    "by pod-template-hash": {"services": (replace(SERVICE, selector=BY_HASH),)},
}


@pytest.mark.parametrize("why", NOT_HANDED_OVER)
def test_pod_that_cannot_run_twice_is_not_handed_over_and_explain_says_why(why):
    fields = dict(NOT_HANDED_OVER[why])
    found = single(fields.pop("pod", web("a")), **fields)
    assert done(found, a.HandOverPod) == []
    [line] = [
        one for one in node_text(explain_node(found, decide(found), OLD.id)).splitlines() if "default/web:" in one
    ]
    assert why in line


def test_explain_names_the_hand_over_setting_only_where_it_is_missing():
    def text(**fields):
        found = single(web("a", NEW), **fields)
        return node_text(explain_node(found, decide(found), NEW.id))

    cause = "it has one replica, and the setting handOver (start the new pod first) is off"
    assert f"default/web: {cause}" in text(settings=DecisionSettings())
    assert "interrupts" not in text()
    assert "causes downtime" not in text()
    worker = text(settings=DecisionSettings(), services=())
    assert "default/web: it has one replica and no Service" in worker
    assert "handOver" not in worker


@pytest.mark.parametrize(
    ("fields", "said"),
    [
        ({}, "pod default/a keeps serving until its replacement receives traffic"),
        ({"instances": None}, "pod default/a has been handed over"),
    ],
    ids=["daemon", "no daemon"],
)
def test_status_names_a_handed_over_pod_once(fields, said):
    waiting = single(released(), web("b", NEW, ready=None, created=0), seconds=100, **fields)
    fleet = build_status_document(waiting, decide(waiting), bundled_price_table("ap-northeast-2"))
    assert [row.name for row in fleet.nodes if said in row.reason] == [OLD.id]
    assert not [trouble for trouble in fleet.trouble if "default/a" in trouble.message]


def test_handed_over_pod_runs_until_its_replacement_pod_gets_traffic():
    waiting = single(released(), web("b", NEW, ready=None, created=0), seconds=100)
    assert done(waiting) == []
    assert "removed yet: pod default/a keeps serving until its replacement receives traffic" in told(waiting)
    assert evicted(single(released(), web("b", NEW, ready=100), seconds=114)) == []
    assert evicted(single(released(), web("b", NEW, ready=100), seconds=115, settings=DecisionSettings())) == ["a"]


def test_one_node_is_launched_for_a_handed_over_pod_and_its_replacement_pod():
    successor = pod("b", owner_uid="uid-web-abc")
    assert len(decide(single(released(), successor, claims=(going(OLD),), nodes=(excluded(OLD),))).launches) == 1


def test_handed_over_pod_is_not_evicted_if_its_replacement_is_unready_or_missing():
    unready = single(released(), web("b", NEW, ready=None, created=0), seconds=600, configmap=moved())
    missing = single(released(), seconds=600, configmap=moved())
    assert done(unready) == done(missing) == []
    assert [said.partition(":")[0] for said in (*warnings(unready), *warnings(missing))] == [
        "MoveHalted",
        "FailedDraining",
    ]


def test_handed_over_pod_is_returned_and_evicted_if_the_quota_allows_no_replacement():
    full = {uid: replace(one, is_over_quota=True) for uid, one in workloads(1).items()}
    [action] = done(single(released(), workloads=full))
    assert (type(action), action.template_hash) == (a.ReturnPod, "abc")
    assert evicted(single(replace(released(), owner_kind="ReplicaSet", owner_uid="uid-web-abc"), seconds=31)) == ["a"]


def test_handed_over_pod_of_a_scaled_down_workload_is_deleted_with_its_grace_period():
    scaled = {"uid-web": workloads(0)["uid-web"]}
    [action] = done(single(replace(released(), termination_grace_seconds=45), workloads=scaled))
    assert (type(action), action.grace_seconds) == (a.DeletePod, 45)
    assert done(single(released(), workloads={})) == []  # nothing is known of its owners


STAYING = {"old": running(OLD), "nodes": (node(OLD, taints=()), node(NEW, taints=()))}


def test_handed_over_pod_is_returned_to_its_replica_set_if_the_disruption_is_canceled():
    [action] = done(single(released(), **STAYING))
    assert action.metadata == {"labels": {names.POD_TEMPLATE_HASH: "abc"}, "annotations": {names.HANDED_OVER: None}}


@pytest.mark.parametrize("fields", [{}, STAYING], ids=["draining", "staying"])
def test_handed_over_pod_outlives_its_replica_set_until_another_revision_is_ready(fields):
    later = replace(workloads(1)["uid-web-abc"], meta=meta("web-def", namespace="default"))
    rolling = {"uid-web": workloads(1)["uid-web"], "uid-web-def": later}
    for ready, expected in ((None, []), (0, [a.DeletePod])):
        successor = web("b", NEW, ready=ready, owner_uid="uid-web-def")
        assert kinds_of(single(released(), successor, workloads=rolling, **fields)) == expected


def test_data_store_is_handed_over_only_if_marked_as_disposable():
    store = web("a", created=0, data_store_evidence="port 6379")
    frugal = annotated(pool(consolidate_after_seconds=None), **{names.ALLOW_DOWNTIME: "true"})
    saving = {"old": going(OLD, "Underutilized"), "pools": (frugal,)}
    assert kinds_of(single(web("a"), **saving)) == [a.HandOverPod]
    for found in (single(store), single(store, **saving)):
        assert [(type(x), x.is_cordoned) for x in done(found)] == [(a.CordonNode, False)]
    disposable = replace(store, meta=replace(store.meta, annotations={names.DISPOSABLE: "true"}))
    assert kinds_of(single(disposable)) == kinds_of(single(disposable, **saving)) == [a.HandOverPod]


def test_consolidation_hands_over_an_old_pod_that_it_would_evict_anyway():
    metrics = replace(SERVICE, is_only_for_metrics=True)
    assert kinds_of(single(web("a"), old=going(OLD, "Underutilized"), services=(metrics,))) == [a.HandOverPod]


def test_a_halted_hand_over_says_how_to_stop_the_old_pod_because_deleting_its_node_does_not():
    stored = replace(moved().stored, replicas_before_drain={"uid-web-abc": ReplicasBeforeDrain(1, OLD.id)})
    successor = web("b", NEW, ready=None, created=0)
    [said] = warnings(single(released(), successor, seconds=600, configmap=StateConfigMap(stored=stored)))
    assert "stop the old pod: `kubectl delete pod -n default a`" in said
    assert "delete node" not in said


def test_pod_that_passes_the_age_limit_during_consolidation_is_still_handed_over():
    found = single(web("a", created=LONG_AGO + 60), old=going(OLD, "Underutilized"), seconds=120)
    assert kinds_of(found) == [a.HandOverPod]


@pytest.mark.parametrize("why", NOTICES)
def test_after_interruption_notice_hand_over_lasts_until_only_the_grace_period_is_left(why):
    assert kinds_of(single(web("a"), old=NOTICES[why])) == [a.HandOverPod]
    slow = replace(released(), termination_grace_seconds=30)
    assert evicted(single(slow, old=NOTICES[why], seconds=84)) == []
    assert evicted(single(slow, old=NOTICES[why], seconds=85)) == ["a"]
    assert evicted(single(web("a", termination_grace_seconds=30), old=NOTICES[why], seconds=85)) == ["a"]


# Load balancers let go first.

PROXY = pod("proxy", node=OLD.id, owner_kind="DaemonSet")
DNS = pod("dns", node=OLD.id, priority_class="system-cluster-critical")


def balanced(*pods, at_node=None, **fields):
    return world(
        *pods, **({"services": (NODE_PORT,), "nodes": (at_node or serving(OLD), node(NEW, taints=()))} | fields)
    )


@pytest.mark.parametrize(("services", "keeps"), [((NODE_PORT,), True), ((SERVICE,), False)])
def test_node_remains_in_load_balancers_while_its_replacement_boots_only_with_node_ports(services, keeps):
    expired = replace(running(OLD), expire_after_seconds=1)
    found = world(web("a"), replicas=1, seconds=2, claims=(expired,), nodes=(node(OLD, taints=()),), services=services)
    [action] = done(found, a.DisruptNode)
    assert (bool(action.waits_for), action.stays_in_load_balancers) == (True, keeps)


def test_canceled_disruption_removes_either_taint():
    assert done(world(claims=(running(OLD),), nodes=(serving(OLD),)), a.UndisruptNode)


def test_node_is_deregistered_during_the_drain_if_other_nodes_forward_to_its_pods():
    [begun] = done(balanced(web("a"), replicas=1, at_node=node(OLD, taints=())))
    assert (type(begun), bool(begun.labels)) == (a.CordonNode, True)
    assert evicted(balanced(web("a"), PROXY, replicas=1, at_node=excluded(OLD))) == ["a"]


def test_drain_evicts_local_traffic_pods_then_deregisters_then_evicts_daemonsets():
    local = {"services": (LOCAL,), "replicas": 1}
    [begun] = done(balanced(web("a"), PROXY, at_node=node(OLD, taints=()), **local))
    assert (type(begun), bool(begun.labels)) == (a.CordonNode, False)
    assert evicted(balanced(web("a"), PROXY, **local)) == ["a"]
    assert done(balanced(ending(web("a")), PROXY, **local)) == []
    [left] = done(balanced(PROXY))
    assert (type(left), bool(left.labels)) == (a.CordonNode, True)
    waiting = balanced(PROXY, at_node=excluded(OLD, 10), seconds=189)
    assert (done(waiting), decide(waiting).next_at) == ([], at(190))
    assert told(waiting).endswith("load balancers may still send it requests, at most until 12:03:10 UTC")
    assert evicted(balanced(PROXY, at_node=excluded(OLD, 10), seconds=190)) == ["proxy"]
    assert kinds_of(balanced(at_node=excluded(OLD, 10), seconds=190)) == [a.TerminateMachine]


def test_node_is_not_deregistered_until_load_balancers_have_found_its_replacement():
    claims = (annotated(going(OLD), **{names.REPLACED_BY: '["workers-3"]'}), running(NEW, since=0))
    assert done(balanced(claims=claims, seconds=179)) == []
    assert "until they start to send requests to the nodes that replace it" in told(
        balanced(claims=claims, seconds=179)
    )
    assert kinds_of(balanced(claims=claims, seconds=180)) == [a.CordonNode]


def test_node_waits_a_limited_time_for_the_only_other_worker_to_be_initialized():
    starting = replace(running(NEW), conditions=conditions("Launched", "Registered", at=NOW))
    fields = {"claims": (going(OLD), starting), "nodes": (serving(OLD), node(NEW, taints=(), ready_since=NOW))}
    timeout = DecisionSettings().hand_over_seconds
    assert done(balanced(seconds=timeout - 1, **fields)) == []
    assert kinds_of(balanced(seconds=timeout, **fields)) == [a.CordonNode]


def test_no_wait_for_load_balancers_without_node_ports_a_ready_node_or_the_setting():
    cases = [
        {"services": (SERVICE,)},
        {"settings": DecisionSettings(load_balancer_seconds=0)},
        {"at_node": replace(excluded(OLD), ready="Unknown")},
        {"at_node": replace(excluded(OLD), meta=replace(excluded(OLD).meta, annotations={}))},
        {"at_node": excluded(OLD, 10**7)},
    ]
    for fields in cases:
        assert kinds_of(balanced(**({"at_node": excluded(OLD)} | fields))) == [a.TerminateMachine], fields


@pytest.mark.parametrize("why", NOTICES)
def test_after_interruption_notice_node_is_deregistered_at_once_but_runs_until_deadline(why):
    [begun] = done(balanced(DNS, old=NOTICES[why]))
    assert (type(begun), bool(begun.labels)) == (a.CordonNode, True)
    assert done(balanced(at_node=excluded(OLD), old=NOTICES[why], seconds=119)) == []
    assert kinds_of(balanced(at_node=excluded(OLD), old=NOTICES[why], seconds=120)) == [a.TerminateMachine]


@pytest.mark.parametrize(("deadline", "leaves"), [(1000, 820), (100, 50)])
def test_node_is_deregistered_in_time_for_its_deadline_and_terminated_at_it(deadline, leaves):
    old = annotated(going(OLD), **{names.TERMINATION_TIMESTAMP: at(deadline).isoformat()})
    protected = annotated(web("a"), **{names.DO_NOT_DISRUPT: "true"})
    assert done(balanced(protected, old=old, seconds=leaves - 1, services=(LOCAL,))) == []
    assert kinds_of(balanced(protected, old=old, seconds=leaves, services=(LOCAL,))) == [a.CordonNode]
    assert kinds_of(balanced(old=old, at_node=excluded(OLD, leaves), seconds=deadline)) == [a.TerminateMachine]


# The target groups of a class.


def grouped(*, named=ARN, joined="", seen=None, one=None, at_node=None, **fields):
    about = {
        "classes": (annotated(node_class(), **{names.TARGET_GROUPS: named}),),
        "claims": (annotated(one or running(OLD), **{names.TARGET_GROUPS: joined}),),
        "nodes": (at_node or node(OLD, taints=()),),
        "target_groups": seen or {},
    }
    return world(**(about | fields))


def changes(found):
    return [(x.join, x.leave) for x in done(found, a.SetTargetGroups)]


def test_initialized_node_is_registered_in_its_target_groups_and_again_if_missing():
    assert changes(grouped(one=claim(instance=OLD))) == []
    assert changes(grouped(named=f"{ARN}, {SECOND}")) == [((ARN, SECOND), ())]
    assert changes(grouped(joined=ARN, seen={ARN: TargetGroup((OLD.id,))})) == []
    assert changes(grouped(joined=ARN, seen={ARN: TargetGroup()})) == [((ARN,), ())]
    assert changes(grouped(target_groups=None)) == []


def test_unreadable_target_group_causes_a_warning_and_no_new_registration():
    found = grouped(joined=ARN, seen={ARN: TargetGroup(fault="denied")})
    assert changes(found) == []
    assert [str(n.reason) for n in decide(found).notices if n.warning and n.kind == "EC2NodeClass"] == [
        (
            "Joinery cannot read target group web: denied; "
            "to test the ARN in EC2NodeClass default and Joinery's IAM permissions: `joinery check`"
        )
    ]


def test_node_is_deregistered_from_an_old_target_group_only_once_it_is_in_the_new_one():
    assert changes(grouped(named=SECOND, joined=ARN)) == [((SECOND,), ())]
    assert changes(grouped(named=SECOND, joined=f"{ARN},{SECOND}")) == [((), (ARN,))]
    assert changes(grouped(joined=ARN, classes=())) == []


def test_excluded_node_is_deregistered_even_from_unrecorded_target_groups():
    assert changes(grouped(joined=ARN, one=going(OLD), at_node=serving(OLD), pods=(DNS,))) == []
    assert changes(grouped(joined=ARN, one=going(OLD), at_node=excluded(OLD))) == [((), (ARN,))]
    assert changes(grouped(one=going(OLD), at_node=excluded(OLD), seen={ARN: TargetGroup((OLD.id,))})) == [((), (ARN,))]


def test_node_is_terminated_once_its_target_groups_have_drained_it():
    def state(seconds, **fields):
        return kinds_of(grouped(one=going(OLD), at_node=excluded(OLD), seconds=seconds, **fields))

    read = {"seen": {ARN: TargetGroup()}}
    assert (state(179, **read), state(180, **read)) == ([], [a.TerminateMachine])
    assert (state(479), state(480)) == ([], [a.TerminateMachine])  # the group has not been read
    draining = {"seen": {ARN: TargetGroup(draining=(OLD.id,))}}
    assert (state(3599, **draining), state(3600, **draining)) == ([], [a.TerminateMachine])
    assert (state(479, joined=ARN, **read), state(480, joined=ARN, **read)) == ([], [a.TerminateMachine])


def test_last_healthy_target_is_not_deregistered_and_this_is_reported():
    def state(*healthy, **group):
        seen = {ARN: TargetGroup((OLD.id, NEW.id), healthy=healthy, **group)}
        claims = tuple(annotated(one, **{names.TARGET_GROUPS: ARN}) for one in (going(OLD), running(NEW)))
        return grouped(seen=seen, claims=claims, nodes=(serving(OLD), node(NEW, taints=())), seconds=600)

    assert done(state(OLD.id)) == done(state(fault="denied")) == []
    assert done(replace(state(OLD.id), target_groups={})) == []  # a new leader has not read the group yet
    assert "target group web has no other healthy target" in warnings(state(OLD.id))[0]
    for free in (state(OLD.id, NEW.id), state(), state(fault="not found", is_gone=True)):
        assert kinds_of(free) == [a.CordonNode]


def test_after_interruption_notice_node_is_deregistered_once_a_group_has_another_healthy_target():
    def state(*, seconds, second):
        seen = {
            ARN: TargetGroup((OLD.id, NEW.id), healthy=(OLD.id, NEW.id)),
            SECOND: TargetGroup((OLD.id, NEW.id), healthy=second),
        }
        both = f"{ARN},{SECOND}"
        claims = tuple(annotated(one, **{names.TARGET_GROUPS: both}) for one in (NOTICES["spot"], running(NEW)))
        nodes = (serving(OLD), node(NEW, taints=()))
        return grouped(named=both, seen=seen, claims=claims, nodes=nodes, seconds=seconds)

    for seconds in (0, 119):
        assert changes(state(seconds=seconds, second=(OLD.id,))) == [((), (ARN,))]
        assert done(state(seconds=seconds, second=(OLD.id,))) == []
    assert kinds_of(state(seconds=30, second=(OLD.id, NEW.id))) == [a.CordonNode]
    ended = replace(state(seconds=121, second=(OLD.id,)), instances=(replace(OLD, state="shutting-down"), NEW))
    assert changes(ended) == [((), (ARN, SECOND))]


def test_empty_node_that_is_the_last_healthy_target_is_not_removed():
    def going_of(*healthy):
        found = grouped(joined=ARN, seen={ARN: TargetGroup(healthy, healthy=healthy)}, pools=(pool(),))
        return len(done(found, a.DisruptNode))

    assert (going_of(OLD.id), going_of(OLD.id, "i-fixed")) == (0, 1)


def test_replacement_node_counts_as_ready_only_once_it_is_in_its_target_groups():
    marked = annotated(replace(going(OLD), meta=running(OLD).meta), **{names.REPLACED_BY: '["workers-3"]'})

    def state(joined, seconds=0):
        new = annotated(running(NEW), **{names.TARGET_GROUPS: joined})
        found = grouped(claims=(marked, new), nodes=(serving(OLD), node(NEW, taints=())), seconds=seconds)
        return [x for x in done(found, a.DisruptNode, a.UndisruptNode) if x.claim.name == marked.name]

    assert state("") == []
    assert [type(x) for x in state(ARN)] == [a.DisruptNode]
    assert [str(x.reason) for x in state("", 600)] == [
        (
            f"node {OLD.id} is not removed: its replacement, NodeClaim workers-3, did not join its load balancer "
            "target groups in time; check the health of their targets"
        )
    ]
