"""`python -m tests.sim.failures [NAME…]`: plays the failures of docs/operate/reliability.md in sandboxes, in real time.

Each has a sandbox and a webhook of its own, and must heal in silence or give one message and one all-clear. All of
them take about half an hour, nearly all of it waiting.
"""

import json
import signal
import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import msgspec
import yaml

from agent.kube import api_paths
from agent.kube.errors import KubeError
from agent.model import names
from agent.sim.apiserver import watches
from agent.sim.aws.iam import CONTROL_PLANE_IAM_ROLE
from agent.sim.daemon_process import DaemonProcess
from agent.sim.machines.environment import MachineTimings
from agent.sim.sandbox import Sandbox
from tests.chat import Chat

GENERAL = Path(__file__).parents[2] / "examples/general.yaml"
AT_ONCE, MINUTE = 9, 60
DAEMON = """
import datetime, os, runpy, sys
from agent.core import decide
from agent.kube import clock as times

flags, plan_disruption = sys.argv.pop(1), decide.plan_disruption

def failing(*arguments):
    assert not os.path.exists(f"{flags}/bug"), "a planted bug"
    return plan_disruption(*arguments)

class Jumping(datetime.datetime):
    @classmethod
    def now(cls, zone=None):
        return datetime.datetime.now(zone) + datetime.timedelta(minutes=4 * os.path.exists(f"{flags}/jump"))

decide.plan_disruption, times.datetime = failing, Jumping
runpy.run_module("agent", run_name="__main__")
"""
"""`joinery`, with a bug and a wrong clock that files in the sandbox's folder turn on."""


class Cluster:
    """A sandbox with one pod on one node. Its daemons are started again when they end, as systemd would do."""

    def __init__(self, sandbox, chat):
        self.sandbox, self.chat, self.api, self.ec2 = sandbox, chat, sandbox.api, sandbox.ec2
        settings = yaml.safe_load(sandbox.settings.read_text()) | {"webhookUrl": chat.url, "listenAddress": "none"}
        sandbox.settings.write_text(yaml.safe_dump(settings))
        pool, node_class = yaml.safe_load_all(GENERAL.read_text())
        small = {"key": "karpenter.k8s.aws/instance-cpu", "operator": "In", "values": ["2"]}
        pool["spec"]["template"]["spec"]["requirements"].append(small)
        pool["spec"]["disruption"] = {"consolidateAfter": "10s"}
        self.api.create(api_paths.node_classes(), node_class)
        self.api.create(api_paths.node_pools(), pool)
        self.daemons = [self.start()]

    def start(self):
        box = self.sandbox
        arguments = [
            str(box.folder),
            "run",
            "--settings",
            str(box.settings),
            "--kubeconfig",
            str(box.daemon_kubeconfig),
        ]
        environment = box.environment | {"AWS_ACCESS_KEY_ID": CONTROL_PLANE_IAM_ROLE}
        return DaemonProcess(arguments, environment, box.folder / "joinery.log", (sys.executable, "-c", DAEMON))

    def stop(self):
        for daemon in self.daemons:
            daemon.stop()

    def wait(self, minutes, until=None):
        end = time.monotonic() + minutes * MINUTE
        while time.monotonic() < end:
            if until is not None and until():
                return
            self.daemons = [one if one.process.poll() is None else self.start() for one in self.daemons]
            time.sleep(2)
        assert until is None, f"not within {minutes} minutes"

    def told(self):
        self.wait(16, lambda: self.chat.lines)

    def items(self, path):
        return json.loads(self.api.get(path))["items"]

    def deploy(self, name, replicas=1, **container):
        main = {"name": "main", "image": "nginx", "resources": {"requests": {"cpu": "1500m"}}} | container
        template = {"metadata": {"labels": {"app": name}}, "spec": {"containers": [main]}}
        spec = {"replicas": replicas, "selector": {"matchLabels": {"app": name}}, "template": template}
        self.api.create(
            api_paths.path_of("apps/v1", "deployments", "default"), {"metadata": {"name": name}, "spec": spec}
        )

    def scale(self, name, replicas):
        self.api.merge_patch(
            api_paths.path_of("apps/v1", "deployments", "default", name), {"spec": {"replicas": replicas}}
        )

    def served(self, pods):
        def is_so():
            phases = [pod["status"]["phase"] for pod in self.items(api_paths.pods("default"))]
            return phases == ["Running"] * pods and len(self.ec2.alive()) == pods == len(self.items(api_paths.nodes()))

        self.wait(8, is_so)

    def instance(self):
        return self.ec2.alive()[0]["id"]

    def replaced(self, old):
        self.wait(8, lambda: self.ec2.state(old) == "terminated")
        self.served(1)

    def template(self, **spec):
        self.api.merge_patch(api_paths.node_pools("general"), {"spec": {"template": {"spec": spec}}})

    def remove_taint(self, key):
        for node in self.items(api_paths.nodes()):
            taints = [taint for taint in node["spec"].get("taints", ()) if taint["key"] != key]
            self.api.merge_patch(api_paths.nodes(node["metadata"]["name"]), {"spec": {"taints": taints}})

    def delete_tokens(self):
        for secret in self.items(api_paths.secrets("kube-system")):
            self.api.delete(api_paths.secrets("kube-system", secret["metadata"]["name"]))

    @contextmanager
    def refusing(self, action, code="UnauthorizedOperation", **rule):
        self.ec2.fault(action, code=code, times=-1, **rule)
        yield
        self.ec2.heal()

    @contextmanager
    def intercepting(self, change):
        api = self.sandbox.server.api
        handle = api.handle
        api.handle = lambda request: handle(change(request))
        yield
        del api.handle

    @contextmanager
    def flag(self, name):
        (self.sandbox.folder / name).touch()
        yield
        (self.sandbox.folder / name).unlink()


