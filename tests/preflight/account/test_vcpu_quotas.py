"""The account's vCPUs against the pools' limits."""

import json
from http.server import BaseHTTPRequestHandler
from types import SimpleNamespace

import pytest

from agent.aws.errors import Denied
from agent.aws.session import AwsSession
from agent.aws.vcpu_quotas import STANDARD_QUOTA_CODES, read_vcpu_quota
from agent.model import names
from agent.model.kubernetes import Meta, NodePool
from agent.model.names import ClassName
from agent.model.scheduling_constraints import Requirement
from agent.preflight.account.vcpu_quotas import check_quotas, compare_quota, count_vcpus_in_use
from tests.loopback import Loopback
from tests.sim.aws.server import World
from tests.sim.conftest import server, session, world

__all__ = ["server", "session", "world"]


class _ServiceQuotas(BaseHTTPRequestHandler):
    """Answers GetServiceQuota for on-demand instances, and denies every other."""

    def do_POST(self) -> None:
        asked = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        known = asked == {"ServiceCode": "ec2", "QuotaCode": STANDARD_QUOTA_CODES["on-demand"]}
        answer = {"Quota": {"Value": 32.0}} if known else {"__type": "AccessDeniedException", "message": "no"}
        self.send_response(200 if known else 400)
        self.send_header("Content-Type", "application/x-amz-json-1.1")
        self.end_headers()
        self.wfile.write(json.dumps(answer).encode())

    def log_message(self, format: str, *arguments: object) -> None:  # noqa: A002 - as it is overridden
        pass


def _pool(name: str, cpu_milli: int | None, capacity_type: str = "on-demand") -> NodePool:
    asked = (Requirement(names.CAPACITY_TYPE, "In", (capacity_type,)),)
    limits = {} if cpu_milli is None else {"cpu": cpu_milli}
    return NodePool(Meta(name), ClassName("default"), limits=limits, requirements=asked)


def test_nodepool_limits_above_the_account_quota_are_reported() -> None:
    found = compare_quota("on-demand", 32, [_pool("a", 20_000), _pool("b", 13_000)])
    assert found.level == "warn"
    assert found.message == (
        "the EC2 quota for on-demand instances is 32 vCPUs; "
        "the CPU limits of the NodePools that allow on-demand total 33 vCPUs"
    )
    assert "Service Quotas" in found.fix


def test_pools_within_the_quota_are_fine_and_one_without_a_limit_is_mentioned() -> None:
    assert compare_quota("on-demand", 33, [_pool("a", 20_000), _pool("b", 13_000)]).level == "ok"
    assert "some have no limit" in compare_quota("on-demand", 33, [_pool("a", 20_000), _pool("b", None)]).message


def test_quota_too_full_for_one_more_node_is_reported() -> None:
    found = compare_quota("on-demand", 5, [_pool("a", 2_000)], used=4)
    assert (found.level, *found.message.split("; ")[:2]) == (
        "fail",
        "another node would exceed the EC2 vCPU quota",
        "the EC2 quota for on-demand instances is 5 vCPUs, of which 4 are in use",
    )
    assert compare_quota("on-demand", 6, [_pool("a", 2_000)], used=4).level == "ok"


def test_running_instances_count_against_the_quota_that_they_use(world: World) -> None:
    world.launch()
    spot = world.ec2.create_fleet(world.request(world.override("t3.xlarge"), kind="spot", claim="b"), world.token("b"))
    assert spot.instance is not None
    world.ec2.create_fleet(world.request(world.override("g4dn.xlarge"), claim="c"), world.token("c"))
    assert count_vcpus_in_use(world.session) == {"on-demand": 2, "spot": 4}


@pytest.mark.parametrize(
    ("pool", "tested"),
    [
        (NodePool(Meta("any"), ClassName("default")), ["on-demand", "spot"]),
        (_pool("a", 8_000), ["on-demand"]),
        (_pool("a", 8_000, "spot"), ["spot"]),
    ],
)
def test_the_quotas_that_a_pool_may_use_are_checked(world: World, pool: NodePool, tested: list[str]) -> None:
    found = check_quotas(SimpleNamespace(session=world.session, pools=[pool]))
    assert [one.message.partition("the EC2 quota for ")[2].split()[0] for one in found] == tested


def test_the_quota_is_read_from_the_account(monkeypatch: pytest.MonkeyPatch) -> None:
    service = Loopback(_ServiceQuotas)
    for name, value in (("AWS_ENDPOINT_URL", service.url), ("AWS_ACCESS_KEY_ID", "t"), ("AWS_SECRET_ACCESS_KEY", "t")):
        monkeypatch.setenv(name, value)
    session = AwsSession("eu-west-1")
    try:
        assert read_vcpu_quota(session, STANDARD_QUOTA_CODES["on-demand"]) == 32
        with pytest.raises(Denied, match="servicequotas:GetServiceQuota"):
            read_vcpu_quota(session, STANDARD_QUOTA_CODES["spot"])
    finally:
        session.close()
        service.close()
