"""The leader publishes its status in the cluster, and a command on another computer reads it."""

import json
from concurrent.futures import ThreadPoolExecutor, wait
from datetime import timedelta

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from agent import __version__
from agent.cli import root
from agent.cli.before_trial import wait_until_ready
from agent.cli.published_status import read_published_status
from agent.daemon.health import problems_from_errors
from agent.daemon.status_publisher import CURRENT_SECONDS, DETAILS_SECONDS, StatusPublisher
from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.installation.recorded_settings import record_settings
from agent.kube.lease import LeaseLock
from agent.kube.status_configmap import CONFIG_MAP, read_status, write_status
from agent.model import names
from agent.model.ec2 import CapacityError
from agent.model.inputs.snapshot import FixedInstance
from agent.report.records.log_and_events import CycleLogger
from agent.report.serving.reporter import Reporter
from agent.report.status_document import (
    DaemonStatus,
    NodeChange,
    OpenProvisioningRequest,
    PendingPod,
    PlanItem,
    Problem,
)
from agent.report.status_problems import status_and_headline
from agent.settings import override, parse
from tests.build import NOW, snapshot
from tests.cli.commands.live_helpers import fill
from tests.kube.install_server import InstallServer
from tests.report import example_plans
from tests.report.fleets import drawn

SETTINGS = parse({"clusterName": "team", "region": "eu-west-1"}, "")
PATH = api_paths.config_maps(names.NAMESPACE, CONFIG_MAP)
REFUSES = Problem("NodePool", "workers", "LaunchRefused", "EC2 refuses for 1m", "EC2 refuses")
ESCAPES = "\x1b]0;title\x07\x9b2J\u202e\nmore"


class Leader:
    """A daemon's Lease and publisher, with a status and a clock that the test sets."""

    def __init__(self, server, api, kubeconfig):
        self.server, self.api, self.kubeconfig, self.seconds = server, api, kubeconfig, 0.0
        self.snapshot, self.plan, fleet = drawn()
        self.fleet = replace(fleet, daemon=DaemonStatus(__version__), trouble=(), pending_pods=())
        self.lease = LeaseLock(api, names.NAMESPACE, "joinery", "cp_1", duration_seconds=300)
        self.publisher = StatusPublisher(
            api, SETTINGS, self.lease.held, lambda: (self.snapshot, self.plan, self.fleet), lambda: self.seconds
        )
        self.lease.holder_annotations = lambda: {names.STATUS_PUBLISHED_BY: "cp_1" * self.publisher.is_current()}
        server.store(api_paths.namespaces(names.NAMESPACE), {"metadata": {"name": names.NAMESPACE}})
        record_settings(api, names.NAMESPACE, SETTINGS)
        assert self.lease.try_acquire()

    def publish(self, seconds=CURRENT_SECONDS / 2, **changes):
        """Let time pass, change the status, and return whether that has led to a write."""
        self.seconds += seconds
        self.fleet = replace(self.fleet, at=self.fleet.at + timedelta(seconds=seconds), **changes)
        before = read_status(self.api, names.NAMESPACE) if not self.server.failures else None
        self.publisher.publish()
        assert self.lease.renew()
        return read_status(self.api, names.NAMESPACE) != before

    def heard(self):
        return read_published_status(self.api, names.NAMESPACE)

    def joinery(self, *words):
        done = CliRunner().invoke(root, [*words, "--kubeconfig", self.kubeconfig], color=True)
        assert done.exit_code == 0, done.output
        return done


@pytest.fixture
def leader(tmp_path):
    server = InstallServer()
    kubeconfig = str(server.kubeconfig(tmp_path / "admin.conf"))
    with KubeApi.from_kubeconfig(kubeconfig, throttle_retry_seconds=0) as api:
        yield Leader(server, api, kubeconfig)
    server.close()


def test_status_is_written_at_once_on_major_changes_after_a_minute_on_minor_ones_else_never(leader):
    assert leader.publish()
    assert not any(leader.publish(daemon=DaemonStatus(__version__, cycle_age_seconds=age)) for age in range(10))
    assert leader.publish(trouble=(REFUSES,))
    assert not leader.publish(trouble=(replace(REFUSES, message="EC2 refuses for 2m"),))
    assert leader.publish(DETAILS_SECONDS)
    assert leader.publish(trouble=())
    del leader.server.objects[PATH]
    assert leader.publish()
    assert leader.joinery("status").stdout.startswith("All is well.  team, eu-west-1")


def test_a_trial_waits_for_the_first_status_of_a_daemon_that_has_just_started(leader):
    leader.server.store(api_paths.node_pools("workers"), {"metadata": {"name": "workers"}})
    leader.snapshot = replace(leader.snapshot, instances=())
    with ThreadPoolExecutor() as threads:
        waiting = threads.submit(wait_until_ready, leader.api, SETTINGS, "workers")
        assert not wait([waiting], timeout=2).done
        leader.publish()
        waiting.result()


def test_standby_shows_the_leaders_problems_but_does_not_export_them_as_metrics(leader, tmp_path):
    journal = CycleLogger(None)
    journal.publish(*drawn(snapshot())[:2], ())
    settings = override(SETTINGS, ("listenAddress=none", f"observeRecord={tmp_path / 'observed.jsonl'}"))
    standby = Reporter(settings, journal, leader.api, lambda: DaemonStatus("1", leading=False, leader="cp_1"))

    def headline_after(*troubles):
        leader.publish(trouble=troubles)
        standby.poll_lease()
        return status_and_headline(standby.published()[2])[1]

    assert headline_after(REFUSES) == "EC2 refuses"
    assert headline_after(*problems_from_errors({"the job token": "KeyError"})) == "The job token fails"
    assert b"JobFailing" not in standby.pages()["/metrics"]().body
    assert headline_after() == "All is well"


