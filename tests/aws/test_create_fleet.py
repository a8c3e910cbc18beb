"""CreateFleet launches at most one instance per attempt, even if responses are lost or report errors."""

from datetime import UTC, datetime, timedelta

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.aws import errors
from agent.aws.create_fleet import FleetError, FleetResponse, build_fleet_request, client_token, parse_fleet_response
from agent.aws.launch_templates import template_content
from agent.aws.offerings_to_avoid import avoid_after_capacity_error, avoid_after_failed_offerings
from agent.model.ec2 import CapacityType, LaunchRequest
from agent.model.names import ClaimUid, ClassName
from agent.model.vcpu_quotas import quota_group
from tests.sim.aws.server import CLUSTER_UID, REGION, UBUNTU, UBUNTU_ARM, ZONE_A, ZONE_C, World, class_spec

NOW = datetime(2026, 11, 25, 9, 0, tzinfo=UTC)


@given(st.text(), st.integers(0, 10**6))
def test_client_token_is_ascii_within_length_limit_and_unique_per_attempt(claim: str, attempt: int) -> None:
    token = client_token(ClaimUid(claim), attempt)
    assert len(token) <= 64
    assert token.isascii()
    assert token == client_token(ClaimUid(claim), attempt)
    assert token != client_token(ClaimUid(claim), attempt + 1)


def test_the_cheapest_offering_is_launched_and_described(world: World) -> None:
    request = world.request(
        world.override("t3.xlarge"), world.override("t3.medium", ZONE_C), world.override("t3.large")
    )
    answer = world.ec2.create_fleet(request, world.token())
    assert answer.failure is None
    assert answer.instance is not None
    assert (answer.instance.instance_type, answer.instance.zone) == ("t3.medium", ZONE_C)
    assert (answer.instance.image_id, answer.instance.capacity_type) == (UBUNTU, "on-demand")
    machine = world.ec2.get_instance(answer.instance.id)
    assert machine is not None
    assert (machine.instance_type, machine.zone, machine.subnet_id) == ("t3.medium", ZONE_C, world.subnets[ZONE_C])
    assert machine.is_ours("team", CLUSTER_UID)
    assert (machine.claim, machine.claim_uid, machine.pool) == ("worker-1", "claim-uid", "worker")
    assert machine.provider_id == f"aws:///{ZONE_C}/{machine.id}"


def test_launched_instance_matches_nodeclass_spec(world: World) -> None:
    disk = {
        "deviceName": "/dev/sda1",
        "ebs": {"volumeSize": "40Gi", "volumeType": "gp3", "encrypted": True, "iops": 4000, "throughput": 250},
    }
    template_id, version = world.template(
        user_data="#!/bin/sh\necho here\n",
        blockDeviceMappings=[disk],
        metadataOptions={"httpTokens": "required", "httpPutResponseHopLimit": 2},
        detailedMonitoring=True,
    )
    request = msgspec.structs.replace(world.request(), template_id=template_id, template_version=version)
    answer = world.ec2.create_fleet(request, world.token())
    assert answer.instance is not None
    ec2 = world.session.client("ec2")
    shown = ec2.describe_instances(InstanceIds=[answer.instance.id])["Reservations"][0]["Instances"][0]
    assert [g["GroupId"] for g in shown["SecurityGroups"]] == [world.group]
    assert shown["IamInstanceProfile"]["Arn"].endswith("/karpenter-node-profile")
    options = shown["MetadataOptions"]
    assert (options["HttpTokens"], options["HttpPutResponseHopLimit"]) == ("required", 2)
    assert shown["Monitoring"]["State"] == "enabled"
    volume = ec2.describe_volumes(VolumeIds=[shown["BlockDeviceMappings"][0]["Ebs"]["VolumeId"]])["Volumes"][0]
    assert (volume["Size"], volume["VolumeType"], volume["Encrypted"]) == (40, "gp3", True)
    assert (volume["Iops"], volume["Throughput"]) == (4000, 250)
    assert {t["Key"]: t["Value"] for t in volume["Tags"]} == dict(request.tags)
    listed = world.server.ask("/_instances", method="GET")
    assert listed[0]["userData"] == "#!/bin/sh\necho here\n"


