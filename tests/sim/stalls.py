"""`python -m tests.sim.stalls [NAME…]`: lets a real daemon live on without doing its work, and times what follows.

Each case has a sandbox of its own, and prints when each sign first showed. A stall must be told within five minutes,
and a pod that can get a node must get it within ten. An outage must restart nothing. It takes about 25 minutes.
"""

import json
import signal
import socket
import sys
import tempfile
import time
import urllib.error
import urllib.request
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

import msgspec
import yaml

from agent.kube import api_paths
from agent.report.status_document import StatusDocument
from agent.report.status_problems import status_and_headline
from agent.sim import sandbox
from agent.sim.aws.iam import CONTROL_PLANE_IAM_ROLE
from agent.sim.daemon_process import DaemonProcess
from agent.sim.machines.environment import MachineTimings
from tests.chat import Chat
from tests.sim.failures import GENERAL, MINUTE
from tests.sim.relay import Relay, Request

AT_ONCE, WATCHDOG_SECONDS, RESTART_SECONDS = 4, 60, 10
DAEMON = """
import datetime, os, runpy, sys, threading, urllib3
from agent.kube import clock

flags, urlopen = sys.argv.pop(1), urllib3.PoolManager.urlopen

class Ahead(datetime.datetime):
    @classmethod
    def now(cls, zone=None):
        return datetime.datetime.now(zone) + datetime.timedelta(hours=3 * os.path.exists(f"{flags}/../ahead"))

def blocking(*arguments, **more):
    if os.path.exists(f"{flags}/deadlock-{os.getpid()}"):
        threading.Event().wait()
    return urlopen(*arguments, **more)

clock.datetime, urllib3.PoolManager.urlopen = Ahead, blocking
runpy.run_module("agent", run_name="__main__")
"""
"""`joinery`, with a wrong clock and a deadlock in all calls to the API server, which files turn on."""


class Service:
    """A daemon behind relays of its own, with a chat, and with systemd's watchdog and restarts."""

    def __init__(self, box, stack, name, *options):
        self.folder, self.chat = box.folder / name, stack.enter_context(Chat())
        self.folder.mkdir()
        config = yaml.safe_load(box.daemon_kubeconfig.read_text())
        self.kube, self.aws = Relay(config["clusters"][0]["cluster"]["server"]), Relay(box.ec2.endpoint)
        config["clusters"][0]["cluster"] = {"server": self.kube.url}
        self.address = f"127.0.0.1:{sandbox._free_port()}"
        own = {"listenAddress": self.address, "webhookUrl": self.chat.url, "heartbeatUrl": self.chat.url}
        own["observeRecord"] = str(self.folder / "observed.jsonl")
        (self.folder / "kubeconfig").write_text(yaml.safe_dump(config))
        (self.folder / "settings").write_text(yaml.safe_dump(yaml.safe_load(box.settings.read_text()) | own))
        self._systemd = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
        self._systemd.bind(str(self.folder / "notify"))
        self._systemd.setblocking(False)
        self._environment = box.environment | {
            "AWS_ACCESS_KEY_ID": CONTROL_PLANE_IAM_ROLE,
            "AWS_ENDPOINT_URL": self.aws.url,
            "AWS_ENDPOINT_URL_STS": box.ec2.endpoint,
            "NOTIFY_SOCKET": str(self.folder / "notify"),
        }
        files = ("--settings", str(self.folder / "settings"), "--kubeconfig", str(self.folder / "kubeconfig"))
        self._arguments = [str(self.folder), "run", *files, *options]
        self.daemon, self.ends, self._start_at, self._fed_at, self._beats = None, 0, 0.0, None, (0, None)
        stack.callback(lambda: self.daemon and self.daemon.stop())

    def supervise(self):
        now = time.monotonic()
        with suppress(BlockingIOError):
            while True:
                self._fed_at = now if b"WATCHDOG=1" in self._systemd.recv(4096) else self._fed_at
        if self.chat.heartbeats != self._beats[0]:
            self._beats = self.chat.heartbeats, now
        if self._start_at is not None:
            if now >= self._start_at:
                command = (sys.executable, "-c", DAEMON)
                self.daemon = DaemonProcess(self._arguments, self._environment, self.folder / "log", command)
                self._start_at = None
        elif self.daemon.process.poll() is not None:
            self.ends, self._start_at, self._fed_at = self.ends + 1, now + RESTART_SECONDS, None
        elif self._fed_at is not None and now - self._fed_at > WATCHDOG_SECONDS:
            self.daemon.stop(signal.SIGKILL)

    def signs(self):
        """Return the signs of trouble that show now, each with its words."""
        now, (code, body) = time.monotonic(), self._get("/api/v1/status")
        is_well, headline = (
            status_and_headline(msgspec.json.decode(body, type=StatusDocument)) if code == 200 else (True, "")
        )
        code, body = self._get("/healthz")
        found = {
            "status": "" if is_well else headline,
            "healthz": body.decode().strip() if code == 503 else "",
            "watchdog": "unfed for 20 s" if self._fed_at and now - self._fed_at > 20 else "",
            "heartbeat": "none for 90 s" if self._beats[1] and now - self._beats[1] > 90 else "",
            "chat": self.chat.lines[0].partition("\n")[0] if self.chat.lines else "",
            "restart": f"status {self.daemon.process.returncode}" if self.ends else "",
        }
        return {sign: words for sign, words in found.items() if words}

    def _get(self, path):
        try:
            with urllib.request.urlopen(f"http://{self.address}{path}", timeout=20) as answer:
                return answer.status, answer.read()
        except urllib.error.HTTPError as error:
            with error:
                return error.code, error.read()
        except OSError:
            return 0, b""