def test_stale_status_is_shown_as_unknown_not_as_healthy(leader):
    def is_unknown():
        return leader.joinery("status").stdout.startswith("The daemon's problems are not known here.")

    leader.publish()
    leader.seconds += CURRENT_SECONDS  # the job hangs, and the Lease is still renewed
    assert leader.lease.renew()
    assert is_unknown()
    leader.publish()
    assert not is_unknown()

    leader.server.fail("PATCH", CONFIG_MAP, 403, "Forbidden")
    leader.publish(trouble=(REFUSES,))
    assert is_unknown()
    leader.publish()
    assert leader.joinery("status").stdout.startswith("EC2 refuses.")

    # A leader of 0.10.0 keeps the annotation that it finds.
    leader.server.objects[api_paths.leases(names.NAMESPACE, "joinery")]["spec"]["holderIdentity"] = "cp_2"
    assert is_unknown()


@pytest.mark.parametrize("text", ["", "{", "[]", '{"fleet": {"at": "2027-01-01T00:00:00Z"}}', "[" * 100_000])
def test_a_damaged_status_counts_as_missing_and_is_written_again(leader, text):
    leader.publish()
    write_status(leader.api, names.NAMESPACE, text)

    assert "is corrupt" in leader.heard().why_unknown
    assert leader.publish()
    assert leader.heard().status is not None


def test_status_of_five_thousand_failing_nodes_is_small_and_names_each_kind_of_problem(leader):
    many, long = [f"name-{number}" for number in range(5000)], "x" * 300
    troubles = (*(Problem("Node", name, "NotReady", long, f"{name} is down") for name in many), REFUSES)
    leader.snapshot = replace(
        leader.snapshot,
        fixed_instances={name: FixedInstance(name, "m5.large", "a", "on-demand", 1) for name in many},
        running_prices=dict.fromkeys(many, 1),
        in_process_state=replace(
            leader.snapshot.in_process_state, capacity_errors=tuple(CapacityError("spot", NOW, one) for one in many)
        ),
    )

    leader.publish(
        trouble=troubles,
        pending_pods=tuple(PendingPod(name, "Refused", long, code="LaunchRefused") for name in many),
        provisioning_requests=tuple(OpenProvisioningRequest(name, "Waiting", 1, long) for name in many),
        plan=tuple(PlanItem("keep", name, "workers", 0, long) for name in many),
        changes=tuple(NodeChange(NOW, "bought", name, "workers", "m5.large", "spot", 1, long) for name in many),
    )

    assert len(read_status(leader.api, names.NAMESPACE)) < 200 << 10
    status = leader.heard().status
    assert not status.has_all_refused
    assert "; EC2 refuses; the daemon has 49" in status_and_headline(status.fleet)[1]


def test_published_status_cannot_inject_terminal_escapes_or_choose_the_region(leader):
    pool, claim = example_plans.pool(), example_plans.claim("a", "aws:///eu-west-1a/i-1")
    wrong = [{"type": "Ready", "status": "False", "reason": "NodeClassNotReady", "message": ESCAPES}]
    pool["status"] = {"conditions": wrong}
    claim["status"]["conditions"] = [
        {"type": "DisruptionReason", "status": "True", "reason": "Drifted", "message": ESCAPES}
    ]
    node = example_plans.node("i-1", "aws:///eu-west-1a/i-1")
    node["metadata"]["labels"][names.REGION] = "us-west-2"
    fill(leader.server, pool, claim, node, example_plans.pod("p"))
    refusal = CapacityError("", NOW + timedelta(days=36500), code="Blocked", message=ESCAPES)
    leader.snapshot = replace(
        leader.snapshot,
        fixed_instances={"i-1": FixedInstance(ESCAPES, ESCAPES, ESCAPES, ESCAPES, 1)},
        in_process_state=replace(leader.snapshot.in_process_state, capacity_errors=(refusal,)),
    )
    leader.publish(
        region="us-west-2",
        daemon=DaemonStatus(ESCAPES, ESCAPES, faults=(ESCAPES,)),
        trouble=(Problem(ESCAPES, ESCAPES, ESCAPES, ESCAPES, ESCAPES),),
        pending_pods=(PendingPod("default/p", "Refused", ESCAPES, code=ESCAPES),),
    )

    for command in (
        "status",
        "pending",
        "pools",
        "nodes",
        "explain pod/p",
        "explain i-1",
        "explain nodepool/default",
        "cost -v",
        "plan",
    ):
        said = leader.joinery(*command.split()).output
        assert said.replace("\n", "").isprintable(), command
        assert "us-west-2" not in said
    assert json.loads(leader.joinery("status", "-o", "json").stdout)["region"] == "eu-west-1"


def test_a_daemon_with_other_settings_or_of_another_release_is_named(leader):
    leader.publish()
    assert leader.joinery("status").stderr == ""

    record_settings(leader.api, names.NAMESPACE, SETTINGS.model_copy(update={"max_nodes": 3}))
    leader.publish(daemon=DaemonStatus("9.0.0"))

    notes = leader.joinery("status").stderr
    assert "stored in the cluster, but the daemon runs with different settings" in notes
    assert f"the daemon is Joinery 9.0.0, but this command is {__version__}" in notes
