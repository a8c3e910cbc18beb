"""Resolving an EC2NodeClass's selector terms: matches, missing resources, AWS errors and pinned AMIs."""

import pytest

from agent.aws.nodeclass_resolution import NodeClassResolver, ResolvedClass
from agent.manifests.userdata_checks.ami_families import AMI_FAMILIES
from agent.model.ec2 import Image
from tests.sim.aws.server import UBUNTU, UBUNTU_ARM, ZONE_A, ZONE_C, World, class_spec

OLDER = "ami-0000000000ubu24ol"
JAMMY, JAMMY_ARM = "ami-0000000000ubu2204", "ami-0000000000ubu22a4"
AL2023, AL2023_ARM = "ami-0000000000al2023x", "ami-0000000000al2023a"
NOBLE_NAME = "ubuntu/images/hvm-ssd-gp3/ubuntu-noble-24.04-amd64-server-20260901"


def resolve(
    world: World, pinned: tuple[Image, ...] = (), faults: tuple[str, ...] = (), **spec: object
) -> ResolvedClass:
    return NodeClassResolver(world.session).resolve(class_spec(**spec), pinned, faults)


def condition(resolved: ResolvedClass, kind: str) -> tuple[str, str, str]:
    found = next(c for c in resolved.conditions if c.type == kind)
    return found.status, found.reason, found.message


def ids(resolved: ResolvedClass) -> set[str]:
    return {i.id for i in resolved.images}


def test_example_nodeclass_is_fully_resolved(world: World) -> None:
    resolved = resolve(world)
    assert resolved.ready
    assert {(s.zone, s.id) for s in resolved.subnets} == set(world.subnets.items())
    assert all(s.free_addresses > 200 and s.zone_id for s in resolved.subnets)
    assert resolved.security_groups == (world.group,)
    assert resolved.security_group_names == {world.group: "nodes"}
    assert resolved.instance_profile == "karpenter-node-profile"
    assert [(i.id, i.architecture) for i in sorted(resolved.images, key=lambda i: i.architecture)] == [
        (UBUNTU, "amd64"),
        (UBUNTU_ARM, "arm64"),
    ]
    assert {(c.type, c.status) for c in resolved.conditions} == {
        ("AMIsReady", "True"),
        ("SubnetsReady", "True"),
        ("SecurityGroupsReady", "True"),
        ("InstanceProfileReady", "True"),
        ("CapacityReservationsReady", "True"),
        ("PlacementGroupReady", "True"),
        ("ValidationSucceeded", "True"),
        ("Ready", "True"),
    }


def test_subnets_with_more_free_addresses_come_first(world: World) -> None:
    for n in range(3):
        world.launch(f"claim-{n}")
    assert [s.zone for s in resolve(world).subnets] == [ZONE_C, ZONE_A]


def test_selector_terms_are_ored_and_their_fields_are_anded(world: World) -> None:
    ec2 = world.session.client("ec2")
    ec2.create_tags(Resources=[world.subnets[ZONE_A]], Tags=[{"Key": "tier", "Value": "private"}])
    both = [{"tags": {"karpenter.sh/discovery": "true", "tier": "private"}}]
    assert {s.zone for s in resolve(world, subnetSelectorTerms=both).subnets} == {ZONE_A}
    either = [{"tags": {"tier": "*"}}, {"id": world.subnets[ZONE_C]}]
    assert {s.zone for s in resolve(world, subnetSelectorTerms=either).subnets} == {ZONE_A, ZONE_C}
    by_name = resolve(world, securityGroupSelectorTerms=[{"name": "nodes"}])
    assert by_name.security_groups == (world.group,)
    by_id = resolve(world, securityGroupSelectorTerms=[{"id": world.group}])
    assert by_id.security_groups == (world.group,)


def test_all_pages_of_subnets_are_read(world: World) -> None:
    world.server.ask("/_pages", {"limit": 1})
    assert len(resolve(world).subnets) == 2


@pytest.mark.parametrize(
    ("spec", "kind", "reason"),
    [
        ({"subnetSelectorTerms": [{"tags": {"none": "such"}}]}, "SubnetsReady", "SubnetsNotFound"),
        ({"securityGroupSelectorTerms": [{"name": "none"}]}, "SecurityGroupsReady", "SecurityGroupsNotFound"),
        ({"instanceProfile": "nobody"}, "InstanceProfileReady", "InstanceProfileNotFound"),
        ({"instanceProfile": None, "role": "nobody"}, "InstanceProfileReady", "InstanceProfileNotFound"),
        ({"amiSelectorTerms": [{"id": "ami-0123"}]}, "AMIsReady", "AMINotFound"),
        ({"amiSelectorTerms": [{"alias": "ubuntu@20.04"}]}, "AMIsReady", "UnsupportedAlias"),
        ({"amiFamily": None, "amiSelectorTerms": [{"alias": "flatcar@lts"}]}, "AMIsReady", "AMINotFound"),
        ({"amiFamily": "AL2"}, "ValidationSucceeded", "UserDataTemplateMissing"),
    ],
)
def test_missing_resource_sets_its_condition_and_ready_to_false(
    world: World, spec: dict[str, object], kind: str, reason: str
) -> None:
    resolved = NodeClassResolver(world.session).resolve(class_spec(**spec), (), ())
    status, said, message = condition(resolved, kind)
    assert (status, said) == ("False", reason)
    assert message
    assert condition(resolved, "Ready")[0] == "False"
    assert not resolved.ready


