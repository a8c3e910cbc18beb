"""A simulated instance becomes a node only as its user data specifies."""

from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

import msgspec
import pytest

from agent.join.image_builder_script import render_builder_user_data
from agent.join.sts_caller_identity import read_signature
from agent.join.userdata import RenderOptions, render_user_data
from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.raw_objects import list_items
from agent.model.names import BAKED, CALLER_IDENTITY, JOIN_STARTED, USER_DATA_STARTED
from tests.join.classes import PROVING, USER_SCRIPT, node_class
from tests.real.cluster.processes import wait_until
from tests.sim.aws.server import ZONE_A, World
from tests.sim.machines.machines_helpers import api, rig, rigged
from tests.sim.rig import PARAMETER, QUICK, Manifest, Rig, ready

__all__ = ["api", "rig"]


@pytest.fixture
def hasty(world: World, api: KubeApi, tmp_path: Path) -> Iterator[Rig]:
    """Machines that give up at once."""
    yield from rigged(world, api, tmp_path, msgspec.structs.replace(QUICK, token_wait=0.0, join_wait=0.0))


def test_instance_joins_through_the_phases_of_its_boot_script(rig: Rig) -> None:
    token = rig.token()
    name = rig.launch()
    rig.until("a request", rig.requests)
    [request] = rig.requests()
    assert request["spec"]["username"] == f"system:bootstrap:{token.id}"
    rig.until("some turns more", lambda: "phase=join" in rig.console())
    assert rig.nodes() == [], "nobody has approved it yet"
    rig.decide("Approved")
    rig.until("a ready node", lambda: any(ready(n) for n in rig.nodes()))
    [node] = rig.nodes()
    assert node["metadata"]["name"] == name
    assert node["spec"]["providerID"] == f"aws:///{ZONE_A}/{name}"
    assert node["spec"]["taints"] == [{"key": "karpenter.sh/unregistered", "effect": "NoExecute"}]
    assert node["status"]["capacity"]["cpu"] == "2"
    labels = node["metadata"]["labels"]
    assert labels[BAKED] == "false"
    assert int(labels[USER_DATA_STARTED]) <= int(labels[JOIN_STARTED])
    rig.until("the last phase", lambda: "phase=joined" in rig.console())
    phases = [line.partition("=")[2] for line in rig.console().splitlines() if "phase=" in line]
    assert phases == ["begin", "identity", "system", "source", "packages", "containerd", "token", "join", "joined"]
    output = rig.aws.session.client("ec2").get_console_output(InstanceId=name)["Output"]
    assert output.endswith("joinery: phase=joined\n"), "EC2 shows the console"


def test_attested_instance_requests_its_certificate_before_it_joins(rig: Rig) -> None:
    rig.token()
    name = rig.launch(render_user_data(node_class(), rig.facts(), options=PROVING))
    rig.until("a request", rig.requests)
    [request] = rig.requests()
    assert read_signature(request["metadata"]["annotations"][CALLER_IDENTITY]) is not None
    rig.decide("Denied")
    rig.until("another one", lambda: len(rig.requests()) > 1)
    assert "joinery: waiting for certificate: certificate request denied" in rig.console()
    rig.decide("Approved")
    rig.until("a ready node", lambda: any(ready(n) for n in rig.nodes()))
    rig.until("the last phase", lambda: "phase=joined" in rig.console())
    assert rig.nodes()[0]["metadata"]["name"] == name
    phases = [line.partition("=")[2] for line in rig.console().splitlines() if "phase=" in line]
    assert phases[-5:] == ["containerd", "certificate", "token", "join", "joined"]


def test_builder_shuts_itself_down_and_node_from_its_image_is_labeled_baked(rig: Rig) -> None:
    builder, ec2 = (
        rig.launch(render_builder_user_data("Ubuntu", rig.facts(), RenderOptions())),
        rig.aws.session.client("ec2"),
    )
    rig.until("it has stopped", lambda: rig.listed().state == "stopped")
    [stopped] = ec2.describe_instances(InstanceIds=[builder])["Reservations"][0]["Instances"]
    assert stopped["StateReason"]["Code"] == "Client.InstanceInitiatedShutdown"
    assert rig.requests() == []

    image = ec2.create_image(InstanceId=builder, Name="baked")["ImageId"]
    rig.until("the image", lambda: rig.steering.images()[0]["state"] == "available")
    rig.token()
    rig.launch(image=image)
    rig.until("a request", rig.requests)
    rig.decide("Approved")
    rig.until("a node", rig.nodes)
    assert rig.nodes()[0]["metadata"]["labels"][BAKED] == "true"


