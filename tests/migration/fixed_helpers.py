"""Runs `joinery import node` on the clusters that tests/preflight/node_prerequisites makes."""

from pathlib import Path
from typing import Any

import yaml
from click.testing import CliRunner, Result

from agent.cli import root
from agent.kube import api_paths
from tests.migration.commands_helpers import run_aws_calls
from tests.preflight.node_prerequisites.making import Cluster
from tests.sim.aws.server import CLUSTER, REGION, UBUNTU, ZONE_A

Json = dict[str, Any]


def import_node(folder: Path, *words: str) -> Result:
    """Run the command as on a machine without settings, unless the folder has an agent.yaml."""
    where = ("--kubeconfig", str(folder / "admin.conf"), "--settings", str(folder / "agent.yaml"))
    done = CliRunner().invoke(root, ["import", "node", *where, "--cluster", CLUSTER, "--region", REGION, *words])
    assert done.exception is None or isinstance(done.exception, SystemExit), done.exception
    return done


def manifests(done: Result, kind: str) -> dict[str, Json]:
    """Return the printed manifests of a kind, by name."""
    assert done.exit_code == 0, done.stderr
    return {one["metadata"]["name"]: one for one in yaml.safe_load_all(done.stdout) if one["kind"] == kind}


def grant(cluster: Cluster, folder: Path) -> Result:
    """Run the commands that `--iam shell` prints."""
    done = import_node(folder, "--iam", "shell")
    assert done.exit_code == 0, done.stderr
    run_aws_calls(done.stdout, cluster.world.session.client)
    return done


def add_worker(
    cluster: Cluster,
    name: str,
    labels: Json | None = None,
    taints: tuple[Json, ...] = (),
    system: str = "",
    **launch: Any,
) -> str:
    """Add a node without a provider ID, and return the ID of its instance."""
    world = cluster.world
    usual = {"ImageId": UBUNTU, "InstanceType": "t3.medium", "SubnetId": world.subnets[ZONE_A], "MinCount": 1}
    usual |= {"SecurityGroupIds": [world.group], "IamInstanceProfile": {"Name": world.seed["instanceProfile"]}}
    [instance] = world.session.client("ec2").run_instances(MaxCount=1, **usual | launch)["Instances"]
    own = {"kubernetes.io/hostname": name, "beta.kubernetes.io/os": "linux"} | (labels or {})
    cluster.api.create(api_paths.nodes(), {"metadata": {"name": name, "labels": own}, "spec": {"taints": taints}})
    status = {"addresses": [{"type": "InternalIP", "address": instance["PrivateIpAddress"]}]}
    cluster.api.merge_patch(
        api_paths.status(api_paths.nodes(name)), {"status": status | {"nodeInfo": {"osImage": system}}}
    )
    return str(instance["InstanceId"])
