"""`joinery try` proposes no command that the daemon could aim at another instance."""

import pytest
from msgspec.structs import replace

from agent.model import names
from agent.try_node.cleanup import TrialCleanup
from agent.try_node.peer_and_image_choice import ProbeTargets
from agent.try_node.polling import TrialPoller
from tests.build import claim
from tests.sim.aws.server import REGION, UBUNTU, ZONE_A, World


@pytest.mark.parametrize("is_tagged", [True, False])
def test_only_an_instance_with_the_claims_tag_is_proposed_for_termination(world: World, *, is_tagged: bool) -> None:
    made = claim()
    tags = [{"Key": names.TAG_CLAIM_UID, "Value": made.uid if is_tagged else "another"}]
    [launched] = world.session.ec2_without_retries().run_instances(
        ImageId=UBUNTU,
        MinCount=1,
        MaxCount=1,
        TagSpecifications=[{"ResourceType": "instance", "Tags": tags}],
        InstanceType="t3.medium",
        SubnetId=world.subnets[ZONE_A],
    )["Instances"]
    poller = TrialPoller(None, world.ec2, made, "", "", lambda _node: ProbeTargets())
    poller.observed.claim = replace(made, provider_id=f"aws:///{ZONE_A}/{launched['InstanceId']}")
    poller._read_ec2()

    advice = TrialCleanup(None, world.ec2, made.name, "", poller)._still_running("EC2 refuses").failure.advice

    assert (f"--region {REGION} --instance-ids {launched['InstanceId']}" in advice) == is_tagged
    assert (launched["InstanceId"] in advice) == is_tagged
