"""`joinery prices` lists commitments and prints manifests that use exactly the requested share of them."""

import json
from collections import Counter
from pathlib import Path

import pytest
import yaml
from click.testing import CliRunner

from agent.cli import root
from tests.cli.commands.prices_helpers import reserved, savings_plan, start
from tests.sim.aws.server import REGION, ZONE_A, ZONE_C
from tests.sim.conftest import server, session, world

__all__ = ["server", "session", "world"]
GENERAL = str(Path(__file__).resolve().parents[3] / "examples/general.yaml")


def run(*arguments):
    return CliRunner().invoke(root, arguments)


def prices(world, *arguments, instances=(), plans=(), **more):
    world.server.ask("/_account", {"commitments": {"reservedInstances": instances, "savingsPlans": plans, **more}})
    return run("prices", "--region", REGION, *arguments)


def limits(text):
    return {d["metadata"]["name"]: d["spec"]["limits"] for d in yaml.safe_load_all(text) if d["kind"] == "NodePool"}


def test_only_active_commitments_for_ec2_are_listed(world):
    instances = [reserved("ri-1", "m5.xlarge", 10), reserved("ri-2", "c5.large", 1, state="retired")]
    plans = [savings_plan("sp-1", "1.5"), savings_plan("sp-2", "9", savingsPlanType="SageMaker")]
    done = prices(world, instances=instances, plans=[*plans, savings_plan("sp-3", "9", state="queued")])
    assert [" ".join(line.split()) for line in done.stdout.splitlines()] == [
        "KIND AMOUNT COVERS IN USE ENDS ID",
        "Reserved Instances 10 m5.xlarge Linux/UNIX in any zone 0% 2028-03-01 ri-1",
        "Compute Savings Plan $1.500/h all instances 0% 2028-03-01 sp-1",
    ]
    assert "other accounts" in done.stderr


def test_printed_pool_is_filled_to_its_share_before_other_pools_launch(world, tmp_path):
    instances = [reserved("ri-1", "m5.xlarge", 6), reserved("ri-2", "m5.2xlarge", 1)]
    done = prices(world, "-f", GENERAL, "--share", "50%", instances=instances)
    assert (
        "# 50% of Reserved Instances 6 m5.xlarge (ri-1): 12 vCPUs. Subtract them from spec.limits.cpu on 2028-03-01."
        in done.stdout
    )
    paid, pods = tmp_path / "paid.yaml", tmp_path / "pods.yaml"
    paid.write_text(done.stdout)
    spec = {"containers": [{"name": "c", "resources": {"requests": {"cpu": "1", "memory": "3Gi"}}}]}
    pods.write_text(
        yaml.safe_dump_all(
            {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": f"p{n}"}, "spec": spec} for n in range(20)
        )
    )
    assert run("check", "-f", str(paid), "-f", GENERAL).exit_code == 0
    launches = json.loads(run("plan", "-f", GENERAL, "-f", str(paid), "-f", str(pods), "-o", "json").stdout)["actions"]
    placed = Counter()
    for launch in launches:
        placed[launch["nodePool"]] += len(launch["pods"])
        assert launch["nodePool"] == "general" or (launch["instanceType"][:3], launch["price"] < 0.001) == ("m5.", True)
    assert placed == {"general-paid-m5": 16, "general": 4}


def test_the_rates_for_linux_are_found_however_aws_spells_platform_and_tenancy(world):
    plans = [savings_plan("here", "0.91", ec2InstanceFamily="m5", region=REGION)]
    done = prices(world, "-f", GENERAL, "--share", "100%", plans=plans, ratesInCapitals=True)
    assert limits(done.stdout) == {"general-paid-m5-plan": {"cpu": 30}}


def test_each_commitment_kind_gets_its_limit_and_unusable_ones_are_noted(world):
    instances = [
        reserved("zonal", "c5.xlarge", 2, scope="Availability Zone", availabilityZone=f"{REGION}a"),
        reserved("windows", "m5.large", 4, productDescription="Windows"),
        reserved("dedicated", "m5.large", 4, instanceTenancy="dedicated"),
        reserved("arm", "m7g.large", 4),
    ]
    # A vCPU of m5 costs $0.06 here, and a plan pays half of the price.
    plans = [
        savings_plan("here", "0.91", ec2InstanceFamily="m5", region=REGION),
        savings_plan("elsewhere", "1", ec2InstanceFamily="m5", region="eu-west-1"),
        savings_plan("compute", "1"),
    ]
    done = prices(world, "-f", GENERAL, "--share", "100%", instances=instances, plans=plans)
    found = limits(done.stdout)
    assert 25 <= found.pop("general-paid-compute-plan")["cpu"] <= 40
    assert found == {"general-paid-c5-xlarge-2a": {"cpu": 8}, "general-paid-m5-plan": {"cpu": 30}}
    assert done.stderr.splitlines() == [
        "note: windows is skipped: it is not for Linux with default tenancy",
        "note: dedicated is skipped: it is not for Linux with default tenancy",
        "note: arm is skipped: NodePool general allows no instance that it covers",
        "note: elsewhere is skipped: it has no rates for this region",
    ]


def test_a_pool_for_reserved_t_instances_has_only_their_size(world, tmp_path):
    """They cover every size, but t3.small and t3.large both have 2 vCPUs, so a CPU limit could not count them."""
    [manifest] = (one for one in yaml.safe_load_all(Path(GENERAL).read_text()) if one["kind"] == "NodePool")
    sizes = {"key": "node.kubernetes.io/instance-type", "operator": "In", "values": ["t3.medium", "t3.large"]}
    manifest["spec"]["template"]["spec"]["requirements"] = [sizes]
    file = tmp_path / "pools.yaml"
    file.write_text(yaml.safe_dump(manifest))
    instances = [reserved("medium", "t3.medium", 3), reserved("small", "t3.small", 2)]

    done = prices(world, "-f", str(file), "--share", "100%", instances=instances)

    assert limits(done.stdout) == {"general-paid-t3-medium": {"cpu": 6}}
    assert "note: small is skipped: NodePool general does not allow t3.small\n" in done.stderr


@pytest.mark.parametrize(
    ("arguments", "code", "words"),
    [
        ((), 0, "has no active Reserved Instances"),
        (("-f", GENERAL), 2, "add --share"),
        (("-f", GENERAL, "--share", "0.5"), 2, "not a percentage"),
        (("-f", GENERAL, "--share", "50%"), 1, "no Savings Plan or Reserved Instance that NodePool general could use"),
    ],
)
def test_missing_commitments_or_invalid_share_is_explained(world, arguments, code, words):
    done = prices(world, *arguments)
    assert (done.exit_code, words in done.output) == (code, True), done.output


def test_daemon_role_lacks_permission_to_list_commitments(world, monkeypatch):
    world.server.ask("/_policies", {"name": "team"})
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "joinery-control-plane")
    done = prices(world)
    assert done.exit_code == 1
    assert "ec2:DescribeReservedInstances" in done.stderr
    assert "administrator's credentials" in done.stderr


