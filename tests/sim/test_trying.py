"""`joinery try` in the sandbox, with the real daemon: what it asks, what it prints, and that nothing is left over."""

import os
import pty
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from agent.kube import api_paths
from agent.kube.raw_objects import list_items
from agent.model import names
from agent.sim.example_manifests import load_example
from agent.sim.machines.boot import Boot, BootFailed, Pauses
from agent.sim.sandbox import Sandbox, create_objects, list_nodeclaims
from tests.real.cluster.processes import wait_until
from tests.sim.aws.server import Server
from tests.sim.rig import brisk_sandbox
from tests.sim.trying_helpers import POOL, trying
from tests.try_node.command import WHOLE

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def running(server: Server, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Sandbox]:
    with brisk_sandbox(tmp_path_factory.mktemp("trying"), server) as sandbox:
        create_objects(sandbox.api, load_example("worker-scalable.yaml"))
        yield sandbox


@pytest.fixture
def sandbox(running: Sandbox) -> Iterator[Sandbox]:
    if running.daemon is None or running.daemon_exit_message():
        daemon = running.start_daemon()
        wait_until("a daemon that leads", lambda: daemon.events("token.rotated"))
    yield running
    running.ec2.heal()
    running.ec2.delays(pending=1)


def assert_nothing_is_left(sandbox: Sandbox) -> None:
    assert not sandbox.ec2.alive()
    wait_until("no NodeClaim", lambda: not list_nodeclaims(sandbox.api))
    assert not list_items(sandbox.api, api_paths.nodes())
    assert not list_items(sandbox.api, api_paths.pods())


def test_try_confirms_launches_cheapest_instance_shows_each_step_and_terminates_it(
    sandbox: Sandbox, tmp_path: Path
) -> None:
    before = len(sandbox.ec2.instances())
    keyboard, terminal = pty.openpty()
    run = trying(sandbox, tmp_path, POOL, stdin=terminal)
    run.until("Launch it? [y/N]")
    assert not list_nodeclaims(sandbox.api)
    os.write(keyboard, b"y\n")

    assert run.end() == 0
    os.close(keyboard)
    os.close(terminal)
    assert run.rows("ok") == WHOLE
    [bought] = sandbox.ec2.instances()[before:]
    assert bought["type"] == "t3.medium"
    assert f"of t3.medium on-demand in {bought['zone']} at $0.0520/h." in run.said.splitlines()[-3]
    assert run.said.endswith("Next, to watch its nodes:\n  joinery status\n")
    assert_nothing_is_left(sandbox)


@pytest.mark.parametrize(
    ("words", "sentence"),
    [
        ((POOL,), "not a terminal; to launch the test instance without confirmation, add --yes. Nothing was launched"),
        (("workers", "--yes"), f"there is no NodePool workers; there are: {POOL}. Nothing was launched"),
    ],
)
def test_nothing_is_launched_without_confirmation_or_for_an_unknown_pool(
    sandbox: Sandbox, tmp_path: Path, words: tuple[str, ...], sentence: str
) -> None:
    before, run = sandbox.ec2.instances(), trying(sandbox, tmp_path, *words)
    assert run.end() == 1
    assert sentence in run.said
    assert (list_nodeclaims(sandbox.api), sandbox.ec2.instances()) == ([], before)


def test_instance_is_terminated_even_if_ctrl_c_is_pressed_twice(sandbox: Sandbox, tmp_path: Path) -> None:
    sandbox.ec2.delays(pending=3600)
    run = trying(sandbox, tmp_path, POOL, "--yes")
    run.until("EC2 has launched")
    run.process.send_signal(signal.SIGINT)
    run.until("interrupted")
    run.process.send_signal(signal.SIGINT)

    assert run.end() == 130
    assert_nothing_is_left(sandbox)


def test_daemon_terminates_the_instance_if_the_command_is_killed(sandbox: Sandbox, tmp_path: Path) -> None:
    sandbox.ec2.delays(pending=3600)
    run = trying(sandbox, tmp_path, POOL, "--yes")
    run.until("EC2 has launched")
    run.process.kill()
    run.end()
    [claim] = list_nodeclaims(sandbox.api)
    assert claim["metadata"]["annotations"][names.TEST_NODE] > claim["metadata"]["creationTimestamp"]

    over = {"metadata": {"annotations": {names.TEST_NODE: claim["metadata"]["creationTimestamp"]}}}
    sandbox.api.merge_patch(api_paths.node_claims(claim["metadata"]["name"]), over)

    wait_until("the end of the instance", lambda: not sandbox.ec2.alive())
    assert_nothing_is_left(sandbox)


def test_when_the_daemon_dies_the_command_terminates_the_instance_itself(sandbox: Sandbox, tmp_path: Path) -> None:
    sandbox.ec2.delays(pending=3600)
    run = trying(sandbox, tmp_path, POOL, "--yes")
    run.until("EC2 has launched")
    assert sandbox.daemon is not None
    sandbox.daemon.stop()

    said = run.fails_at("boot")

    assert "no daemon has been the leader" in said
    assert "is terminated, by this command; the NodeClaim remains until a daemon removes it" in said
    assert not sandbox.ec2.alive()
    again = trying(sandbox, tmp_path, POOL, "--yes")
    assert again.end() == 1
    assert "\n  systemctl start joinery\nNothing was launched" in again.said
    sandbox.start_daemon()
    assert_nothing_is_left(sandbox)


@pytest.mark.parametrize(
    ("code", "remedy"),
    [
        ("MaxFleetCountExceeded", "Ask AWS Support"),
        ("Blocked", "Ask AWS Support"),
        ("UnauthorizedOperation", "\n      joinery import node --iam shell >iam.sh\n"),
    ],
)
def test_account_wide_launch_error_is_shown_with_its_fix(
    sandbox: Sandbox, tmp_path: Path, code: str, remedy: str
) -> None:
    sandbox.ec2.fault("CreateFleet", code=code, status=400, times=-1)
    said = trying(sandbox, tmp_path, POOL, "--yes", "--timeout", "request=5s").fails_at("request")
    assert remedy in said.partition("What to do:")[2]


def test_a_failed_script_is_shown_without_the_shutdown_that_follows(
    sandbox: Sandbox, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(boot: Boot) -> Pauses:
        yield from boot._enter_phase("user-script")
        boot.say("log: mount: /data: no such device")
        raise BootFailed("the user's script ended with status 32")

    monkeypatch.setattr(Boot, "run", fail)
    said = trying(sandbox, tmp_path, POOL, "--yes").fails_at("join")
    assert "  joinery: log: mount: /data: no such device\n  joinery: phase=failed" in said
    assert "Stopped" not in said
    assert_nothing_is_left(sandbox)
