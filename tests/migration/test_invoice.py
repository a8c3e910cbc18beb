"""Savings that `joinery cost` and `joinery replace` predict, compared with an independently computed invoice."""

import json
import re
from contextlib import ExitStack

import pytest
from click.testing import CliRunner

from agent.cli import root
from agent.kube import api_paths
from agent.model import names
from tests.cli.commands.prices_helpers import reserved, savings_plan, start
from tests.migration.cost_preview_helpers import run_pod, serve_kind
from tests.migration.fixed_helpers import add_worker
from tests.migration.invoice_helpers import HOURS, Machine, list_price, monthly_fall
from tests.preflight.node_prerequisites.making import made
from tests.sim.aws.server import REGION, ZONE_A
from tests.sim.conftest import server, session, world

pytestmark = pytest.mark.slow

__all__ = ["server", "session", "world"]
SIZES = {"m5.xlarge": ("4", "15400Mi"), "c5.2xlarge": ("8", "15400Mi")}
RISES = r"raises the invoice by \$(\d+)"
SOON = "2027-02-01T00:00:00.000Z"


class Team:
    """Equal fixed workers, each with so many pods.

    With a pool but no daemon, the commands say that they count prices of us-east-1. So does the invoice.
    """

    def __init__(self, cluster, folder, kind, workers, pods, cpu, has_pool):
        self.cluster, self.folder, self.world = cluster, folder, cluster.world
        self.factor, self.gib = (1, 20) if has_pool else (1.25, 40)
        self.pods, self.commitments = [], {}
        [control_plane] = self.world.server.ask("/_instances", method="GET")
        self.machines = {"control-plane": self.machine(control_plane["type"])}
        size = dict(zip(("cpu", "memory"), SIZES[kind], strict=True)) | {"pods": "110"}
        status = {"capacity": size, "allocatable": size, "conditions": [{"type": "Ready", "status": "True"}]}
        disks = [{"DeviceName": "/dev/sda1", "Ebs": {"VolumeSize": self.gib, "VolumeType": "gp3"}}]
        for node in (f"w{number}" for number in range(workers)):
            add_worker(cluster, node, {names.INSTANCE_TYPE: kind}, InstanceType=kind, BlockDeviceMappings=disks)
            cluster.api.merge_patch(api_paths.status(api_paths.nodes(node)), {"status": status})
            self.machines[node] = self.machine(kind)
            for name in (f"{node}x{number}" for number in range(pods)):
                run_pod(cluster, name, node, {"cpu": cpu, "memory": "1Gi"})
                self.pods.append(name)

    def machine(self, kind, spot_price=None, used_vcpus=0):
        return Machine(
            kind, spot_price or list_price(kind) * self.factor, ZONE_A, bool(spot_price), self.gib, used_vcpus
        )

    def empty(self, node, labels):
        """Add an m5.xlarge that `joinery replace` has emptied, and return the ID of its instance."""
        instance = add_worker(
            self.cluster, node, labels | {names.REPLACE_LABEL: names.REPLACE_DRAINED}, InstanceType="m5.xlarge"
        )
        self.cluster.api.merge_patch(api_paths.nodes(node), {"spec": {"unschedulable": True}})
        return instance

    def commit(self, instances=(), plans=()):
        self.world.server.ask("/_account", {"commitments": {"reservedInstances": instances, "savingsPlans": plans}})
        # A plan's rates are the region's, also where the list prices are those of us-east-1.
        plans = [plan | {"commitment": float(plan["commitment"]) * self.factor / 1.25} for plan in plans]
        self.commitments = {"reserved": instances, "plans": plans}

    def measure(self, cpu):
        serve_kind(self.cluster, "metrics.k8s.io/v1beta1", "PodMetrics", "pods")
        for name in self.pods:
            one = {"apiVersion": "metrics.k8s.io/v1beta1", "kind": "PodMetrics", "metadata": {"name": name}}
            one["containers"] = [{"name": "main", "usage": {"cpu": cpu, "memory": "500Mi"}}]
            self.cluster.api.create("/apis/metrics.k8s.io/v1beta1/namespaces/default/pods", one)

    def run(self, *words):
        where = ("--kubeconfig", str(self.folder / "admin.conf"), "--settings", str(self.folder / "none"))
        region = ("--region", REGION) if words[0] == "cost" else ()
        done = CliRunner().invoke(root, [*words, *where, *region], catch_exceptions=False)
        assert done.exit_code == 0, done.output
        return done

    def said(self, *words):
        return " ".join(self.run(*words).output.replace("#", "").split())

    def steps(self):
        return {step["name"]: step for step in json.loads(self.run("cost", "-o", "json").stdout)["steps"]}

    def fall(self, step, pod_vcpus=0.0):
        """Return what the invoice falls by in a month. Pods are spread evenly over the workers and the new nodes."""
        each = pod_vcpus * len(self.pods) / sum(name.startswith("w") for name in self.machines)
        for name, machine in self.machines.items():
            machine.used_vcpus = each * name.startswith("w")
        new = []
        for one in step["instead"]:
            used = each * len(step["canGo"]) / len(step["instead"])
            new.append(self.machine(one["instanceType"], one["price"] if one["capacityType"] == "spot" else None, used))
        staying = [machine for name, machine in self.machines.items() if name not in step["canGo"]]
        open_share = 60 / 168 if step["name"] == "close" else 1
        return monthly_fall(list(self.machines.values()), staying, new, open_share, **self.commitments)


