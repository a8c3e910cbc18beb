"""`joinery status` and `joinery check` warn 30 days before the API server's certificate expires."""

import base64
import ssl
from contextlib import closing
from datetime import timedelta
from http.server import BaseHTTPRequestHandler

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec

from agent.daemon.api_server_certificates import FORGOTTEN_AFTER, ApiCertificates
from agent.kube.api import KubeApi
from agent.kube.clock import utc_now
from agent.kube.errors import KubeError
from agent.kube.kubeconfigs.server_and_ca import Endpoint, render_kubeconfig
from agent.preflight import CheckContext
from agent.preflight.cluster import check_api_certificate
from agent.settings import defaults
from agent.sim.apiserver.certificates import CertificateAuthority, _key_pem
from tests.loopback import Loopback

COMMAND = "`kubeadm certs renew all`"


class Refusing(BaseHTTPRequestHandler):
    """Refuses everybody, as an API server without anonymous access does."""

    protocol_version = "HTTP/1.1"

    def do_GET(self):
        self.send_response(401)
        self.send_header("Content-Length", "2")
        self.end_headers()
        self.wfile.write(b"{}")

    def log_message(self, *_):
        """Say nothing."""


class Server(Loopback):
    """Presents the certificate that was issued last."""

    def __init__(self, folder):
        super().__init__(Refusing)
        self.folder, self.authority = folder, CertificateAuthority(utc_now() - timedelta(days=400))
        self.context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._http.socket = self.context.wrap_socket(self._http.socket, server_side=True)

    def issue(self, days, machine="a", subject="kube-apiserver"):
        key = ec.generate_private_key(ec.SECP256R1())
        names = x509.SubjectAlternativeName([x509.DNSName("localhost"), x509.DNSName(machine)])
        name = x509.Name.from_rfc4514_string(f"CN={subject}")
        builder = self.authority._builder(name, key.public_key(), timedelta(days=400 + days))
        pem = self.authority._sign_to_pem(builder.add_extension(names, critical=False), ["server auth"])
        (self.folder / "server.pem").write_bytes(pem + _key_pem(key))
        self.context.load_cert_chain(self.folder / "server.pem")


@pytest.fixture
def server(tmp_path):
    with closing(Server(tmp_path)) as made:
        yield made


@pytest.fixture
def api(server, tmp_path):
    (tmp_path / "token").write_text("token")
    authority = base64.b64encode(server.authority.pem.encode()).decode()
    endpoint = Endpoint(server.url.replace("http://127.0.0.1", "https://localhost"), authority)
    (tmp_path / "kubeconfig").write_text(render_kubeconfig(endpoint, tmp_path / "token"))
    with KubeApi.from_kubeconfig(str(tmp_path / "kubeconfig"), throttle_retry_seconds=0) as made:
        yield made


@pytest.mark.parametrize(
    ("days", "subject", "levels"),
    [
        (7, "kube-apiserver", ["warn"]),
        (29, "kube-apiserver", ["warn"]),
        (31, "kube-apiserver", ["ok"]),
        (1, "proxy", []),
    ],
)
def test_status_and_check_warn_in_the_last_30_days_of_kubeadms_certificate(server, api, days, subject, levels):
    server.issue(days, subject=subject)
    certificates = ApiCertificates(api, utc_now)

    assert certificates.read()
    findings = list(check_api_certificate(CheckContext(defaults(), api, "", None, utc_now)))

    assert [finding.level for finding in findings] == levels
    said = [f"{one.message}; {one.fix}" for one in findings if COMMAND in one.fix]
    assert [trouble.message for trouble in certificates.problems()] == said
    assert len(said) == levels.count("warn")


def test_warning_lasts_until_that_api_server_is_renewed_or_gone_whatever_others_present(server, api):
    now = [utc_now()]
    certificates = ApiCertificates(api, lambda: now[0])

    def warns_after(days, machine, later=timedelta(minutes=5)):
        server.issue(days, machine)
        now[0] += later
        assert certificates.read()
        return any(certificates.problems())

    assert warns_after(7, "a")
    assert warns_after(300, "b")
    assert not warns_after(365, "a")
    assert warns_after(7, "c")
    assert not warns_after(365, "a", FORGOTTEN_AFTER)


def test_expired_certificate_is_reported_with_the_renewal_command(server, api):
    server.issue(-1)

    assert not ApiCertificates(api, utc_now).read()
    with pytest.raises(KubeError, match=f"its certificate has expired; .*{COMMAND}"):
        api.get("/version")
