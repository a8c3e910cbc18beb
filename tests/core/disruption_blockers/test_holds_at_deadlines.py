"""Every disruption blocker is tested against every deadline. A new line in ``RULES`` needs a row in ``TABLE``."""

from datetime import timedelta
from typing import NamedTuple

import pytest
from msgspec.structs import replace

from agent.core.decide import decide
from agent.core.disruption_blockers import blocking_rules
from agent.core.disruption_blockers.blocker import BlockerKind
from agent.core.disruption_blockers.candidates import as_candidate
from agent.core.scheduling.well_known_pods import LONGHORN_NODE_LABEL
from agent.core.state.backoff_kinds import BackoffKind
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.actions import CordonNode, DeleteClaim, DisruptNode
from agent.model.inputs.snapshot import Snapshot
from agent.model.inputs.stored_state import Backoff, MovePeriod, ReplicasBeforeDrain, StateConfigMap, StoredState
from agent.model.kubernetes import ClosedWindow, Condition, Job, Service, Toleration, Workload
from agent.model.reasons import Reason
from agent.model.scheduling_constraints import Requirement
from agent.model.volumes import LonghornReplica, PersistentVolume, PersistentVolumeClaim
from tests.build import NOW, amounts, conditions, meta, node_class
from tests.core.disruption.rules_disruption_helpers import ANY, HASHED, OLD, READY, going, guard, own, small, world
from tests.core.lifecycle import volume_drivers_helpers as volumes

NODE, OTHER = own(1).node.name, own(2).node.name
APP = (Requirement("app", "In", ("a",)),)
EVERY_TAINT = (Toleration(operator="Exists"),)
MINUTE = timedelta(minutes=1)


def app(name="a", *, annotations=None, deleted_at=None, **fields):
    about = {"labels": {"app": "a"}, "annotations": annotations or {}, "created_at": OLD, "deleted_at": deleted_at}
    return small(name, meta=meta(name, namespace="default", **about), **({"owner_uid": "a"} | fields))


def backing_off(kind, subject, tries=1, at=NOW):
    backoff = Backoff(tries, at, NOW + 10 * MINUTE, Reason(kind.code, "it has failed"))
    return StateConfigMap(stored=StoredState(backoffs={kind.key(subject): backoff}))


def disk(node=NODE):
    terms = ((Requirement(names.HOSTNAME, "In", (node,)),),)
    volume = PersistentVolume(meta("disk"), terms=terms, claim="default/data", host_folder="/mnt/disk")
    return {
        "volumes": (volume,),
        "volume_claims": (PersistentVolumeClaim(meta("data", namespace="default"), "disk", phase="Bound"),),
    }


def cluster(*pods, beside=(), node=None, **fields):
    """Return a cluster whose first node has the pods and a web server. The second has those ``beside`` it."""
    return world(own(1, *pods, small("web", owner_uid="web"), **(node or {})), own(2, *beside), **fields)


def without_tag():
    snapshot = cluster()
    first, second = snapshot.instances
    tags = {key: value for key, value in first.tags.items() if key != names.TAG_MANAGED}
    return replace(snapshot, instances=(replace(first, tags=tags), second))


def out_of_reach():
    service = Service(meta("a", namespace="default"), "Service", APP)
    service = replace(service, has_node_port=True, is_local=True, is_load_balancer=True)
    excluded = own(2, labels={names.EXCLUDE_FROM_LOAD_BALANCERS: ""})
    return world(own(1, app()), excluded, services=(service,))


def without_driver():
    # Its node stays, or else the database would wait for that to close first.
    controller = own(2, volumes.controller(ready=False), annotations={names.DO_NOT_DISRUPT: "true"})
    return volumes.cluster(own(1, volumes.DB, small("web", owner_uid="web")), controller)


def after_a_move():
    successor = replace(app("b", owner_uid="b"), ready=False, meta=meta("b", namespace="default", created_at=NOW))
    moved = StoredState(
        recent_moves={"b": MovePeriod(NOW - MINUTE, NOW + MINUTE)}, replicas_before_drain={"b": ReplicasBeforeDrain(1)}
    )
    return cluster(beside=[successor], configmap=StateConfigMap(stored=moved))


def during_separation():
    released = app(annotations={names.HANDED_OVER: NOW.isoformat()}, owner_kind="", owner_uid="", released_from="a-1")
    workloads = {
        "deployment": Workload(meta("a", namespace="default", uid="deployment"), "Deployment", replicas=2),
        "a": Workload(meta("a-1", namespace="default", uid="a"), "ReplicaSet", replicas=2, owner_uid="deployment"),
    }
    return cluster(released, app("b"), workloads=workloads)


class Row(NamedTuple):
    snapshot: Snapshot
    """In it, the hold applies to the first node."""
    outlasts: str = ""
    """The deadlines at which the node stays."""


