"""Where the pods of fixed workers would be rescheduled if the workers were replaced, and what blocks that."""

import pytest
from msgspec.structs import replace

from agent.core.forecast.fixed_workers.replacement_forecast import forecast_replacement
from agent.core.state.cluster import ClusterState
from agent.core.state.removals import workers_being_replaced
from agent.migration.worker_removal_warnings import find_removal_warnings
from agent.model import names
from agent.model.inputs.stored_state import StateConfigMap
from agent.model.kubernetes import Node, PodDisruptionBudget, Service
from agent.model.scheduling_constraints import Requirement
from agent.model.volumes import PersistentVolume, PersistentVolumeClaim
from tests.build import amounts, meta, pod, snapshot

pytestmark = pytest.mark.slow


def old(name: str, cpu: str = "4", **fields: object) -> Node:
    about = {"allocatable": amounts(cpu, "8Gi", pods="110"), "ready": "True"} | fields
    return Node(meta(name), **about)


def test_pods_use_existing_free_capacity_before_a_node_is_launched():
    pods = (pod("web", node="old-1"), pod("big", cpu="3", memory="4Gi", node="old-1"))
    found = forecast_replacement(snapshot(nodes=(old("old-1"), old("old-2", "2")), pods=pods), {"old-1"})
    assert found.ready_targets == {"default/web": "old-2"}
    assert found.awaited_targets == {"default/big": "a new t3.xlarge"}
    assert len(found.launches) == 1
    unready = forecast_replacement(
        snapshot(nodes=(old("old-1"), old("old-2", "2", ready="False")), pods=pods[:1]), {"old-1"}
    )
    assert not unready.ready_targets


def test_pods_without_a_controller_or_protected_from_eviction_are_listed():
    never = PodDisruptionBudget(meta("never", namespace="default"), selector=(), blocks=True)
    pods = (
        pod("bare", node="old-1", owner_kind=""),
        pod("kept", node="old-1", meta=meta("kept", namespace="default", annotations={names.SAFE_TO_EVICT: "false"})),
        pod(
            "lost",
            node="old-1",
            owner_kind="",
            meta=meta("lost", namespace="default", annotations={names.SAFE_TO_EVICT: "true"}),
        ),
        pod("daemon", node="old-1", owner_kind="DaemonSet"),
    )
    found = forecast_replacement(snapshot(nodes=(old("old-1"),), pods=pods), {"old-1"})
    assert {kept.pod.meta.name: kept.message.partition(";")[0] for kept in found.unmovable} == {
        "bare": "has no controller that would recreate it",
        "kept": f"is annotated {names.SAFE_TO_EVICT}",
    }
    bound = forecast_replacement(
        snapshot(nodes=(old("old-1"),), pods=(pod("web", node="old-1"),), pdbs=(never,)), {"old-1"}
    )
    assert [kept.message for kept in bound.unmovable] == [
        "has a PodDisruptionBudget that never allows an eviction (never)"
    ]


def test_forecast_does_not_modify_the_snapshot():
    world = snapshot(nodes=(old("old-1"),), pods=(pod("web", node="old-1"),))
    forecast_replacement(world, {"old-1"})
    assert not workers_being_replaced(ClusterState.of(world))


def test_pod_that_needs_a_new_node_is_unschedulable_while_ec2_cannot_be_read():
    pods = (pod("web", node="old-1"), pod("big", cpu="3", memory="4Gi", node="old-1"))
    found = forecast_replacement(
        snapshot(nodes=(old("old-1"), old("old-2", "2")), pods=pods, instances=None), {"old-1"}
    )
    assert (found.ready_targets, found.awaited_targets) == ({"default/web": "old-2"}, {})
    assert [refusal.pod for refusal in found.unschedulable] == ["default/big"]
    assert found.missing_information.startswith("EC2 cannot be read")


def test_pod_that_needs_a_new_node_is_unschedulable_while_joinery_is_paused():
    world = snapshot(nodes=(old("old-1"),), pods=(pod("web", node="old-1"),), configmap=StateConfigMap(paused=True))
    assert [refusal.pod for refusal in forecast_replacement(world, {"old-1"}).unschedulable] == ["default/web"]


def test_data_that_may_be_on_a_node_causes_a_caution():
    manager = pod("manager", node="old-1", owner_kind="InstanceManager", belongs_to_node=True)
    world = snapshot(
        nodes=(old("old-1"),),
        pods=(manager,),
        pdbs=(PodDisruptionBudget(meta("manager", namespace="default"), selector=(), disruptions_allowed=0),),
        volumes=(PersistentVolume(meta("disk"), host_folder="/mnt/data"),),
        volume_claims=(PersistentVolumeClaim(meta("data", namespace="default"), "disk", phase="Bound"),),
    )
    guarded, unused, _ = find_removal_warnings(world, {"old-1"}, (), None)
    assert guarded.startswith("old-1: PodDisruptionBudget default/manager may protect the only copy of a volume")
    assert unused.endswith(
        "has the data of PersistentVolumeClaim default/data; before you remove these nodes, check whether one of them "
        "has the directory /mnt/data"
    )


def test_local_data_is_reported_with_the_command_that_marks_it_as_disposable():
    world = snapshot(nodes=(old("old-1"),), pods=(pod("db", node="old-1", host_folder="/srv/db"),))
    [why] = forecast_replacement(world, {"old-1"}).data_blockers.values()
    assert why.startswith("pod default/db writes to /srv/db on its disk; to allow the loss of this data: ")
    assert (
        ": `kubectl annotate pod -n default db joinery.sh/disposable=true --field-manager=joinery` (this destroys "
        in why
    )


def test_directory_of_a_finished_backup_blocks_the_removal_of_a_fixed_worker():
    backup = pod("backup", node="old-1", owner_kind="Job", phase="Succeeded", host_folder="/mnt/backups")
    [why] = forecast_replacement(snapshot(nodes=(old("old-1"),), pods=(backup,)), {"old-1"}).data_blockers.values()
    assert why.startswith("pod default/backup wrote to /mnt/backups on its disk")
    assert "kubectl annotate pod -n default backup" in why


def test_finished_job_that_is_pinned_to_a_node_causes_a_caution():
    done = {"node": "old-1", "owner_kind": "Job", "phase": "Succeeded"}
    pods = (pod("free", **done), pod("report", node_selector={names.HOSTNAME: "old-1"}, **done))
    tied, _ = find_removal_warnings(snapshot(nodes=(old("old-1"),), pods=pods), {"old-1"}, (), None)
    assert tied.startswith("old-1: pod default/report could run only on this node")


def test_worker_is_blocked_if_its_pod_could_land_on_a_node_outside_the_load_balancer():
    selector = (Requirement("app", "In", ("web",)),)
    service = Service(meta("web", namespace="default"), "Service", selector, is_local=True, is_load_balancer=True)
    web = pod("web", node="old-1", ready=True, meta=meta("web", namespace="default", labels={"app": "web"}))
    unused = replace(old("old-2"), meta=meta("old-2", labels={names.EXCLUDE_FROM_LOAD_BALANCERS: ""}))
    world = snapshot(nodes=(old("old-1"), unused), pods=(web,), services=(service,))
    assert (
        "can run on node old-2, where they get no requests"
        in forecast_replacement(world, {"old-1"}).load_balancer_blockers["old-1"]
    )
    assert not forecast_replacement(world, {"old-1", "old-2"}).load_balancer_blockers, (
        "the other node takes no pods then"
    )
