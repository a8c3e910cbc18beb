"""Starts the simulated AWS as a child process, and controls it through its admin API.

This is the side of the simulation that tests and the sandbox use; it does not import moto. For example::

    with EmbeddedEc2() as ec2:
        ec2.seed()
        ec2.fault("CreateFleet", code="InternalError", times=2)
        subprocess.run(command, env=os.environ | ec2.environment)

Despite the names, the process serves all simulated services, not only EC2. ``admin_api`` is the server side.
"""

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
SEEDED_ZONE_LETTERS: Final = ("a", "c")
"""The zones of the region in which ``AdminClient.seed`` creates subnets."""
CREDENTIALS: Final = {"AWS_ACCESS_KEY_ID": "test", "AWS_SECRET_ACCESS_KEY": "test"}
"""Dummy credentials that may do anything, because no role with policies has the name ``test`` (see ``iam``)."""

_ALIVE_STATES: Final = frozenset({"pending", "running", "stopping", "stopped"})
"""The states in which an instance, or at least its volumes, cost money."""
_STOP_TIMEOUT_SECONDS: Final = 5.0
_REQUEST_TIMEOUT_SECONDS: Final = 30

# The whole sandbox is on loopback, so both this process and its children bypass any proxy in the environment.
_NO_PROXY_VARIABLES: Final = {"NO_PROXY": "127.0.0.1", "no_proxy": "127.0.0.1"}
_OPENER_WITHOUT_PROXY: Final = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class ListedInstance(msgspec.Struct, frozen=True, rename="camel"):
    """One instance, as ``GET /_instances`` lists it. The field names must match ``AdminApi._instance_json``."""

    id: str
    state: str
    type: str
    zone: str
    private_ip: str
    private_dns: str
    user_data: str
    """Decoded and decompressed."""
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
    """The ID of the instance from which CreateImage made this one's image; empty for any other image."""

    @property
    def alive(self) -> bool:
        """Whether the instance is neither shutting down nor terminated. A stopped one still has volumes."""
        return self.state in _ALIVE_STATES


class AdminClient:
    """A client for the admin API of a running simulation. Its methods raise ``OSError`` if a request fails."""

    def __init__(self, endpoint: str) -> None:
        self.endpoint = endpoint
        """The URL of both the admin API and the simulated AWS services."""

    def seed(self, **options: str) -> dict[str, Any]:
        """Create a VPC, subnets and a security group with the discovery tag, and a node role with its profile.

        The options are ``discovery`` (the tag's value), ``role`` and ``profile``. The result has the keys ``vpc``,
        ``subnets`` (IDs by zone), ``securityGroup`` and ``instanceProfile``.
        """
        resource_ids: dict[str, Any] = self.admin("/_seed", options)
        return resource_ids

    def fault(self, action: str, **rule: object) -> None:
        """Inject a fault into the calls of an action. ``rule`` has fields of ``fault_injection.FaultRule``."""
        self.admin("/_faults", {"action": action, **rule})

    def heal(self) -> None:
        """Remove all faults, throttles and capacity limits."""
        self.admin("/_faults", method="DELETE")
        self.admin("/_capacity", method="DELETE")

    def capacity(self, **remaining: int) -> None:
        """Set how many instances of each offering are left, as in ``**{"t3.large/ap-northeast-2a/on-demand": 0}``."""
        self.admin("/_capacity", dict(remaining))

    def account(self, **fields: object) -> None:
        """Replace the account with an ``account.SimulatedAccount``. Fields that are not given get their defaults."""
        self.admin("/_account", fields)

    def delays(self, **seconds: float) -> None:
        """Set fields of ``instance_states.Delays``. Those that are not given keep their values."""
        self.admin("/_delays", seconds)

    def calls(self, action: str) -> list[dict[str, Any]]:
        """Return the logged calls of an action, oldest first, including those that were rejected."""
        calls: list[dict[str, Any]] = self.admin(f"/_calls?action={action}", method="GET")
        return calls

    def instances(self) -> list[dict[str, Any]]:
        """Return every instance ever launched, as decoded JSON."""
        instances: list[dict[str, Any]] = self.admin("/_instances", method="GET")
        return instances

    def listed(self) -> list[ListedInstance]:
        """Return the same as ``instances``, but as typed objects."""
        return msgspec.convert(self.instances(), list[ListedInstance])

    def alive(self) -> list[dict[str, Any]]:
        """Return those of ``instances`` that are neither shutting down nor terminated."""
        return [instance for instance in self.instances() if instance["state"] in _ALIVE_STATES]

    def state(self, instance_id: str) -> str:
        """Return the state of an instance, such as ``running``. The instance must exist."""
        return next(instance.state for instance in self.listed() if instance.id == instance_id)

    def images(self) -> list[dict[str, Any]]:
        """Return the registered images that CreateImage has made, with their ID, name, state, instance and tags."""
        images: list[dict[str, Any]] = self.admin("/_images", method="GET")
        return images

    def fail_images(self, message: str) -> None:
        """Make pending and future images fail with this message. An empty message lets them succeed again."""
        self.admin("/_images", {"failure": message})

    def apply_action(self, action: str, instance_id: str, **options: str) -> None:
        """Act on an instance behind Joinery's back. ``InstanceStateMachine.apply_action`` lists the actions."""
        self.admin("/_instances", {"do": action, "id": instance_id, **options})

    def give_notice(self, notice: str, instance_id: str, **options: object) -> None:
        """Send ``interrupt``, ``rebalance``, ``reclaim`` or ``schedule``, with fields of ``NoticeOptions``."""
        self.admin(f"/_instances/{instance_id}/{notice}", options)

    def admin(self, path: str, body: object = None, method: str = "POST") -> Any:  # noqa: ANN401 - depends on the path
        """Send one request to the admin API and return its decoded JSON response. Only a POST has a body."""
        data = None
        if method == "POST":
            data = json.dumps(body if body is not None else {}).encode()
        request = urllib.request.Request(self.endpoint + path, data=data, method=method)  # noqa: S310 - our own server
        with _OPENER_WITHOUT_PROXY.open(request, timeout=_REQUEST_TIMEOUT_SECONDS) as response:
            return json.loads(response.read())