def test_unsupported_ami_family_error_lists_supported_families(world: World) -> None:
    message = condition(resolve(world, amiFamily="AL2"), "ValidationSucceeded")[2]
    assert message.startswith("amiFamily AL2 is not supported; use one of AL2023, Bottlerocket, ")


def test_ready_condition_reports_validation_error_before_missing_resource(world: World) -> None:
    resolved = resolve(world, amiFamily="AL2", subnetSelectorTerms=[{"tags": {"none": "such"}}])
    assert condition(resolved, "Ready")[:2] == ("False", "UserDataTemplateMissing")


def test_instance_profile_without_role_makes_nodeclass_not_ready(world: World) -> None:
    world.session.client("iam").create_instance_profile(InstanceProfileName="empty")
    resolved = resolve(world, instanceProfile="empty")
    assert not resolved.ready
    assert "has no role" in next(c.message for c in resolved.conditions if c.type == "InstanceProfileReady")


def test_instance_profile_is_found_by_role(world: World) -> None:
    assert resolve(world, instanceProfile=None, role="joinery-node").instance_profile == "karpenter-node-profile"


def test_manifest_errors_set_validation_succeeded_to_false(world: World) -> None:
    assert condition(resolve(world, faults=("spec.tags: wrong",)), "ValidationSucceeded") == (
        "False",
        "InvalidSpec",
        "spec.tags: wrong",
    )
    unreadable = NodeClassResolver(world.session).resolve(None, (), ("spec: missing",))
    assert [(c.type, c.status) for c in unreadable.conditions] == [("ValidationSucceeded", "False"), ("Ready", "False")]


@pytest.mark.parametrize(
    ("action", "kind"),
    [
        ("DescribeSubnets", "SubnetsReady"),
        ("DescribeSecurityGroups", "SecurityGroupsReady"),
        ("GetInstanceProfile", "InstanceProfileReady"),
        ("GetParameter", "AMIsReady"),
    ],
)
def test_denied_aws_call_sets_only_its_condition_and_ready_to_unknown(world: World, action: str, kind: str) -> None:
    world.server.fault(action, code="AccessDenied", status=403, times=-1)
    resolved = resolve(world)
    assert {c.type for c in resolved.conditions if c.status != "True"} == {kind, "Ready"}
    status, reason, message = condition(resolved, kind)
    assert (status, reason) == ("Unknown", "Denied")
    assert action in message


def test_al2023_resolves_to_standard_image_never_eks_optimized(world: World) -> None:
    for spec in ({"amiFamily": "AL2023"}, {"amiFamily": "AL2023", "amiSelectorTerms": [{"alias": "al2023@latest"}]}):
        assert ids(resolve(world, **spec)) == {AL2023, AL2023_ARM}
    assert not [c for c in world.server.calls("GetParameter") if "eks" in c["json"]["Name"]]


def test_alias_can_select_os_release(world: World) -> None:
    assert ids(resolve(world, amiSelectorTerms=[{"alias": "ubuntu@22.04"}])) == {JAMMY, JAMMY_ARM}


def test_newer_image_does_not_replace_pinned_image(world: World) -> None:
    pinned = (Image(id=OLDER, name=NOBLE_NAME),)
    assert ids(resolve(world, pinned)) == {OLDER, UBUNTU_ARM}
    assert ids(resolve(world, pinned, amiSelectorTerms=[{"alias": "ubuntu@latest"}])) == {OLDER, UBUNTU_ARM}
    by_name = [{"name": "ubuntu/images/*-24.04-amd64-*", "owner": "099720109477"}]
    assert ids(resolve(world, pinned, amiSelectorTerms=by_name)) == {OLDER}
    assert ids(resolve(world, amiSelectorTerms=by_name)) == {UBUNTU}


def test_complete_pin_is_kept_without_looking_up_newer_images(world: World) -> None:
    first = resolve(world)
    asked = len(world.server.calls("GetParameter"))
    assert ids(resolve(world, first.images)) == ids(first)
    assert len(world.server.calls("GetParameter")) == asked


def test_changed_selector_term_replaces_pinned_images_immediately(world: World) -> None:
    pinned = resolve(world).images
    assert ids(resolve(world, pinned, amiSelectorTerms=[{"alias": "ubuntu@22.04"}])) == {JAMMY, JAMMY_ARM}
    assert ids(resolve(world, pinned, amiFamily="AL2023")) == {AL2023, AL2023_ARM}
    assert ids(resolve(world, pinned, amiSelectorTerms=[{"id": OLDER}])) == {OLDER}


