"""Serves the API over HTTPS on loopback, with one thread for each connection."""

import base64
import select
import socket
import ssl
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from types import TracebackType
from typing import Final, Self
from urllib.parse import parse_qsl, urlsplit

import yaml

from agent.kube.clock import utc_now
from agent.sim.apiserver.certificates import user_of_certificate
from agent.sim.apiserver.http_messages import ADMIN, ApiRequest, ApiResponse, AuthenticatedUser, Clock
from agent.sim.apiserver.request_routing import ApiRouter
from agent.sim.apiserver.watches import WatchStream

_LONGEST_WAIT: Final = timedelta(seconds=5)
"""How long an idle watch sleeps at most before it checks the clock again. A change wakes it at once."""
_HANDSHAKE_SECONDS: Final = 10.0
_WATCHES_END_SECONDS: Final = 5.0
"""How long a stopping server waits for its watches. One whose client does not read is cut after that."""
_PRIVATE: Final = 0o600


class ApiServer:
    """The API behind an HTTPS server, which runs for the duration of a ``with`` block.

    Args:
        folder: Where the server's key is written (mode 0600); the ssl module reads keys from files only.
        clock: Returns the current time, as in ``ApiRouter``.
        port: 0 lets the kernel choose.
        cluster: The cluster's name in kubeadm-config.
    """

    def __init__(self, folder: Path, *, clock: Clock = utc_now, port: int = 0, cluster: str = "kubernetes") -> None:
        self._folder = folder
        self._http = _Server(("127.0.0.1", port), _Handler)
        self.url = f"https://127.0.0.1:{self._http.server_port}"
        """``https://host:port``."""
        self.api = ApiRouter(self.url, clock=clock, cluster=cluster)
        """The same API for callers within the process."""
        self._http.api = self.api
        self._http.context = self._create_tls_context()
        self._thread = threading.Thread(
            target=self._http.serve_forever, kwargs={"poll_interval": 0.05}, name="apiserver", daemon=True
        )

    @property
    def ca_pem(self) -> str:
        """The cluster's CA certificate as PEM."""
        return self.api.authority.pem

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._http.stopping = True
        with self.api.store.changed:
            self.api.store.changed.notify_all()
        self._http.shutdown()
        self._http.wait_for_watches()
        self._http.cut()
        self._http.server_close()
        self._thread.join()

    def write_kubeconfig(self, path: Path, *, user: AuthenticatedUser = ADMIN, token: str = "") -> Path:
        """Write a kubeconfig (mode 0600) for this server and return its path.

        It holds ``token`` if one is given, otherwise a new client certificate for ``user``.
        """
        if token:
            credential = {"token": token}
        else:
            pair = self.api.authority.client(user)
            credential = {
                "client-certificate-data": base64.b64encode(pair.certificate).decode(),
                "client-key-data": base64.b64encode(pair.key).decode(),
            }
        authority = base64.b64encode(self.ca_pem.encode()).decode()
        document = {
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": "sandbox",
            "clusters": [{"name": "sandbox", "cluster": {"server": self.url, "certificate-authority-data": authority}}],
            "users": [{"name": user.name, "user": credential}],
            "contexts": [{"name": "sandbox", "context": {"cluster": "sandbox", "user": user.name}}],
        }
        path.touch(mode=_PRIVATE)
        path.write_text(yaml.safe_dump(document))
        return path

    def _create_tls_context(self) -> ssl.SSLContext:
        """Write a new server certificate and key into the folder, and return a TLS context that uses them."""
        pair = self.api.authority.server()
        path = self._folder / "apiserver.pem"
        path.touch(mode=_PRIVATE)
        path.write_bytes(pair.key + pair.certificate)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(path)
        context.load_verify_locations(cadata=self.ca_pem)
        # A client without a certificate may send a token or stay anonymous.
        context.verify_mode = ssl.CERT_OPTIONAL
        return context


