"""`joinery replace` is safe if interrupted at any write, and its commands name only the node's own instance."""

import json
import re
import shlex
from contextlib import suppress
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from agent import wire
from agent.cli import root
from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.errors import KubeError
from agent.kube.raw_objects import list_raw_items
from agent.migration.worker_replacement import DrainHalted, WorkerReplacement
from agent.migration.worker_termination_commands import ConfirmedInstance, termination_commands
from agent.model import names
from agent.model.commands import Command
from agent.model.kubernetes import Node
from agent.sim.apiserver import ApiServer
from agent.sim.apiserver.http_messages import ApiResponse
from tests.build import meta, snapshot
from tests.migration.fixed_helpers import add_worker
from tests.preflight.node_prerequisites.making import made
from tests.sim.aws.server import REGION, ZONE_A
from tests.sim.conftest import server, session, world

__all__ = ["server", "session", "world"]
WORKERS = ("a", "b", "c")
LONG_AGO = "2026-01-01T00:00:00+00:00"
DRAINING = {
    "labels": {names.REPLACE_LABEL: "", names.EXCLUDE_FROM_LOAD_BALANCERS: "karpenter"},
    "annotations": {names.CORDONED_AT: LONG_AGO, names.EXCLUDED_AT: LONG_AGO},
}


@pytest.fixture
def cut(tmp_path):
    """Return a client, and a function that makes the API server refuse all patches after so many."""
    with ApiServer(tmp_path) as server, KubeApi.from_kubeconfig(str(server.write_kubeconfig(tmp_path / "conf"))) as api:
        handle = server.api.handle

        def after(patches):
            allowed = iter(range(patches))

            def answer(request):
                is_refused = request.method == "PATCH" and next(allowed, None) is None
                return ApiResponse(403, b"{}", "application/json") if is_refused else handle(request)

            vars(server.api)["handle"] = answer

        yield api, after


def nodes_of(api):
    return [wire.node(raw) for raw in list_raw_items(api, api_paths.nodes())]


def is_safe(nodes):
    """Return whether no node is open while the daemon would drain one."""
    return all(node.unschedulable for node in nodes) or not any(
        names.REPLACE_LABEL in node.meta.labels for node in nodes
    )


def replace_all(api):
    return [node.name for node in WorkerReplacement(api, snapshot(), lambda _: None).run(WORKERS, has_daemon=False)]


@pytest.mark.slow
@pytest.mark.parametrize("patches", range(2 * len(WORKERS)))
def test_interrupted_replace_leaves_no_worker_uncordoned_while_another_is_labeled(cut, patches):
    api, end_after = cut
    for name in WORKERS:
        api.create(api_paths.nodes(), {"metadata": {"name": name}})
    end_after(patches)
    with pytest.raises(KubeError):
        replace_all(api)
    assert is_safe(nodes_of(api))

    if patches == len(WORKERS) - 1:
        end_after(100)
        assert sorted(replace_all(api)) == list(WORKERS)


def test_cordon_does_not_resume_a_drain_that_a_user_has_undone(cut):
    api, end_after = cut
    for name in WORKERS:
        api.create(api_paths.nodes(), {"metadata": {"name": name} | (DRAINING if name == "a" else {})})
    end_after(1)
    with suppress(KubeError):
        replace_all(api)
    assert is_safe(nodes_of(api))
    [cordoned] = (node for node in nodes_of(api) if node.unschedulable)
    assert names.CORDONED_AT not in cordoned.meta.annotations, "every wait of the new drain would be overdue at once"


@pytest.mark.parametrize("patches", range(2 * len(WORKERS)))
def test_undo_uncordons_no_worker_while_another_is_draining_and_can_be_repeated(cut, patches):
    api, end_after = cut
    for name in WORKERS:
        api.create(api_paths.nodes(), {"metadata": {"name": name} | DRAINING, "spec": {"unschedulable": True}})
    replacing = WorkerReplacement(api, snapshot(), print)
    end_after(patches)
    with pytest.raises(KubeError):
        replacing.undo(*nodes_of(api))
    assert is_safe(nodes_of(api))

    end_after(100)
    replacing.undo(*nodes_of(api))
    assert not any(node.unschedulable or node.meta.labels or node.meta.annotations for node in nodes_of(api))


def test_replace_reports_why_a_pod_was_moved_back_and_undo_clears_the_warning(cut):
    api, _ = cut
    api.create(api_paths.nodes(), {"metadata": {"name": "a"}})
    why = "pod default/db-0 could not start on node b; the kubelet said “ErrImagePull: not found”"

    def send_back():
        marks = {
            "labels": {names.REPLACE_LABEL: None},
            "annotations": {names.REPLICA_RETURN_REASON: why, names.REPLICA_RETURNED_AT: LONG_AGO},
        }
        api.merge_patch(api_paths.nodes("a"), {"metadata": marks})

    replacing = WorkerReplacement(api, snapshot(), print)
    with pytest.raises(DrainHalted, match=f"node a is kept so that a pod evicted from it can move back, because {why}"):
        list(replacing.run(["a"], fetch_daemon_snapshot=send_back))
    replacing.undo(*nodes_of(api))
    assert not any(node.unschedulable or node.meta.annotations for node in nodes_of(api))


