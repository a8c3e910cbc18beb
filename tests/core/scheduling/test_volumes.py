"""Scheduling of pods with volumes: Karpenter's rules, and where Joinery differs from them."""

from typing import Any

import msgspec
import pytest

from agent.core.decide import decide
from agent.model import names
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Node, Pod, VolumeAttachment
from agent.model.names import ClassName, NodeName
from agent.model.plan import Plan
from agent.model.resources import Resources
from agent.model.scheduling_constraints import Requirement, TopologySpread
from agent.model.volumes import AttachLimits, PersistentVolume, PersistentVolumeClaim, StorageClass, VolumeProperties
from tests.build import NOW, TYPES, ZONE_A, ZONE_C, claim, conditions, machine, meta, node, pod, snapshot

EBS = "ebs.csi.aws.com"
DIMENSION = f"attachable-volumes-{EBS}"


def inside(*zones: str, key: str = names.ZONE) -> tuple[Requirement, ...]:
    return (Requirement(key, "In", zones),)


def volume(name: str, *terms: tuple[Requirement, ...], driver: str = EBS, **about: Any) -> PersistentVolume:
    return PersistentVolume(meta(name, **about), driver, f"vol-{name}", terms)


def bound(name: str, to: str, **fields: Any) -> PersistentVolumeClaim:
    return PersistentVolumeClaim(meta(name, namespace="default"), to, "gp3", **fields)


def unbound(name: str, storage_class: str | None = "gp3", **about: Any) -> PersistentVolumeClaim:
    return PersistentVolumeClaim(meta(name, namespace="default", **about), "", storage_class)


def late(name: str = "gp3", *topologies: tuple[Requirement, ...], **fields: Any) -> StorageClass:
    about: dict[str, Any] = {"provisioner": EBS, "late": True} | fields
    return StorageClass(meta(name), topologies=topologies, **about)


def mounting(*claims: str, name: str = "web", **fields: Any) -> Pod:
    return pod(name, claims=claims, **fields)


def world(**fields: Any) -> Snapshot:
    return snapshot(**({"storage_classes": (late(),)} | fields))


def zones(plan: Plan) -> list[str]:
    return [zone for x in plan.launches for r in x.draft.requirements if r.key == names.ZONE for zone in r.values]


def why(plan: Plan) -> str:
    (refusal,) = plan.scheduling_failures
    ((of, reason),) = refusal.reasons
    assert of == ""  # no pool is to blame
    return reason.message


def fixed(name: str, **fields: Any) -> Node:
    labels = {names.ZONE: ZONE_A, names.HOSTNAME: name, names.INSTANCE_TYPE: "t3.large"}
    return node(machine(7), meta=meta(name, labels=labels), taints=(), provider_id=None, **fields)


# 11.1, 11.2: which claims, and when they keep the pod from every node.


def test_pod_with_missing_pvc_is_unschedulable() -> None:
    plan = decide(world(pods=(mounting("data"),), nodes=(fixed("base"),)))
    assert (plan.launches, plan.placements) == ((), ())
    assert why(plan) == (
        "its PersistentVolumeClaim default/data does not exist; create it, or correct the pod's volumes"
    )
    there = decide(world(pods=(mounting("data"),), volume_claims=(unbound("data"),)))
    assert len(there.launches) == 1


