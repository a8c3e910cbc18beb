"""A daemon is healthy while its work gets done. A service that is down is no reason for a restart."""

import socket
import threading
from contextlib import ExitStack, closing, suppress
from datetime import timedelta

import pytest
from structlog.testing import capture_logs

from agent.aws.errors import AwsError, translate_errors
from agent.aws.session import AwsSession
from agent.daemon.health import GRACE_SECONDS, HANG_SECONDS, SETTLED_SECONDS, HealthMonitor
from agent.daemon.leader_election import LeaderElector
from agent.daemon.task_scheduler import JobScheduler
from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.clock import Clock
from agent.kube.errors import KubeError
from agent.kube.lease import NEXT_LEADER
from agent.thread_progress import ThreadProgress
from tests.kube.apiserver import ApiServer
from tests.kube.lease_helpers import NAME, Time, contender


@pytest.fixture
def time():
    return Time()


@pytest.fixture
def health(time):
    return HealthMonitor(time.clock())


@pytest.fixture
def server():
    with closing(ApiServer()) as running:
        yield running


@pytest.fixture
def api(server, tmp_path):
    with KubeApi.from_kubeconfig(server.kubeconfig(tmp_path), throttle_retry_seconds=0) as made:
        yield made


def cycle(time, health, seconds):
    time.pass_by(seconds)
    health.cycle_ended(is_fit=True)


def test_hanging_job_stops_the_daemon_although_its_loop_still_runs(time, health):
    began, go_on = threading.Event(), threading.Event()

    def renew_token():
        began.set()
        go_on.wait()

    with ExitStack() as stack, capture_logs() as logs:
        jobs = JobScheduler(health.progress, Clock())
        stack.callback(go_on.set)
        stack.callback(jobs.stop)
        jobs.every(60, "token", renew_token)
        jobs.start()
        assert began.wait(10)
        cycle(time, health, HANG_SECONDS)
        assert health.why_stuck() == ""
        cycle(time, health, 1)
        assert health.why_stuck() == "the job token hangs"
        assert health.exit_error_if_stuck() is None
        cycle(time, health, GRACE_SECONDS)
        assert str(health.exit_error_if_stuck()) == "the job token hangs"
    assert any("in renew_token" in line.get("at", "") for line in logs), "the log says where"


def test_a_hang_that_ends_in_time_restarts_nothing(time, health):
    for _ in range(2):
        with health.progress.working("the job token"):
            cycle(time, health, HANG_SECONDS + 1)
            assert health.exit_error_if_stuck() is None
        cycle(time, health, GRACE_SECONDS)
        assert (health.why_stuck(), health.exit_error_if_stuck()) == ("", None)


def test_a_loop_that_finishes_no_cycle_is_stuck(time, health):
    time.pass_by(61)
    assert health.why_stuck() == "it has not finished a cycle for 61 s"
    assert health.fitness() == "unfit"


def test_calls_to_an_api_server_that_is_down_are_progress(time, health, server, api):
    with health.progress.working("the job facts"):
        for _ in range(10):
            cycle(time, health, 60)
            assert health.why_stuck() == ""
            server.hang_up("POST", "/nodes")
            with pytest.raises(KubeError):
                api.create(api_paths.nodes(), {})


def test_each_attempt_at_a_call_to_aws_that_times_out_is_progress(monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{silent.getsockname()[1]}")
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", "test")
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "test")
        readings = []
        progress = ThreadProgress(lambda: readings.append(0.0) or 0.0)
        with closing(AwsSession("us-east-1", read_timeout_seconds=0.01)) as session:
            ssm = session.client("ssm")
            with progress.working("the job token"), suppress(AwsError), translate_errors("ssm:GetParameter"):
                readings.clear()
                ssm.get_parameter(Name="token")
    assert len(readings) == 3 + 1, "three attempts, and the end of the call"


def test_only_a_clock_that_is_set_far_back_needs_a_restart(time, health):
    for step, why in ((-60, ""), (3600, ""), (0, "this host's clock was set back by 3600 s")):
        time.step = timedelta(seconds=step)
        cycle(time, health, 10)
        assert health.why_stuck() == why


class Daemons:
    """Daemons that compete for one Lease. The first leads."""

    def __init__(self, api, time, *names):
        self._time, self._due = time, dict.fromkeys(names, 0.0)
        self._health = {name: HealthMonitor(time.clock()) for name in names}
        self._all = {name: LeaderElector(contender(api, time, name), tuple, self._health[name]) for name in names}

    def leaders(self, seconds, *, unfit=""):
        """Let time pass, and return the leaders in turn; "" for a time without one."""
        found = []
        for _ in range(int(seconds / 3)):
            self._time.pass_by(3)
            for name, one in self._all.items():
                self._health[name].cycle_ended(is_fit=name not in unfit)
                if self._time.seconds >= self._due[name]:
                    self._due[name] = self._time.seconds + one.compete()
            leader = "".join(name for name, one in self._all.items() if one.leading())
            found += [leader] * (found[-1:] != [leader])
        return found


def test_unfit_leader_hands_the_lease_to_a_fit_standby_permanently(api, server, time):
    daemons = Daemons(api, time, "a", "b")
    assert daemons.leaders(SETTLED_SECONDS, unfit="a") == ["a"]
    assert daemons.leaders(15, unfit="a") == ["a", "b"]
    assert daemons.leaders(2 * SETTLED_SECONDS) == ["b"]
    assert NEXT_LEADER not in server.stored(NAME)["metadata"]["annotations"]


def test_unfit_leader_without_a_standby_never_releases_the_lease(api, time):
    assert Daemons(api, time, "a").leaders(2 * SETTLED_SECONDS, unfit="a") == ["a"]


def test_outage_of_all_daemons_changes_no_leader_even_if_the_standby_recovers_first(api, time):
    daemons = Daemons(api, time, "a", "b")
    for seconds, unfit in ((60, "a"), (120, "ab"), (60, "a"), (60, "")):
        assert daemons.leaders(seconds, unfit=unfit) == ["a"]


def test_leader_reacquires_the_lease_if_the_next_leader_does_not_take_it(api, time):
    daemons = Daemons(api, time, "a")
    daemons.leaders(SETTLED_SECONDS + 6, unfit="a")
    api.merge_patch(NAME, {"metadata": {"annotations": {NEXT_LEADER: "gone"}}})
    assert daemons.leaders(60, unfit="a") == ["", "a"]