class Case:
    """A sandbox with a pool. ``seen`` has, for each sign of the first daemon, its first second and its words."""

    def __init__(self, stack):
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.box = stack.enter_context(
            sandbox.Sandbox(folder, fixed=(), timings=MachineTimings(ec2_poll=3.0, tick=0.5))
        )
        self.api, self._stack, self.services, self.seen, self._began = self.box.api, stack, [], {}, None
        sandbox.create_objects(self.api, list(yaml.safe_load_all(GENERAL.read_text())))

    def service(self, *options):
        self.services.append(Service(self.box, self._stack, f"daemon-{len(self.services)}", *options))
        return self.services[-1]

    def leader(self):
        service = self.service()
        self.wait(5, lambda: service.chat.heartbeats and service._get("/readyz")[0] == 200 and not service.signs())
        return service

    def begin(self, *, with_pod=True):
        """Start the stopwatch."""
        self._began = time.monotonic()
        if with_pod:
            main = {"name": "main", "image": "nginx", "resources": {"requests": {"cpu": "1500m"}}}
            self.api.create(api_paths.pods("default"), {"metadata": {"name": "web"}, "spec": {"containers": [main]}})

    def note(self, sign, words=""):
        self.seen.setdefault(sign, (round(time.monotonic() - self._began), words))

    def wait(self, minutes, until=None):
        end = time.monotonic() + minutes * MINUTE
        while time.monotonic() < end:
            for service in self.services:
                service.supervise()
            if self._began is not None:
                for sign, words in self.services[0].signs().items():
                    self.note(sign, words)
                if any(pod["spec"].get("nodeName") for pod in self.items(api_paths.pods("default"))):
                    self.note("node")
            if until is not None and until():
                return
            time.sleep(3)
        assert until is None, f"not within {minutes} minutes"

    def shows(self, minutes, *signs):
        """Wait for the signs, which must show within so many minutes of the beginning."""
        self.wait(minutes, lambda: self.seen.keys() >= set(signs))
        assert max(self.seen[sign][0] for sign in signs) <= minutes * MINUTE, "too late"

    def never_showed(self, *signs):
        assert not self.seen.keys() & set(signs), "a sign too many"

    def items(self, path):
        return json.loads(self.api.get(path))["items"]

    def tokens(self):
        return [
            api_paths.secrets("kube-system", s["metadata"]["name"])
            for s in self.items(api_paths.secrets("kube-system"))
        ]

    def delete_tokens(self):
        for path in self.tokens():
            self.api.delete(path)


RESTART = ("healthz", "watchdog", "restart")


def a_page_for_prices(it):
    it.service().aws.spoil(Request.with_a_page, "/pricing/")
    it.begin()
    it.shows(5, "node", "chat")
    assert "prices" in it.seen["chat"][1]
    it.never_showed(*RESTART)


