"""What `joinery check` reports and suggests for the EBS driver, pods with VPC addresses and metrics-server."""

import json
import shlex

import pytest

from agent.kube import api_paths
from agent.model import names
from agent.preflight import CHECKS
from tests.preflight.node_prerequisites.making import Running, made
from tests.sim.aws.server import REGION, UBUNTU, ZONE_A
from tests.sim.conftest import server, session, world

pytestmark = pytest.mark.slow

__all__ = ["server", "session", "world"]
IMAGE = "public.ecr.aws/ebs-csi-driver/aws-ebs-csi-driver:v1.63.1"
PLUGIN = {"daemonset": "ebs-csi-node", "image": IMAGE, "more": {"hostNetwork": False}}
CONTROLLER = {"pod": "ebs-csi-controller", "image": IMAGE, "optional_key": True}


def warnings(cluster, name):
    run = {check.name: check.run for check in CHECKS}[name]
    return [finding for finding in run(cluster.site()) if finding.level != "ok"]


def run(cluster, fix):
    """Carry out the commands `kubectl label node` and `kubectl patch node` of an advice."""
    for command in fix.split("`")[1].split(" && "):
        _, verb, _, node, *words = shlex.split(command.removesuffix(" --field-manager=joinery"))
        patch = {"metadata": {"labels": dict(w.split("=") for w in words)}} if verb == "label" else json.loads(words[1])
        cluster.api.merge_patch(api_paths.nodes(node), patch)


def add_secret(cluster, data):
    cluster.api.create(api_paths.secrets("kube-system"), {"metadata": {"name": "aws-secret"}, "data": data})


def test_worker_from_older_terraform_gets_the_label_that_the_ebs_driver_needs(world, tmp_path):
    with made({"runs": [PLUGIN | {"more": {}}]}, world, tmp_path) as cluster:
        labels = {names.ZONE: ZONE_A, names.REGION: REGION}
        cluster.api.merge_patch(api_paths.nodes("worker-2"), {"metadata": {"labels": labels}})
        assert warnings(cluster, "ebs-driver") == []  # on the host network, it reaches the metadata service

        cluster.run(Running(**PLUGIN | {"daemonset": "other", "at": "worker-2"}))
        [finding] = warnings(cluster, "ebs-driver")
        assert (
            finding.fix
            == "`kubectl label node worker-2 node.kubernetes.io/instance-type=t3.medium --field-manager=joinery`"
        )

        run(cluster, finding.fix)
        assert warnings(cluster, "ebs-driver") == []


def test_a_hop_limit_of_1_is_advised_only_once_the_driver_can_do_without_the_metadata_service(world, tmp_path):
    described = {"machines": {"hops": 2, "by_address": True, "workers": 1}, "runs": [PLUGIN, CONTROLLER]}
    with made(described, world, tmp_path) as cluster:

        def advice():
            [fix] = (f.fix for f in warnings(cluster, "hop-limit") if f.message.endswith("can read the join token"))
            return fix

        assert advice().startswith(
            "do not restrict the metadata service until the pods of kube-system/ebs-csi-controller have"
        )
        assert [f.fix.startswith("give these pods AWS credentials") for f in warnings(cluster, "pod-role")] == [True]

        add_secret(cluster, {"key_id": "YQ==", "access_key": "Yg=="})
        assert warnings(cluster, "pod-role") == warnings(cluster, "ebs-driver") == []
        assert advice().startswith("do not restrict the metadata service yet, because the EBS driver")

        run(cluster, advice())
        assert "the hop limit 1" in advice()
        node = json.loads(cluster.api.get(api_paths.nodes("worker-1")))
        assert node["spec"]["providerID"] == f"aws:///{ZONE_A}/{cluster.instances['worker-1']}"


def test_a_secret_without_the_key_is_no_credential(world, tmp_path):
    with made({"machines": {"hops": 2, "workers": 1}, "runs": [CONTROLLER]}, world, tmp_path) as cluster:
        add_secret(cluster, {"AWS_ACCESS_KEY_ID": "YQ=="})

        assert len(warnings(cluster, "pod-role")) == 1


@pytest.mark.parametrize(
    ("described", "network"),
    [
        ({"runs": [{"daemonset": "aws-node"}]}, "the Amazon VPC CNI"),
        ({"runs": [{"daemonset": "cilium"}], "config_maps": {"cilium-config": {"ipam": "eni"}}}, "Cilium's ENI mode"),
    ],
)
def test_base_images_are_reported_as_unprepared_for_pods_with_vpc_addresses(world, tmp_path, described, network):
    with made(described | {"machines": {"workers": 1}}, world, tmp_path) as cluster:
        [finding] = warnings(cluster, "vpc-addresses")
        assert f"are not prepared for {network}" in finding.message

        cluster.change_class({"amiSelectorTerms": [{"id": UBUNTU}]})
        assert warnings(cluster, "vpc-addresses") == []