class EmbeddedEc2(AdminClient):
    """The simulated AWS as a child process on a free port. ``log`` is the file for its stderr.

    Entering the context starts it and waits until it serves. That takes a few seconds, so a caller with other work can
    call ``start`` and later ``ready`` instead. ``endpoint`` is empty until then.
    """

    def __init__(self, region: str = REGION, log: Path | None = None) -> None:
        super().__init__(endpoint="")
        self.region = region
        self.log = log
        self._process: subprocess.Popen[str] | None = None

    def __enter__(self) -> Self:
        self.start()
        self.ready()
        return self

    def start(self) -> None:
        """Start the process without waiting for it."""
        with (self.log or Path(os.devnull)).open("w") as log_file:
            self._process = subprocess.Popen(  # noqa: S603 - our own module
                # -P ignores the working directory, which may hold another package named agent.
                [sys.executable, "-P", "-m", "agent.sim.aws.server", "--region", self.region],
                stdout=subprocess.PIPE,
                stderr=log_file,
                text=True,
                env=os.environ | CREDENTIALS,
                start_new_session=True,  # so that Ctrl-C reaches only the parent, which then stops it
            )

    def ready(self) -> None:
        """Wait until the started process serves, and set ``endpoint``. Raises ``RuntimeError`` if it exits instead."""
        assert self._process is not None
        assert self._process.stdout is not None
        # The server prints its URL once it listens.
        self.endpoint = self._process.stdout.readline().strip()
        if not self.endpoint:
            log_hint = f"; see {self.log}" if self.log is not None else ""
            raise RuntimeError(f"the simulated EC2 did not start; is the extra `sandbox` installed?{log_hint}")

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._process is None:
            return
        self._process.terminate()
        try:
            self._process.wait(_STOP_TIMEOUT_SECONDS)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        assert self._process.stdout is not None
        self._process.stdout.close()

    @property
    def running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    @property
    def environment(self) -> dict[str, str]:
        """The environment variables that direct boto3 to this simulation, and hide the user's AWS configuration."""
        return {
            **CREDENTIALS,
            **_NO_PROXY_VARIABLES,
            "AWS_ENDPOINT_URL": self.endpoint,
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_CONFIG_FILE": os.devnull,
            "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
        }