def test_a_builder_that_fails_stays_up_and_says_why(rig: Rig) -> None:
    rig.surroundings.builder_failure = "packages cannot be installed"
    rig.launch(render_builder_user_data("Ubuntu", rig.facts(), RenderOptions()))
    rig.until("it has given up", lambda: rig.machine().failure)
    assert rig.console().endswith("phase=failed at=packages status=1 reason=packages cannot be installed\n")
    assert rig.listed().state == "running"


def test_kubelet_authenticates_as_its_node_and_its_kubeconfig_is_private(rig: Rig) -> None:
    name = rig.join()
    rig.until("the end of the boot", lambda: rig.machine().joined)
    kubeconfig = rig.folder / name / "kubelet.conf"
    assert kubeconfig.stat().st_mode & 0o077 == 0
    assert not (rig.folder / name / "bootstrap-kubelet.conf").exists(), "the token is not kept"
    with KubeApi.from_kubeconfig(str(kubeconfig)) as itself:
        review = {"apiVersion": "authentication.k8s.io/v1", "kind": "SelfSubjectReview"}
        answer = msgspec.json.decode(itself.create("/apis/authentication.k8s.io/v1/selfsubjectreviews", review))
    assert answer["status"]["userInfo"]["username"] == f"system:node:{name}"
    assert "system:nodes" in answer["status"]["userInfo"]["groups"]


def test_instance_with_unknown_token_does_not_join(rig: Rig) -> None:
    rig.token(known=False)
    rig.launch()
    rig.until("a try and another", lambda: rig.console().count("phase=join") > 1)
    assert "is tried again" in rig.console()
    assert (rig.nodes(), rig.requests()) == ([], [])


def test_instance_with_expired_token_does_not_join(rig: Rig) -> None:
    rig.token(lives=timedelta(seconds=-1))
    rig.launch()
    rig.until("a try and another", lambda: rig.console().count("phase=join") > 1)
    assert (rig.nodes(), rig.requests()) == ([], [])


def test_instance_waits_until_a_valid_token_is_published(rig: Rig) -> None:
    rig.launch()
    rig.until("it waits", lambda: f"waiting for {PARAMETER}: HTTP 400 ParameterNotFound" in rig.console())
    rig.publish("this is no token")
    rig.until("it waits on", lambda: "not a bootstrap token" in rig.console())
    assert (rig.nodes(), rig.requests()) == ([], [])
    rig.token()
    rig.until("a request", rig.requests)


def test_a_rotated_token_is_read_for_the_next_try(rig: Rig) -> None:
    rig.token(known=False)
    rig.launch()
    rig.until("a try", lambda: "is tried again" in rig.console())
    rig.token()
    rig.until("a request", rig.requests)


def test_instance_powers_off_after_join_timeout(hasty: Rig) -> None:
    name = hasty.launch()
    hasty.until("its end", lambda: hasty.listed().state == "stopped")
    hasty.until("it is gone", lambda: not hasty.room.machines)
    assert hasty.nodes() == []
    said = hasty.aws.session.client("ec2").get_console_output(InstanceId=name)["Output"]
    assert "phase=failed at=token status=1 reason=no bootstrap token" in said
    assert said.endswith("reboot: Power down\r\n")


def test_instance_does_not_send_its_token_if_ca_is_not_pinned(rig: Rig) -> None:
    rig.token()
    rig.launch(render_user_data(node_class(), rig.facts(ca_cert_hashes=("sha256:" + "0" * 64,))))
    rig.until("a try and another", lambda: rig.console().count("phase=join") > 1)
    assert "matches none of the pinned public keys" in rig.console()
    assert (rig.nodes(), rig.requests()) == ([], [])


