"""Machines of the sandbox between a real EC2, SSM and API server, stepped by a test."""

from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from random import SystemRandom
from typing import Any

import msgspec

from agent.join.cluster_info import JoinFacts, read_facts
from agent.join.tokens import BootstrapToken, secret_manifest
from agent.join.userdata import render_user_data
from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.clock import utc_now
from agent.kube.raw_objects import list_items
from agent.kube.watch_cache import WatchCache
from agent.manifests.userdata_checks.cloud_init import pack_user_data
from agent.sim.aws.subprocess_client import AdminClient, ListedInstance
from agent.sim.machines.environment import MachineEnvironment as Surroundings
from agent.sim.machines.environment import MachineTimings, pod_and_node_resources
from agent.sim.machines.runner import MachineRunner, SimulatedMachine
from agent.sim.sandbox import FixedInstanceSpec, Sandbox, default_fixed_instances
from tests.join.classes import node_class
from tests.real.cluster.processes import wait_until
from tests.sim.aws.server import REGION, UBUNTU, ZONE_A, Server, SharedEc2, World

PARAMETER = "/joinery/team/bootstrap-token"
QUICK = MachineTimings(
    ec2_poll=0.0, phase=0.0, network=0.0, retry=0.02, pod_start=0.0, pod_stop=0.0, certificate_wait=0.5
)
BRISK = MachineTimings(phase=0.05, network=0.2, pod_start=0.1, pod_stop=0.1, retry=0.2, ec2_poll=0.2)
"""For a sandbox that runs by itself."""
FEW = tuple(m for m in default_fixed_instances() if m.name in {"control-plane", "auth", "worker-ai"})
Manifest = dict[str, Any]


def brisk_sandbox(folder: Path, server: Server, *fixed: FixedInstanceSpec) -> Sandbox:
    """Everything but a daemon, in the process of the test."""
    sandbox = Sandbox(folder, fixed=fixed, timings=BRISK)
    sandbox.ec2 = SharedEc2(server)
    return sandbox


class Rig:
    """EC2, SSM and an API server with a machine room that is stepped by hand, so that nothing happens unseen."""

    def __init__(self, world: World, api: KubeApi, folder: Path, pace: MachineTimings) -> None:
        self.aws = world
        self.api = api
        self.steering = AdminClient(world.server.endpoint)
        self.cache = WatchCache(api, pod_and_node_resources(), wake=lambda: None)
        self.folder = folder
        self.surroundings = Surroundings(self.steering, world.server.endpoint, folder, self.cache, pace)
        self.room = MachineRunner(self.surroundings)

    def facts(self, **other: Any) -> JoinFacts:
        found = read_facts(self.api, cluster="team", region=REGION, token_parameter=PARAMETER)
        return msgspec.structs.replace(found, **other)

    def token(self, *, lives: timedelta = timedelta(hours=1), known: bool = True) -> BootstrapToken:
        """A token that is published, and that the cluster knows unless said otherwise."""
        token = BootstrapToken.generate(SystemRandom())
        if known:
            self.api.create(api_paths.secrets("kube-system"), secret_manifest(token, utc_now() + lives, ""))
        self.publish(token.text)
        return token

    def publish(self, text: str) -> None:
        self.aws.session.client("ssm").put_parameter(Name=PARAMETER, Value=text, Type="SecureString", Overwrite=True)

    def launch(self, user_data: str | None = None, image: str = UBUNTU) -> str:
        text = render_user_data(node_class(), self.facts()) if user_data is None else user_data
        answer = self.aws.session.ec2_without_retries().run_instances(
            ImageId=image,
            InstanceType="t3.medium",
            SubnetId=self.aws.subnets[ZONE_A],
            MinCount=1,
            MaxCount=1,
            UserData=pack_user_data(text),  # type: ignore[arg-type]  # boto3 takes bytes too
        )
        return answer["Instances"][0]["InstanceId"]

    def until(self, what: str, condition: Callable[[], object]) -> None:
        def turned() -> bool:
            self.room.tick()
            return bool(condition())

        wait_until(what, turned)

    def machine(self) -> SimulatedMachine:
        self.until("a machine", lambda: self.room.machines)
        [machine] = self.room.machines.values()
        return machine

    def listed(self) -> ListedInstance:
        [found] = self.steering.listed()
        return found

    def console(self) -> str:
        machine = next(iter(self.room.machines.values()), None)
        return machine.boot.console if machine is not None else ""

    def nodes(self) -> list[Manifest]:
        return list_items(self.api, api_paths.nodes())

    def requests(self) -> list[Manifest]:
        return list_items(self.api, api_paths.csrs())

    def decide(self, decision: str) -> None:
        """Approve or deny every request that nobody has decided."""
        for request in self.requests():
            if not (request.get("status") or {}).get("conditions"):
                condition = {"type": decision, "status": "True", "reason": "Test", "message": "said by a test"}
                body = request | {"status": {"conditions": [condition]}}
                self.api.replace(api_paths.approval(api_paths.csrs(request["metadata"]["name"])), body)

    def join(self) -> str:
        """A machine that has joined; its name."""
        self.token()
        name = self.launch()
        self.until("a request", self.requests)
        self.decide("Approved")
        self.until("a ready node", lambda: any(ready(n) for n in self.nodes()))
        return name


def ready(node: Manifest) -> bool:
    conditions = node.get("status", {}).get("conditions") or ()
    return any((c["type"], c["status"]) == ("Ready", "True") for c in conditions)
