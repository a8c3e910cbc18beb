"""Serves the simulated Kubernetes API over HTTPS on loopback, so that Joinery's daemon and kubectl can use it.

This module only handles TLS and HTTP. It turns each request into an ``ApiRequest`` for ``ApiRouter``, and sends back
the response or streams the watch. Every connection has its own thread, which a watch occupies until it ends.
"""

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

_MAX_WATCH_SLEEP: Final = timedelta(seconds=5)
"""How long an idle watch sleeps at most before it checks the clock again. A change wakes it at once."""
_HANDSHAKE_TIMEOUT_SECONDS: Final = 10.0
_WATCH_SHUTDOWN_SECONDS: Final = 5.0
"""How long a stopping server waits for its watches to end. After that, their connections are cut."""
_OWNER_ONLY_MODE: Final = 0o600
_LAST_CHUNK: Final = b"0\r\n\r\n"
"""The empty chunk that ends a response with chunked transfer encoding."""


class ApiServer:
    """The API behind an HTTPS server, which runs for the duration of a ``with`` block.

    Args:
        directory: Where the server's key is written (mode 0600), because the ssl module reads keys only from files.
        clock: Returns the current time, as in ``ApiRouter``.
        port: 0 lets the kernel choose.
        cluster: The cluster's name in kubeadm-config.
    """

    def __init__(self, directory: Path, *, clock: Clock = utc_now, port: int = 0, cluster: str = "kubernetes") -> None:
        self._directory = directory
        # Bind the port first: the API publishes its own URL in cluster-info.
        self._http = _Server(("127.0.0.1", port), _Handler)
        self.url = f"https://127.0.0.1:{self._http.server_port}"
        self.api = ApiRouter(self.url, clock=clock, cluster=cluster)
        """The same API for callers within the process."""
        self._http.api = self.api
        self._http.tls_context = self._create_tls_context()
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
        self, error_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        # Wake the sleeping watches, so that they see the flag and end their streams before the connections are cut.
        # The store's lock is a ``threading.Condition``, on which they wait in ``_Handler._wait_for_lines``.
        self._http.is_stopping = True
        with self.api.store.lock:
            self.api.store.lock.notify_all()
        self._http.shutdown()
        self._http.wait_for_watches()
        self._http.close_connections()
        self._http.server_close()
        self._thread.join()

    def write_kubeconfig(self, path: Path, *, user: AuthenticatedUser = ADMIN, token: str = "") -> Path:
        """Write a kubeconfig (mode 0600) for this server and return its path.

        It contains ``token`` if one is given, otherwise a new client certificate for ``user``.
        """
        if token:
            credential = {"token": token}
        else:
            issued = self.api.authority.client(user)
            credential = {
                "client-certificate-data": base64.b64encode(issued.certificate).decode(),
                "client-key-data": base64.b64encode(issued.key).decode(),
            }

        ca_data = base64.b64encode(self.ca_pem.encode()).decode()
        kubeconfig = {
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": "sandbox",
            "clusters": [{"name": "sandbox", "cluster": {"server": self.url, "certificate-authority-data": ca_data}}],
            "users": [{"name": user.name, "user": credential}],
            "contexts": [{"name": "sandbox", "context": {"cluster": "sandbox", "user": user.name}}],
        }
        path.touch(mode=_OWNER_ONLY_MODE)
        path.write_text(yaml.safe_dump(kubeconfig))
        return path

    def _create_tls_context(self) -> ssl.SSLContext:
        """Write a new server certificate and key into the directory, and return a TLS context with them."""
        issued = self.api.authority.server()
        path = self._directory / "apiserver.pem"
        path.touch(mode=_OWNER_ONLY_MODE)
        path.write_bytes(issued.key + issued.certificate)

        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(path)
        context.load_verify_locations(cadata=self.ca_pem)
        # A client without a certificate may send a token or stay anonymous.
        context.verify_mode = ssl.CERT_OPTIONAL
        return context