def test_requesting_public_ip_keeps_security_groups(world: World) -> None:
    template_id, version = world.template(associatePublicIPAddress=True)
    request = msgspec.structs.replace(world.request(), template_id=template_id, template_version=version)
    answer = world.ec2.create_fleet(request, world.token())
    assert answer.instance is not None
    ec2 = world.session.client("ec2")
    shown = ec2.describe_instances(InstanceIds=[answer.instance.id])["Reservations"][0]["Instances"][0]
    assert shown["SubnetId"] == world.subnets[ZONE_A]
    assert [g["GroupId"] for g in shown["NetworkInterfaces"][0]["Groups"]] == [world.group]


def test_an_instance_that_powers_itself_off_is_terminated(world: World) -> None:
    instance = world.launch()
    answer = world.session.client("ec2").describe_instance_attribute(
        InstanceId=instance, Attribute="instanceInitiatedShutdownBehavior"
    )
    assert answer["InstanceInitiatedShutdownBehavior"]["Value"] == "terminate"


def test_retry_after_lost_response_returns_same_instance(world: World) -> None:
    request, token = world.request(), world.token()
    world.server.fault("CreateFleet", moment="after")
    with pytest.raises(errors.Retryable):
        world.ec2.create_fleet(request, token)
    assert len(world.server.calls("CreateFleet")) == 1
    by_tag = world.ec2.instances_of_claim(ClaimUid("claim-uid"))
    answer = world.ec2.create_fleet(request, token)
    assert answer.instance is not None
    assert [m.id for m in by_tag] == [answer.instance.id]
    assert len(world.server.ask("/_instances", method="GET")) == 1


def test_a_call_that_never_arrived_launches_when_it_is_sent_again(world: World) -> None:
    request, token = world.request(), world.token()
    world.server.fault("CreateFleet", moment="cut")
    with pytest.raises(errors.Retryable):
        world.ec2.create_fleet(request, token)
    assert world.ec2.instances_of_claim(ClaimUid("claim-uid")) == ()
    assert world.ec2.create_fleet(request, token).instance is not None


def test_stored_request_is_resent_unchanged(world: World) -> None:
    request = world.request(world.override("t3.large"), world.override("t3.medium"))
    stored = msgspec.json.decode(msgspec.json.encode(request), type=LaunchRequest)
    assert build_fleet_request(stored, "token") == build_fleet_request(request, "token")
    first = world.ec2.create_fleet(request, world.token())
    assert world.ec2.create_fleet(stored, world.token()).instance == first.instance


def test_different_request_with_same_client_token_raises_token_spent(world: World) -> None:
    world.ec2.create_fleet(world.request(), world.token())
    with pytest.raises(errors.TokenSpent, match="the next attempt uses a new idempotency token"):
        world.ec2.create_fleet(world.request(world.override("t3.large")), world.token())
    assert len(world.ec2.list_instances()) == 1


def test_token_of_terminated_instance_raises_token_spent_and_next_attempt_launches(world: World) -> None:
    request = world.request()
    answer = world.ec2.create_fleet(request, world.token())
    assert answer.instance is not None
    world.ec2.terminate(answer.instance.id)
    with pytest.raises(errors.TokenSpent):
        world.ec2.create_fleet(request, world.token())
    again = world.ec2.create_fleet(msgspec.structs.replace(request, attempt=2), world.token(attempt=2))
    assert again.instance is not None
    assert again.instance.id != answer.instance.id


def test_insufficient_capacity_in_one_zone_is_reported_with_instance_from_another(world: World) -> None:
    world.server.ask("/_capacity", {f"t3.medium/{ZONE_A}/on-demand": 0})
    request = world.request(world.override("t3.medium"), world.override("t3.medium", ZONE_C))
    answer = world.ec2.create_fleet(request, world.token())
    assert answer.instance is not None
    assert answer.instance.zone == ZONE_C
    assert [(e.instance_type, e.zone, e.code) for e in answer.errors] == [
        ("t3.medium", ZONE_A, "InsufficientInstanceCapacity")
    ]
    assert answer.errors[0].kind is errors.CapacityUnavailable
    assert answer.failure is None


