"""The status HTTP server: what it serves, to whom, and what it rejects."""

import http.client
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack
from http import HTTPStatus

import pytest
from structlog.testing import capture_logs

from agent.report.serving.status_server import MAX_CONNECTIONS, HttpResponse, StatusServer


def _broken() -> HttpResponse:
    raise RuntimeError("this page is broken")


@pytest.fixture
def server() -> Iterator[StatusServer]:
    found = StatusServer("127.0.0.1:0", {"/": lambda: HttpResponse(b"hello\n"), "/broken": _broken})
    assert found.start()
    yield found
    found.stop()


def ask(server: StatusServer, method: str, path: str, **headers: str) -> tuple[http.client.HTTPResponse, bytes]:
    connection = http.client.HTTPConnection(server.address, timeout=10)
    try:
        connection.request(method, path, headers=headers)
        answer = connection.getresponse()
        return answer, answer.read()
    finally:
        connection.close()


def test_a_page_is_served_with_its_length_and_nothing_may_be_run_in_it(server: StatusServer) -> None:
    answer, body = ask(server, "GET", "/?from=somewhere")
    assert (answer.status, body, answer.headers["Content-Length"]) == (HTTPStatus.OK, b"hello\n", "6")
    assert "default-src 'none'" in answer.headers["Content-Security-Policy"]
    assert answer.headers["Server"] == "joinery"


def test_head_request_returns_only_headers(server: StatusServer) -> None:
    answer, body = ask(server, "HEAD", "/")
    assert (answer.status, body, answer.headers["Content-Length"]) == (HTTPStatus.OK, b"", "6")


@pytest.mark.parametrize("method", ["POST", "PUT", "DELETE", "OPTIONS", "TRACE", "BREW"])
def test_every_other_method_is_rejected(server: StatusServer, method: str) -> None:
    answer, _ = ask(server, method, "/")
    assert (answer.status, answer.headers["Allow"]) == (HTTPStatus.METHOD_NOT_ALLOWED, "GET, HEAD")


def test_unknown_path_lists_the_available_paths(server: StatusServer) -> None:
    answer, body = ask(server, "GET", "/nothing")
    assert answer.status == HTTPStatus.NOT_FOUND
    assert b"\n/broken\n" in body


@pytest.mark.parametrize("host", ["localhost", "LOCALHOST:9845", "127.0.0.1:80", "127.9.9.9", "[::1]:9845"])
def test_loopback_server_accepts_loopback_host_names(server: StatusServer, host: str) -> None:
    assert ask(server, "GET", "/", Host=host)[0].status == HTTPStatus.OK


@pytest.mark.parametrize("host", ["evil.example", "localhost.evil.example", "10.0.0.1", "", "[", "127.0.0.1.nip.io"])
def test_request_with_a_foreign_host_header_is_rejected(server: StatusServer, host: str) -> None:
    answer, body = ask(server, "GET", "/", Host=host)
    assert answer.status == HTTPStatus.MISDIRECTED_REQUEST
    assert b"hello" not in body


def test_two_host_headers_or_none_are_rejected(server: StatusServer) -> None:
    host, port = server.address.split(":")
    for headers in (b"Host: localhost\r\nHost: localhost\r\n", b""):
        with socket.create_connection((host, int(port)), timeout=10) as raw:
            raw.sendall(b"GET / HTTP/1.1\r\n" + headers + b"Connection: close\r\n\r\n")
            assert raw.makefile("rb").readline().startswith(b"HTTP/1.1 421 ")


def test_request_without_a_version_is_rejected_for_its_missing_host(server: StatusServer) -> None:
    host, port = server.address.split(":")
    with socket.create_connection((host, int(port)), timeout=10) as raw:
        raw.sendall(b"GET /\r\n\r\n")
        assert raw.makefile("rb").read().endswith(b"use localhost\n")


def test_malformed_request_gets_a_response_and_the_server_continues(server: StatusServer) -> None:
    host, port = server.address.split(":")
    with socket.create_connection((host, int(port)), timeout=10) as raw:
        raw.sendall(b"\x16\x03\x01 what\r\n\r\n")
        assert b"bad request" in raw.makefile("rb").read()
    assert ask(server, "GET", "/")[0].status == HTTPStatus.OK


def test_a_page_that_fails_is_logged_and_the_next_is_served(server: StatusServer) -> None:
    with capture_logs() as said:
        assert ask(server, "GET", "/broken")[0].status == HTTPStatus.INTERNAL_SERVER_ERROR
        assert ask(server, "GET", "/")[0].status == HTTPStatus.OK
        while not said:  # the answer is out before the log
            time.sleep(0.01)
    assert [(entry["log_level"], entry["event"]) for entry in said] == [("error", "status.failed")]


@pytest.mark.parametrize("sent", [b"", b"GET /", b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n"])
def test_idle_connections_get_few_threads_and_lock_nobody_out(server: StatusServer, sent: bytes) -> None:
    host, port = server.address.split(":")
    before = threading.active_count()
    with ExitStack() as stack:
        for _ in range(3 * MAX_CONNECTIONS):
            stack.enter_context(socket.create_connection((host, int(port)), timeout=10)).sendall(sent)

        assert ask(server, "GET", "/")[0].status == HTTPStatus.OK
        assert threading.active_count() - before < 1.5 * MAX_CONNECTIONS  # a displaced thread takes a moment to end


def test_idle_connections_do_not_displace_one_whose_page_is_being_rendered() -> None:
    begun, done = threading.Event(), threading.Event()
    pages = {"/": lambda: HttpResponse(b""), "/slow": lambda: HttpResponse(b"%r" % (begun.set() or done.wait(60)))}
    server = StatusServer("127.0.0.1:0", pages)
    assert server.start()
    host, port = server.address.split(":")
    with ExitStack() as stack:
        stack.callback(server.stop)
        slow = stack.enter_context(socket.create_connection((host, int(port)), timeout=60))
        slow.sendall(b"GET /slow HTTP/1.0\r\nHost: localhost\r\n\r\n")
        assert begun.wait(60)
        for _ in range(2 * MAX_CONNECTIONS):
            stack.enter_context(socket.create_connection((host, int(port)), timeout=10))
        ask(server, "GET", "/")
        done.set()

        assert stack.enter_context(slow.makefile("rb")).read().endswith(b"True")


def test_address_already_in_use_is_logged_in_one_message(
    server: StatusServer, capsys: pytest.CaptureFixture[str]
) -> None:
    assert not StatusServer(server.address, {}).start()
    assert "set another listenAddress" in capsys.readouterr().out


def test_page_may_run_only_the_script_that_its_content_security_policy_names() -> None:
    policy = HttpResponse(b"", script="alert('Hello, world.');").policy
    assert "script-src 'sha256-qznLcsROx4GACP2dm0UCKCzCG+HiZ1guq6ZZDob/Tng='; connect-src 'self'" in policy
    assert "script-src" not in HttpResponse(b"").policy