def machines_fail(it):
    """Silent: a spot interruption, a crash, a failed status check, and a problem that is due for repair."""
    it.ec2.give_notice("interrupt", old := it.instance())
    it.replaced(old)
    it.ec2.apply_action("terminate", old := it.instance())
    it.replaced(old)
    it.ec2.apply_action("impair", old := it.instance(), seconds=120)
    it.replaced(old)
    broken = {"type": "KernelReady", "status": "False", "reason": "Bug", "lastTransitionTime": "2020-01-01T00:00:00Z"}
    added = [{"op": "add", "path": "/status/conditions/-", "value": broken}]
    it.api.json_patch(api_paths.status(api_paths.nodes(old := it.instance())), added)
    it.replaced(old)


def calls_fail(it):
    """Silent: a lost answer, a type without capacity, a minute of throttling, and a deleted token."""
    it.ec2.fault("CreateFleet", moment="after")
    it.scale("web", 2)
    it.served(2)
    it.ec2.capacity(**{f"{it.items(api_paths.nodes())[0]['metadata']['labels'][names.INSTANCE_TYPE]}/*/*": 0})
    it.scale("web", 3)
    it.served(3)
    with it.refusing("CreateFleet", "RequestLimitExceeded"):
        it.scale("web", 4)
        it.wait(1)
    it.served(4)
    it.wait(3)
    it.delete_tokens()
    it.scale("web", 5)
    it.served(5)


def daemons_fail(it):
    """Silent: a killed daemon, a takeover, stalled watches, and a clock that jumps."""
    it.scale("web", 2)
    it.daemons[0].stop(signal.SIGKILL)
    it.served(2)
    it.daemons.append(it.start())
    it.wait(1)
    it.daemons.pop(0).stop(signal.SIGKILL)
    it.scale("web", 3)
    it.served(3)
    poll, watches.WatchStream.poll = watches.WatchStream.poll, lambda _: []
    it.wait(2)
    watches.WatchStream.poll = poll
    it.wait(3)
    with it.flag("jump"):
        it.wait(2)
    it.scale("web", 4)
    it.served(4)


def no_capacity(it):
    it.ec2.capacity(**{"*/*/*": 0})
    it.scale("web", 2)
    it.told()
    it.ec2.heal()


def launches_are_refused(it):
    with it.refusing("CreateFleet"):
        it.scale("web", 2)
        it.told()


def terminations_are_refused(it):
    with it.refusing("TerminateInstances"):
        it.scale("web", 0)
        it.told()


def ec2_is_unreadable(it):
    with it.refusing("DescribeInstances"):
        it.told()


def a_tag_is_lost(it):
    where = {"Resources": [it.instance()], "Tags": [{"Key": names.TAG_CLUSTER, "Value": "team"}]}
    with it.sandbox.aws_client("ec2") as ec2:
        ec2.delete_tags(**where)
        it.told()
        ec2.create_tags(**where)


def a_startup_taint_stays(it):
    it.scale("web", 0)
    it.served(0)
    it.template(startupTaints=[{"key": "example.com/starting", "effect": "NoSchedule"}])
    it.scale("web", 1)
    it.told()
    it.remove_taint("example.com/starting")


def _nothing_joins(it, cause):
    """Keep machines from joining: the API server takes no certificate requests."""

    def lost(request):
        is_request = request.method == "POST" and request.path == api_paths.csrs()
        return msgspec.structs.replace(request, path="/lost") if is_request else request

    with it.intercepting(lost):
        cause()
        it.told()