def test_insufficient_capacity_everywhere_reports_every_offering(world: World) -> None:
    world.server.ask("/_capacity", {"*/*/on-demand": 0})
    request = world.request(world.override("t3.medium"), world.override("t3.large", ZONE_C))
    answer = world.ec2.create_fleet(request, world.token())
    assert answer.instance is None
    assert isinstance(answer.failure, errors.CapacityUnavailable)
    assert {(e.instance_type, e.zone) for e in answer.errors} == {("t3.medium", ZONE_A), ("t3.large", ZONE_C)}
    assert "t3.medium in ap-northeast-2a" in str(answer.failure)


def test_launch_fails_once_capacity_is_used_up(world: World) -> None:
    world.server.ask("/_capacity", {f"t3.medium/{ZONE_A}/on-demand": 1})
    assert world.ec2.create_fleet(world.request(claim="a"), world.token("a")).instance is not None
    assert world.ec2.create_fleet(world.request(claim="b"), world.token("b")).instance is None


@pytest.mark.parametrize(
    ("code", "kind", "refused"),
    [
        ("MaxSpotInstanceCountExceeded", "spot", {("t3.medium", ""), ("m5.large", "")}),
        ("VcpuLimitExceeded", "on-demand", {("t3.medium", ""), ("m5.large", "")}),
        ("AuthFailure.ServiceLinkedRoleCreationNotPermitted", "spot", {("", "")}),
        ("UnfulfillableCapacity", "spot", {("t3.medium", ZONE_A)}),
    ],
)
def test_capacity_error_excludes_only_affected_offerings(
    world: World, code: str, kind: CapacityType, refused: set[tuple[str, str]]
) -> None:
    offered = [("t3.medium", ZONE_A), ("m5.large", ZONE_C), ("g4dn.xlarge", ZONE_A)]
    request = world.request(*(world.override(name, zone) for name, zone in offered), kind=kind)
    error = FleetError(code, "", "t3.medium", ZONE_A, world.subnets[ZONE_A])
    found = avoid_after_capacity_error(request, error, NOW)
    assert {(e.instance_type, e.zone) for e in found} == refused
    assert {(e.capacity_type, e.until, e.code) for e in found} == {(kind, NOW, code)}


def test_full_subnet_is_excluded_for_all_instance_types_and_capacity_types(world: World) -> None:
    request = world.request(world.override("t3.medium"), world.override("t3.large", ZONE_C))
    error = FleetError("InsufficientFreeAddressesInSubnet", "", "t3.medium", ZONE_A, world.subnets[ZONE_A])
    (found,) = avoid_after_capacity_error(request, error, NOW)
    assert (found.subnet, found.zone, found.instance_type, found.capacity_type) == (error.subnet_id, ZONE_A, "", "")


@pytest.mark.parametrize(
    ("cause", "of_the_other", "short"),
    [
        ("RequestLimitExceeded", "Please review errors in the response.", []),
        ("InternalError", "Unable to fulfill capacity.", []),
        ("InsufficientInstanceCapacity", "Please review errors in the response.", ["t3.medium"]),
        ("InsufficientInstanceCapacity", "Unable to fulfill capacity.", ["t3.medium", "t3.large"]),
    ],
)
def test_offering_that_ec2_did_not_try_is_not_marked_unavailable(
    world: World, cause: str, of_the_other: str, short: list[str]
) -> None:
    request = world.request(world.override("t3.medium"), world.override("t3.large"))
    said = [
        {"ErrorCode": code, "ErrorMessage": text, "LaunchTemplateAndOverrides": {"Overrides": {"InstanceType": kind}}}
        for kind, code, text in (("t3.medium", cause, ""), ("t3.large", "UnfulfillableCapacity", of_the_other))
    ]
    answer = parse_fleet_response(request, {"Errors": said})  # type: ignore[typeddict-item]
    assert answer.errors[0].code == cause
    assert [one.instance_type for one in answer.errors if one.kind is errors.CapacityUnavailable] == short


def test_response_without_instance_or_error_excludes_all_requested_offerings(world: World) -> None:
    request = world.request(world.override("t3.medium"), world.override("t3.large", ZONE_C))
    answer = parse_fleet_response(request, {})  # type: ignore[typeddict-item]
    assert isinstance(answer.failure, errors.CapacityUnavailable)
    assert [(e.instance_type, e.zone) for e in avoid_after_capacity_error(request, answer.errors[0], NOW)] == [
        ("t3.large", ZONE_C),
        ("t3.medium", ZONE_A),
    ]


