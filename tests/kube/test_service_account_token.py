"""The daemon's ServiceAccount token: when it is requested, how it is stored, and what happens if that fails."""

import os
import stat
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st

from agent.kube.api import KubeApi
from agent.kube.credential_files import FileError, FileOwner, write_private
from agent.kube.errors import Denied
from agent.kube.service_account_token import (
    CredentialFiles,
    IdentityError,
    ensure_credential,
    parse_token_claims,
    renew,
)
from tests.kube.install_server import InstallServer, jwt

NOW = datetime(2026, 11, 25, 3, 0, tzinfo=UTC)
SUBJECT = "system:serviceaccount:joinery-system:joinery"
ACCOUNT = "/api/v1/namespaces/joinery-system/serviceaccounts/joinery"


def token(since: timedelta, until: timedelta, subject: str = SUBJECT) -> str:
    return jwt(subject, int((NOW + since).timestamp()), int((NOW + until).timestamp()))


FRESH = token(timedelta(0), timedelta(days=1))
OLD = token(timedelta(hours=-1), timedelta(hours=1, minutes=-1))
EXPIRED = token(timedelta(days=-2), timedelta(days=-1))


@pytest.fixture
def server() -> Iterator[InstallServer]:
    running = InstallServer()
    running.store(ACCOUNT, {"metadata": {"name": "joinery"}})
    running.new_token = lambda _: FRESH
    yield running
    running.close()


@pytest.fixture
def admin(server: InstallServer, tmp_path: Path) -> Path:
    return server.kubeconfig(tmp_path / "admin.conf")


@pytest.fixture
def target(tmp_path: Path) -> CredentialFiles:
    return CredentialFiles(tmp_path / "kubeconfig", tmp_path / "token")


def asked_for_a_token(server: InstallServer) -> bool:
    return ("POST", f"{ACCOUNT}/token") in server.requests


def test_a_first_start_writes_a_token_and_a_kubeconfig_that_work(
    server: InstallServer, admin: Path, target: CredentialFiles
) -> None:
    assert ensure_credential(admin, target, NOW) == f"{target.token}: missing; a new one was written"

    assert target.token.read_text() == FRESH
    with KubeApi.from_kubeconfig(str(target.kubeconfig)) as api:
        assert api.server == server.url
        assert b'"name": "joinery"' in api.get(ACCOUNT)


def test_the_token_is_for_its_owner_alone_and_a_group_may_read_the_kubeconfig(admin, target) -> None:
    ensure_credential(admin, target, NOW)

    for path, mode in ((target.token, 0o600), (target.kubeconfig, 0o640)):
        assert (stat.S_IMODE(path.stat().st_mode), path.stat().st_uid) == (mode, os.getuid())


@pytest.mark.parametrize("admin_conf", ["admin.conf", "missing.conf"])
def test_a_kubeconfig_that_others_may_write_is_replaced_once(admin, target, admin_conf: str) -> None:
    ensure_credential(admin, target, NOW)
    target.kubeconfig.chmod(0o666)
    before = target.kubeconfig.stat()

    ensure_credential(admin.with_name(admin_conf), target, NOW)
    after = target.kubeconfig.stat()
    ensure_credential(admin.with_name(admin_conf), target, NOW)

    assert stat.S_IMODE(after.st_mode) == 0o640
    assert before.st_ino != after.st_ino == target.kubeconfig.stat().st_ino


def test_a_pipe_in_place_of_the_token_is_replaced(admin, target) -> None:
    os.mkfifo(target.token)

    ensure_credential(admin, target, NOW)

    assert target.token.read_text() == FRESH


def test_the_kubeconfig_holds_no_secret(admin: Path, target: CredentialFiles) -> None:
    ensure_credential(admin, target, NOW)

    assert FRESH not in target.kubeconfig.read_text()
    assert yaml.safe_load(target.kubeconfig.read_text())["users"][0]["user"] == {"tokenFile": str(target.token)}


def test_a_good_token_is_left_alone(server: InstallServer, admin: Path, target: CredentialFiles) -> None:
    ensure_credential(admin, target, NOW)
    server.requests.clear()

    assert ensure_credential(admin, target, NOW) == f"{target.token}: valid for another 86400 s, nothing to do"
    assert not asked_for_a_token(server)


@pytest.mark.parametrize(
    ("stored", "fault"),
    [
        (EXPIRED, "expired"),
        ("", "not a token"),
        ("rubbish", "not a token"),
        ("a.%%%.c", "not a token"),
        (token(timedelta(0), timedelta(days=1), "system:serviceaccount:default:x"), "belongs to another account"),
    ],
)
def test_unusable_token_is_replaced(admin: Path, target: CredentialFiles, stored: str, fault: str) -> None:
    target.token.write_text(stored)

    assert fault in ensure_credential(admin, target, NOW)
    assert target.token.read_text() == FRESH


def test_a_token_that_the_server_does_not_accept_is_replaced(
    server: InstallServer, admin: Path, target: CredentialFiles
) -> None:
    target.token.write_text(OLD)

    assert ensure_credential(admin, target, NOW) == f"{target.token}: rejected by {server.url}; a new one was written"