@pytest.mark.parametrize(
    ("fields", "sentence"),
    [
        ({"volume_claims": (unbound("data", deleted_at=NOW),)}, "is being deleted"),
        (
            {"volume_claims": (bound("data", "gone"),)},
            "the PersistentVolume gone of its PersistentVolumeClaim default/data does not exist",
        ),
        (
            {"volume_claims": (bound("data", "pv"),), "volumes": (volume("pv", deleted_at=NOW),)},
            "the PersistentVolume pv of its PersistentVolumeClaim default/data is being deleted",
        ),
        (
            {"volume_claims": (bound("data", "pv", is_binding=True),), "volumes": (volume("pv"),)},
            "its PersistentVolumeClaim default/data is not bound to the PersistentVolume pv yet",
        ),
        (
            {"volume_claims": (bound("data", "pv", phase="Lost"),), "volumes": (volume("pv"),)},
            "its PersistentVolumeClaim default/data is Lost: the PersistentVolume pv exists, but is no longer bound",
        ),
        ({"volume_claims": (unbound("data", ""),)}, "has no StorageClass"),
        ({"volume_claims": (unbound("data", None),)}, "has no StorageClass"),
        (
            {"volume_claims": (unbound("data", "fast"),)},
            "the StorageClass fast of its PersistentVolumeClaim default/data",
        ),
        (
            {"volume_claims": (unbound("data"),), "storage_classes": (late(late=False),)},
            "StorageClass gp3 has volumeBindingMode Immediate, so a new node would not help; the PVC's Events",
        ),
        (
            {
                "volume_claims": (unbound("data", "local"),),
                "storage_classes": (late("local", provisioner="kubernetes.io/no-provisioner"),),
            },
            "which has no provisioner, and no unbound PersistentVolume is suitable; a new node would not help",
        ),
    ],
)
def test_pod_with_pvc_that_cannot_be_bound_is_unschedulable(fields: dict[str, Any], sentence: str) -> None:
    plan = decide(world(pods=(mounting("data"), pod("other")), nodes=(), **fields))
    assert [p.pod for p in plan.placements] == ["default/other"]
    assert sentence in why(plan)


def test_pvc_without_storage_class_uses_the_default_class() -> None:
    default = late("usual", inside(ZONE_C), is_default=True)
    plan = decide(world(pods=(mounting("data"),), volume_claims=(unbound("data", None),), storage_classes=(default,)))
    assert zones(plan) == [ZONE_C]


def test_read_write_once_pod_pvc_blocks_a_second_pod_until_the_first_finishes() -> None:
    mine = msgspec.structs.replace(bound("data", "pv"), single_pod=True)
    running = mounting("data", name="first", node="base")
    base = fixed("base")
    plan = decide(
        world(pods=(running, mounting("data")), volume_claims=(mine,), volumes=(volume("pv"),), nodes=(base,))
    )
    assert "is ReadWriteOncePod and in use by pod default/first" in why(plan)
    done = msgspec.structs.replace(running, phase="Succeeded")
    plan = decide(world(pods=(done, mounting("data")), volume_claims=(mine,), volumes=(volume("pv"),), nodes=(base,)))
    assert [p.pod for p in plan.placements] == ["default/web"]


# 11.3, 11.4: where.


@pytest.mark.parametrize("key", [names.ZONE, "topology.ebs.csi.aws.com/zone", "failure-domain.beta.kubernetes.io/zone"])
@pytest.mark.parametrize("zone", [ZONE_A, ZONE_C])
def test_a_bound_volume_decides_the_zone(zone: str, key: str) -> None:
    there = volume("pv", inside(zone, key=key))
    plan = decide(world(pods=(mounting("data"),), volume_claims=(bound("data", "pv"),), volumes=(there,)))
    assert zones(plan) == [zone]
    assert [x.zone for x in plan.launches] == [zone]


def test_unbound_pvc_gets_a_node_in_a_zone_that_its_storage_class_allows() -> None:
    narrow = late("gp3", inside(ZONE_C))
    plan = decide(world(pods=(mounting("data"),), volume_claims=(unbound("data"),), storage_classes=(narrow,)))
    assert zones(plan) == [ZONE_C]


def test_pod_with_several_volumes_gets_a_zone_that_all_of_them_allow() -> None:
    """Each alone leaves a choice; together one zone is left."""
    both = volume("pv-1", inside(ZONE_A), inside(ZONE_C))
    one = volume("pv-2", inside(ZONE_C, "elsewhere"))
    plan = decide(
        world(
            pods=(mounting("a", "b"),),
            volume_claims=(bound("a", "pv-1"), bound("b", "pv-2")),
            volumes=(both, one),
        )
    )
    assert zones(plan) == [ZONE_C]


def static(name: str, zone: str, **fields: Any) -> PersistentVolume:
    about: dict[str, Any] = {"storage_class": "static", "traits": VolumeProperties(100, ("ReadWriteOnce",))} | fields
    return msgspec.structs.replace(volume(name, inside(zone)), **about)