@pytest.mark.parametrize(
    ("types", "kind", "same"),
    [
        (("t3.medium", "m7i-flex.large", "im4gn.large", "z1d.large"), "on-demand", True),
        (("g4dn.xlarge", "gr6.4xlarge", "vt1.3xlarge"), "spot", True),
        (("p4d.24xlarge", "p5.48xlarge"), "on-demand", True),
        (("p4d.24xlarge", "p5.48xlarge"), "spot", False),
        (("i4i.large", "inf2.xlarge"), "on-demand", False),
        (("t3.medium", "trn1.2xlarge"), "on-demand", False),
        (("d3.xlarge", "dl1.24xlarge"), "spot", False),
        (("h1.2xlarge", "hpc7a.12xlarge"), "on-demand", False),
        (("x1e.xlarge", "u-6tb1.metal"), "on-demand", False),
    ],
)
def test_instance_families_are_grouped_by_quota_as_in_service_quotas(
    types: tuple[str, ...], kind: str, same: bool
) -> None:
    assert (len({quota_group(name, kind) for name in types}) == 1) is same


def test_invalid_request_error_takes_precedence_over_capacity_error(world: World) -> None:
    world.server.ask("/_capacity", {f"t3.medium/{ZONE_A}/on-demand": 0})
    wrong = world.override("t3.large", image=UBUNTU_ARM)
    answer = world.ec2.create_fleet(world.request(world.override("t3.medium"), wrong), world.token())
    assert isinstance(answer.failure, errors.Invalid)
    assert "architecture" in str(answer.failure)


def refused_types(world: World, *names: str, kind: CapacityType = "on-demand", attempt: int = 1) -> FleetResponse:
    request = world.request(*(world.override(name) for name in names), kind=kind, attempt=attempt)
    return world.ec2.create_fleet(request, world.token(attempt=attempt))


def test_type_not_in_free_plan_is_excluded_in_all_zones_and_next_type_is_launched(world: World) -> None:
    world.server.ask("/_account", {"plan": "FREE"})
    answer = refused_types(world, "t3.nano", "t3.small")
    assert answer.instance is not None
    assert answer.instance.instance_type == "t3.small"
    [error] = answer.errors
    [out] = avoid_after_capacity_error(
        world.request(world.override("t3.nano"), world.override("t3.nano", ZONE_C)), error, NOW
    )
    assert (out.instance_type, out.zone, out.capacity_type) == ("t3.nano", "", "")
    assert out.until >= NOW + timedelta(hours=1), "nobody asks again every few minutes"


def test_free_plan_error_suggests_an_eligible_instance_type(world: World) -> None:
    world.server.ask("/_account", {"plan": "FREE"})
    answer = refused_types(world, "m5.large")
    assert isinstance(answer.failure, errors.CapacityUnavailable)
    assert "allow m7i-flex.large" in str(answer.failure)


def test_free_plan_rejection_of_whole_request_is_a_capacity_error() -> None:
    message = "The specified instance type is not eligible for Free Tier. For a list of Free Tier instance types, run …"
    error = errors.error_from_code("InvalidParameterCombination", message, "ec2:RunInstances", 400)
    assert isinstance(error, errors.CapacityUnavailable)
    other = errors.error_from_code(
        "InvalidParameterCombination", "The subnet is in another zone", "ec2:RunInstances", 400
    )
    assert isinstance(other, errors.Invalid)


def test_type_without_spot_offering_in_zone_is_excluded_for_spot_only(world: World) -> None:
    answer = refused_types(world, "t3a.large", kind="spot")
    assert isinstance(answer.failure, errors.CapacityUnavailable)
    [error] = answer.errors
    assert error.code == "InvalidFleetConfiguration"
    [out] = avoid_after_capacity_error(world.request(world.override("t3a.large"), kind="spot"), error, NOW)
    assert (out.instance_type, out.zone, out.capacity_type) == ("t3a.large", ZONE_A, "spot")