def test_instance_whose_csr_is_denied_does_not_join(rig: Rig) -> None:
    rig.token()
    rig.launch()
    rig.until("a request", rig.requests)
    rig.until("a denial and another", lambda: rig.decide("Denied") or rig.console().count("request denied") > 1)
    assert rig.nodes() == []


def test_custom_script_is_not_retried(rig: Rig) -> None:
    rig.token(known=False)
    rig.launch(render_user_data(node_class(userData=USER_SCRIPT), rig.facts()))
    rig.until("its end", lambda: rig.listed().state == "stopped")
    assert (rig.nodes(), rig.requests()) == ([], [])


def test_user_data_without_join_facts_makes_no_node(rig: Rig) -> None:
    rig.token()
    name = rig.launch("#!/bin/sh\ntrue\n")
    rig.until("its end", lambda: rig.listed().state == "stopped")
    said = rig.aws.session.client("ec2").get_console_output(InstanceId=name)["Output"]
    assert "phase=failed at=begin" in said
    assert rig.nodes() == []


def test_unreachable_api_server_is_retried(rig: Rig) -> None:
    rig.token()
    rig.launch(render_user_data(node_class(), rig.facts(endpoint="127.0.0.1:1")))
    rig.until("a try and another", lambda: rig.console().count("does not answer") > 1)


def test_dropped_connection_to_parameter_store_is_retried(rig: Rig) -> None:
    rig.token()
    rig.aws.server.fault("GetParameter", moment="cut", times=2)
    rig.launch()
    rig.until("a request", rig.requests)
    assert "Parameter Store does not answer" in rig.console()


def bound_pod(name: str, node: str) -> Manifest:
    container = {"name": "main", "image": "registry.example/x"}
    spec = {"nodeName": node, "containers": [container], "terminationGracePeriodSeconds": 30}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "namespace": "default"}, "spec": spec}


def test_kubelet_runs_only_its_own_pods_and_removes_deleted_ones(rig: Rig) -> None:
    name = rig.join()
    rig.api.create(api_paths.pods("default"), bound_pod("mine", name))
    rig.api.create(api_paths.pods("default"), bound_pod("others", "elsewhere"))
    pods = {"mine": "Running", "others": "Pending"}
    rig.until("a running pod", lambda: phases(rig) == pods)
    [status] = [p["status"] for p in list_items(rig.api, api_paths.pods()) if p["metadata"]["name"] == "mine"]
    assert {c["type"]: c["status"] for c in status["conditions"]}["Ready"] == "True"
    assert status["containerStatuses"][0]["state"]["running"]["startedAt"]
    rig.api.delete(api_paths.pods("default", "mine"))
    rig.until("its end", lambda: phases(rig) == {"others": "Pending"})


def phases(rig: Rig) -> dict[str, str]:
    return {p["metadata"]["name"]: p["status"]["phase"] for p in list_items(rig.api, api_paths.pods())}


def test_kubelet_renews_its_lease_and_resets_unknown_status_to_ready(rig: Rig) -> None:
    name = rig.join()
    rig.until("a lease", lambda: list_items(rig.api, api_paths.leases("kube-node-lease")))
    [lease] = list_items(rig.api, api_paths.leases("kube-node-lease"))
    assert lease["spec"]["holderIdentity"] == name
    unknown = {"status": {"conditions": [{"type": "Ready", "status": "Unknown"}]}}
    rig.api.merge_patch(api_paths.status(api_paths.nodes(name)), unknown)
    rig.until("it speaks up", lambda: all(ready(n) for n in rig.nodes()))


def test_kubelet_stops_when_its_instance_is_terminated(rig: Rig) -> None:
    name = rig.join()
    rig.steering.apply_action("terminate", name)
    rig.until("it is off", lambda: not rig.room.machines)
    rig.api.create(api_paths.pods("default"), bound_pod("late", name))
    wait_until("the pod is seen", lambda: bool(rig.cache.items("pods")))
    for _ in range(5):
        rig.room.tick()
    assert phases(rig) == {"late": "Pending"}, "nobody runs it"