def asking(name: str = "data", **fields: Any) -> PersistentVolumeClaim:
    about: dict[str, Any] = {"traits": VolumeProperties(100, ("ReadWriteOnce",))} | fields
    return PersistentVolumeClaim(meta(name, namespace="default"), "", "static", **about)


STATIC = {"storage_classes": (late("static", provisioner="kubernetes.io/no-provisioner"),)}


def test_unlike_karpenter_pvc_without_provisioner_gets_the_zone_of_a_matching_free_pv() -> None:
    """Karpenter buys a node anywhere, and kube-scheduler finds no volume there."""
    about: dict[str, Any] = STATIC | {"pods": (mounting("data"),), "volume_claims": (asking(),)}
    there = static("pv", ZONE_C)
    assert zones(decide(world(volumes=(there,), **about))) == [ZONE_C]
    others: tuple[dict[str, Any], ...] = (
        {"traits": VolumeProperties(99, ("ReadWriteOnce",))},
        {"traits": VolumeProperties(100, ("ReadOnlyMany",))},
        {"traits": VolumeProperties(100, ("ReadWriteOnce",), is_block=True)},
        {"storage_class": "other"},
        {"claim": "default/other"},
        {"meta": meta("pv", deleted_at=NOW)},
    )
    for other in others:
        plan = decide(world(volumes=(msgspec.structs.replace(there, **other),), **about))
        assert plan.launches == ()
        assert "no unbound PersistentVolume is suitable" in why(plan)


def test_unlike_karpenter_free_pv_serves_only_one_pvc_and_must_match_its_selector() -> None:
    pods = tuple(mounting(f"data-{n}", name=f"web-{n}") for n in range(3))
    claims = tuple(asking(f"data-{n}") for n in range(3))
    volumes = (static("large", ZONE_A, traits=VolumeProperties(200, ("ReadWriteOnce",))), static("small", ZONE_C))
    plan = decide(world(pods=pods, volume_claims=claims, volumes=volumes, **STATIC))
    assert sorted(zones(plan)) == [ZONE_A, ZONE_C]
    assert [r.pod for r in plan.scheduling_failures] == ["default/web-2"]
    only = asking("data-0", selector=(Requirement("tier", "In", ("fast",)),))
    labelled = static("fast", ZONE_A, meta=meta("fast", labels={"tier": "fast"}), traits=volumes[0].traits)
    plan = decide(world(pods=pods[:1], volume_claims=(only,), volumes=(*volumes, labelled), **STATIC))
    assert zones(plan) == [ZONE_A]


def test_unlike_karpenter_unbound_pvc_gets_the_zone_of_the_pv_reserved_for_it() -> None:
    kept = static("pv", ZONE_C, claim="default/data", claim_uid="mine")
    about: dict[str, Any] = {"pods": (mounting("data"),), "volumes": (kept,)}
    first = PersistentVolumeClaim(meta("data", namespace="default", uid="mine"), "", "gp3")
    topologies = (late("gp3", inside(ZONE_A), inside(ZONE_C)),)
    assert zones(decide(world(volume_claims=(first,), storage_classes=topologies, **about))) == [ZONE_C]
    later = PersistentVolumeClaim(meta("data", namespace="default", uid="another"), "", "gp3")
    assert zones(decide(world(volume_claims=(later,), storage_classes=topologies, **about))) == [ZONE_A]


def test_pod_with_volumes_in_different_zones_is_unschedulable_with_a_specific_reason() -> None:
    plan = decide(
        world(
            pods=(mounting("a", "b"),),
            volume_claims=(bound("a", "pv-1"), bound("b", "pv-2")),
            volumes=(volume("pv-1", inside(ZONE_A)), volume("pv-2", inside(ZONE_C))),
        )
    )
    assert plan.launches == ()
    assert "its volumes (a, b) cannot be attached to the same node" in why(plan)


