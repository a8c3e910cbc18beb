"""`joinery replace` in the sandbox: draining nodes with operator pods, with and without a daemon, and `--undo`."""

import json
import re
import subprocess
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
import yaml

from agent.kube import api_paths
from agent.model import names
from agent.report.serving.status_client import DaemonUnreachable, query_daemon
from agent.sim.aws.iam import NODE_IAM_ROLE
from agent.sim.aws.subprocess_client import REGION
from agent.sim.controllers.input_and_output import is_condition_true
from agent.sim.daemon_process import JOINERY_COMMAND, DaemonProcess
from agent.sim.sandbox import FixedInstanceSpec, Sandbox, SandboxFailed, create_objects
from tests.migration.commands_helpers import run_aws_calls
from tests.migration.descheduler_helpers import OURS, install_descheduler, profiles
from tests.real.cluster.processes import wait_until

pytestmark = pytest.mark.slow

OLD = "worker-ai"
EXAMPLE = Path(__file__).parents[2] / "examples" / "general.yaml"
FIXED = tuple(FixedInstanceSpec(name, "t3.medium", f"{REGION}a") for name in (OLD, "worker-storage"))
OPERATORS = {
    "instance-manager": ("InstanceManager", {"restartPolicy": "Never"}),
    "listener": ("AutoscalingListener", {"restartPolicy": "Never"}),
    "web": ("Site", {}),
}


def pods_on(sandbox, node):
    listed = json.loads(sandbox.api.get(api_paths.pods("default")))["items"]
    there = (pod for pod in listed if pod["spec"].get("nodeName") == node)
    return {pod["metadata"]["name"]: pod["status"].get("phase") for pod in there}


def has_snapshot(sandbox, pattern=b"."):
    with suppress(DaemonUnreachable):
        return bool(re.search(pattern, query_daemon(sandbox.status_address, "/api/v1/snapshot")))
    return False


@pytest.mark.parametrize("has_daemon", [True, False])
def test_node_with_operator_pods_is_drained_and_undo_uncordons_it(tmp_path, has_daemon):
    with Sandbox(tmp_path, fixed=FIXED) as sandbox:
        wait_until("two nodes", lambda: sandbox.ready_fixed_count() == 2)
        for name, (kind, spec) in OPERATORS.items():
            owner = {"apiVersion": "example.com/v1", "kind": kind, "name": name, "uid": name, "controller": True}
            containers = [{"name": "main", "image": "main", "resources": {"requests": {"memory": "64Mi"}}}]
            about = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "ownerReferences": [owner]}}
            sandbox.api.create(
                api_paths.pods("default"), about | {"spec": spec | {"nodeName": OLD, "containers": containers}}
            )
        wait_until("three pods", lambda: list(pods_on(sandbox, OLD).values()) == ["Running"] * 3)
        if has_daemon:
            daemon = sandbox.start_daemon()
            wait_until("a leader", lambda: daemon.events("lease.leading"))

        said = sandbox.joinery("replace", OLD, "--settings", str(sandbox.settings))
        assert f"node {OLD} is drained" in said
        assert has_daemon or f"pod default/web evicted from node {OLD}\n" in said
        told = f"evicted from node {OLD} (Replaced): joinery replace drains node {OLD}".encode()
        wait_until("two Events", lambda: sandbox.api.get(api_paths.core_events("default")).count(told) == 2)
        assert pods_on(sandbox, OLD).keys() == {"instance-manager"}
        node = json.loads(sandbox.api.get(api_paths.nodes(OLD)))
        assert (node["metadata"]["labels"][names.REPLACE_LABEL], node["spec"]["unschedulable"]) == (
            names.REPLACE_DRAINED,
            True,
        )

        # The status names the machine. Its advice prints the last step again, and changes nothing.
        status = ("status", "--settings", str(sandbox.settings))
        wait_until("a note", lambda: f"joinery replace {OLD}\n" in sandbox.joinery(*status))
        sandbox.api.merge_patch(api_paths.nodes(OLD), {"metadata": {"annotations": {names.DO_NOT_DISRUPT: "true"}}})
        last = sandbox.joinery("replace", OLD, "--settings", str(sandbox.settings)).splitlines()[-1]
        assert last.startswith("  aws ec2 terminate-instances " if has_daemon else f"  kubectl delete node {OLD}")
        annotations = json.loads(sandbox.api.get(api_paths.nodes(OLD)))["metadata"]["annotations"]
        assert annotations[names.DRAINED_AT] == node["metadata"]["annotations"][names.DRAINED_AT]

        with pytest.raises(SandboxFailed, match=r"Error: there is no node given-back\. Keep"):
            sandbox.joinery("replace", "--undo", "given-back", OLD, "--settings", str(sandbox.settings))
        node = json.loads(sandbox.api.get(api_paths.nodes(OLD)))
        assert not node["spec"].get("unschedulable")
        marks = (*node["metadata"]["labels"], *node["metadata"].get("annotations", ()))
        assert [key for key in marks if "joinery" in key] == ([] if has_daemon else [names.EVICTED_PODS])
        if not has_daemon:
            sandbox.start_daemon()
            record = tmp_path / "history.jsonl"
            wait_until("the record", lambda: record.exists() and "default/web" in record.read_text())
            assert told.decode() in sandbox.joinery("explain", "pod/web", "--record", str(record))