def machines_do_not_join(it):
    _nothing_joins(it, lambda: it.scale("web", 2))


def a_replacement_does_not_come(it):
    _nothing_joins(it, lambda: it.template(expireAfter="700h"))


def the_scheduler_does_not_bind(it):
    it.deploy("port", resources={}, ports=[{"containerPort": 80, "hostPort": 80}])
    it.told()
    it.scale("port", 0)


def the_decision_has_a_bug(it):
    with it.flag("bug"):
        it.told()


def an_unknown_taint(it):
    def tainted(request):
        if (request.method, request.path) != ("POST", api_paths.nodes()):
            return request
        node = json.loads(request.body)
        node["spec"].setdefault("taints", []).append({"key": "example.com/unknown", "effect": "NoSchedule"})
        return msgspec.structs.replace(request, body=json.dumps(node).encode())

    with it.intercepting(tainted):
        it.scale("web", 2)
        it.told()
    it.scale("web", 0)
    it.template(startupTaints=[{"key": "example.com/unknown", "effect": "NoSchedule"}])


def the_api_server_is_unreachable(it):
    def cut(request):
        if request.user is None:  # only the daemon has no client certificate
            raise ConnectionAbortedError
        return request

    with it.intercepting(cut):
        it.sandbox.server._http.close_connections()
        it.told()


def all_claims_are_gone(it):
    it.scale("web", 4)
    it.served(4)
    it.stop()
    for claim in it.items(api_paths.node_claims()):
        it.api.merge_patch(path := api_paths.node_claims(claim["metadata"]["name"]), {"metadata": {"finalizers": []}})
        with suppress(KubeError):
            it.api.delete(path)
    it.told()
    it.sandbox.joinery("adopt", "--settings", str(it.sandbox.settings))


def a_token_is_rejected(it):
    with it.refusing("PutParameter", "AccessDeniedException"):
        it.delete_tokens()
        it.told()


def sts_does_not_answer(it):
    with it.refusing("GetCallerIdentity", moment="cut"):
        it.scale("web", 2)
        it.told()


def the_disk_is_full(it):
    record = it.sandbox.folder / "history.jsonl"
    record.unlink(missing_ok=True)
    record.symlink_to("/dev/full")
    it.scale("web", 2)
    it.told()
    record.unlink()


SILENT = (machines_fail, calls_fail, daemons_fail)
TOLD = {
    machines_do_not_join: "joining",
    a_replacement_does_not_come: "joining",
    a_startup_taint_stays: "starting",
    the_scheduler_does_not_bind: "host ports",
    an_unknown_taint: "example.com/unknown",
    all_claims_are_gone: "joinery adopt",
    no_capacity: "capacity",
    launches_are_refused: "UnauthorizedOperation",
    terminations_are_refused: "UnauthorizedOperation",
    ec2_is_unreadable: "EC2 cannot be read",
    a_tag_is_lost: "create-tags",
    the_decision_has_a_bug: "a planted bug",
    the_api_server_is_unreachable: "API server",
    a_token_is_rejected: "token",
    sts_does_not_answer: "STS",
    the_disk_is_full: "no space left",
}
"""The failures that are reported, each with words of its message."""


def play(failure):
    """Play one failure, print its messages, and return whether they are the expected ones."""
    with ExitStack() as stack:
        folder, chat = Path(stack.enter_context(tempfile.TemporaryDirectory())), stack.enter_context(Chat())
        it = Cluster(
            stack.enter_context(Sandbox(folder, fixed=(), timings=MachineTimings(ec2_poll=3.0, tick=0.5))), chat
        )
        stack.callback(it.stop)
        try:
            it.deploy("web")
            it.served(1)
            failure(it)
            if failure in TOLD:
                it.wait(16, lambda: any(line.startswith("Resolved after") for line in chat.lines))
            it.wait(1 if failure in TOLD else 4)
            said = [(TOLD.get(failure, "") in line, line.startswith("Resolved after")) for line in chat.lines]
            is_right = [*said[:1], *(is_over for _, is_over in said[1:])] == [(True, False), True] * (failure in TOLD)
            fault = ""
        except (AssertionError, KubeError, OSError) as error:
            is_right, fault = False, f": {error!r}\n{it.daemons[0].log[-1500:]}"
    print("\n  ".join([f"{'ok' if is_right else 'WRONG'} {failure.__name__}{fault}", *chat.lines]), flush=True)
    return is_right


if __name__ == "__main__":
    chosen = [one for one in (*SILENT, *TOLD) if one.__name__ in sys.argv[1:] or not sys.argv[1:]]
    with ProcessPoolExecutor(AT_ONCE) as workers:
        sys.exit(not all(list(workers.map(play, chosen))))