EVERY_DEADLINE_BUT_SPOT = "maintenance closing closing-with-period period"
STOPPED = Workload(
    meta("db", namespace="default"), "Deployment", replicas=0, claims=("data",), requests=amounts("1800m")
)
OF_NODE = (Requirement(LONGHORN_NODE_LABEL, "In", (NODE,)),)
NODE_POD = small(
    "manager", belongs_to_node=True, meta=meta("manager", namespace="default", labels={LONGHORN_NODE_LABEL: NODE})
)
TABLE = {
    blocking_rules.blocked_by_lost_tag: Row(without_tag(), EVERY_DEADLINE_BUT_SPOT),
    blocking_rules.blocked_by_annotation: Row(
        cluster(node={"annotations": {names.DO_NOT_DISRUPT: "true"}}), EVERY_DEADLINE_BUT_SPOT
    ),
    blocking_rules.blocked_by_do_not_repair: Row(cluster(node={"annotations": {names.DO_NOT_REPAIR: "true"}})),
    blocking_rules.blocked_by_data_on_disks: Row(cluster(**disk()), EVERY_DEADLINE_BUT_SPOT),
    blocking_rules.blocked_by_pod_data: Row(
        cluster(app(empty_dir="data", owner_kind="StatefulSet")), EVERY_DEADLINE_BUT_SPOT
    ),
    blocking_rules.blocked_by_volume_in_use: Row(cluster(app(claims=("data",)), **disk()), EVERY_DEADLINE_BUT_SPOT),
    blocking_rules.blocked_by_pinned_pod: Row(
        cluster(app(node_selector={names.HOSTNAME: NODE})), EVERY_DEADLINE_BUT_SPOT
    ),
    blocking_rules.blocked_by_overlap: Row(
        cluster(app(writes_to_network_volume=True), workloads={"a": Workload(meta("a"), "Deployment", recreates=True)}),
        EVERY_DEADLINE_BUT_SPOT,
    ),
    blocking_rules.blocked_by_separation: Row(during_separation(), "period"),
    blocking_rules.blocked_by_bare_pod: Row(cluster(app(owner_kind="", owner_uid="")), EVERY_DEADLINE_BUT_SPOT),
    blocking_rules.blocked_by_failed_replacement: Row(
        cluster(configmap=backing_off(BackoffKind.REPLACEMENT, "workers-1")), "closing closing-with-period period"
    ),
    blocking_rules.blocked_by_futile_repairs: Row(
        cluster(configmap=backing_off(BackoffKind.REPAIR, "workers/", 5, OLD))
    ),
    blocking_rules.blocked_by_protected_pod: Row(cluster(app(annotations={names.DO_NOT_DISRUPT: "true"})), "closing"),
    blocking_rules.blocked_by_pdb: Row(cluster(app(), pdbs=(guard(selector=APP),)), "closing"),
    blocking_rules.blocked_by_gang: Row(cluster(app(gang="g"), beside=[app("b", gang="g")])),
    blocking_rules.blocked_by_only_replica: Row(
        cluster(app(), services=(Service(meta("a", namespace="default"), "Service", APP),))
    ),
    blocking_rules.blocked_by_consolidate_after: Row(cluster(pools=(replace(ANY, consolidate_after_seconds=None),))),
    blocking_rules.blocked_by_cordon: Row(cluster(node={"unschedulable": True})),
    blocking_rules.blocked_by_recent_move: Row(cluster(configmap=backing_off(BackoffKind.MOVE, "web"))),
    blocking_rules.blocked_by_unrepeatable_work: Row(
        cluster(app(owner_kind="Workflow", restart_policy="Never", started_at=OLD)), "closing"
    ),
    blocking_rules.blocked_by_long_job: Row(
        cluster(
            app(owner_kind="Job", restart_policy="OnFailure", started_at=OLD), jobs={"a": Job(meta("a"), retries=6)}
        )
    ),
    blocking_rules.blocked_by_terminating_pods: Row(cluster(app(deleted_at=NOW + MINUTE))),
    blocking_rules.blocked_by_last_longhorn_replica: Row(
        cluster(
            replace(NODE_POD, owner_kind="InstanceManager"),
            longhorn_replicas=(LonghornReplica(meta("db-r-1"), "db", NODE, has_data=True, is_healthy=True),),
        ),
        EVERY_DEADLINE_BUT_SPOT,
    ),
    blocking_rules.blocked_by_node_pod: Row(
        cluster(NODE_POD, pdbs=(guard(selector=OF_NODE),)), EVERY_DEADLINE_BUT_SPOT
    ),
    blocking_rules.blocked_by_missing_instance_manager: Row(
        cluster(pdbs=(guard(selector=OF_NODE),)), EVERY_DEADLINE_BUT_SPOT
    ),
    blocking_rules.blocked_by_tied_replicas: Row(cluster(*(app(name, tolerations=EVERY_TAINT) for name in "ab"))),
    blocking_rules.blocked_by_returning_pods: Row(
        cluster(*(app(name, tolerations=EVERY_TAINT) for name in "ab"), pdbs=(guard(1, selector=APP),)), "closing"
    ),
    blocking_rules.blocked_by_unused_volume: Row(cluster(stopped_workloads=(STOPPED,), **disk(OTHER))),
    blocking_rules.blocked_by_load_balancer_reach: Row(out_of_reach()),
    blocking_rules.blocked_by_volume_driver: Row(without_driver(), "closing period"),
    blocking_rules.blocked_by_unready_replacement: Row(after_a_move()),
    blocking_rules.blocked_by_replica_shortage: Row(cluster(app(), beside=[replace(app("b"), ready=False)]), "period"),
    blocking_rules.blocked_by_unready_class: Row(cluster(classes=(node_class(resolving=True),)), "period"),
}
MAY_OUTLAST_MAINTENANCE = {
    BlockerKind.DATA,
    BlockerKind.NODE_POD_PDB,
    BlockerKind.NO_CONTROLLER,
    BlockerKind.OVERLAP,
    BlockerKind.ANNOTATION,
    BlockerKind.LOST_TAG,
}
"""What a move would lose for good, what the user has forbidden, and a machine that is no longer Joinery's to end."""


