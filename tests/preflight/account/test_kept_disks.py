"""What `joinery check` and `joinery uninstall` say of disks, in the simulated AWS."""

import json
from dataclasses import replace

import pytest
from click.testing import CliRunner

from agent import wire
from agent.cli import root
from agent.kube import api_paths
from agent.model import names
from agent.preflight.account.retained_disks import check_disk_permissions, check_retained_disks
from tests.aws.iam.sessions_helpers import session_on
from tests.migration.fixed_helpers import grant
from tests.preflight.node_prerequisites.making import made
from tests.sim.aws.server import CLUSTER, REGION
from tests.sim.conftest import server, session, world

pytestmark = pytest.mark.slow

__all__ = ["server", "session", "session_on", "world"]


@pytest.fixture
def cluster(world, tmp_path):
    with made({}, world, tmp_path) as running:
        world.server.ask("/_delays", {"pending": 0})
        yield running


def launch(cluster):
    uid = wire.uid(cluster.api.get(api_paths.namespaces("kube-system")))
    return cluster.world.ec2.get_instance(cluster.world.launch(**{names.TAG_CLUSTER_UID: uid}))


def test_missing_permissions_cause_a_warning_until_the_policy_is_reapplied(cluster, world, session_on, tmp_path):
    old = {"Effect": "Allow", "Action": ["ec2:DescribeInstances", "iam:GetInstanceProfile"], "Resource": "*"}
    document = json.dumps({"Version": "2012-10-17", "Statement": [old]})
    world.session.client("iam").put_role_policy(RoleName="control", PolicyName="old", PolicyDocument=document)
    machine = launch(cluster)

    def levels():
        sessions = (session_on(cluster.instances["control-plane"]), world.session)
        sites = [replace(cluster.site(), session=one) for one in sessions]
        return [
            [one.level for check in (check_disk_permissions, check_retained_disks) for one in check(site)]
            for site in sites
        ]

    assert levels() == [["warn", "warn"], ["warn", "warn"]]
    grant(cluster, tmp_path)
    assert levels() == [["ok"], ["ok"]]
    assert world.ec2.get_instance(machine.id).delete_on_termination_volumes == machine.delete_on_termination_volumes


def test_retained_disk_is_reported_and_can_be_read_and_deleted_as_advised(cluster, world, tmp_path):
    machine, ec2 = launch(cluster), world.session.client("ec2")
    [volume] = machine.delete_on_termination_volumes
    world.ec2.set_delete_on_termination(machine.id, [volume], is_deleted=False)
    assert list(check_retained_disks(cluster.site())) == []
    ec2.terminate_instances(InstanceIds=[machine.id])
    (tmp_path / "agent.yaml").write_text(json.dumps({"clusterName": CLUSTER, "region": REGION}))
    where = ["--kubeconfig", str(tmp_path / "admin.conf"), "--settings", str(tmp_path / "agent.yaml")]

    [finding] = check_retained_disks(cluster.site())

    assert f"EBS volume {volume} of NodeClaim worker-1" in finding.message
    assert "8 GiB cost about $0.91 a month" in finding.message
    assert (
        f"delete-volume --region {REGION} --volume-id {volume}"
        in CliRunner().invoke(root, ["uninstall", *where]).output
    )
    ec2.attach_volume(VolumeId=volume, Device="/dev/sdf", InstanceId=cluster.instances["worker-1"])
    ec2.detach_volume(VolumeId=volume, Device="/dev/sdf", InstanceId=cluster.instances["worker-1"])
    ec2.delete_tags(Resources=[volume], Tags=[{"Key": names.TAG_MANAGED}])
    assert list(check_retained_disks(cluster.site())) == []
    ec2.delete_volume(VolumeId=volume)
