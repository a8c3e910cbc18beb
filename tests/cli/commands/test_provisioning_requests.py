"""ProvisioningRequests in files and in a cluster, as `plan`, `explain`, `check` and `status` show them."""

import json
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from agent.aws.price_table import PriceTable
from agent.cli import root
from agent.core.decide import decide
from agent.model.inputs.snapshot import Snapshot
from agent.report.status import status_text
from agent.report.status.document_builder import build_status_document
from agent.report.status_document import StatusDocument
from agent.report.status_problems import status_and_headline
from tests import build
from tests.cli.commands.live_helpers import fill, run, server  # noqa: F401 - a fixture
from tests.core.provisioning.provisioning_requests_helpers import provisioned, request
from tests.kube.install_server import InstallServer
from tests.manifests.cases import REQUEST, changed
from tests.report.example_plans import examples, pod, pool, world

EXAMPLE = examples("worker-scalable.yaml", "provisioning-request.yaml")
TEMPLATE: dict[str, Any] = {
    "apiVersion": "v1",
    "kind": "PodTemplate",
    "metadata": {"name": "worker", "namespace": "default"},
    "template": {"spec": pod("p")["spec"]},
}


def joinery(*arguments: str) -> Result:
    done = CliRunner().invoke(root, arguments)
    assert done.exception is None or isinstance(done.exception, SystemExit), done.exception
    return done


def test_the_plan_of_the_example_names_the_request_and_no_placeholder() -> None:
    text = joinery("plan", *EXAMPLE).stdout
    assert text.count("required for 1 pod of ProvisioningRequest default/train") == 8
    assert "waiting for 8 nodes to start" in text
    refused, closing = joinery("plan", *EXAMPLE, "--set", "maxNodes=2").stdout.splitlines()
    assert refused.startswith(
        "  x reject  ProvisioningRequest default/train  only 4 of 8 pods can get a node, because "
    )
    assert closing.startswith("Plan: 0 to launch")


def test_forecast_of_added_request_launches_its_nodes_and_converges() -> None:
    text = joinery("plan", *EXAMPLE[:2], "--with", EXAMPLE[3]).stdout
    assert "The edits launch 8 nodes and disrupt 0." in text
    assert "still changing" not in text


def test_a_request_is_explained() -> None:
    assert joinery("explain", "provreq/train", *EXAMPLE).stdout.startswith("provisioningrequest default/train: Provi")
    body = json.loads(joinery("explain", "provisioningrequest/default/train", *EXAMPLE, "-o", "json").stdout)
    assert (body["state"], sum(place["pods"] for place in body["room"])) == ("Provisioning", 8)
    assert "did you mean default/train?" in joinery("explain", "provreq/ml/train", *EXAMPLE).stderr


@pytest.mark.parametrize(
    ("edit", "said"),
    [
        (("spec.podSets.0.podTemplateRef.name", "other"), "Refused, there is no PodTemplate default/other"),
        (("spec.podSets.0.count", 10_001), "Refused, it asks for 10,001 pods, but Joinery supports at most 10,000"),
        (("spec.parameters", {"ValidUntilSeconds": "1h"}), 'must be a number of seconds, not "1h"'),
        (("spec.parameters", {"processorInstance": "theirs"}), "Ignored, it is meant for another autoscaler"),
        (("spec.provisioningClassName", "queued-provisioning.gke.io"), "Ignored, it is meant for another autoscaler"),
        (
            ("spec.provisioningClassName", "check-capacity.autoscaling.x-k8s.io"),
            "Waiting, the ready nodes lack capacity (pods that fit: 0 of 2)",
        ),
        (
            ("status", {"conditions": [{"type": "Accepted", "status": "True"}]}),
            "Ignored, another autoscaler has handled this ProvisioningRequest",
        ),
    ],
)
def test_a_request_that_gets_no_nodes_says_why(tmp_path: Path, edit: tuple[str, Any], said: str) -> None:
    files = world(tmp_path, pool(), TEMPLATE, changed(REQUEST, edit))
    assert said in joinery("explain", "provreq/request", *files).stdout
    assert json.loads(joinery("plan", *files, "-o", "json").stdout)["actions"] == []


def test_a_volume_of_the_template_counts_unless_it_is_ephemeral(tmp_path: Path) -> None:
    volumes = [{"name": "scratch", "ephemeral": {}}, {"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]
    for number, state in ((1, "Provisioning"), (2, "Refused")):
        template = changed(TEMPLATE, ("template.spec.volumes", volumes[:number]))
        assert (
            f": {state}, " in joinery("explain", "provreq/request", *world(tmp_path, pool(), template, REQUEST)).stdout
        )


def test_the_plan_of_a_cluster_has_its_requests(server: InstallServer, tmp_path: Path) -> None:  # noqa: F811
    fill(server, pool())
    server.store("/api/v1/namespaces/default/podtemplates/worker", changed(TEMPLATE))
    server.store("/apis/autoscaling.x-k8s.io/v1/namespaces/default/provisioningrequests/request", changed(REQUEST))
    placed = json.loads(run(server, tmp_path, "plan", "-o", "json").stdout)["placements"]
    assert sorted(placed) == [f"default/provisioning-request:request:{number}" for number in range(2)]
    server.fail("GET", "/provisioningrequests", 403, "Forbidden")
    assert json.loads(run(server, tmp_path, "plan", "-o", "json").stdout)["placements"] == {}


def fleet_of(asked: Snapshot) -> StatusDocument:
    return build_status_document(asked, decide(asked), PriceTable("ap-northeast-2", "", "", exact=True))


def test_status_shows_booked_nodes_and_request_that_needs_user_action() -> None:
    booked = fleet_of(provisioned())
    assert {node.phase for node in booked.nodes} == {"Booked"}
    assert "Provisioned, Joinery holds space for its pods until 12:10:00 UTC" in status_text.format_status(
        booked, status_text.Screen()
    )
    too_large = fleet_of(build.snapshot(provisioning_requests=(request(cpu="64"),)))
    assert "ProvisioningRequest default/train cannot get nodes" in status_and_headline(too_large)[1]
