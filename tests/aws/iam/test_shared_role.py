"""If workers share the control plane's role, only control plane instances get the daemon's permissions."""

import json
from dataclasses import replace

import pytest

from agent.aws.ec2 import Ec2
from agent.aws.errors import Denied
from agent.aws.ssm import Ssm
from agent.model import names
from agent.preflight.account.iam_roles import check_shared_role
from agent.preflight.account.iam_simulation import check_control_plane_instances, check_token_permissions
from agent.preflight.account.suggested_iam_statements import statements_for
from tests.aws.iam.policies_helpers import PREFIX
from tests.aws.iam.sessions_helpers import session_on
from tests.migration.commands_helpers import attached_policies
from tests.migration.fixed_helpers import add_worker, grant, import_node
from tests.preflight.node_prerequisites.making import made
from tests.sim.aws.server import CLUSTER, CLUSTER_UID, REGION

pytestmark = pytest.mark.slow

__all__ = ["session_on"]
TOKEN = f"{PREFIX}/bootstrap-token"
SHARED = {"IamInstanceProfile": {"Name": "control"}}


@pytest.fixture
def cluster(world, tmp_path):
    with made({"machines": {"shared": True}}, world, tmp_path) as running:
        yield running


def findings(cluster, session):
    site = replace(cluster.site(), session=session)
    found = list(check_control_plane_instances(site))
    return found or [*check_shared_role(site), *(one for one in check_token_permissions(site) if one.level != "ok")]


def test_control_plane_can_launch_instances_and_worker_can_only_read_token(cluster, session_on, world, tmp_path):
    assert "IAM policy is restricted to the current control-plane instances" in grant(cluster, tmp_path).stderr
    daemon, worker = (session_on(cluster.instances[name]) for name in ("control-plane", "worker-1"))
    request = world.request()

    bought = Ec2(daemon, CLUSTER, CLUSTER_UID).create_fleet(request, "token").instance
    Ssm(daemon).put(TOKEN, "secret", secure=True)

    assert Ssm(worker).get(TOKEN).value == "secret"
    with pytest.raises(Denied):
        Ssm(worker).put(TOKEN, "other", secure=True)
    with pytest.raises(Denied):
        Ec2(worker, CLUSTER, CLUSTER_UID).create_fleet(request, "other")
    with pytest.raises(worker.client("ec2").exceptions.ClientError, match="UnauthorizedOperation"):
        worker.client("ec2").terminate_instances(InstanceIds=[bought.id])
    assert findings(cluster, daemon) == []


def test_check_reports_new_control_plane_instance_until_policy_is_reapplied(cluster, session_on, world, tmp_path):
    grant(cluster, tmp_path)
    new = add_worker(cluster, "second", {names.CONTROL_PLANE: ""}, **SHARED)
    places = (world.session, session_on(cluster.instances["control-plane"]), session_on(new))

    for session in places:
        [finding] = findings(cluster, session)
        assert (finding.level, new in finding.message, "--iam shell" in finding.fix) == ("fail", True, True)

    grant(cluster, tmp_path)
    assert [findings(cluster, session) for session in places] == [[], [], []]


def test_check_warns_about_policy_of_earlier_release(cluster, session_on, world, tmp_path):
    actions = ["ec2:*", "ssm:*", "iam:GetInstanceProfile", "iam:ListInstanceProfilesForRole"]
    token = f"arn:aws:ssm:{REGION}:123456789012:parameter/joinery/team/bootstrap-token"
    statement = {"Effect": "Allow", "Action": actions, "Resource": ["*", token]}
    document = {"Version": "2012-10-17", "Statement": [statement]}
    world.session.client("iam").create_policy(PolicyName="joinery-daemon-control", PolicyDocument=json.dumps(document))
    arn = "arn:aws:iam::123456789012:policy/joinery-daemon-control"
    world.session.client("iam").attach_role_policy(RoleName="control", PolicyArn=arn)
    places = (world.session, session_on(cluster.instances["control-plane"]))

    assert [findings(cluster, session)[0].check for session in places] == ["shared-role", "shared-role"]

    grant(cluster, tmp_path)
    assert [findings(cluster, session) for session in places] == [[], []]


def test_statement_suggested_by_check_grants_nothing_to_workers(cluster):
    [statement] = json.loads(statements_for("ec2:TerminateInstances", cluster.site()))
    assert statement["Condition"]["StringLike"] == {"aws:userid": [f"*:{cluster.instances['control-plane']}"]}


def test_only_a_shared_role_gets_the_condition_even_if_its_worker_is_not_imported(world, tmp_path):
    def policy():
        printed = import_node(tmp_path, "worker-1", "--iam", "shell").stdout
        return "".join(text for (role, _), text in attached_policies(printed).items() if role == "control")

    with made({}, world, tmp_path) as cluster:
        assert "aws:userid" not in policy()
        add_worker(cluster, "old", **SHARED)
        assert all("aws:userid" in one["Condition"]["StringLike"] for one in json.loads(policy())["Statement"])
