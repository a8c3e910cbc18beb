"""A command reports only on the cluster that it was given, and rejects files that would exhaust memory."""

import io
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner

from agent.cli import root
from agent.cli.daemon_client import request_from_daemon
from agent.input_size_limit import MAX_FILE_BYTES, read_stream
from agent.report.plans import snapshot_file
from agent.report.serving.status_client import DaemonUnreachable
from agent.report.serving.status_server import JSON, HttpResponse, StatusServer
from tests.kube.install_server import InstallServer
from tests.report.fleets import drawn


@pytest.fixture
def address() -> Iterator[str]:
    seen, _, fleet = drawn()
    pages = {
        "/api/v1/status": lambda: HttpResponse(msgspec.json.encode(fleet), JSON),
        "/api/v1/snapshot": lambda: HttpResponse(snapshot_file.encode(seen), JSON),
        "/api/v1/cluster": lambda: HttpResponse(b"ours"),
    }
    server = StatusServer("127.0.0.1:0", pages)
    assert server.start()
    yield server.address
    server.stop()


@pytest.mark.parametrize("command", ["status", "cost -v"])
@pytest.mark.parametrize("uid", ["ours", "another"])
def test_with_kubeconfig_only_that_clusters_daemon_is_used(
    address: str, tmp_path: Path, command: str, uid: str
) -> None:
    server, settings = InstallServer(), tmp_path / "agent.yaml"
    settings.write_text(f"clusterName: team\nregion: eu-west-1\nlistenAddress: {address}\n")
    try:
        server.store("/api/v1/namespaces/kube-system", {"metadata": {"name": "kube-system", "uid": uid}})
        kubeconfig = str(server.kubeconfig(tmp_path / "admin.conf"))
        done = CliRunner().invoke(root, [*command.split(), "--settings", str(settings), "--kubeconfig", kubeconfig])
    finally:
        server.close()
    assert ("$0.294/h" in done.stdout, "belongs to a different cluster" in done.stderr) == (
        uid == "ours",
        uid != "ours",
    )


def test_unusable_kubeconfig_fails_instead_of_falling_back_to_daemon(address: str, tmp_path: Path) -> None:
    done = CliRunner().invoke(root, ["status", "--address", address, "--kubeconfig", str(tmp_path / "none")])
    assert (done.exit_code, done.stdout) == (1, "")


def test_settings_that_do_not_exist_are_not_replaced_by_the_defaults(tmp_path: Path) -> None:
    with pytest.raises(DaemonUnreachable, match="cannot look up the daemon's address"):
        request_from_daemon("/api/v1/status", str(tmp_path / "typo.yaml"), None)
    done = CliRunner().invoke(root, ["history", "--settings", str(tmp_path / "typo.yaml")])
    assert (done.exit_code, "typo.yaml: cannot be read" in done.stderr) == (1, True)


@pytest.mark.parametrize("command", ["check -f", "plan -f", "plan --snapshot", "check --settings", "history --record"])
def test_device_and_oversized_file_are_rejected_without_being_read(tmp_path: Path, command: str) -> None:
    with (tmp_path / "huge").open("wb") as sparse:
        sparse.truncate(MAX_FILE_BYTES + 1)
    for file, why in (("/dev/zero", "it is a device"), (str(tmp_path / "huge"), "reads at most 1,024 MiB")):
        done = CliRunner().invoke(root, [*command.split(), file])
        assert (done.exit_code, why in done.stderr) == (1, True), done.output
    (tmp_path / "huge").unlink()


def test_a_pipe_is_read_up_to_the_limit() -> None:
    assert read_stream(io.BytesIO(b"x" * 10), 10) == b"x" * 10
    with pytest.raises(OSError, match="too large: Joinery reads at most"):
        read_stream(io.BytesIO(b"x" * 11), 10)
