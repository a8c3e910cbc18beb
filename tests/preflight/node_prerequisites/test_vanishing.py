"""The daemon and `joinery check` report deleted resources of an EC2NodeClass before a launch needs them."""

import pytest

from agent.aws.nodeclass_resolution import NodeClassResolver
from agent.preflight import CHECKS
from tests.preflight.node_prerequisites.making import made
from tests.sim.aws.server import ZONE_A, class_spec
from tests.sim.conftest import server, session, world

pytestmark = pytest.mark.slow

__all__ = ["server", "session", "world"]
GROUP, SUBNET = "sg-0123456789abcdef0", "subnet-0123456789abcdef0"


def problems(cluster, name):
    run = {check.name: check.run for check in CHECKS}[name]
    return [finding for finding in run(cluster.site()) if finding.level != "ok"]


def test_a_class_is_not_ready_while_its_key_pair_is_missing(world, tmp_path):
    with made({"machines": {"key": "team", "workers": 0}}, world, tmp_path) as cluster:
        cluster.change_class({"keyName": "team"})
        world.session.client("ec2").delete_key_pair(KeyName="team")

        [finding], [model] = problems(cluster, "nodeclass"), cluster.classes().models()
        assert (finding.level, model.ready) == ("fail", False)
        assert "the key pair team does not exist" in finding.message

        world.session.client("ec2").create_key_pair(KeyName="team", KeyType="ed25519")
        assert (problems(cluster, "nodeclass"), cluster.classes().models()[0].ready) == ([], True)


def test_a_daemon_that_may_not_list_key_pairs_raises_no_alarm_and_does_not_keep_asking(world):
    world.server.fault("DescribeKeyPairs", code="UnauthorizedOperation", status=403, times=-1)
    resolver = NodeClassResolver(world.session)

    assert [resolver.resolve(class_spec(keyName="team"), (), ()).ready for _ in range(2)] == [True, True]
    assert len(world.server.calls("DescribeKeyPairs")) == 1


def test_throttling_does_not_change_the_known_state_of_a_key_pair(world):
    resolver, spec = NodeClassResolver(world.session), class_spec(keyName="team")
    missing = resolver.resolve(spec, (), ())
    world.server.fault("DescribeKeyPairs", code="RequestLimitExceeded", status=503, times=-1)

    assert [resolver.resolve(spec, (), (), previous).ready for previous in (missing, None)] == [False, True]


def test_ids_that_match_nothing_are_named_while_the_class_launches_with_the_others(world, tmp_path):
    groups, subnets = [{"id": world.group}], [{"id": world.subnets[ZONE_A]}]
    with made({"machines": {"workers": 0}}, world, tmp_path) as cluster:
        for more_groups, more_subnets, named in (
            ([{"id": GROUP}], [], GROUP),
            ([], [{"id": SUBNET}], SUBNET),
            ([{"tags": {"matches": "nothing"}}], [], ""),
        ):
            terms = {"securityGroupSelectorTerms": groups + more_groups, "subnetSelectorTerms": subnets + more_subnets}
            cluster.change_class(terms)
            classes = cluster.classes()

            titles = [f"EC2NodeClass default names {named}, which EC2 cannot find"] * bool(named)
            assert [trouble.title for trouble in classes.problems()] == titles
            assert [finding.message.partition(";")[0] for finding in problems(cluster, "nodeclass")] == titles
            assert classes.models()[0].ready
