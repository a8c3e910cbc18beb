"""Which instance types a builder and a test node may have, and which images and vCPUs baking may use."""

from datetime import timedelta

import msgspec
import pytest
from msgspec.structs import replace

from agent.core.decide import decide
from agent.core.lifecycle.image_bakes.bake_recipes import build_recipes
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.actions import ContinueLaunch, WriteBakedCondition, WriteBakeRecords
from agent.model.baking.inventory import BakedImage, BakingState, NodeClassBakingState
from agent.model.baking.records import BASE_IMAGE, BakeRecord, NodeStartTime
from agent.model.ec2 import Image, InstanceType
from agent.model.inputs.decision_settings import DecisionSettings
from agent.model.reasons import Reason
from agent.model.scheduling_constraints import Requirement
from agent.report.plans.image_baking import builder_launches
from tests.build import NOW, claim, instance_type, machine, meta, node_class, pod, pool, snapshot


def small(name: str, hypervisor: str, price: float) -> InstanceType:
    kind = instance_type(name, 2, 2, price)
    labels = {"karpenter.k8s.aws/instance-hypervisor": hypervisor, names.INSTANCE_MEMORY: "2048"}
    labels[names.INSTANCE_TYPE] = name
    return replace(kind, requirements=(*kind.requirements, *(Requirement(k, "In", (v,)) for k, v in labels.items())))


def asked(*kinds: InstanceType, is_wanted: bool = False, **fields):
    return snapshot(
        classes=(node_class(meta=meta("default", generation=1, annotations={names.BAKE_NOW: "now"})),),
        instance_types={"default": kinds},
        baking=BakingState(classes={"default": NodeClassBakingState("script", is_wanted=is_wanted)}),
        network_tests=(),
        **fields,
    )


def test_builder_does_not_use_a_xen_type_even_if_cheaper() -> None:
    [launch] = builder_launches(decide(asked(small("t2.small", "xen", 0.02), small("t3.small", "nitro", 0.03))))

    assert {one.instance_type for one in launch.candidates} == {"t3.small"}


@pytest.mark.parametrize(
    ("price", "is_wanted", "is_baked"), [(0.53, False, True), (5.7, False, False), (5.7, True, True)]
)
def test_nodeclass_with_an_expensive_test_node_is_baked_only_if_it_opts_in(price, is_wanted, is_baked) -> None:
    kinds = small("t3.small", "nitro", 0.03), small("g5.large", "nitro", price)
    gpus = pool(requirements=(Requirement(names.INSTANCE_TYPE, "In", ("g5.large",)),))

    plan = decide(asked(*kinds, is_wanted=is_wanted, pools=(gpus,)))

    [written] = (action for action in plan.actions if isinstance(action, WriteBakedCondition))
    assert (bool(builder_launches(plan)), "set spec.bake: true" in written.reason.message) == (is_baked, not is_baked)


def test_each_architecture_has_its_own_test_node_and_its_own_image_in_use() -> None:
    arm = small("t4g.small", "nitro", 0.03)
    arm = replace(arm, requirements=(Requirement(names.ARCH, "In", ("arm64",)), *arm.requirements[1:]))
    plain = node_class(images=(Image("ami-1"), Image("ami-2", architecture="arm64")))
    world = replace(asked(small("t3.small", "nitro", 0.02), arm), classes=(plain,))
    bakes = {name: f"{recipe.id}-1" for name, recipe in build_recipes(ClusterState.of(world), plain, "script").items()}
    records = {
        name: BakeRecord(bake, NOW, image=name, starts=(NodeStartTime(BASE_IMAGE, NOW, 60),))
        for name, bake in bakes.items()
    }
    records["amd64"] = replace(records["amd64"], proven_image="amd64")
    stored = replace(plain, meta=replace(plain.meta, annotations={names.BAKES: msgspec.json.encode(records).decode()}))
    images = tuple(BakedImage(name, bake, "default", "available", NOW) for name, bake in bakes.items())
    world = replace(world, classes=(stored,), baking=replace(world.baking, images=images))

    [test] = decide(world).launches
    [for_pod] = decide(replace(world, pods=(pod(memory="1Gi"),))).launches

    assert {(one.instance_type, one.image_id) for one in test.candidates} == {("t4g.small", "arm64")}
    assert {one.image_id for one in for_pod.candidates} == {"amd64", "ami-2"}


