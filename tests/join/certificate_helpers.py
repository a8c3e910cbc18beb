"""An API server, a token store and a metadata service for an instance that requests its own certificate."""

import json
import ssl
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from agent.join.userdata import RenderOptions, render_user_data
from agent.join.userdata_formats import extract_boot_script
from agent.sim.apiserver.certificates import CertificateAuthority
from tests.join.classes import ATTESTED, node_class
from tests.join.cluster import AwsAnswering
from tests.join.machine import Boot, Machine
from tests.loopback import Loopback
from tests.real.cluster.imds import MetadataServer, role_credentials

ID = "i-0aaaabbbbccccdddd"
TOKEN = "abcdef.0123456789abcdef"
QUICK = RenderOptions(attested=True, token_wait_seconds=20, join_wait_seconds=60, retry_seconds=0)
REASON = 'certificate request csr-1 for "somebody": it was signed by another'


class ApiServer(Loopback):
    """Takes certificate requests, and denies as many as it is told."""

    def __init__(self, folder: Path, authority: CertificateAuthority | None = None) -> None:
        self.authority = authority or CertificateAuthority()
        self.denials = 0
        self.asked: list[dict[str, Any]] = []
        self.bearers: set[str] = set()
        api = self

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
                api.asked.append(body)
                api.bearers.add(self.headers["Authorization"])
                self._answer(201, {})

            def do_GET(self) -> None:
                self._answer(200, api.status())

            def _answer(self, code: int, status: dict[str, Any]) -> None:
                made = {"metadata": {"name": f"csr-{len(api.asked)}"}, "status": status}
                text = json.dumps(made, indent=2 if "pretty" in self.path else None).encode()
                self.send_response(code)
                self.send_header("Content-Length", str(len(text)))
                self.end_headers()
                self.wfile.write(text)

            def log_message(self, format: str, *arguments: object) -> None:  # noqa: A002 - as it is overridden
                """Says nothing."""

        super().__init__(Handler)
        pair, path = self.authority.server(), folder / "server.pem"
        path.write_bytes(pair.certificate + pair.key)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(path)
        self._http.socket = context.wrap_socket(self._http.socket, server_side=True)

    def status(self) -> dict[str, Any]:
        """Of the last request."""
        if len(self.asked) <= self.denials:
            return {"conditions": [{"type": "Denied", "status": "True", "message": REASON}]}
        request = self.asked[-1]["spec"]["request"]
        return {
            "conditions": [{"type": "Approved", "status": "True", "message": "it may"}],
            "certificate": self.authority.sign(request, ["client auth"], None),
        }


@pytest.fixture
def api(tmp_path: Path) -> Iterator[ApiServer]:
    server = ApiServer(tmp_path)
    yield server
    server.close()


@pytest.fixture
def store() -> Iterator[AwsAnswering]:
    service = AwsAnswering(lambda _operation, _body: (200, {"Parameter": {"Value": TOKEN}}))
    yield service
    service.close()


@pytest.fixture
def metadata() -> Iterator[MetadataServer]:
    server = MetadataServer(
        {
            "meta-data/instance-id": ID,
            "meta-data/placement/availability-zone": "ap-northeast-2c",
            "meta-data/local-ipv4": "10.0.1.23",
            "meta-data/local-hostname": "ip-10-0-1-23.ap-northeast-2.compute.internal",
            "meta-data/iam/security-credentials/node": role_credentials(
                "ASIAEXAMPLEEXAMPLE", "confidential", "session"
            ),
            "meta-data/services/domain": "amazonaws.com",
        }
    )
    yield server
    server.close()


class Site:
    """One machine of a family, and the API server that it joins."""

    def __init__(self, folder: Path, family: str, api: ApiServer, endpoints: dict[str, str]) -> None:
        self.machine = Machine(folder, **endpoints, baked=True, manager="none" if family == "Flatcar" else "apt")
        self._family = family
        self._facts = replace(
            ATTESTED, endpoint=api.url.removeprefix("http://"), certificate_authority=api.authority.pem
        )

    def boot(self, options: RenderOptions = QUICK, **spec: str) -> Boot:
        written = node_class(amiFamily=self._family, **spec)
        return self.machine.boot(extract_boot_script(render_user_data(written, self._facts, options=options)))