def test_node_affinity_terms_of_a_pv_are_tried_in_order() -> None:
    nowhere_first = volume("pv", inside("elsewhere"), inside(ZONE_C))
    plan = decide(world(pods=(mounting("data"),), volume_claims=(bound("data", "pv"),), volumes=(nowhere_first,)))
    assert zones(plan) == [ZONE_C]
    either = volume("pv", inside(ZONE_C), inside(ZONE_A))
    plan = decide(world(pods=(mounting("data"),), volume_claims=(bound("data", "pv"),), volumes=(either,)))
    assert zones(plan) == [ZONE_C]


def test_existing_node_is_used_only_if_it_is_in_the_zone_of_the_volume() -> None:
    there = volume("pv", inside(ZONE_C))
    plan = decide(
        world(pods=(mounting("data"),), volume_claims=(bound("data", "pv"),), volumes=(there,), nodes=(fixed("base"),))
    )
    assert (zones(plan), len(plan.placements)) == ([ZONE_C], 1)
    here = volume("pv", inside(ZONE_A))
    plan = decide(
        world(pods=(mounting("data"),), volume_claims=(bound("data", "pv"),), volumes=(here,), nodes=(fixed("base"),))
    )
    assert [p.node for p in plan.placements] == ["base"]


def test_unlike_karpenter_pod_with_local_volume_is_scheduled_only_on_its_host() -> None:
    """Karpenter drops the host's name and buys a node on which kube-scheduler will not bind the pod."""
    local = volume("pv", (Requirement(names.HOSTNAME, "In", ("base",)),), driver="")
    about = {"volume_claims": (bound("data", "pv"),), "volumes": (local,)}
    plan = decide(world(pods=(mounting("data"),), nodes=(fixed("base"),), **about))
    assert [p.node for p in plan.placements] == ["base"]
    full = fixed("base", allocatable=Resources(cpu_milli=100, pods=1))
    plan = decide(world(pods=(mounting("data"),), nodes=(full,), **about))
    assert plan.launches == ()
    assert [r.pod for r in plan.scheduling_failures] == ["default/web"]


# 11.6, 11.7: how many.


def spread_over(count: int) -> dict[str, Any]:
    """So many pods with a volume each, small enough for one node."""
    return {
        "pods": tuple(mounting(f"data-{n}", name=f"web-{n}", cpu="10m", memory="16Mi") for n in range(count)),
        "volume_claims": tuple(unbound(f"data-{n}") for n in range(count)),
    }


def test_a_node_takes_as_many_volumes_as_its_csinode_says() -> None:
    limits = AttachLimits(meta("base"), NodeName("base"), {EBS: 3})
    plan = decide(world(nodes=(fixed("base"),), attach_limits=(limits,), **spread_over(5)))
    assert [p.node for p in plan.placements].count("base") == 3
    unlimited = decide(world(nodes=(fixed("base"),), **spread_over(5)))
    assert [p.node for p in unlimited.placements].count("base") == 5


def test_attached_volume_counts_once_whether_shared_by_pods_or_unused() -> None:
    about = spread_over(5)
    shared = (mounting("x", name="old-1", node="base", cpu="1m"), mounting("x", name="old-2", node="base", cpu="1m"))
    plan = decide(
        world(
            nodes=(fixed("base"),),
            attach_limits=(AttachLimits(meta("base"), NodeName("base"), {EBS: 3}),),
            pods=(*about["pods"], *shared),
            volume_claims=(*about["volume_claims"], bound("x", "pv-x")),
            volumes=(volume("pv-x"), volume("pv-y")),
            attachments=(
                VolumeAttachment(meta("at-1"), NodeName("base"), "pv-x"),
                VolumeAttachment(meta("at-2"), NodeName("base"), "pv-y"),
            ),
        )
    )
    assert [p.node for p in plan.placements].count("base") == 1


def test_unlike_karpenter_new_node_is_not_planned_for_more_volumes_than_its_type_attaches() -> None:
    small = tuple(msgspec.structs.replace(kind, ebs_attachments=2) for kind in TYPES)
    plan = decide(world(instance_types={ClassName("default"): small}, **spread_over(5)))
    assert sorted(len(x.pods) for x in plan.launches) == [1, 2, 2]
    assert len(decide(world(**spread_over(5))).launches) == 1


