"""Answers for the hosts from which Terraform's userData downloads, so that it can run unchanged."""

import socket
import ssl
import struct
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.server import ThreadingHTTPServer
from pathlib import Path
from socketserver import BaseRequestHandler, BaseServer, UDPServer

from tests.real.first_day import s3
from tests.real.nodes import flannel, mirror
from tests.real.nodes.commands import run
from tests.real.nodes.isolation import GATEWAY

HOSTS = ("github.com", "ghcr.io", "pkgs.k8s.io", "registry.k8s.io")
_FLANNEL = f"/flannel-io/flannel/releases/download/v{flannel.VERSION}/kube-flannel.yml"


class _Files(mirror._Handler):
    def handle(self) -> None:
        with suppress(ssl.SSLError):
            super().handle()

    def do_GET(self) -> None:  # noqa: N802 - as it is overridden
        if not self.headers["Host"].endswith(s3.DOMAIN):
            super().do_GET()
        elif (content := s3.read_as_instance(self.path, self.headers)) is None:
            self.send_error(403)
        else:
            self.send_response(200)
            self.send_header("Content-Length", str(len(content)))
            self.end_headers()
            self.wfile.write(content)

    def translate_path(self, path: str) -> str:
        if path == _FLANNEL:
            return str(flannel.flannel_release() / "kube-flannel.yml")
        found = super().translate_path(path)
        if found and "/deb/" in path and self.server.packages:
            return str(self.server.packages / Path(found).name)
        return found


class _Names(BaseRequestHandler):
    """DNS (RFC 1035): those hosts, buckets and load balancers are at the gateway, and no other name exists."""

    def handle(self) -> None:
        query, connection = self.request
        labels, position = [], 12
        while length := query[position]:
            labels.append(query[position + 1 : position + 1 + length].decode().lower())
            position += 1 + length
        name = ".".join(labels)
        exists = name in HOSTS or name.endswith(s3.DOMAIN) or "elb" in labels
        has_record = exists and query[position + 1 : position + 3] == b"\0\1"
        answer = query[:2] + struct.pack("!5H", 0x8180 if exists else 0x8183, 1, has_record, 0, 0)
        answer += query[12 : position + 5]
        if has_record:
            answer += struct.pack("!3HIH", 0xC00C, 1, 1, 60, 4) + socket.inet_aton(GATEWAY)
        connection.sendto(answer, self.client_address)


@contextmanager
def serving(folder: Path, packages: Path | None = None) -> Iterator[str]:
    """Serve DNS and HTTPS, and yield the certificate to trust. ``packages`` replaces the mirror's Kubernetes."""
    names = ",".join(f"DNS:{host}" for host in (*HOSTS, f"*.{s3.DOMAIN}"))
    request = "openssl req -x509 -nodes -newkey rsa:2048 -subj /CN=downloads -keyout downloads.key -out downloads.crt"
    run(*request.split(), "-addext", f"subjectAltName={names}", cwd=folder)
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(folder / "downloads.crt", folder / "downloads.key")
    files = ThreadingHTTPServer((GATEWAY, 443), _Files)
    files.socket = context.wrap_socket(files.socket, server_side=True, do_handshake_on_connect=False)
    files.packages = packages
    with _in_background(files), _in_background(UDPServer((GATEWAY, 53), _Names)):
        yield (folder / "downloads.crt").read_text()


@contextmanager
def _in_background(server: BaseServer) -> Iterator[None]:
    with server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield
        finally:
            server.shutdown()
