"""A pod with a volume is evicted only if the volume can be detached and the target node has its CSI driver."""

import pytest
from msgspec.structs import replace

from agent import wire
from agent.core.decide import decide
from agent.core.explanations.nodes import explain_node
from agent.model import names
from agent.model.actions import DeletePod, EvictPod, OpenNode, RegisterNode
from agent.model.kubernetes import DISRUPTED, Condition, Taint, Toleration, VolumeAttachment, Workload
from agent.model.volumes import PersistentVolumeClaim, StorageClass
from tests.build import conditions, meta, pod
from tests.core.disruption.methods.repair_helpers import reporting
from tests.core.disruption.rules_disruption_helpers import READY, going, kept, own, small
from tests.core.lifecycle.volume_drivers_helpers import DB, EBS, EFS, SECRETS, ago, cluster, controller, read

OUT_OF_SERVICE = Taint("node.kubernetes.io/out-of-service", "NoExecute", "nodeshutdown")


def draining(*pods, seconds=20, annotations=None, **fields):
    one = own(1, *pods, taints=(DISRUPTED,), unschedulable=True, **fields)
    about = {"deleted_at": ago(seconds), "finalizers": (names.TERMINATION_FINALIZER,), "annotations": annotations or {}}
    labels = one.node.meta.labels | {names.EXCLUDE_FROM_LOAD_BALANCERS: "karpenter"}
    node = replace(one.node, meta=replace(one.node.meta, labels=labels))
    return one._replace(claim=replace(one.claim, meta=replace(one.claim.meta, **about), node_name=node.name), node=node)


def evicted(snapshot):
    return [action.pod.name for action in decide(snapshot).actions if isinstance(action, EvictPod)]


def told(snapshot):
    return " ".join(notice.reason.message for notice in decide(snapshot).notices)


IN_TREE = read(wire.volume, "pv", {"awsElasticBlockStore": {"volumeID": "vol-1"}})
INLINE = read(wire.pod, "db-0", {"volumes": [{"name": "keys", "csi": {"driver": SECRETS, "readOnly": True}}]})


@pytest.mark.parametrize(
    ("db", "about"),
    [
        pytest.param(DB, {"driver": EBS}, id="EBS"),
        pytest.param(DB, {"driver": EFS}, id="a driver without a limit"),
        pytest.param(DB, {"driver": EBS, "volumes": (IN_TREE,)}, id="in-tree"),
        pytest.param(replace(DB, claims=(), csi_drivers=INLINE.csi_drivers), {"driver": SECRETS}, id="inline"),
        pytest.param(replace(DB, ready=False), {"driver": EBS}, id="not ready"),
    ],
)
def test_a_pod_waits_until_its_driver_has_registered_on_the_next_node(db, about):
    old, new = draining(db), own(2)
    assert evicted(cluster(old, new, **about)) == ["db-0"]
    waiting = cluster(old, new, lacking=[new], **about)
    assert evicted(waiting) == []
    cause = f"node {new.node.name}, where the CSI driver {about['driver']}"
    assert cause in explain_node(waiting, decide(waiting), old.node.name).message


def test_long_wait_for_a_csi_driver_becomes_a_warning():
    def is_warning(seconds):
        new = own(2)
        [notice] = decide(cluster(draining(DB, seconds=seconds), new, lacking=[new])).notices
        return notice.warning

    assert (is_warning(599), is_warning(600)) == (False, True)


@pytest.mark.parametrize(
    ("other", "waits"),
    [
        pytest.param(own(3, small("web")), True, id="open"),
        pytest.param(own(3, small("web"), unschedulable=True), False, id="cordoned"),
        pytest.param(own(3, small("web"), taints=(Taint("own", "NoSchedule"),)), False, id="tainted"),
        pytest.param(own(3, pod("web", cpu="1800m")), False, id="full"),
    ],
)
def test_any_node_without_the_driver_counts_if_kube_scheduler_could_choose_it(other, waits):
    planned = own(2, pod("large", cpu="1500m", ready=True))
    assert bool(evicted(cluster(draining(DB), planned, other, lacking=[other], disrupt=False))) != waits


def test_nothing_waits_where_no_csinode_is_known():
    assert evicted(cluster(draining(DB), own(2), attach_limits=())) == ["db-0"]