@pytest.fixture
def team(world, tmp_path):
    """Return a function that makes a team. With ``types``, it has a pool of those; else none yet."""
    world.server.ask("/_delays", {"pending": 0})
    with ExitStack() as stack:

        def make(kind="m5.xlarge", workers=6, pods=4, cpu="500m", types=()):
            cluster = stack.enter_context(made({"machines": {"workers": 0, "by_address": True}}, world, tmp_path))
            if types:
                wanted = {names.INSTANCE_TYPE: list(types), names.CAPACITY_TYPE: ["on-demand"]}
                requirements = [{"key": key, "operator": "In", "values": values} for key, values in wanted.items()]
                spec = {"template": {"spec": {"requirements": requirements}}}
                cluster.api.merge_patch(api_paths.node_pools("general"), {"spec": spec})
            else:
                cluster.api.delete(api_paths.node_pools("general"))
            return Team(cluster, tmp_path, kind, workers, pods, cpu, has_pool=bool(types))

        yield make


def promised(screen):
    """Return the dollars that the screen promises for each step, counted from today's invoice."""
    first = re.search(r"^Save \D*([\d,]+)", screen, re.MULTILINE)
    amounts = {"first": int(first[1].replace(",", ""))} if first else {}
    rows = re.findall(r"^  \$(\d+) +([a-z]\S+)", screen, re.MULTILINE)
    return amounts | {name: amounts.get("first", 0) + int(more) for more, name in rows}


def about(dollars):
    return pytest.approx(dollars, rel=0.1, abs=2)


ACCOUNTS = {
    "none": {},
    "two of six": {"instances": [reserved("ri", "m5.xlarge", 2)]},
    "all": {"instances": [reserved("ri", "m5.xlarge", 6)]},
    "another size": {"instances": [reserved("ri", "m5.4xlarge", 1)]},
    "zonal": {"instances": [reserved("ri", "m5.xlarge", 6, scope="Availability Zone", availabilityZone=ZONE_A)]},
    "family plan": {"plans": [savings_plan("sp", "0.6", ec2InstanceFamily="m5", region=REGION)]},
    "both kinds": {"instances": [reserved("ri", "m5.large", 4)], "plans": [savings_plan("sp", "0.3")]},
}