class _Server(ThreadingHTTPServer):
    daemon_threads = True
    block_on_close = False
    request_queue_size = 128
    api: ApiRouter
    context: ssl.SSLContext

    def __init__(self, address: tuple[str, int], handler: type[BaseHTTPRequestHandler]) -> None:
        self.stopping = False
        self._open: set[ssl.SSLSocket] = set()
        self._watches = 0
        self._lock = threading.Condition()
        super().__init__(address, handler)

    def finish_request(self, request: socket.socket | tuple[bytes, socket.socket], client_address: object) -> None:
        """Do the TLS handshake and serve the connection.

        This runs in the connection's own thread, so a silent client blocks no other.
        """
        assert isinstance(request, socket.socket)
        request.settimeout(_HANDSHAKE_SECONDS)
        with suppress(OSError), self.context.wrap_socket(request, server_side=True) as connection:
            connection.settimeout(None)
            with self._lock:
                self._open.add(connection)
            try:
                super().finish_request(connection, client_address)
            finally:
                with self._lock:
                    self._open.discard(connection)

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Count a watch as open for the duration of the block."""
        with self._lock:
            self._watches += 1
        try:
            yield
        finally:
            with self._lock:
                self._watches -= 1
                self._lock.notify_all()

    def wait_for_watches(self) -> None:
        """Wait until the watches have sent their last chunk, so that their clients see an end and no broken stream."""
        with self._lock:
            self._lock.wait_for(lambda: not self._watches, _WATCHES_END_SECONDS)

    def cut(self) -> None:
        """Shut down all open connections, including those that are waiting for their next request."""
        with self._lock:
            for connection in self._open:
                with suppress(OSError):
                    # Shut down only the socket: the TLS session belongs to the thread that reads it.
                    socket.socket.shutdown(connection, socket.SHUT_RDWR)


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    wbufsize = -1
    server: _Server

    def _serve(self) -> None:
        """Read one HTTP request, pass it to the API, and send the response or stream the watch."""
        url = urlsplit(self.path)
        body = self.rfile.read(int(self.headers.get("Content-Length") or 0))
        try:
            certificate = self.connection.getpeercert(binary_form=True)
        except ValueError as error:  # the connection was cut meanwhile, which counts as an unfinished handshake
            raise ConnectionAbortedError from error
        request = ApiRequest(
            self.command,
            url.path,
            dict(parse_qsl(url.query, keep_blank_values=True)),
            body,
            self.headers.get("Content-Type") or "",
            self.headers.get("Accept") or "",
            self.headers.get("Authorization") or "",
            user_of_certificate(certificate) if certificate else None,
        )
        found = self.server.api.handle(request)
        if isinstance(found, WatchStream):
            with self.server.watching():
                self._send_watch(found)
        else:
            self._send_whole(found)

    def __getattr__(self, name: str) -> Callable[[], None]:
        """Return ``_serve`` for every ``do_METHOD`` that the base class looks up; the API refuses unknown methods."""
        if name.startswith("do_"):
            return self._serve
        raise AttributeError(name)

    def _send_whole(self, response: ApiResponse) -> None:
        """Send a complete response: status line, headers and body."""
        self.send_response_only(response.code, HTTPStatus(response.code).phrase)
        self.send_header("Content-Type", response.content_type)
        self.send_header("Content-Length", str(len(response.body)))
        if response.retry_after_seconds:
            self.send_header("Retry-After", str(response.retry_after_seconds))
        self.end_headers()
        self.wfile.write(response.body)
        self.wfile.flush()

    def _send_watch(self, stream: WatchStream) -> None:
        """Send a watch's events as chunks until the watch ends, the client disconnects or the server stops."""
        self.send_response_only(HTTPStatus.OK, "OK")
        self.send_header("Content-Type", "application/json")
        self.send_header("Transfer-Encoding", "chunked")
        # The connection ends with the watch; without this header a client would try to reuse it.
        self.send_header("Connection", "close")
        self.end_headers()
        self.wfile.flush()
        while True:
            for line in self._wait_for_lines(stream):
                self.wfile.write(b"%x\r\n%b\r\n" % (len(line), line))
            is_over = stream.ended or self.server.stopping
            if is_over:
                self.wfile.write(b"0\r\n\r\n")
            self.wfile.flush()
            # A watching client sends nothing more, so a readable socket means that it has disconnected.
            if is_over or select.select([self.connection], [], [], 0)[0]:
                return

    def _wait_for_lines(self, stream: WatchStream) -> list[bytes]:
        """Return the watch's next lines, waiting up to ``_LONGEST_WAIT`` for them; the list is empty if none came."""
        changed = self.server.api.store.changed
        with changed:
            lines = stream.poll()
            if not lines and not stream.ended and not self.server.stopping:
                changed.wait(stream.pause(_LONGEST_WAIT).total_seconds())
                lines = stream.poll()
            return lines

    def log_message(self, *_: object) -> None:
        """Log nothing."""
