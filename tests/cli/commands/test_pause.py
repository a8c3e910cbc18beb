"""`joinery pause` and `joinery resume`, for users who have only a kubeconfig."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner

from agent.cli import root
from agent.kube import api_paths
from agent.kube.state_configmap import decode_state_configmap
from agent.model import names
from tests.build import left_folder
from tests.kube.install_server import InstallServer

APPROVALS = "/api/v1/namespaces/joinery-system/configmaps/joinery-approvals"


def test_pause_and_resume_need_no_settings(tmp_path: Path) -> None:
    server = InstallServer()
    try:
        kubeconfig = str(server.kubeconfig(tmp_path / "admin.conf"))
        for command, paused in (("pause", "true"), ("resume", None)):
            done = CliRunner().invoke(root, [command, "--kubeconfig", kubeconfig])
            assert done.exit_code == 0, done.stderr
            assert server.objects[APPROVALS]["data"].get("paused") == paused
        assert "note: no daemon has been the leader yet, so this change has no effect until one is" in done.stderr
        wrong = CliRunner().invoke(root, ["pause", "--kubeconfig", kubeconfig, "--settings", str(tmp_path / "none")])
        assert (wrong.exit_code, wrong.stdout) == (1, ""), "a file that somebody names is not passed over"
    finally:
        server.close()


def test_resume_accepts_reduced_replica_counts_but_keeps_single_replica_rollback_record(tmp_path: Path) -> None:
    server = InstallServer()
    try:
        kubeconfig = str(server.kubeconfig(tmp_path / "admin.conf"))
        CliRunner().invoke(root, ["pause", "--kubeconfig", kubeconfig])
        single = {"replicas": 1, "node": "i-1"}
        server.objects[APPROVALS]["data"]["served"] = json.dumps({"operator": {"replicas": 3}, "database": single})
        assert CliRunner().invoke(root, ["resume", "--kubeconfig", kubeconfig]).exit_code == 0
        assert json.loads(server.objects[APPROVALS]["data"]["served"]) == {"database": single}
    finally:
        server.close()


def test_resume_clears_backoffs_except_records_of_left_files_and_join_failures(tmp_path: Path) -> None:
    server = InstallServer()
    try:
        kubeconfig = str(server.kubeconfig(tmp_path / "admin.conf"))
        CliRunner().invoke(root, ["pause", "--kubeconfig", kubeconfig])
        [(key, record)] = left_folder("worker-1", "default/wiki").items()
        failing = record | {"reason": {"code": "JoinFailed", "message": "instance i-1 did not join"}}
        stored = {key: record, "uid-web": record, "failing/workers": failing}
        server.objects[APPROVALS]["data"]["backoffs"] = json.dumps(stored)
        assert CliRunner().invoke(root, ["resume", "--kubeconfig", kubeconfig]).exit_code == 0
        assert list(json.loads(server.objects[APPROVALS]["data"]["backoffs"])) == [key, "failing/workers"]
    finally:
        server.close()


def test_resume_records_its_time_and_ends_protected_mode_of_named_or_all_pools(tmp_path: Path) -> None:
    server = InstallServer()
    try:
        kubeconfig = str(server.kubeconfig(tmp_path / "admin.conf"))
        for name in ("web", "batch"):
            server.store(
                api_paths.node_pools(name), {"metadata": {"name": name, "annotations": {names.PROTECTED_MODE: "{}"}}}
            )
        for named, resumed in ((["web"], "web"), ([], "batch")):
            done = CliRunner().invoke(root, ["resume", *named, "--kubeconfig", kubeconfig])
            assert done.stdout == f"nodepool/{resumed} resumed\nresumed\n"
            assert not server.objects[api_paths.node_pools(resumed)]["metadata"]["annotations"]
        assert decode_state_configmap(json.dumps(server.objects[APPROVALS]).encode()).resumed_at is not None
    finally:
        server.close()


@pytest.fixture
def paused(tmp_path: Path) -> Iterator[tuple[InstallServer, list[str]]]:
    """A paused cluster with a protected pool, and the command that resumes it."""
    server = InstallServer()
    where = ["--kubeconfig", str(server.kubeconfig(tmp_path / "admin.conf"))]
    server.store(
        api_paths.node_pools("web"), {"metadata": {"name": "web", "annotations": {names.PROTECTED_MODE: "{}"}}}
    )
    CliRunner().invoke(root, ["pause", *where])
    yield server, ["resume", *where]
    server.close()


def test_resuming_one_pool_keeps_global_pause_and_says_so(paused) -> None:
    server, resume = paused

    done = CliRunner().invoke(root, [*resume, "nodepool/web"])

    assert done.stdout.startswith("nodepool/web resumed\nJoinery is still paused")
    assert server.objects[APPROVALS]["data"]["paused"] == "true"


@pytest.mark.parametrize(("pools", "denied"), [(["web", "misspelt"], ""), ([], "nodepools"), ([], "configmaps")])
def test_a_resume_that_fails_changes_nothing(paused, pools, denied) -> None:
    server, resume = paused
    if denied:
        server.fail("PATCH", denied, 403, "Forbidden")

    done = CliRunner().invoke(root, [*resume, *pools])

    assert (done.exit_code, done.stdout) == (1, "")
    assert server.objects[APPROVALS]["data"] == {"paused": "true"}
    assert names.PROTECTED_MODE in server.objects[api_paths.node_pools("web")]["metadata"]["annotations"]