@pytest.mark.parametrize("account", ACCOUNTS)
def test_each_step_agrees_with_the_invoice_and_none_that_raises_it_is_listed_as_a_saving(team, account):
    shop = team()
    shop.commit(**ACCOUNTS[account])
    steps = shop.steps()
    assert steps.keys() >= {"first", "close"}
    falls = {name: shop.fall(step) for name, step in steps.items()}
    assert {name: step["invoiceSavingPerHour"] * HOURS for name, step in steps.items()} == about(falls)

    screen = shop.run("cost", "-v").stdout

    beyond = {name: fall - max(0, falls["first"]) * (name != "first") for name, fall in falls.items()}
    assert promised(screen) == {name: about(falls[name]) for name, more in beyond.items() if more > 1}
    rises = {name: -int(rise) for name, rise in re.findall(rf"^  (\S+) +{RISES}", screen, re.MULTILINE)}
    assert rises == {name: about(more) for name, more in beyond.items() if more < -1}
    assert bool(rises) or account not in {"all", "zonal"}


@pytest.mark.parametrize(
    "commitments",
    [
        {"instances": [reserved("ri", "m5.large", 8)]},
        {"instances": [reserved("ri", "m5.large", 7)]},
        {"instances": [reserved("ri", "m5.xlarge", 4, scope="Availability Zone", availabilityZone=ZONE_A)]},
        {"plans": [savings_plan("sp", "0.48", ec2InstanceFamily="m5", region=REGION)]},
    ],
    ids=["regional", "half a worker", "zonal", "family plan"],
)
def test_workers_covered_by_commitments_are_not_removed_if_that_lowers_the_invoice_more(team, commitments):
    shop = team(pods=2, types=["m5a.xlarge"])
    at_list_prices = shop.steps()["first"]
    shop.commit(**commitments)
    uncovered = shop.fall({"name": "first", "canGo": ["w0", "w1"], "instead": []})

    first = shop.steps()["first"]

    assert first["invoiceSavingPerHour"] * HOURS == about(shop.fall(first))
    assert shop.fall(first) >= uncovered - 1 > shop.fall(at_list_prices)
    assert shop.said("cost", "--step", "first").endswith(f"joinery replace {' '.join(first['canGo'])}")


def test_a_queued_renewal_postpones_the_saving(team):
    shop = team(workers=2, pods=1, types=["m5a.large"])
    renewal = reserved("next", "m5.xlarge", 2, state="queued", start="2027-02-01T00:00:01.000Z")
    shop.commit(
        [
            reserved("soon", "m5.xlarge", 2, end=SOON),
            renewal,
            renewal | {"state": "queued-deleted", "end": "2030-01-01T00:00:00.000Z"},
        ]
    )

    screen = shop.said("cost")

    assert "Run this again after 2028-03-01" in screen
    assert "2027-02-01" not in screen
    assert "2030" not in screen


def test_cost_script_and_replace_report_unused_commitments_and_their_end_date(team):
    shop = team(pods=2, cpu="1500m", types=["m5a.xlarge"])
    shop.commit([reserved("late", "m5.xlarge", 2), reserved("soon", "m5.xlarge", 4, end=SOON)])
    first = shop.steps()["first"]
    rise = -shop.fall(first)
    shop.commitments["reserved"] = shop.commitments["reserved"][:1]
    then = -shop.fall(first)
    shop.commitments = {}
    last = shop.fall(first)

    screen, script = shop.said("cost"), shop.said("cost", "--step", "first")
    replacing = shop.said("replace", "--dry-run", *first["canGo"])

    assert "Save " not in screen
    assert "--step first" not in screen
    assert first["invoiceSavingUntil"] == "2027-02-01"
    for said in (screen[screen.index(" first ") :], script, replacing):
        found = re.search(rf"{RISES} a month until 2027-02-01, then {RISES}, and from 2028-03-01 saves \$(\d+)", said)
        assert list(map(int, found.groups())) == [about(rise), about(then), about(last)]
    for said in (script, replacing):
        assert (
            "you pay for Reserved Instances 4 m5.xlarge (soon) until 2027-02-01, and 100% of it would be unused" in said
        )


def test_commitment_taken_over_by_other_instances_reduces_no_savings_unless_they_are_drained(team):
    shop = team(workers=3, pods=1, cpu="3", types=["m5a.xlarge"])
    start(shop.world, "m5.xlarge", 1)
    shop.empty("emptied", {names.INSTANCE_TYPE: "m5.xlarge"})
    shop.machines["other"] = shop.machine("m5.xlarge")
    shop.commit([reserved("ri", "m5.xlarge", 2)])

    first = shop.steps()["first"]

    assert first["invoiceSavingPerHour"] * HOURS == about(shop.fall(first))