def in_use(done):
    return {line.split()[-1]: line.split()[-3] for line in done.stdout.splitlines()[1:]}


def test_reserved_instances_used_up_by_fixed_instances_produce_no_pool(world):
    start(world, "m5.large", 3)
    instances = [reserved("ri-1", "m5.large", 3)]
    listed = prices(world, instances=instances)
    assert (in_use(listed), "--share" in listed.stderr) == ({"ri-1": "100%"}, False)
    done = prices(world, "-f", GENERAL, "--share", "100%", instances=instances)
    assert (done.exit_code, done.stdout) == (1, "")
    assert "ri-1 is skipped: running instances use all of it" in done.stderr


def test_pool_limit_excludes_usage_by_other_sizes_but_not_by_joinerys_own_nodes(world):
    start(world, "m5.xlarge", 1)
    start(world, "c5.large", 1)
    world.ec2.create_fleet(world.request(world.override("m5.large")), world.token())
    done = prices(world, "-f", GENERAL, "--share", "100%", instances=[reserved("ri-1", "m5.large", 3)])
    assert limits(done.stdout) == {"general-paid-m5": {"cpu": 2}}


def test_an_instance_uses_a_zonal_reservation_then_a_regional_one_then_a_savings_plan(world):
    start(world, "t3.medium", 2)
    start(world, "t3.small", 2, ZONE_C)
    start(world, "m5.large", 1)
    zonal = {"scope": "Availability Zone", "availabilityZone": ZONE_A}
    instances = [
        reserved("regional", "t3.medium", 4),
        reserved("zonal", "t3.medium", 1, **zonal),
        reserved("elsewhere", "t3.small", 1, **zonal),
        reserved("windows", "m5.large", 1, productDescription="Windows"),
    ]
    # The simulated plan pays half of m5.large's $0.118.
    done = prices(world, instances=instances, plans=[savings_plan("plan", "0.236")])
    assert in_use(done) == {"regional": "50%", "zonal": "100%", "elsewhere": "0%", "windows": "0%", "plan": "25%"}
