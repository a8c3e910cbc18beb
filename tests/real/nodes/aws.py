"""The simulated AWS of real nodes. Unlike the sandbox's, it reports the health of targets as HAProxy finds it."""

import logging
import re
import socket
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import boto3

from agent.sim.aws.subprocess_client import REGION, AdminClient
from tests.real.cluster.processes import wait_until
from tests.real.nodes import haproxy
from tests.real.nodes.commands import running
from tests.real.nodes.isolation import GATEWAY

PORT = 4566
URL = f"http://{GATEWAY}:{PORT}"
EC2 = AdminClient(URL)
_HEALTHY = re.compile(rb"(<Id>([\w-]+)</Id><Port>(\d+)</Port></Target><TargetHealth><State>)healthy")


def client(service: str) -> Any:
    """Return a client with an administrator's rights."""
    return boto3.Session("admin", "admin", region_name=REGION).client(service, endpoint_url=URL)


@contextmanager
def serving() -> Iterator[None]:
    with running(sys.executable, "-m", __name__):
        wait_until("simulated AWS", _listens)
        yield


def _listens() -> bool:
    with socket.socket() as connection:
        return connection.connect_ex((GATEWAY, PORT)) == 0


def _with_checked_health(target: re.Match[bytes]) -> bytes:
    return target[1] + (b"healthy" if haproxy.is_up(int(target[3]), target[2].decode()) else b"unhealthy")


def _serve() -> None:
    from werkzeug import Response, serving  # noqa: PLC0415 - only the server's process needs these

    from agent.sim.aws.server import application  # noqa: PLC0415

    simulated = application(REGION)

    def answer(environ: dict[str, Any], start: Callable[..., Any]) -> Any:
        response = Response.from_app(simulated, environ)
        response.data = _HEALTHY.sub(_with_checked_health, response.data)
        return response(environ, start)

    logging.getLogger("werkzeug").setLevel(logging.ERROR)
    serving.make_server(GATEWAY, PORT, answer, threaded=True).serve_forever()


if __name__ == "__main__":
    _serve()