def test_drained_worker_is_found_in_ec2_without_settings_or_labels(team):
    shop = team(workers=1, pods=1, types=["m5.xlarge"])
    instance = shop.empty("old", labels={})

    assert "1 drained instance still runs, costing $140 a month" in shop.said("cost")
    given_back = shop.said("replace", "--dry-run", "old")
    assert f"aws ec2 terminate-instances --region {REGION} --instance-ids {instance}" in given_back

    shop.world.session.client("ec2").terminate_instances(InstanceIds=[instance])
    screen = shop.said("cost")
    assert "kubectl delete node old" in screen
    assert "Joinery needs AWS credentials" not in screen


def test_cost_and_replace_agree_on_commitment_coverage_of_a_drained_worker(team):
    shop = team(workers=1, pods=1, types=["m5.xlarge"])
    shop.empty("old", {names.INSTANCE_TYPE: "m5.xlarge"})
    shop.commit([reserved("ri", "m5.xlarge", 2)])

    screen, replacing = shop.said("cost"), shop.said("replace", "--dry-run", "old")

    assert "commitments cover $280" in screen
    for said in (screen, replacing):
        assert "saves nothing until 2028-03-01, then saves $140" in said


def test_unreadable_commitments_are_reported_once_and_the_others_still_count(team):
    shop = team(workers=2, pods=1, types=["m5.large"])
    shop.commit([reserved("ri", "m5.xlarge", 2)], [savings_plan("sp", "1")])
    for action, unread, counted in (
        ("DescribeReservedInstances", "Reserved Instances", "sp"),
        ("DescribeSavingsPlans", "Savings Plans", "ri"),
        ("DescribeSavingsPlanRates", "Savings Plans", "ri"),
    ):
        shop.world.server.fault(action, code="AccessDeniedException")

        script = shop.said("cost", "--step", "first")

        assert script.count(f"even pay more: {unread} cannot be read, because") == 1
        assert action in script
        assert re.findall(r"\((ri|sp)\) until", script) == [counted]

    ec2 = shop.world.session.client("ec2")
    ec2.terminate_instances(InstanceIds=[one["id"] for one in shop.world.server.ask("/_instances", method="GET")])
    assert "cannot be read, because these AWS credentials see none of the cluster's instances" in shop.said("cost")


@pytest.mark.parametrize(
    ("use", "vcpus", "words"),
    [
        ("900m", 0.9, r"cost \$(\d+) more a month at the pods' current CPU usage, which would raise"),
        (None, 0.9, r"cost up to \$(\d+) more a month if pods use the CPU that they request, which would raise"),
        ("20m", 0.02, None),
    ],
    ids=["busy", "not measured", "idle"],
)
def test_cpu_credit_cost_is_shown_next_to_savings_that_it_could_cancel(team, use, vcpus, words):
    shop = team("c5.2xlarge", 2, 8, "900m", types=["t3.medium"])
    if use:
        shop.measure(use)
    first = shop.steps()["first"]

    said = [shop.said("cost"), shop.said("cost", "--step", "first"), shop.said("replace", "--dry-run", "w0", "w1")]

    assert (first["invoiceSavingPerHour"] - first["cpuCreditsPerHour"]) * HOURS == about(shop.fall(first, vcpus))
    for text in said:
        if words is None:
            assert "CPU credits" not in text
        else:
            assert int(re.search(words, text)[1]) == about(shop.fall(first) - shop.fall(first, vcpus))


def test_cost_describes_workers_and_disks_once_regardless_of_their_number(team):
    cluster = team()
    before = len(cluster.world.server.ask("/_calls", method="GET"))

    cluster.run("cost")

    asked = [call["action"] for call in cluster.world.server.ask("/_calls", method="GET")[before:]]
    assert asked.count("DescribeVolumes") == 1
    assert asked.count("DescribeInstances") == 2  # the workers, and all that commitments may pay for
