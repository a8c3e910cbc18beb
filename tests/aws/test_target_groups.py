"""The states of targets that the simulator does not have."""

from contextlib import closing
from http.server import BaseHTTPRequestHandler

import pytest

from agent.aws.session import AwsSession
from agent.aws.target_groups import TargetGroups
from tests.loopback import Loopback
from tests.sim.aws.server import REGION
from tests.sim.conftest import set_environment

STATES = {"i-1": "healthy", "i-2": "unhealthy.draining", "i-3": "draining", "i-4": "unused", "i-5": "unavailable"}


class Health(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        members = "".join(
            f"<member><Target><Id>{name}</Id></Target><TargetHealth><State>{state}</State></TargetHealth></member>"
            for name, state in STATES.items()
        )
        listed = f"<TargetHealthDescriptions>{members}</TargetHealthDescriptions>"
        self.send_response(200)
        self.end_headers()
        self.wfile.write(f"<Answer><DescribeTargetHealthResult>{listed}</DescribeTargetHealthResult></Answer>".encode())

    def log_message(self, format: str, *arguments: object) -> None:  # noqa: A002 - as it is overridden
        pass


def test_an_unhealthy_target_that_drains_is_still_registered(monkeypatch: pytest.MonkeyPatch) -> None:
    with closing(Loopback(Health)) as server:
        set_environment(monkeypatch, server.url)
        with closing(AwsSession(REGION)) as session:
            group = TargetGroups(session).targets("arn")

    assert (group.registered, group.draining, group.healthy) == (("i-1", "i-2", "i-4", "i-5"), ("i-3",), ("i-1",))