def test_one_command_terminates_drained_workers_and_the_daemon_deletes_their_nodes(tmp_path):
    stopped = FixedInstanceSpec("stopped", "t3.medium", f"{REGION}a")
    with Sandbox(tmp_path, fixed=(*FIXED, stopped)) as sandbox, sandbox.aws_client("ec2") as ec2:
        wait_until("three nodes", lambda: sandbox.ready_fixed_count() == 3)
        daemon = sandbox.start_daemon()
        wait_until("a leader", lambda: daemon.events("lease.leading"))
        wait_until("the instances", lambda: has_snapshot(sandbox, b"fixed_instances"))
        settings = ("--settings", str(sandbox.settings))
        [way_back] = re.findall(r"--instance-ids (\S+)", sandbox.joinery("replace", stopped.name, *settings))
        ec2.stop_instances(InstanceIds=[way_back])

        last = sandbox.joinery("replace", *(one.name for one in FIXED), *settings).splitlines()[-1]
        run_aws_calls(last, lambda _: ec2)

        def nodes():
            return [node["metadata"]["name"] for node in json.loads(sandbox.api.get(api_paths.nodes()))["items"]]

        wait_until("only the stopped worker's Node", lambda: nodes() == [stopped.name])


def test_each_node_gets_its_instance_id_or_a_warning_if_the_daemon_cannot_read_ec2(tmp_path):
    with Sandbox(tmp_path, fixed=FIXED) as sandbox, ExitStack() as stack:
        wait_until("two nodes", lambda: sandbox.ready_fixed_count() == 2)
        for name in ("metal-1", "metal-2"):
            sandbox.api.create(api_paths.nodes(), {"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}})
        settings = ("--settings", str(sandbox.settings))
        may_not_read_ec2 = sandbox.environment | {"AWS_ACCESS_KEY_ID": NODE_IAM_ROLE}
        arguments = ["run", *settings, "--kubeconfig", str(sandbox.daemon_kubeconfig)]
        daemon = DaemonProcess(arguments, may_not_read_ec2, tmp_path / "joinery.log")
        stack.callback(daemon.stop)
        wait_until("a refused look", lambda: daemon.events("workers.unreadable"))
        wait_until("a snapshot", lambda: has_snapshot(sandbox))

        said = sandbox.joinery("replace", "--dry-run", OLD, "metal-1", "metal-2", *settings)
        [instance] = (one.id for one in sandbox.ec2.listed() if one.tags[names.TAG_NAME] == OLD)
        assert re.findall(r"--instance-ids (\S+)", said) == [instance]
        assert re.findall(r"instance of node (\S+) is not known", said) == ["metal-1", "metal-2"]
        assert said.count("through that group or Terraform, so that it is not recreated") == 1


def test_rejected_replace_suggests_undo_of_an_earlier_run_and_undo_fails_on_a_not_ready_node(tmp_path):
    with Sandbox(tmp_path, fixed=()) as sandbox:
        settings = ("--settings", str(sandbox.settings))
        about = {"apiVersion": "v1", "kind": "Node", "metadata": {"name": OLD, "labels": {names.REPLACE_LABEL: ""}}}
        sandbox.api.create(api_paths.nodes(), about | {"spec": {"unschedulable": True}})
        owner = {"apiVersion": "example.com/v1", "kind": "Site", "name": "web", "uid": "web", "controller": True}
        about = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "web", "ownerReferences": [owner]}}
        spec = {"nodeName": OLD, "containers": [{"name": "main", "image": "main"}]}
        sandbox.api.create(api_paths.pods("default"), about | {"spec": spec})

        with pytest.raises(SandboxFailed, match=f"would be unschedulable.*\n  joinery replace --undo {OLD}"):
            sandbox.joinery("replace", OLD, *settings)
        with pytest.raises(SandboxFailed, match=f"node {OLD} is uncordoned, but not ready"):
            sandbox.joinery("replace", "--undo", OLD, *settings)
        assert not json.loads(sandbox.api.get(api_paths.nodes(OLD)))["spec"].get("unschedulable")