def test_only_pinned_image_that_no_longer_exists_is_replaced(world: World) -> None:
    pinned = (Image(id="ami-0gone", name=NOBLE_NAME), Image(id=JAMMY_ARM, name=NOBLE_NAME, architecture="arm64"))
    assert ids(resolve(world, pinned)) == {UBUNTU, JAMMY_ARM}


def test_pinned_images_are_kept_while_aws_throttles(world: World) -> None:
    pinned = resolve(world).images
    world.server.fault("DescribeImages", code="RequestLimitExceeded", status=503, times=-1)
    resolved = resolve(world, pinned)
    assert condition(resolved, "AMIsReady")[:2] == ("Unknown", "Throttled")
    assert resolved.images == pinned


def test_previous_resolution_is_kept_on_aws_outage_but_not_on_denial(world: World) -> None:
    resolver, spec = NodeClassResolver(world.session), class_spec()
    before = resolver.resolve(spec, (), ())
    actions = ("DescribeSubnets", "DescribeSecurityGroups", "DescribeImages", "GetInstanceProfile")
    for action in actions:
        world.server.fault(action, code="InternalError", status=500, times=-1)
    assert resolver.resolve(spec, before.images, (), before) == before
    assert not resolver.resolve(spec, before.images, ()).ready
    world.server.ask("/_faults", method="DELETE")
    world.server.fault("DescribeSubnets", code="UnauthorizedOperation", status=403, times=-1)
    assert condition(resolver.resolve(spec, (), (), before), "SubnetsReady")[:2] == ("Unknown", "Denied")


def test_with_iam_unreachable_instance_profile_works_and_role_gets_explanation(world: World) -> None:
    for action in ("GetInstanceProfile", "ListInstanceProfilesForRole"):
        world.server.fault(action, moment="cut", times=-1)
    resolver = NodeClassResolver(world.session)
    first = resolver.resolve(class_spec(), (), ())
    assert (first.ready, first.instance_profile) == (True, "karpenter-node-profile")
    asked = len(world.server.calls("GetInstanceProfile"))
    assert resolver.resolve(class_spec(), (), ()).ready
    assert len(world.server.calls("GetInstanceProfile")) == asked
    status, _, message = condition(resolve(world, instanceProfile=None, role="nodes"), "InstanceProfileReady")
    assert status == "Unknown"
    assert message.startswith("Joinery cannot connect to IAM (http://127.0.0.1:")
    assert message.endswith("set spec.instanceProfile instead of spec.role in the EC2NodeClass")


def test_images_are_found_by_id_tag_and_parameter(world: World) -> None:
    ec2, ssm = world.session.client("ec2"), world.session.client("ssm")
    ec2.create_tags(Resources=[JAMMY], Tags=[{"Key": "golden", "Value": "yes"}])
    ssm.put_parameter(Name="/team/image", Value=UBUNTU_ARM, Type="String")
    assert ids(resolve(world, amiSelectorTerms=[{"id": OLDER}])) == {OLDER}
    assert ids(resolve(world, amiSelectorTerms=[{"tags": {"golden": "*"}}])) == {JAMMY}
    assert ids(resolve(world, amiSelectorTerms=[{"ssmParameter": "/team/image"}])) == {UBUNTU_ARM}
    assert condition(resolve(world, amiSelectorTerms=[{"ssmParameter": "/none"}]), "AMIsReady")[1] == "AMINotFound"
    several = [{"id": JAMMY}, {"ssmParameter": "/team/image"}]
    assert ids(resolve(world, amiSelectorTerms=several)) == {JAMMY, UBUNTU_ARM}


def test_a_deregistered_image_is_not_found(world: World) -> None:
    world.session.client("ec2").deregister_image(ImageId=UBUNTU)
    assert ids(resolve(world)) == {UBUNTU_ARM}


@pytest.mark.parametrize("family", [family.name for family in AMI_FAMILIES if family.published is not None])
def test_the_default_image_of_every_family_is_found_for_both_architectures(world: World, family: str) -> None:
    resolved = NodeClassResolver(world.session, "1.34").resolve(
        class_spec(amiFamily=family, amiSelectorTerms=[]), (), ()
    )

    assert sorted(image.architecture for image in resolved.images) == ["amd64", "arm64"]


@pytest.mark.parametrize(
    ("kubernetes", "status", "words"), [("", "Unknown", "not been read yet"), ("1.99", "False", "Kubernetes 1.99")]
)
def test_a_missing_image_of_bottlerocket_is_explained_by_the_clusters_version(
    world: World, kubernetes: str, status: str, words: str
) -> None:
    spec = class_spec(amiFamily="Bottlerocket", amiSelectorTerms=[])

    ready = NodeClassResolver(world.session, kubernetes).resolve(spec, (), ()).conditions[-1]

    assert (ready.status, words in ready.message) == (status, True)


def test_a_missing_image_names_allowed_amis_as_a_possible_cause(world: World) -> None:
    found = resolve(world, amiSelectorTerms=[{"id": "ami-0123"}])
    [message] = [one.message for one in found.conditions if one.type == "AMIsReady"]
    assert "Allowed AMIs" in message