def test_pod_with_more_volumes_than_any_type_attaches_is_reported_as_unschedulable() -> None:
    small = tuple(msgspec.structs.replace(kind, ebs_attachments=2) for kind in TYPES)
    names_ = [f"data-{n}" for n in range(3)]
    plan = decide(
        world(
            pods=(mounting(*names_),),
            volume_claims=tuple(unbound(n) for n in names_),
            instance_types={ClassName("default"): small},
        )
    )
    assert plan.launches == ()
    assert f"needs 3 of {DIMENSION}, but" in plan.scheduling_failures[0].reasons[0][1].message


def test_attach_limit_reported_by_nodes_of_a_type_overrides_the_estimate() -> None:
    """Else the same node would be bought again and again for volumes that it does not take."""
    large = tuple(msgspec.structs.replace(kind, ebs_attachments=5) for kind in TYPES)
    seen = AttachLimits(meta("full"), NodeName("full"), {EBS: 2})
    full = fixed("full", allocatable=Resources(cpu_milli=1, pods=1))
    plan = decide(
        world(
            nodes=(full,),
            attach_limits=(seen,),
            instance_types={ClassName("default"): large[1:2]},
            **spread_over(4),
        )
    )
    assert [(x.instance_type, len(x.pods)) for x in plan.launches] == [("t3.large", 2), ("t3.large", 2)]


def test_in_flight_nodeclaim_fits_the_volumes_it_was_launched_for_and_no_more() -> None:
    types = {ClassName("default"): tuple(msgspec.structs.replace(kind, ebs_attachments=2) for kind in TYPES)}
    about = spread_over(2)
    (first,) = decide(world(instance_types=types, **about)).launches
    assert first.draft.requests.extended == ()  # the node will report no such resource, and must become initialised
    flying = claim(first.draft.name, requests=first.draft.requests, requirements=first.draft.requirements)
    again = decide(world(instance_types=types, claims=(flying,), busy=(flying.name,), **about))
    assert (again.launches, [p.claim for p in again.placements]) == ((), [flying.name] * 2)
    roomy = msgspec.structs.replace(flying, requests=TYPES[0].allocatable)
    third = decide(world(instance_types=types, claims=(roomy,), busy=(flying.name,), **spread_over(3)))
    assert len(third.launches) == 1


def test_starting_node_has_the_attach_limit_of_its_type_until_its_csinode_exists() -> None:
    types = {ClassName("default"): tuple(msgspec.structs.replace(kind, ebs_attachments=1) for kind in TYPES)}
    instance = machine(1)
    starting = claim(instance=instance, conditions=conditions("Launched", "Registered"))
    plan = decide(
        world(
            instance_types=types,
            claims=(starting,),
            instances=(instance,),
            nodes=(node(instance, taints=()),),
            **spread_over(2),
        )
    )
    assert [p.node for p in plan.placements].count(NodeName(instance.id)) == 1


def test_volumes_of_a_driver_without_attach_limit_are_not_counted() -> None:
    """A driver without a limit, such as one of network file systems, is not counted at all."""
    efs = volume("pv", driver="efs.csi.aws.com")
    plan = decide(world(pods=(mounting("data"),), volume_claims=(bound("data", "pv"),), volumes=(efs,)))
    assert len(plan.launches) == 1


def test_volume_zone_does_not_narrow_the_domains_of_a_topology_spread() -> None:
    """Else the other zones would be no domains of a spread, and both pods could come."""
    spread = TopologySpread(names.ZONE, 1, (Requirement("app", "In", ("web",)),))
    about = [meta(f"web-{n}", namespace="default", labels={"app": "web"}) for n in range(2)]
    pods = tuple(mounting("data", meta=own, spread=(spread,), cpu="100m") for own in about)
    there = volume("pv", inside(ZONE_A))
    plan = decide(world(pods=pods, volume_claims=(bound("data", "pv"),), volumes=(there,)))
    assert [x.zone for x in plan.launches] == [ZONE_A]
    assert (len(plan.placements), len(plan.scheduling_failures)) == (1, 1)
    selecting = tuple(msgspec.structs.replace(p, claims=(), node_selector={names.ZONE: str(ZONE_A)}) for p in pods)
    assert len(decide(world(pods=selecting)).placements) == 2