def test_nothing_is_cordoned_while_a_pause_prevents_launching_the_needed_node(tmp_path):
    with Sandbox(tmp_path, fixed=FIXED[:1]) as sandbox:
        wait_until("a node", lambda: sandbox.ready_fixed_count() == 1)
        settings = ("--settings", str(sandbox.settings))
        for document in yaml.safe_load_all(EXAMPLE.read_text()):
            path = api_paths.node_pools() if document["kind"] == "NodePool" else api_paths.node_classes()
            sandbox.api.create(path, document)
        owner = {"apiVersion": "example.com/v1", "kind": "Site", "name": "web", "uid": "web", "controller": True}
        about = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "web", "ownerReferences": [owner]}}
        spec = {"nodeName": OLD, "containers": [{"name": "main", "image": "main"}]}
        sandbox.api.create(api_paths.pods("default"), about | {"spec": spec})
        sandbox.joinery("pause", *settings)
        daemon = sandbox.start_daemon()
        wait_until("a leader", lambda: daemon.events("lease.leading"))
        wait_until("a ready class", lambda: '"Ready"' in sandbox.api.get(api_paths.node_classes()).decode())

        with pytest.raises(SandboxFailed, match="joinery resume"):
            sandbox.joinery("replace", OLD, *settings)
        assert not json.loads(sandbox.api.get(api_paths.nodes(OLD)))["spec"].get("unschedulable")


def test_node_is_not_reported_empty_until_its_replacement_pod_runs(tmp_path):
    with Sandbox(tmp_path, fixed=FIXED) as sandbox:
        wait_until("two nodes", lambda: sandbox.ready_fixed_count() == 2)
        settings = yaml.safe_load(sandbox.settings.read_text()) | {"handOverSeconds": 20}
        sandbox.settings.write_text(yaml.safe_dump(settings))
        labels, sets = {"app": "web"}, api_paths.path_of("apps/v1", "replicasets", "default")
        template = {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "main", "image": "main"}]}}
        spec = {"replicas": 1, "selector": {"matchLabels": labels}, "template": template}
        sandbox.api.create(sets, {"metadata": {"name": "web"}, "spec": spec})
        wait_until("a pod", lambda: any("Running" in pods_on(sandbox, one.name).values() for one in FIXED))
        [node] = (one.name for one in FIXED if pods_on(sandbox, one.name))
        gated = {"spec": {"schedulingGates": [{"name": "example.com/never"}]}}
        sandbox.api.merge_patch(f"{sets}/web", {"spec": {"template": gated}})
        daemon = sandbox.start_daemon()
        wait_until("a leader", lambda: daemon.events("lease.leading"))

        where = ("--settings", str(sandbox.settings), "--kubeconfig", str(sandbox.kubeconfig))
        command = [*JOINERY_COMMAND, "replace", node, *where]
        done = subprocess.run(command, env=sandbox.environment, capture_output=True, text=True, check=False)
        assert done.returncode == 1
        assert re.search(
            r"Joinery has paused evictions from ReplicaSet default/web[\s\S]*Do not terminate the instances",
            done.stdout,
        )
        assert (
            json.loads(sandbox.api.get(api_paths.nodes(node)))["metadata"]["labels"][names.REPLACE_LABEL]
            != names.REPLACE_DRAINED
        )