@pytest.mark.parametrize("kind", ["on-demand", "spot"])
def test_ec2_follows_priorities_where_a_request_has_them(world: World, kind: CapacityType) -> None:
    names = ("m5.xlarge", "t3.medium", "t3.large")
    ranked = [msgspec.structs.replace(world.override(name), priority=rank) for rank, name in enumerate(names)]
    answer = world.ec2.create_fleet(world.request(*ranked, kind=kind), world.token())
    assert answer.instance is not None
    assert (answer.instance.instance_type, answer.instance.capacity_type) == ("m5.xlarge", kind)


def test_a_request_that_was_stored_without_priorities_is_sent_without_them(world: World) -> None:
    body = build_fleet_request(world.request(world.override("t3.large"), world.override("t3.medium")), "token")
    assert body["OnDemandOptions"] == {"AllocationStrategy": "lowest-price"}
    assert not any("Priority" in one for one in body["LaunchTemplateConfigs"][0]["Overrides"])


def test_launch_above_vcpu_quota_is_rejected(world: World) -> None:
    world.server.ask("/_account", {"quotas": {"Standard/on-demand": 3, "Standard/spot": 1}})
    assert refused_types(world, "t3.medium").instance is not None
    assert [e.code for e in refused_types(world, "t3.large", attempt=2).errors] == ["VcpuLimitExceeded"]
    spot = refused_types(world, "t3.large", kind="spot", attempt=3)
    assert [e.code for e in spot.errors] == ["MaxSpotInstanceCountExceeded"]


def test_a_launch_template_that_appears_after_a_moment_is_waited_for(world: World) -> None:
    world.server.ask("/_delays", {"template": 0.3})
    assert refused_types(world, "t3.medium").instance is not None
    assert len(world.server.calls("CreateFleet")) > 1


@pytest.mark.parametrize("spec", [{}, {"ipPrefixCount": 1}])
def test_ipv6_launch_fails_until_subnet_has_ipv6_cidr_block(world: World, spec: dict[str, int]) -> None:
    content = template_content(class_spec(**spec), world.resolved(), ClassName("x"), "#!/bin/sh\n", ipv6=True)
    template_id, _ = world.templates.ensure(content)
    answer = world.ec2.create_fleet(msgspec.structs.replace(world.request(), template_id=template_id), world.token())
    assert "No IPv6 CIDR block" in str(answer.failure)
    ec2 = world.session.client("ec2")
    ec2.associate_vpc_cidr_block(VpcId=world.seed["vpc"], AmazonProvidedIpv6CidrBlock=True)
    [block] = ec2.describe_vpcs(VpcIds=[world.seed["vpc"]])["Vpcs"][0]["Ipv6CidrBlockAssociationSet"]
    ec2.associate_subnet_cidr_block(SubnetId=world.subnets[ZONE_A], Ipv6CidrBlock=f"{block['Ipv6CidrBlock'][:-2]}64")
    request = msgspec.structs.replace(world.request(), template_id=template_id, attempt=2)
    answer = world.ec2.create_fleet(request, world.token(attempt=2))
    assert answer.instance is not None
    shown = ec2.describe_instances(InstanceIds=[answer.instance.id])["Reservations"][0]["Instances"][0]
    assert [g["GroupId"] for g in shown["NetworkInterfaces"][0]["Groups"]] == [world.group]


def test_enclaves_are_rejected_on_unsupported_instance_types(world: World) -> None:
    template_id, _ = world.template(enclaveOptions={"enabled": True})
    request = world.request(world.override("m5.large"), world.override("m5.xlarge"))
    answer = world.ec2.create_fleet(msgspec.structs.replace(request, template_id=template_id), world.token())
    assert answer.instance is not None
    assert (answer.instance.instance_type, [e.instance_type for e in answer.errors]) == ("m5.xlarge", ["m5.large"])


