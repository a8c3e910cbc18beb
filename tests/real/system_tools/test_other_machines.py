"""What the status server serves to a remote host, simulated by a second address in a network namespace."""

import http.client
import json
import subprocess
import sys

import pytest

from agent.report.serving.status_server import HttpResponse, StatusServer

OWN, OTHER = "192.0.2.1", "192.0.2.2"
PUBLIC = ("/metrics", "/healthz", "/readyz")
PRIVATE = ("/", "/api/v1/status", "/api/v1/snapshot", "/catalogue")


def answers(listening: str, *requests: tuple[str, str, str, str]) -> list[tuple[int, str]]:
    """Status and body for each request: the client's address, the server's, the Host header and the path."""
    network = f"ip link set lo up && ip address add {OWN}/32 dev lo && ip address add {OTHER}/32 dev lo"
    command = ["unshare", "--map-root-user", "--net", "sh", "-c", f'{network} && exec "$@"', "sh"]
    command += [sys.executable, "-m", __name__, listening, json.dumps(requests)]
    return json.loads(subprocess.check_output(command, text=True, timeout=120).splitlines()[-1])


@pytest.mark.parametrize("listening", ["0.0.0.0:9845", "[::]:9845", f"{OWN}:9845"])
def test_remote_host_gets_only_metrics_and_probes(listening: str) -> None:
    requests = [(OTHER, OWN, host, path) for host in ("cp.example", "localhost") for path in (*PUBLIC, *PRIVATE)]
    for (*_, path), (status, body) in zip(requests, answers(listening, *requests), strict=True):
        assert (status, "ssh -L 9845:" in body) == ((200, False) if path in PUBLIC else (403, True))


@pytest.mark.parametrize("listening", ["0.0.0.0:9845", "[::]:9845"])
def test_tunnels_and_local_commands_get_everything_unless_the_host_header_is_foreign(listening: str) -> None:
    found = answers(
        listening,
        ("127.0.0.1", "127.0.0.1", "localhost:8080", "/"),
        ("127.0.0.1", "127.0.1.1", "127.0.1.1:9845", "/"),
        (OWN, OWN, "localhost:9845", "/"),
        (OWN, OWN, f"{OWN}:9845", "/api/v1/snapshot"),
        ("127.0.0.1", "127.0.0.1", "other.example", "/"),
    )
    assert [status for status, _ in found] == [200, 200, 200, 200, 421]


def _ask(client: str, server: str, host: str, path: str) -> tuple[int, str]:
    connection = http.client.HTTPConnection(server, 9845, source_address=(client, 0))
    connection.request("GET", path, headers={"Host": host})
    answer = connection.getresponse()
    return answer.status, answer.read().decode()


if __name__ == "__main__":
    assert StatusServer(sys.argv[1], dict.fromkeys((*PUBLIC, *PRIVATE), lambda: HttpResponse(b"content"))).start()
    print(json.dumps([_ask(*request) for request in json.loads(sys.argv[2])]))
