"""Notifications for when the daemon cannot send them: `joinery notify` and `joinery check --send-test`."""

import json
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from agent.cli import root
from tests.chat import Chat, backdate
from tests.kube.install_server import InstallServer

LEASE = "/apis/coordination.k8s.io/v1/namespaces/joinery-system/leases/joinery"


@pytest.fixture
def chat() -> Iterator[Chat]:
    with Chat() as running:
        yield running


@pytest.fixture
def server() -> Iterator[InstallServer]:
    running = InstallServer()
    yield running
    running.close()


@pytest.fixture
def settings(tmp_path: Path, chat: Chat, server: InstallServer) -> Path:
    written = {
        "clusterName": "team",
        "region": "eu-west-1",
        "listenAddress": "none",
        "webhookUrl": chat.url,
        "kubeconfig": server.kubeconfig(tmp_path / "kubeconfig"),
        "observeRecord": tmp_path / "observed.jsonl",
    }
    (tmp_path / "agent.yaml").write_text("".join(f"{key}: {value}\n" for key, value in written.items()))
    return tmp_path / "agent.yaml"


def run(settings: Path, *arguments: str, **environment: str) -> Result:
    done = CliRunner().invoke(root, [*arguments, "--settings", str(settings)], env=environment)
    assert done.exception is None or isinstance(done.exception, SystemExit), done.exception
    return done


def later(settings: Path, minutes: int) -> None:
    state = settings.with_name("posted.json")
    state.write_text(backdate(state.read_text(), minutes))


def renew(server: InstallServer, minutes_ago: int) -> None:
    at = datetime.now(UTC) - timedelta(minutes=minutes_ago)
    spec = {"holderIdentity": "cp-1_7", "leaseDurationSeconds": 50, "renewTime": at.isoformat()}
    server.store(LEASE, {"metadata": {"name": "joinery", "namespace": "joinery-system"}, "spec": spec})


def test_expired_lease_is_notified_once_and_resolved_when_another_daemon_leads(
    settings: Path, server: InstallServer, chat: Chat
) -> None:
    assert (run(settings, "notify").output, chat.lines) == ("", []), "nobody has ever led: it is being set up"
    renew(server, 4)
    for _ in range(2):
        assert run(settings, "notify").exit_code == 0
    [down] = chat.lines
    assert down.startswith("no daemon has been the leader since ")
    assert down.endswith("\n  `systemctl start joinery`")
    renew(server, 0)
    run(settings, "notify")
    later(settings, 5)
    run(settings, "notify")
    assert [line.startswith("Resolved after ") for line in chat.lines] == [False, True]


def test_notification_is_sent_after_api_server_denies_two_requests(
    settings: Path, server: InstallServer, chat: Chat
) -> None:
    for _ in range(2):
        server.fail("GET", "/leases", 403, "Forbidden")
    run(settings, "notify")
    assert chat.lines == []
    later(settings, 5)
    run(settings, "notify")
    assert ["cannot tell whether there is a leader" in line for line in chat.lines] == [True]


@pytest.mark.parametrize(("more", "why"), [("", "killed by the signal KILL."), ("maxNodes: [\n", " is not valid.")])
def test_repeated_daemon_failure_is_notified_even_with_invalid_settings(
    settings: Path, chat: Chat, more: str, why: str
) -> None:
    settings.write_text(more + settings.read_text())
    for result in ("success", "signal", "signal"):
        assert run(settings, "notify", "--stopped", SERVICE_RESULT=result, EXIT_STATUS="KILL").exit_code == 0
    assert chat.lines == []
    later(settings, 3)
    chat.status = 500
    assert run(settings, "notify", "--stopped", SERVICE_RESULT="signal").exit_code == 1
    chat.status = 200
    for _ in range(2):
        run(settings, "notify", "--stopped", SERVICE_RESULT="signal", EXIT_STATUS="KILL")
    assert [why in text and text.startswith("Joinery, cluster team:") for text in chat.messages] == [True]


def test_check_sends_a_test_message_and_a_heartbeat_and_keeps_the_urls_secret(settings: Path, chat: Chat) -> None:
    settings.write_text(f"{settings.read_text()}heartbeatUrl: {chat.url}\n")
    done = run(settings, "check", "--send-test")
    assert (done.exit_code, chat.heartbeats, [line[:14] for line in chat.lines]) == (0, 1, ["this is a test"])
    chat.status = 404
    done = run(settings, "check", "--send-test", "-o", "json")
    assert [finding["level"] for finding in json.loads(done.stdout)["findings"]] == ["fail", "ok"]
    assert (done.exit_code, "it responded with HTTP 404" in done.output, "secret" in done.output) == (1, True, False)