class _Server(ThreadingHTTPServer):
    """An HTTPS server that tracks its connections and watches, so that it can end them when it stops."""

    daemon_threads = True
    block_on_close = False
    request_queue_size = 128

    # ``ApiServer`` sets these two before it starts to serve.
    api: ApiRouter
    tls_context: ssl.SSLContext

    def __init__(self, address: tuple[str, int], handler: type[BaseHTTPRequestHandler]) -> None:
        self.is_stopping = False
        self._connections: set[ssl.SSLSocket] = set()
        self._watch_count = 0
        self._lock = threading.Condition()
        """Guards the connections and the count of watches. It is notified when a watch ends."""
        super().__init__(address, handler)

    def finish_request(self, request: socket.socket | tuple[bytes, socket.socket], client_address: object) -> None:
        """Do the TLS handshake and serve the connection.

        This runs in the connection's own thread, so a silent client blocks no other.
        """
        assert isinstance(request, socket.socket)
        request.settimeout(_HANDSHAKE_TIMEOUT_SECONDS)
        # A failed handshake or a client that disconnects only ends this connection.
        with suppress(OSError), self.tls_context.wrap_socket(request, server_side=True) as connection:
            connection.settimeout(None)
            with self._lock:
                self._connections.add(connection)
            try:
                super().finish_request(connection, client_address)
            finally:
                with self._lock:
                    self._connections.discard(connection)

    @contextmanager
    def track_watch(self) -> Iterator[None]:
        """Count a watch as open for the duration of the block."""
        with self._lock:
            self._watch_count += 1
        try:
            yield
        finally:
            with self._lock:
                self._watch_count -= 1
                self._lock.notify_all()

    def wait_for_watches(self) -> None:
        """Wait until the watches have sent their last chunk, so that their clients do not see a broken stream."""
        with self._lock:
            self._lock.wait_for(lambda: not self._watch_count, _WATCH_SHUTDOWN_SECONDS)

    def close_connections(self) -> None:
        """Shut down all open connections, including those that are waiting for their next request."""
        with self._lock:
            for connection in self._connections:
                with suppress(OSError):
                    # Shut down only the socket: the TLS session belongs to the thread that reads it.
                    socket.socket.shutdown(connection, socket.SHUT_RDWR)


class _Handler(BaseHTTPRequestHandler):
    """Handles the requests of one connection."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    wbufsize = -1  # buffer the output, so every response must end with a flush
    server: _Server

    def _serve(self) -> None:
        """Read one HTTP request, pass it to the API, and send the response or stream the watch."""
        request = self._read_request()
        response = self.server.api.handle(request)
        if isinstance(response, WatchStream):
            with self.server.track_watch():
                self._send_watch(response)
        else:
            self._send_response(response)

    def _read_request(self) -> ApiRequest:
        url = urlsplit(self.path)
        body = self.rfile.read(int(self.headers.get("Content-Length") or 0))
        try:
            certificate = self.connection.getpeercert(binary_form=True)
        except ValueError as error:
            # The connection was cut in the meantime, which the ssl module reports as an unfinished handshake. Raise an
            # OSError instead, which ``_Server.finish_request`` ignores.
            raise ConnectionAbortedError from error
        return ApiRequest(
            method=self.command,
            path=url.path,
            query=dict(parse_qsl(url.query, keep_blank_values=True)),
            body=body,
            content_type=self.headers.get("Content-Type") or "",
            accept=self.headers.get("Accept") or "",
            authorization=self.headers.get("Authorization") or "",
            user=user_of_certificate(certificate) if certificate else None,
        )

    def __getattr__(self, name: str) -> Callable[[], None]:
        """Return ``_serve`` for every ``do_METHOD`` that the base class looks up; the API rejects unknown methods."""
        if name.startswith("do_"):
            return self._serve
        raise AttributeError(name)

    def _send_response(self, response: ApiResponse) -> None:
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
                self.wfile.write(b"%x\r\n%b\r\n" % (len(line), line))  # a chunk: its length in hex, then its data
            is_over = stream.ended or self.server.is_stopping
            if is_over:
                self.wfile.write(_LAST_CHUNK)
            self.wfile.flush()
            if is_over or self._has_watch_client_disconnected():
                return

    def _has_watch_client_disconnected(self) -> bool:
        # A watching client sends nothing more, so a readable socket means that it has disconnected.
        readable, _, _ = select.select([self.connection], [], [], 0)
        return bool(readable)

    def _wait_for_lines(self, stream: WatchStream) -> list[bytes]:
        """Return the watch's next lines, or an empty list if none came within ``_MAX_WATCH_SLEEP``."""
        lock = self.server.api.store.lock
        # Hold the store's lock from the poll to the wait, so that no change between the two is missed.
        with lock:
            lines = stream.poll()
            if not lines and not stream.ended and not self.server.is_stopping:
                lock.wait(stream.time_until_next_timer(_MAX_WATCH_SLEEP).total_seconds())
                lines = stream.poll()
            return lines

    def log_message(self, *_: object) -> None:
        """Suppress the log that the base class writes to stderr."""