def test_replace_reports_that_the_quota_blocks_the_new_node(tmp_path):
    with Sandbox(tmp_path, fixed=FIXED[:1]) as sandbox:
        wait_until("a node", lambda: sandbox.ready_fixed_count() == 1)
        sandbox.ec2.account(vcpus=2)
        create_objects(sandbox.api, list(yaml.safe_load_all(EXAMPLE.read_text())))
        owner = {"apiVersion": "example.com/v1", "kind": "Site", "name": "web", "uid": "web", "controller": True}
        about = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "web", "ownerReferences": [owner]}}
        spec = {"nodeName": OLD, "containers": [{"name": "main", "image": "main"}]}
        sandbox.api.create(api_paths.pods("default"), about | {"spec": spec})
        daemon = sandbox.start_daemon()
        wait_until("a leader", lambda: daemon.events("lease.leading"))
        wait_until(
            "a ready pool",
            lambda: is_condition_true(json.loads(sandbox.api.get(api_paths.node_pools()))["items"][0], "Ready"),
        )
        wait_until("the instance types", lambda: has_snapshot(sandbox, b'"offerings"'))

        where = ("--settings", str(sandbox.settings), "--kubeconfig", str(sandbox.kubeconfig))
        command = [*JOINERY_COMMAND, "replace", OLD, *where]
        with subprocess.Popen(command, env=sandbox.environment, stdout=subprocess.PIPE, text=True) as running:
            said = next((line for line in running.stdout if "has no other node to run on" in line), "")
            running.kill()
        assert "the account's vCPU quota is used up (VcpuLimitExceeded)" in said
        assert "spec.limits" not in said


def test_conflicting_descheduler_stops_replace_and_is_reported_by_the_daemon_until_edited(tmp_path):
    with Sandbox(tmp_path, fixed=FIXED) as sandbox:
        wait_until("two nodes", lambda: sandbox.ready_fixed_count() == 2)
        install_descheduler(sandbox.api, profiles())
        settings = ("--settings", str(sandbox.settings))
        sandbox.start_daemon()
        wait_until("a snapshot", lambda: has_snapshot(sandbox))
        wait_until(
            "a trouble", lambda: b"evicts pods too early" in query_daemon(sandbox.status_address, "/api/v1/status")
        )

        with pytest.raises(SandboxFailed, match=r"(?s)descheduler.*excludedTaints.*joinery\.sh/finishing"):
            sandbox.joinery("replace", OLD, *settings)
        assert not json.loads(sandbox.api.get(api_paths.nodes(OLD)))["spec"].get("unschedulable")

        edited = {"data": {"policy.yaml": yaml.safe_dump(profiles(excludedTaints=OURS))}}
        sandbox.api.merge_patch(api_paths.config_maps("kube-system", "descheduler"), edited)
        assert f"node {OLD} is drained" in sandbox.joinery("replace", OLD, *settings)


def test_one_of_joinerys_own_nodes_is_replaced_too(tmp_path):
    with Sandbox(tmp_path, fixed=()) as sandbox:
        settings = ("--settings", str(sandbox.settings))
        node_class, pool = sorted(yaml.safe_load_all(EXAMPLE.read_text()), key=lambda document: document["kind"])
        create_objects(
            sandbox.api, [node_class, pool | {"spec": {"template": pool["spec"]["template"], "replicas": 1}}]
        )
        sandbox.start_daemon()

        def initialized():
            listed = (node["metadata"] for node in json.loads(sandbox.api.get(api_paths.nodes()))["items"])
            return [meta["name"] for meta in listed if names.INITIALIZED in meta["labels"]]

        wait_until("a node", lambda: initialized() and has_snapshot(sandbox, b'"Initialized"'))
        [old] = initialized()
        assert "nothing was changed" in sandbox.joinery("replace", "--dry-run", old, *settings)
        assert "there is no request to replace" in sandbox.joinery("replace", "--undo", old, *settings)
        assert f"node {old} will be replaced" in sandbox.joinery("replace", old, *settings)
        wait_until("another node", lambda: set(initialized()) - {old})
