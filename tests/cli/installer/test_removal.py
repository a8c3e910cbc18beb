"""`joinery uninstall USER@HOST`: when it aborts, what it removes, and which AWS resources it reports."""

import json
import shlex
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta

import pytest

from agent.kube import api_paths
from agent.kube.installation.install import is_hand_over_granted
from agent.kube.installation.recorded_settings import record_settings
from agent.kube.raw_objects import uid_of_cluster
from agent.model import names
from agent.settings import parse
from tests.cli.installer.folder_helpers import FIRST, NEW, SCRIPT
from tests.migration.commands_helpers import run_aws_calls

pytestmark = pytest.mark.slow
TOKEN = "/joinery/team/bootstrap-token"


@pytest.fixture(autouse=True)
def installed(install, sandbox):
    install("--settings", "missing.yaml")
    install(*FIRST)
    record_settings(sandbox.api, names.NAMESPACE, parse(NEW | {"leaseDurationSeconds": 5}, ""))


def files(hosts):
    return [path.name for path in hosts.folder.glob("cp*/root/**/*joinery*")]


def test_nothing_is_stopped_without_consent_or_while_joinery_has_a_node(joinery, hosts, sandbox):
    before = files(hosts)
    assert "without a terminal" in joinery("uninstall", status=1)
    assert "worker is not one of the control plane" in joinery("uninstall", "cp1", "worker", "--yes", status=1)
    reference = {"group": names.AWS_GROUP, "kind": "EC2NodeClass", "name": "workers"}
    claim = {"metadata": {"name": "one"}, "spec": {"nodeClassRef": reference, "requirements": []}}
    sandbox.api.create(api_paths.node_claims(), {"apiVersion": "karpenter.sh/v1", "kind": "NodeClaim", **claim})

    assert "still has 1 node" in joinery("uninstall", "--yes", status=1)

    sandbox.api.delete(api_paths.node_claims("one"))
    assert ((hosts.folder / "calls").read_text(), files(hosts)) == ("", before)


def test_daemon_on_unlisted_host_aborts_uninstall_and_stopped_daemons_are_restarted(joinery, hosts, sandbox):
    renewed = f"{datetime.now(UTC) + timedelta(hours=1):%Y-%m-%dT%H:%M:%S.%fZ}"
    spec = {"holderIdentity": "b_1", "renewTime": renewed, "leaseDurationSeconds": 5}
    sandbox.api.create(api_paths.leases(names.NAMESPACE), {"metadata": {"name": "joinery"}, "spec": spec})
    before = files(hosts)

    said = joinery("uninstall", "cp1", "--yes", status=1)

    sandbox.api.delete(api_paths.leases(names.NAMESPACE, "joinery"))
    assert "a Joinery daemon is running: b_1" in said
    assert [line.split()[1] for line in (hosts.folder / "calls").read_text().splitlines()] == ["disable", "enable"]
    assert files(hosts) == before
    assert is_hand_over_granted(sandbox.api) is not None


def test_uninstall_cleans_hosts_and_cluster_and_lists_only_own_aws_leftovers(joinery, hosts, sandbox):
    with ExitStack() as clients:
        client = lambda service: clients.enter_context(sandbox.aws_client(service))  # noqa: E731
        run_aws_calls(SCRIPT.read_text(), client)
        statement = {"Effect": "Allow", "Action": "ssm:GetParameter"}
        statement["Resource"] = f"arn:aws:ssm:{NEW['region']}:123456789012:parameter/joinery/staging/bootstrap-token"
        document = json.dumps({"Version": "2012-10-17", "Statement": [statement]})
        client("iam").create_policy(PolicyName="joinery-node-other", PolicyDocument=document)
        client("ssm").put_parameter(Name=TOKEN, Value="x", Type="String", Overwrite=True)
        tags = {
            names.TAG_CLUSTER: "team",
            names.TAG_CLUSTER_UID: uid_of_cluster(sandbox.api),
            names.TAG_MANAGED: "true",
        }
        tagged = [{"ResourceType": "launch-template", "Tags": [{"Key": k, "Value": v} for k, v in tags.items()]}]
        client("ec2").create_launch_template(
            LaunchTemplateName="ours", LaunchTemplateData={"KeyName": "team"}, TagSpecifications=tagged
        )
        image = client("ec2").describe_images()["Images"][0]["ImageId"]
        subnet = client("ec2").describe_subnets()["Subnets"][0]["SubnetId"]
        tagged[0]["ResourceType"] = "instance"
        [orphan] = client("ec2").run_instances(
            ImageId=image, InstanceType="t3.medium", SubnetId=subnet, MinCount=1, MaxCount=1, TagSpecifications=tagged
        )["Instances"]

    said = joinery("uninstall", "--yes")

    assert not files(hosts)
    assert is_hand_over_granted(sandbox.api) is None
    *commands, last = (shlex.split(line) for line in said.splitlines() if line.startswith("  aws "))
    assert last[2:] == ["terminate-instances", "--region", NEW["region"], "--instance-ids", orphan["InstanceId"]]
    verbs = [next(word for word in command if word.startswith(("delete-", "detach-"))) for command in commands]
    assert verbs == [*["detach-role-policy", "delete-policy"] * 2, "delete-parameters", "delete-launch-template"]
    assert "joinery-node-other" not in said
    assert TOKEN in joinery("uninstall", "--yes"), "it can be repeated"
    without_aws = joinery("uninstall", "--yes", AWS_ACCESS_KEY_ID=None, AWS_SECRET_ACCESS_KEY=None)
    assert "Cannot check what remains in AWS" in without_aws
    assert without_aws.count(f"--region {NEW['region']}") == 2, "another region would answer that nothing is left"