def test_a_pod_whose_volume_was_never_mounted_does_not_wait():
    old, new = draining(DB), own(2)
    old = old._replace(pods=(replace(old.pods[0], phase="Pending", ready=False),))
    assert evicted(cluster(old, new, lacking=[old, new])) == ["db-0"]


def broken(old):
    """Return clusters in which nothing would detach the volume from the node ``old``, by the words that say why."""
    new = own(2)
    stopped = {"c": Workload(meta("ebs-csi-controller", namespace="kube-system", uid="c"), "Deployment", replicas=0)}
    return {
        "controller has no ready pod": cluster(old, own(2, controller(ready=False))),
        "controller has no pod": cluster(old, new, workloads=stopped),
        "no longer runs on its node": cluster(old, new, lacking=[old]),
    }


@pytest.mark.parametrize("cause", broken(own(1)))
def test_a_drain_waits_while_nothing_would_detach_the_volume(cause):
    snapshot = broken(draining(DB))[cause]
    assert evicted(snapshot) == []
    assert cause in told(snapshot)


def test_the_ebs_controller_does_not_concern_other_volumes():
    assert evicted(cluster(draining(DB), own(2, controller(ready=False)), driver=EFS)) == ["db-0"]


SPOT = {names.INTERRUPTION: ago(20).isoformat(), names.TERMINATION_TIMESTAMP: ago(-100).isoformat()}


@pytest.mark.parametrize(
    "old",
    [
        pytest.param(draining(DB, annotations=SPOT, interruption=ago(20)), id="spot notice"),
        pytest.param(draining(DB, ready="Unknown", ready_since=ago(100)), id="dead machine"),
    ],
)
def test_pod_on_an_interrupted_or_dead_instance_is_evicted_without_waiting_for_drivers(old):
    new = own(2, controller(ready=False))
    assert evicted(cluster(old, new, lacking=[new])) == ["db-0"]


def test_csi_controller_is_evicted_before_the_pods_that_need_it():
    assert evicted(cluster(draining(DB, controller()), own(2))) == ["controller"]


def test_csi_controller_is_evicted_first_even_from_another_draining_node():
    other = own(3, controller(), unschedulable=True)
    marks = {
        "labels": {names.REPLACE_LABEL: "", names.EXCLUDE_FROM_LOAD_BALANCERS: "true"},
        "annotations": {names.CORDONED_AT: ago(20).isoformat()},
    }
    other = other._replace(node=replace(other.node, meta=replace(other.node.meta, **marks)))
    snapshot = cluster(draining(DB), own(2), other)
    assert evicted(replace(snapshot, claims=snapshot.claims[:2], instances=snapshot.instances[:2])) == ["controller"]


def test_no_pod_waits_for_a_csi_controller_with_do_not_disrupt():
    staying = controller()
    staying = replace(staying, meta=replace(staying.meta, annotations={names.DO_NOT_DISRUPT: "true"}))
    assert evicted(cluster(draining(DB, staying), own(2))) == ["db-0"]


def lost(*pods):
    old = draining(*pods, seconds=100, ready="Unknown", ready_since=ago(110))
    waits = Condition("VolumesDetached", "Unknown", "AwaitingVolumeDetachment", "", ago(90))
    old = old._replace(
        claim=replace(old.claim, conditions=(waits,)),
        node=replace(old.node, taints=(OUT_OF_SERVICE,)),
        machine=replace(old.machine, state="terminated"),
    )
    return cluster(old, own(2), attachments=(VolumeAttachment(meta("csi-1"), old.node.name, "pv"),))


def test_lost_node_that_waits_for_volume_detachment_has_its_reschedulable_pods_deleted():
    tolerant = {"tolerations": (Toleration(operator="Exists", effect="NoExecute"),), "ready": False}
    snapshot = lost(controller(**tolerant), pod("plugin", owner_kind="DaemonSet", **tolerant))
    assert [action.pod.name for action in decide(snapshot).actions if isinstance(action, DeletePod)] == ["controller"]
    assert "controller has no ready pod" in told(snapshot)


@pytest.mark.parametrize("works", [True, False])
def test_stuck_volume_is_reported_with_advice(works):
    waits = Condition("VolumesDetached", "Unknown", "AwaitingVolumeDetachment", "", ago(90))
    old = draining(seconds=100, conditions=(*conditions(*READY), waits))
    attached = (VolumeAttachment(meta("csi-1"), old.node.name, "pv"),)
    message = told(cluster(old, own(2, controller(ready=works)), attachments=attached))
    assert (f"--instance-ids {old.machine.id}`" in message) == works
    assert ("controller has no ready pod" in message) != works