def with_proven_image(age: timedelta, **fields):
    """Return a snapshot in which the class's baked image has this age, and has passed its test."""
    world = replace(asked(small("t3.small", "nitro", 0.02), **fields), classes=(node_class(),))
    [recipe] = build_recipes(ClusterState.of(world), node_class(), "script").values()
    image = BakedImage("ami-baked", f"{recipe.id}-1", "default", "available", NOW - age)
    record = BakeRecord(
        image.bake, NOW - age, image=image.id, proven_image=image.id, starts=(NodeStartTime(BASE_IMAGE, NOW - age, 60),)
    )
    annotations = {names.BAKES: msgspec.json.encode({"amd64": record}).decode()}
    baked_class = node_class(meta=meta("default", annotations=annotations))
    return replace(world, classes=(baked_class,), baking=replace(world.baking, images=(image,)))


@pytest.mark.parametrize("fault", [None, Reason("ImagesUnreadable", "EC2 is down")])
@pytest.mark.parametrize(
    ("age", "image_id"),
    [
        (timedelta(days=9, hours=23), "ami-baked"),
        # The request could still be sent again after the tenth day has ended.
        (timedelta(days=10, minutes=-4), "ami-1"),
        (timedelta(days=90), "ami-1"),
    ],
)
def test_no_launch_uses_a_baked_image_that_is_ten_days_old(age, image_id, fault) -> None:
    unlaunched = claim(
        "planned-earlier", meta=meta("planned-earlier", created_at=NOW, annotations={names.NODEPOOL_HASH: "1"})
    )
    world = with_proven_image(age)
    world = replace(world, baking=replace(world.baking, fault=fault))

    [for_pod] = decide(replace(world, pods=(pod(memory="1Gi"),))).launches
    plan = decide(replace(world, claims=(unlaunched,)))

    [retried] = (action for action in plan.actions if isinstance(action, ContinueLaunch))
    [condition] = (action.condition for action in plan.actions if isinstance(action, WriteBakedCondition))
    proven = [action.records["amd64"].proven_image for action in plan.actions if isinstance(action, WriteBakeRecords)]
    for launch in (for_pod, retried):
        assert {candidate.image_id for candidate in launch.candidates} == {image_id}
    assert (condition.status, proven) == (("True", []) if image_id == "ami-baked" else ("False", [""]))


def test_the_bake_that_replaces_an_expired_image_says_why() -> None:
    world = with_proven_image(timedelta(days=11))
    [written] = (action for action in decide(world).actions if isinstance(action, WriteBakeRecords))
    annotations = {names.BAKES: msgspec.json.encode(written.records).decode()}

    [launch] = builder_launches(
        decide(replace(world, classes=(node_class(meta=meta("default", annotations=annotations)),)))
    )

    assert launch.reason.message.endswith("ami-baked is too old to be used for new nodes")


@pytest.mark.parametrize(
    ("quota", "other_builder", "is_baked"),
    [
        (18, None, True),
        (17, None, False),
        (20, {}, True),
        (19, {}, False),
        (18, {"state": "stopped"}, True),
        (18, {"instance_type": "g5.xlarge"}, True),
    ],
)
def test_builders_leave_sixteen_vcpus_of_the_quota_to_pods(quota, other_builder, is_baked) -> None:
    builders = ()
    if other_builder is not None:
        tags = machine().tags | {names.TAG_BAKE: "a-b-1", names.TAG_CLASS: "other"}
        tags.pop(names.TAG_CLAIM_UID, None)
        builders = (replace(machine(), **{"instance_type": "t3.small", "tags": tags} | other_builder),)
    world = with_proven_image(timedelta(days=8), instances=builders)

    plan = decide(replace(world, baking=replace(world.baking, quotas={"Standard/on-demand": quota})))

    assert bool(builder_launches(plan)) == is_baked


def test_condition_names_the_unknown_price_that_prevents_a_builder() -> None:
    labels = {names.INSTANCE_TYPE: "old.8", names.ZONE: "ap-northeast-2c", names.CAPACITY_TYPE: "on-demand"}
    unpriced = replace(claim(), meta=meta("old", labels=labels), provider_id=machine().provider_id, requirements=())
    capped = DecisionSettings(max_price_nano_usd=10**10)

    plan = decide(
        asked(small("t3.small", "nitro", 0.03), settings=capped, claims=(unpriced,), instances=(machine(claim="old"),))
    )

    [written] = (action for action in plan.actions if isinstance(action, WriteBakedCondition))
    assert not builder_launches(plan)
    assert "old.8 (NodeClaim old) is not known" in written.reason.message