def with_claim(snapshot, annotations=None, **fields):
    first, *others = snapshot.claims
    about = replace(first.meta, annotations=first.meta.annotations | (annotations or {}))
    return replace(snapshot, claims=(replace(first, meta=about, **fields), *others))


def closed(snapshot):
    return replace(snapshot, pools=(replace(snapshot.pools[0], closed=(ClosedWindow("0 12 * * *", 8 * 3600),)),))


def drifted(snapshot):
    since_long = (*conditions(*READY, at=OLD), Condition("Drifted", "True", "NodePoolDrifted", "", OLD))
    old = HASHED | {names.NODEPOOL_HASH: "0"}
    return with_claim(snapshot, old, conditions=since_long, termination_grace_seconds=1800)


DEADLINES = {
    "spot": lambda snapshot: with_claim(snapshot, interruption=NOW),
    "maintenance": lambda snapshot: with_claim(snapshot, {names.MAINTENANCE: (NOW + 30 * MINUTE).isoformat()}),
    "closing": closed,
    "closing-with-period": lambda snapshot: closed(with_claim(snapshot, termination_grace_seconds=900)),
    "period": drifted,
}
"""Each brings the first node to the last moment at which its drain can begin in time."""
EVERY_HOLD = pytest.mark.parametrize(
    "find", [rule.find for rule in blocking_rules.RULES], ids=lambda find: find.__name__
)


def hold_in(snapshot, find):
    candidate = as_candidate(ClusterState.of(snapshot), snapshot.claims[0], snapshot.nodes[0], snapshot.pools[0], NOW)
    return find(ClusterState.of(snapshot), candidate)


def goes(plan):
    deleted = {action.claim.name for action in plan.actions if isinstance(action, DeleteClaim)}
    return "workers-1" in deleted or going(plan).get("workers-1") not in {None, "Empty", "Underutilized"}


@EVERY_HOLD
def test_each_blocker_has_a_table_row_in_which_it_applies(find):
    assert hold_in(TABLE[find].snapshot, find) is not None


@pytest.mark.parametrize("deadline", DEADLINES)
@EVERY_HOLD
def test_blocker_outlasts_only_the_deadlines_listed_in_its_row(find, deadline):
    snapshot, outlasts = TABLE[find]
    assert goes(decide(DEADLINES[deadline](snapshot))) != (deadline in outlasts.split())


@EVERY_HOLD
def test_only_data_or_user_blockers_outlast_ec2_maintenance_and_they_cause_a_warning(find):
    snapshot, outlasts = TABLE[find]
    assert "spot" not in outlasts
    if "maintenance" in outlasts:
        assert hold_in(snapshot, find).kind in MAY_OUTLAST_MAINTENANCE
        plan = decide(DEADLINES["maintenance"](snapshot))
        is_operator_asked = any(isinstance(action, CordonNode) for action in plan.actions)  # a warning follows
        assert is_operator_asked or any(notice.warning for notice in plan.notices)


@pytest.mark.parametrize(
    ("find", "is_shortened"), [(blocking_rules.blocked_by_pdb, True), (blocking_rules.blocked_by_tied_replicas, False)]
)
def test_drain_of_expired_node_is_shortened_only_by_a_rule_that_blocks_expiration(find, is_shortened):
    expired = with_claim(TABLE[find].snapshot, expire_after_seconds=60, termination_grace_seconds=4 * 3600)
    [action] = (
        action for action in decide(expired).actions if isinstance(action, DisruptNode) and action.node.name == NODE
    )
    assert (action.reason.code, action.deadline is not None) == ("Expired", is_shortened)