def starting(*pending, seconds=30, has_driver=False, steps=("Launched", "Registered"), **fields):
    """Return the actions for a new node that is ready, beside a full one that has the driver."""
    new = own(2, conditions=conditions(*steps, at=ago(seconds)))
    if "Registered" in steps:
        about = replace(new.node.meta, annotations={names.STARTUP_CORDON: "true"})
        new = new._replace(node=replace(new.node, meta=about, unschedulable=True))
    full = own(1, pod("large", cpu="1800m"))
    return decide(
        cluster(full, new, lacking=[] if has_driver else [new], pods=pending, disrupt=False, **fields)
    ).actions


def unprovisioned(provisioner, *, late=True):
    return {
        "volume_claims": (PersistentVolumeClaim(meta("data", namespace="default"), storage_class="new"),),
        "storage_classes": (StorageClass(meta("new"), provisioner, late=late),),
        "volumes": (),
    }


PENDING = pod("db-0", claims=("data",))


@pytest.mark.parametrize(
    ("pending", "about", "waits"),
    [
        pytest.param(PENDING, {}, True, id="no driver yet"),
        pytest.param(PENDING, unprovisioned(EBS), True, id="no volume yet"),
        pytest.param(PENDING, {"has_driver": True}, False, id="the driver has come"),
        pytest.param(PENDING, {"seconds": 300}, False, id="it never comes"),
        pytest.param(PENDING, unprovisioned("rancher.io/local-path"), False, id="no CSI driver"),
        pytest.param(PENDING, {"attach_limits": ()}, False, id="no CSINodes"),
        pytest.param(replace(PENDING, node_selector={"other": "nodes"}), {}, False, id="for other nodes"),
        pytest.param(PENDING, unprovisioned(EBS, late=False), False, id="its claim gets no volume"),
        pytest.param(replace(PENDING, claims=("data", "typo")), {}, False, id="another claim is missing"),
        pytest.param(pod("web"), {}, False, id="no volume"),
    ],
)
def test_a_new_node_stays_cordoned_until_it_has_the_driver_of_a_pending_pod(pending, about, waits):
    assert any(isinstance(action, OpenNode) for action in starting(pending, **about)) != waits


def test_node_that_registers_as_ready_is_still_cordoned_until_it_has_the_driver():
    assert [one.cordon for one in starting(PENDING, steps=("Launched",)) if isinstance(one, RegisterNode)] == [True]


def expired(*pods):
    return own(1, *pods, expire_after_seconds=60)


@pytest.mark.parametrize("cause", broken(own(1)))
def test_no_drain_begins_while_nothing_would_detach_the_volume(cause):
    plan = decide(broken(expired(DB))[cause])
    assert "workers-1" not in going(plan)
    assert cause in kept(plan)


@pytest.mark.parametrize("is_new", [True, False])
def test_no_drain_begins_beside_a_node_that_has_long_lacked_the_driver(is_new):
    other = own(2, small("web"))
    if is_new:
        other = other._replace(node=replace(other.node, meta=replace(other.node.meta, created_at=ago(60))))
    assert ("workers-1" in going(decide(cluster(expired(DB), other, lacking=[other])))) == is_new


def test_failing_csi_controller_does_not_block_the_disruption_of_its_own_node():
    assert going(decide(cluster(expired(DB, controller(ready=False))))) == {"workers-1": "Expired"}


@pytest.mark.parametrize(("tolerations", "waits"), [((), True), ((Toleration(operator="Exists"),), False)])
def test_pod_waits_for_a_terminating_csi_controller_unless_that_could_return_to_its_node(tolerations, waits):
    old = controller("old", tolerations=tolerations)
    other = own(3, replace(old, meta=replace(old.meta, deleted_at=ago(-25))))
    deleted = replace(other.claim.meta, deleted_at=ago(20), finalizers=(names.TERMINATION_FINALIZER,))
    other = other._replace(claim=replace(other.claim, meta=deleted))
    assert ("db-0" not in evicted(cluster(draining(DB), own(2, controller()), other))) == waits


def test_a_node_that_has_lost_its_driver_is_repaired():
    sick = own(1, DB, **reporting("StorageReady", "False"))
    assert going(decide(cluster(sick, own(2), lacking=[sick])))["workers-1"] == "Unhealthy"
