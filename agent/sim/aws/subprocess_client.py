"""Runs the simulated EC2 as a child process on a free port, and controls it over HTTP."""

import json
import os
import subprocess
import sys
import urllib.request
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Self

import msgspec

REGION: Final = "ap-northeast-2"
CREDENTIALS: Final = {"AWS_ACCESS_KEY_ID": "test", "AWS_SECRET_ACCESS_KEY": "test"}
ALIVE: Final = frozenset({"pending", "running", "stopping", "stopped"})
"""States in which an instance, or its volumes, cost money."""
STOP_SECONDS: Final = 5.0


class ListedInstance(msgspec.Struct, frozen=True, rename="camel"):
    """One instance of the simulated EC2, with its state and launch parameters."""

    id: str
    state: str
    type: str
    zone: str
    private_ip: str
    private_dns: str
    user_data: str
    launch_time: str
    tags: dict[str, str]
    capacity_type: str = "on-demand"
    adapters: int = 0
    """The number of EFA-only network interfaces."""
    impaired: bool = False
    """Whether it fails a status check."""
    subnet: str = ""
    source_dest_check: bool = True
    image: str = ""
    image_of: str = ""
    """The ID of the instance that its image was made of by CreateImage; empty for any other image."""

    @property
    def alive(self) -> bool:
        """Whether the instance or its volumes still cost money."""
        return self.state in ALIVE


NO_PROXY: Final = {"NO_PROXY": "127.0.0.1", "no_proxy": "127.0.0.1"}
"""Bypasses any proxy that the environment names, because the whole sandbox is on loopback."""
_DIRECT: Final = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class AdminClient:
    """A client for the simulated EC2's admin API, which controls and inspects it."""

    def __init__(self, endpoint: str) -> None:
        self.endpoint = endpoint

    def seed(self, **wanted: str) -> dict[str, Any]:
        """Create a VPC, subnets and a security group for discovery, and a role with its profile. Returns their IDs."""
        found: dict[str, Any] = self.admin("/_seed", wanted)
        return found

    def fault(self, action: str, **rule: object) -> None:
        """Inject a fault into the calls of an action; see ``agent.sim.aws.fault_injection.FaultRule``."""
        self.admin("/_faults", {"action": action, **rule})

    def heal(self) -> None:
        """Remove all faults, throttles and capacity limits."""
        self.admin("/_faults", method="DELETE")
        self.admin("/_capacity", method="DELETE")

    def capacity(self, **left: int) -> None:
        """Set how many instances of each offering are left, as in ``**{"t3.large/ap-northeast-2a/on-demand": 0}``."""
        self.admin("/_capacity", dict(left))

    def account(self, **wanted: object) -> None:
        """Set the account's plan, vcpus and quotas, resetting those not given; see ``agent.sim.aws.account``."""
        self.admin("/_account", wanted)

    def delays(self, **seconds: float) -> None:
        """Set the simulated delays, in seconds; see ``agent.sim.aws.instance_states.Delays``."""
        self.admin("/_delays", seconds)

    def calls(self, action: str) -> list[dict[str, Any]]:
        """Return the logged calls of an action."""
        found: list[dict[str, Any]] = self.admin(f"/_calls?action={action}", method="GET")
        return found

    def instances(self) -> list[dict[str, Any]]:
        """Return every instance ever launched, with its userData, tags and state, as decoded JSON."""
        found: list[dict[str, Any]] = self.admin("/_instances", method="GET")
        return found

    def listed(self) -> list[ListedInstance]:
        """Return every instance ever launched, as ``ListedInstance`` objects."""
        return msgspec.convert(self.instances(), list[ListedInstance])

    def images(self) -> list[dict[str, Any]]:
        """Return the registered images that CreateImage has made, with their name, state, instance and tags."""
        found: list[dict[str, Any]] = self.admin("/_images", method="GET")
        return found

    def fail_images(self, message: str) -> None:
        """Make pending images fail with this message; an empty message ends that."""
        self.admin("/_images", {"failure": message})

    def state(self, instance: str) -> str:
        """Return the state of an instance, such as ``running``."""
        return next(i.state for i in self.listed() if i.id == instance)

    def alive(self) -> list[dict[str, Any]]:
        """Return the instances that still cost money."""
        return [i for i in self.instances() if i["state"] in ALIVE]

    def by_hand(self, do: str, instance: str, **more: str) -> None:
        """Act on an instance from outside Joinery. ``do`` is an action such as terminate, poweroff or console."""
        self.admin("/_instances", {"do": do, "id": instance, **more})

    def give_notice(self, what: str, instance: str, **wanted: object) -> None:
        """Send a notice about an instance: interrupt, rebalance, reclaim or schedule. See ``interruption_notices``."""
        self.admin(f"/_instances/{instance}/{what}", wanted)

    def admin(self, path: str, body: object = None, method: str = "POST") -> Any:  # noqa: ANN401 - each has its own
        """Send one request to the admin API and return its decoded JSON answer. Raises ``OSError`` if it fails."""
        data = json.dumps(body if body is not None else {}).encode() if method == "POST" else None
        url = self.endpoint + path
        request = urllib.request.Request(url, data=data, method=method)  # noqa: S310 - on loopback, by us
        with _DIRECT.open(request, timeout=30) as answer:
            return json.loads(answer.read())


class EmbeddedEc2(AdminClient):
    """The simulated EC2 as a child process.

    ``with EmbeddedEc2() as ec2:`` starts it and waits until it serves. ``environment`` directs boto3 to it.
    """

    def __init__(self, region: str = REGION, log: Path | None = None) -> None:
        super().__init__("")
        self.region = region
        self.log = log
        self._process: subprocess.Popen[str] | None = None

    def __enter__(self) -> Self:
        self.start()
        self.ready()
        return self

    def start(self) -> None:
        """Start the process without waiting for it. It needs a few seconds before it serves; see ``ready``."""
        with (self.log or Path(os.devnull)).open("w") as out:
            self._process = subprocess.Popen(  # noqa: S603 - our own module
                [sys.executable, "-P", "-m", "agent.sim.aws.server", "--region", self.region],
                stdout=subprocess.PIPE,
                stderr=out,
                text=True,
                env=os.environ | CREDENTIALS,
                start_new_session=True,
            )

    def ready(self) -> None:
        """Wait until the process serves, and set ``endpoint``. Raises ``RuntimeError`` if it exits instead."""
        assert self._process is not None
        assert self._process.stdout is not None
        self.endpoint = self._process.stdout.readline().strip()
        if not self.endpoint:
            where = f"; see {self.log}" if self.log is not None else ""
            raise RuntimeError(f"the simulated EC2 did not start; is the extra `sandbox` installed?{where}")

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._process is not None:
            self._process.terminate()
            try:
                self._process.wait(STOP_SECONDS)
            except subprocess.TimeoutExpired:
                self._process.kill()
                self._process.wait()
            assert self._process.stdout is not None
            self._process.stdout.close()

    @property
    def running(self) -> bool:
        """Whether the process is running."""
        return self._process is not None and self._process.poll() is None

    @property
    def environment(self) -> dict[str, str]:
        """The environment variables that direct boto3 to this EC2 and to nothing else."""
        return {
            **CREDENTIALS,
            **NO_PROXY,
            "AWS_ENDPOINT_URL": self.endpoint,
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_CONFIG_FILE": os.devnull,
            "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
        }
