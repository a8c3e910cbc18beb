"""Commands that need the daemon's files, run on a laptop that has the Git directory."""

import json
import shutil
from pathlib import Path

import pytest
from click.testing import CliRunner

from agent.cli import root
from agent.kube import api_paths
from tests.cli.installer.folder_helpers import FIRST, POOLS, SETTINGS

pytestmark = pytest.mark.slow
RECORDS = Path(__file__).parents[2] / "released/6936cabb"
SINCE = ("--since", "2020-01-01")


@pytest.fixture
def records(install, hosts):
    """The folder of the records on the second host. Both have the same."""
    install(*FIRST)
    for host in ("cp1", "cp2"):
        shutil.copytree(RECORDS, hosts.folder / host / "root/var/lib/joinery", dirs_exist_ok=True)
    return hosts.folder / "cp2/root/var/lib/joinery"


def test_records_fetched_from_leader_give_same_output_as_on_its_host(joinery, records, sandbox):
    lease = {"metadata": {"name": "joinery"}, "spec": {"holderIdentity": "b_123"}}
    sandbox.api.create(api_paths.leases("joinery-system"), lease)
    replay = ("report", "-f", str(POOLS), "--with", str(POOLS))

    for words, name in ((("history", *SINCE), "history"), (replay, "demand")):
        there = joinery(*words, "--record", str(records / f"{name}.jsonl"))
        assert joinery(*words) == f"note: this data comes from cp2, in cluster team\n{there}"
    assert "$" in joinery("cost", *SINCE)
    joinery(*replay, "--publish")
    assert "with pools.yaml" in (records / "replayed.json").read_text()
    sandbox.api.delete(api_paths.leases("joinery-system", "joinery"))


def test_records_come_from_another_host_if_one_host_and_api_server_are_down(joinery, records, hosts):
    shutil.rmtree(hosts.folder / "cp1")

    said = joinery("history", *SINCE, KUBECONFIG="missing")

    assert "cp1: the connection failed" in said
    assert said.endswith(joinery("history", *SINCE, "--record", str(records / "history.jsonl")))


@pytest.mark.usefixtures("records")
def test_no_record_of_another_cluster_is_shown(joinery, hosts):
    hosts.edit("cp1", "\nclusterName: team", "\nclusterName: staging")
    assert "but staging in cp1:" in joinery("history", status=1)

    SETTINGS.write_text(SETTINGS.read_text().replace("cluster-uid: ", "cluster-uid: other"))
    assert "belongs to a different cluster than your kubeconfig" in joinery("history", status=1)
    assert "elsewhere/hosts lists no hosts" in joinery("history", "--folder", "elsewhere", status=1)


def test_token_command_runs_on_daemon_host_and_keeps_stdout_and_stderr_separate(install, joinery, hosts, sandbox):
    install(*FIRST)
    program = hosts.folder / "cp1/root/opt/joinery/venv/bin/joinery"
    program.parent.mkdir(parents=True)
    program.write_text('#!/bin/sh\necho "$*"; echo "warning: $2" >&2; exit 3\n')
    program.chmod(0o755)
    environment = sandbox.environment | {"KUBECONFIG": str(sandbox.kubeconfig), "PATH": hosts.path}

    done = CliRunner().invoke(root, ["token", "show", "--secret"], env=environment)

    assert (done.exit_code, done.stdout) == (3, "token show -o text --secret\n")
    assert done.stderr.endswith("warning: show\n")
    assert "token revoke -o json -- a;b\n" in joinery("token", "revoke", "a;b", "-o", "json", status=3)
    assert "token rotate -o text --overlap=5m\n" in joinery("token", "rotate", "--overlap", "5m", status=3)


def test_explain_fetches_history_or_reports_that_it_cannot(joinery, records):
    lines = map(json.loads, (records / "history.jsonl").read_text().splitlines())
    claim = next(change["node"] for line in lines for change in line.get("changes", ()))

    said = joinery("explain", claim)

    assert f"node {claim} no longer exists" in said
    assert " launched (" in said
    assert "object's history is not available here" in joinery("explain", claim, "--folder", "elsewhere", status=1)
