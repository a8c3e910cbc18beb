"""`check` and `sweep` name the instances of an earlier cluster of this name, and touch none of them."""

from click.testing import CliRunner

from agent.cli import root
from agent.model import names
from agent.settings import load
from tests.sim.aws.server import UBUNTU
from tests.sim.rig import brisk_sandbox


def test_check_and_sweep_give_the_price_and_the_command_unless_the_other_cluster_is_known(world, tmp_path):
    with brisk_sandbox(tmp_path, world.server) as sandbox:
        here = sandbox.environment | {"KUBECONFIG": str(sandbox.kubeconfig), "JOINERY_SETTINGS": str(sandbox.settings)}
        name = load(str(sandbox.settings)).cluster_name
        tags = {names.TAG_CLUSTER: name, names.TAG_CLUSTER_UID: "before-the-reset", names.TAG_MANAGED: "true"}
        tagging = {"ResourceType": "instance", "Tags": [{"Key": key, "Value": value} for key, value in tags.items()]}
        ec2 = world.session.ec2_without_retries()
        [instance] = ec2.run_instances(
            ImageId=UBUNTU,
            InstanceType="t3.medium",
            MinCount=1,
            MaxCount=1,
            SubnetId=ec2.describe_subnets()["Subnets"][0]["SubnetId"],
            TagSpecifications=[tagging],
        )["Instances"]

        def output(*command):
            return " ".join(CliRunner().invoke(root, command, env=here).output.split())

        for said in (output("check", "--kubeconfig", str(sandbox.kubeconfig)), output("sweep", "--yes")):
            assert f"a different cluster that is also named {name} (costing $0.0" in said
            assert f"--instance-ids {instance['InstanceId']}" in said
            assert "the daemon now has ten minutes to terminate" not in said
        sandbox.settings.write_text(sandbox.settings.read_text() + "otherClusters: [before-the-reset]\n")
        assert instance["InstanceId"] not in output("sweep")