@pytest.fixture
def cluster(world, tmp_path):
    world.server.ask("/_delays", {"pending": 0})
    with made({"machines": {"workers": 0, "by_address": True}}, world, tmp_path) as cluster:
        yield cluster


def last_step(folder, *nodes):
    where = ("--kubeconfig", str(folder / "admin.conf"), "--settings", str(folder / "none"))
    done = CliRunner().invoke(root, ["replace", "--dry-run", *nodes, *where], catch_exceptions=False)
    assert f"kubectl delete node {' '.join(nodes)}" in done.stdout, done.output
    return done.stdout[done.stdout.index("terminate the instances yourself") :]


def report_instance(cluster, node, instance):
    cluster.api.merge_patch(api_paths.nodes(node), {"spec": {"providerID": f"aws:///{ZONE_A}/{instance}"}})


@pytest.mark.slow
def test_no_command_names_an_instance_that_does_not_belong_to_the_node(cluster, tmp_path):
    instances = {name: add_worker(cluster, name) for name in ("honest", "cloned", "twin", "other", "stray", "gone")}
    report_instance(cluster, "honest", instances["honest"])
    report_instance(cluster, "cloned", instances["other"])
    report_instance(cluster, "stray", instances["gone"])
    cluster.api.delete(api_paths.nodes("gone"))
    addresses = json.loads(cluster.api.get(api_paths.nodes("twin")))["status"]["addresses"]
    cluster.api.create(api_paths.nodes(), {"metadata": {"name": "earlier"}})
    cluster.api.merge_patch(api_paths.status(api_paths.nodes("earlier")), {"status": {"addresses": addresses}})

    assert f"terminate-instances --region {REGION} --instance-ids {instances['honest']}" in last_step(
        tmp_path, "honest"
    )
    for node, why in {
        "cloned": "node other also appears to run on",
        "stray": "none of this node's addresses",
        "earlier": "",
    }.items():
        said = last_step(tmp_path, node)
        assert why in said
        assert "aws " not in said

    together = last_step(tmp_path, "honest", "cloned", "stray")
    assert re.findall(r"--instance-ids (.*)", together) == [instances["honest"]]

    cluster.world.server.ask("/_faults", {"action": "DescribeInstances", "code": "AuthFailure", "times": -1})
    said = last_step(tmp_path, "honest")
    assert "EC2 could not describe" in said
    assert all(caution in said for caution in ("load balancer", "Auto Scaling", "Terraform"))
    assert "aws " not in said


@pytest.mark.slow
def test_an_elastic_ip_address_is_named_with_the_way_to_release_it(cluster, tmp_path):
    ec2, instance = cluster.world.session.client("ec2"), add_worker(cluster, "old")
    address = ec2.allocate_address(Domain="vpc")
    ec2.associate_address(AllocationId=address["AllocationId"], InstanceId=instance)

    said = last_step(tmp_path, "old")

    assert "aws ec2 release-address" not in said  # pasting the block gives no address away
    [look_up] = (shlex.split(line) for line in said.splitlines() if "describe-addresses" in line)
    [found] = ec2.describe_addresses(PublicIps=[look_up[look_up.index("--public-ips") + 1]])["Addresses"]
    assert found["AllocationId"] == address["AllocationId"]


def test_one_command_terminates_all_instances_after_their_spot_requests_are_canceled():
    spot = ConfirmedInstance(Node(meta("a")), "i-0abc", {"SpotInstanceRequestId": "sir-1"}, is_in_no_group=True)
    plain = ConfirmedInstance(Node(meta("b"), f"aws:///{ZONE_A}/i-0def"), "i-0def", {}, is_in_no_group=True)

    lines = list(termination_commands([spot, plain], SimpleNamespace(region=REGION)))

    assert [one.line for one in lines if isinstance(one, Command)] == [
        f"aws ec2 cancel-spot-instance-requests --region {REGION} --spot-instance-request-ids sir-1",
        f"aws ec2 terminate-instances --region {REGION} --instance-ids i-0abc i-0def",
    ]
    assert lines[0] == "Matched by IP address: i-0abc is a. Verify this first."
    assert "terraform apply" in " ".join(map(str, lines))


@pytest.mark.slow
def test_auto_scaling_termination_command_is_printed_if_group_membership_is_unknown(world):
    world.server.fault("DescribeAutoScalingInstances", code="AccessDenied", status=403, times=-1)
    machine = ConfirmedInstance(Node(meta("a"), f"aws:///{ZONE_A}/i-0abc"), "i-0abc", {}, is_in_no_group=False)
    [command] = termination_commands([machine], world.session)
    assert command.line.startswith("aws autoscaling terminate-instance-in-auto-scaling-group ")