def test_a_full_subnet_is_a_capacity_error_of_its_subnet(world: World) -> None:
    ec2 = world.session.client("ec2")
    vpc = world.seed["vpc"]
    small = ec2.create_subnet(VpcId=vpc, CidrBlock="10.42.9.0/28", AvailabilityZone=ZONE_A)["Subnet"]["SubnetId"]
    ec2.run_instances(ImageId=UBUNTU, InstanceType="t3.small", SubnetId=small, MinCount=11, MaxCount=11)
    full = msgspec.structs.replace(world.override("t3.medium"), subnet_id=small)
    answer = world.ec2.create_fleet(world.request(full), world.token())
    assert [(e.code, e.subnet_id, e.zone) for e in answer.errors] == [
        ("InsufficientFreeAddressesInSubnet", small, ZONE_A)
    ]


def test_spot_request_launches_spot_instance_not_always_in_cheapest_zone(world: World) -> None:
    request = world.request(world.override("t3.medium", ZONE_C), world.override("t3.medium"), kind="spot")
    answer = world.ec2.create_fleet(request, world.token())
    assert answer.instance is not None
    assert (answer.instance.zone, answer.instance.capacity_type) == (ZONE_C, "spot")
    machine = world.ec2.get_instance(answer.instance.id)
    assert machine is not None
    assert machine.capacity_type == "spot"


def test_throttled_launch_creates_no_instance_and_sdk_does_not_retry(world: World) -> None:
    world.server.ask("/_throttle", {"action": "CreateFleet", "burst": 0, "per_second": 0})
    with pytest.raises(errors.Throttled):
        world.ec2.create_fleet(world.request(), world.token())
    assert len(world.server.calls("CreateFleet")) == 1
    assert world.server.ask("/_instances", method="GET") == []


def test_launch_with_deleted_template_raises_gone(world: World) -> None:
    request = world.request()
    world.templates.delete(request.template_id)
    with pytest.raises(errors.Gone):
        world.ec2.create_fleet(request, world.token())


def test_a_profile_that_does_not_exist_is_invalid(world: World) -> None:
    wrong = msgspec.structs.replace(world.resolved(), instance_profile="nobody")
    template_id, _ = world.templates.ensure(template_content(class_spec(), wrong, ClassName("x"), "#!/bin/sh\n"))
    answer = world.ec2.create_fleet(msgspec.structs.replace(world.request(), template_id=template_id), world.token())
    assert isinstance(answer.failure, errors.Invalid)
    assert "nobody" in str(answer.failure)


@pytest.mark.parametrize(
    "change", [{"overrides": ()}, {"capacity_type": "reserved"}], ids=["no offering", "a reservation"]
)
def test_invalid_request_is_rejected_without_calling_ec2(world: World, change: dict[str, object]) -> None:
    with pytest.raises(errors.Invalid):
        world.ec2.create_fleet(msgspec.structs.replace(world.request(), **change), world.token())
    assert world.server.calls("CreateFleet") == []


def test_regional_instance_type_is_launched_in_a_zone_of_the_region(world: World) -> None:
    answer = world.ec2.create_fleet(world.request(world.override("t3a.large", ZONE_A)), world.token())
    assert answer.instance is not None
    assert answer.instance.zone.startswith(REGION)


@pytest.mark.parametrize("code", ["RequestLimitExceeded", "VcpuLimitExceeded"])
def test_shared_fleet_error_is_kept_and_follow_up_unfulfillable_errors_are_ignored(world: World, code: str) -> None:
    world.server.ask("/_capacity", {"*/*/*": code})
    request = world.request(*(world.override(name) for name in ("t3.medium", "t3.large", "m5.large")))
    result = world.session.ec2_without_retries().create_fleet(**build_fleet_request(request, world.token("a")))
    assert [one["ErrorCode"] for one in result["Errors"]] == [code, "UnfulfillableCapacity", "UnfulfillableCapacity"]
    assert [one.code for one in parse_fleet_response(request, result).errors] == [code]


@pytest.mark.parametrize("code", ["RequestLimitExceeded", "Blocked"])
def test_persistent_shared_fleet_error_pauses_all_but_cheapest_offering(world: World, code: str) -> None:
    world.server.ask("/_capacity", {"*/*/*": code})
    request = world.request(world.override("t3.medium"), world.override("t3.large"))
    answer = world.ec2.create_fleet(request, world.token("a"))
    [pause] = avoid_after_failed_offerings(request, answer.errors, NOW, NOW)
    assert (pause.instance_type, pause.exempt_offering) == ("", ("t3.medium", ZONE_A))