def a_job_raises(it):
    it.leader().aws.spoil(Request.with_a_page, "/ssm/")
    it.delete_tokens()
    it.begin(with_pod=False)
    it.shows(5, "status", "heartbeat", "chat")
    it.never_showed(*RESTART)


def calls_never_end(it):
    leader = it.leader()
    leader.aws.spoil(Request.never_ending, "/ec2/")
    it.begin()
    it.shows(5, "status", *RESTART)
    leader.aws.heal()  # but the calls that have begun go on
    it.shows(10, "node")


def a_deadlock(it):
    leader = it.leader()
    (leader.folder / f"deadlock-{leader.daemon.process.pid}").touch()
    it.wait(1.5)  # until the last watch has ended
    it.begin()
    it._began -= 1.5 * MINUTE
    it.shows(5, "status", *RESTART)
    it.shows(10, "node")


def a_silent_watch(it):
    it.leader().kube.spoil(Request.muted, "/v1/pods? watch=true")
    it.wait(0.2)
    it.begin()
    it.shows(5, "status", "heartbeat")
    it.shows(10, "node")
    it.never_showed(*RESTART)


def a_blind_leader(it):
    leader, standby = it.leader(), it.service()
    leader.kube.spoil(Request.unanswered, "watch=true")
    it.wait(0.2)
    it.begin()
    it.shows(5, "status")
    it.wait(5, lambda: standby.chat.heartbeats)
    it.note("takeover")
    it.shows(10, "node")
    assert len(it.box.ec2.alive()) == 1


def the_clock_is_set_back(it):
    (ahead := it.box.folder / "ahead").touch()
    it.leader()
    ahead.unlink()
    it.delete_tokens()
    it.begin()
    it.wait(5, it.tokens)
    it.note("new token")
    it.shows(5, "status", "restart")
    it.shows(10, "node")


def a_dry_run(it):
    service = it.service("--dry-run")
    it.begin()
    it.wait(5, lambda: '"Launch"' in service.daemon.log)
    for turn in range(20):
        it.api.merge_patch(api_paths.pods("default", "web"), {"metadata": {"labels": {"turn": str(turn)}}})
        it.wait(0.01)
    assert service.daemon.log.count('"Launch"') == 1


def _outage(it, spoil):
    leader, standby = it.leader(), it.service()
    it.wait(2, lambda: standby._get("/readyz")[0] == 200)
    for service in it.services:
        spoil(service)
    it.begin()
    it.shows(5, "status")
    it.wait(10 - it.seen["status"][0] / MINUTE)
    for service in it.services:
        service.kube.heal()
        service.aws.heal()
    it.note("end of the outage")
    it.shows(15, "node")
    it.never_showed(*RESTART)
    assert not standby.ends
    assert not leader.daemon.events("lease.yielded")


def the_api_server_refuses(it):
    _outage(it, lambda service: service.kube.spoil(Request.dropped))


def the_api_server_times_out(it):
    _outage(it, lambda service: service.kube.spoil(Request.unanswered))


def aws_times_out(it):
    _outage(it, lambda service: service.aws.spoil(Request.unanswered))


CASES = (
    the_api_server_refuses,
    the_api_server_times_out,
    aws_times_out,
    a_blind_leader,
    a_silent_watch,
    calls_never_end,
    a_deadlock,
    a_job_raises,
    a_page_for_prices,
    the_clock_is_set_back,
    a_dry_run,
)


def play(case):
    """Play one case, print its signs, and return whether they are the expected ones."""
    time.sleep(20 * min(CHOSEN.index(case), AT_ONCE - 1))  # starting takes most of the processor time
    with ExitStack() as stack:
        it, fault = Case(stack), ""
        try:
            case(it)
        except AssertionError as error:
            fault = f": {error!r}\n{it.services[0].daemon.log[-3000:]}"
    signs = (f"{seconds:4} s  {sign}  {words}" for sign, (seconds, words) in it.seen.items())
    print("\n  ".join([f"{'WRONG' if fault else 'ok'} {case.__name__}{fault}", *signs]), flush=True)
    return not fault


CHOSEN = [case for case in CASES if case.__name__ in sys.argv[1:] or not sys.argv[1:]]

if __name__ == "__main__":
    with ProcessPoolExecutor(AT_ONCE, max_tasks_per_child=1) as workers:
        sys.exit(not all(list(workers.map(play, CHOSEN))))