def test_token_is_not_replaced_while_the_server_is_unavailable(
    server: InstallServer, admin: Path, target: CredentialFiles
) -> None:
    ensure_credential(admin, target, NOW)
    server.close()

    assert "nothing to do" in ensure_credential(admin, target, NOW)


def test_missing_token_with_an_unavailable_server_fails_with_a_clear_message(
    server: InstallServer, admin: Path, target: CredentialFiles
) -> None:
    server.close()

    with pytest.raises(
        IdentityError, match="missing, and a new ServiceAccount token for the daemon could not be created: "
    ):
        ensure_credential(admin, target, NOW)


def test_missing_service_account_error_says_to_run_install(
    server: InstallServer, admin: Path, target: CredentialFiles
) -> None:
    del server.objects[ACCOUNT]

    with pytest.raises(
        IdentityError, match="no ServiceAccount joinery-system/joinery; to create it: `joinery install`"
    ):
        ensure_credential(admin, target, NOW)


def test_the_kubeconfig_follows_a_moved_endpoint(server: InstallServer, admin: Path, target: CredentialFiles) -> None:
    ensure_credential(admin, target, NOW)
    target.kubeconfig.write_text(target.kubeconfig.read_text().replace(server.url, "http://192.0.2.1:6443"))

    ensure_credential(admin, target, NOW)

    assert server.url in target.kubeconfig.read_text()


def test_without_an_administrators_kubeconfig_a_good_token_suffices(admin: Path, target: CredentialFiles) -> None:
    ensure_credential(admin, target, NOW)
    absent = admin.with_name("absent.conf")

    assert "nothing to do" in ensure_credential(absent, target, NOW)
    with pytest.raises(IdentityError, match=r"expired, and Joinery cannot create new .* has no .*absent\.conf"):
        ensure_credential(absent, target, NOW + timedelta(days=2))


@pytest.mark.parametrize("text", ["{", "[]", "current-context: x", "clusters: [{name: 1}]"])
def test_an_administrators_kubeconfig_that_is_broken_is_named(admin: Path, target: CredentialFiles, text: str) -> None:
    admin.write_text(text)

    with pytest.raises(
        IdentityError, match=r"cannot read the API server's address and CA from kubeconfig .*admin\.conf"
    ):
        ensure_credential(admin, target, NOW)


def test_a_token_is_renewed_at_half_of_its_life(server: InstallServer, admin: Path, target: CredentialFiles) -> None:
    ensure_credential(admin, target, NOW)
    server.new_token = lambda _: token(timedelta(hours=12), timedelta(hours=36))
    with KubeApi.from_kubeconfig(str(target.kubeconfig)) as api:
        assert renew(api, target, NOW + timedelta(hours=11)) == 13 * 3600
        assert target.token.read_text() == FRESH

        assert renew(api, target, NOW + timedelta(hours=12)) == 24 * 3600
        assert target.token.read_text() != FRESH


def test_a_renewal_that_is_denied_keeps_the_old_token(
    server: InstallServer, admin: Path, target: CredentialFiles
) -> None:
    ensure_credential(admin, target, NOW)
    server.fail("POST", "/token", 403, "Forbidden")

    with KubeApi.from_kubeconfig(str(target.kubeconfig)) as api, pytest.raises(Denied):
        renew(api, target, NOW + timedelta(hours=13))

    assert target.token.read_text() == FRESH


def test_root_does_not_follow_a_link_that_another_user_put_there(
    admin: Path, target: CredentialFiles, tmp_path: Path
) -> None:
    secret = tmp_path / "secret"
    secret.write_text("precious")
    target.token.symlink_to(secret)

    with pytest.raises(IdentityError, match="cannot be read"):
        ensure_credential(admin, target, NOW)

    write_private(target.token, FRESH, FileOwner(os.getuid(), os.getgid()))
    assert (secret.read_text(), target.token.is_symlink()) == ("precious", False)


def test_missing_directory_is_named(admin: Path, tmp_path: Path) -> None:
    with pytest.raises(IdentityError, match=r"no/kubeconfig could not be written: the directory does not exist"):
        ensure_credential(admin, CredentialFiles(tmp_path / "no" / "kubeconfig", tmp_path / "token"), NOW)


def test_a_failed_write_names_the_file_and_leaves_nothing_behind(tmp_path: Path) -> None:
    (tmp_path / "token").mkdir()

    with pytest.raises(FileError, match=f"{tmp_path}/token could not be written"):
        write_private(tmp_path / "token", "x", FileOwner(os.getuid(), os.getgid()))

    assert [path.name for path in tmp_path.iterdir()] == ["token"]


@given(st.text())
def test_parsing_arbitrary_text_as_a_token_never_raises(text: str) -> None:
    assert parse_token_claims(text) is None or text.count(".") == 2
    assert parse_token_claims(f"a.{text}.c") is None


@given(issued=st.integers(0, 2**31), life=st.integers(1, 10**6), passed=st.integers(0, 10**6))
def test_a_token_is_due_exactly_from_half_of_its_life(issued: int, life: int, passed: int) -> None:
    read = parse_token_claims(jwt(SUBJECT, issued, issued + life))

    assert read is not None
    now = datetime.fromtimestamp(issued, UTC) + timedelta(seconds=passed)
    assert read.remaining_seconds(now) == life - passed
    assert read.is_due_for_renewal(now) == (2 * passed >= life)
