"""The admin API through which tests and the sandbox control and inspect the simulated AWS.

The simulation runs in a process of its own, so a test cannot reach its objects. Instead it sends JSON over HTTP to the
same port as the AWS calls, under paths that begin with ``/_``. ``subprocess_client.AdminClient`` is the client, and
``AdminApi._routes`` lists all paths. For example:

* ``POST /_throttle {"like": "ec2"}`` throttles at EC2's own rates.
* ``POST /_delays {"pending": 30}`` keeps new instances pending for 30 seconds. See ``instance_states.Delays``.
* ``POST /_account {"plan": "FREE"}`` restricts the account. See ``account.SimulatedAccount``.
* ``POST /_prices {"on_demand": {"t3.large": "0.5"}}`` changes a price.
* ``GET /_calls?action=CreateFleet`` lists the calls so far.

Users rely on some paths too: docs/reference/commands.md shows ``/_instances``, ``/_capacity`` and ``/_faults``.
"""

import base64
import gzip
import zlib
from collections.abc import Callable
from typing import Any, Final
from urllib.parse import parse_qs

import msgspec

from agent.sim.aws import moto_backends
from agent.sim.aws.account import SPOT_ROLE, SimulatedAccount
from agent.sim.aws.fault_injection import FaultInjector, FaultRule, Throttle
from agent.sim.aws.iam import SimulatedIam
from agent.sim.aws.images import SimulatedImages
from agent.sim.aws.instance_states import InstanceStateMachine
from agent.sim.aws.interruption_notices import NoticeSender
from agent.sim.aws.moto_backends import MotoObject
from agent.sim.aws.prices import PriceOverrides, SimulatedPrices
from agent.sim.aws.query_protocol import OK, AwsResponse
from agent.sim.aws.run_instances import InstanceLauncher
from agent.sim.aws.subprocess_client import SEEDED_ZONE_LETTERS

_Request = dict[str, Any]
"""The JSON body of a request, or the query parameters of a GET."""
_Handler = Callable[[_Request], object]
"""Its result is sent as JSON; None is sent as ``{}``."""

_CONTENT_TYPE: Final = "application/json"
_GZIP_MAGIC: Final = b"\x1f\x8b"


class AdminApi:
    """Serves the admin paths. Not thread-safe: callers hold the lock of ``SimulatedAws``."""

    def __init__(
        self,
        region: str,
        *,
        faults: FaultInjector,
        launcher: InstanceLauncher,
        instances: InstanceStateMachine,
        notices: NoticeSender,
        images: SimulatedImages,
        prices: SimulatedPrices,
        iam: SimulatedIam,
        reset_simulation: Callable[[], None],
    ) -> None:
        self._region = region
        self._faults = faults
        self._launcher = launcher
        self._instances = instances
        self._notices = notices
        self._images = images
        self._prices = prices
        self._iam = iam
        self._reset_simulation = reset_simulation
        self.page_limit = 0
        """The maximum page size of EC2's Describe calls; 0 for no limit beyond the caller's. ``server`` applies it."""

    def handle(self, path: str, environ: dict[str, Any]) -> AwsResponse:
        """Handle one WSGI request. The status is 404 for an unknown path, and 400 for input that a handler rejects."""
        raw_body = environ["wsgi.input"].read(int(environ.get("CONTENT_LENGTH") or 0))
        method = environ.get("REQUEST_METHOD", "GET")
        body = msgspec.json.decode(raw_body) if raw_body else {}
        query = {name: values[0] for name, values in parse_qs(environ.get("QUERY_STRING", "")).items()}

        handler = self._routes().get((path, method)) or self._notice_handler(path, method)
        if handler is None:
            return AwsResponse(404, b'{"error": "no such path"}', _CONTENT_TYPE)
        try:
            result = handler(query if method == "GET" else body)
        except (LookupError, TypeError, ValueError) as error:
            message = f"{type(error).__name__}: {error}"
            return AwsResponse(400, msgspec.json.encode({"error": message}), _CONTENT_TYPE)
        return AwsResponse(OK, msgspec.json.encode(result if result is not None else {}), _CONTENT_TYPE)

    def _routes(self) -> dict[tuple[str, str], _Handler]:
        """Return the handler of each fixed path, by path and HTTP method."""
        return {
            ("/_seed", "POST"): self._seed,
            ("/_faults", "POST"): self._add_fault_rule,
            ("/_faults", "DELETE"): lambda _: self._faults.clear(),
            ("/_throttle", "POST"): self._add_throttle,
            ("/_capacity", "POST"): self._launcher.capacity.update,
            ("/_capacity", "DELETE"): lambda _: self._launcher.capacity.clear(),
            ("/_account", "POST"): self._replace_account,
            ("/_policies", "POST"): self._iam.attach_terraform_policies,
            ("/_reservations", "POST"): self._launcher.reservations.put,
            ("/_prices", "POST"): self._replace_price_overrides,
            ("/_delays", "POST"): self._update_delays,
            ("/_pages", "POST"): self._set_page_limit,
            ("/_reset", "POST"): lambda _: self._reset_simulation(),
            ("/_calls", "GET"): self._list_calls,
            ("/_calls", "DELETE"): lambda _: self._faults.calls.clear(),
            ("/_instances", "GET"): lambda _: self._list_instances(),
            ("/_instances", "POST"): self._instances.apply_action,
            ("/_images", "GET"): lambda _: self._images.list_created(),
            ("/_images", "POST"): self._set_image_failure,
        }

    def _notice_handler(self, path: str, method: str) -> _Handler | None:
        """Return the handler for a POST to ``/_instances/<id>/<notice>``, or None for any other request."""
        match path.split("/"):
            case ["", "_instances", instance_id, notice] if method == "POST":
                return lambda options: self._notices.send(instance_id, notice, options)
        return None

    def _add_fault_rule(self, request: _Request) -> None:
        self._faults.rules.append(msgspec.convert(request, FaultRule))

    def _add_throttle(self, request: _Request) -> None:
        """Throttle one action or, given ``{"like": "ec2"}``, all EC2 actions at EC2's own rates."""
        if request.get("like") == "ec2":
            self._faults.throttle_like_ec2()
        else:
            self._faults.add_throttle(msgspec.convert(request, Throttle))

    def _replace_account(self, request: _Request) -> None:
        self._launcher.account = msgspec.convert(request, SimulatedAccount)

    def _replace_price_overrides(self, request: _Request) -> None:
        self._prices.overrides = msgspec.convert(request, PriceOverrides)

    def _update_delays(self, request: _Request) -> None:
        for name, seconds in request.items():
            setattr(self._instances.delays, name, float(seconds))

    def _set_page_limit(self, request: _Request) -> None:
        self.page_limit = int(request["limit"])

    def _set_image_failure(self, request: _Request) -> None:
        self._images.failure_message = str(request["failure"])

    def _list_calls(self, query: _Request) -> list[dict[str, object]]:
        return [call for call in self._faults.calls if "action" not in query or call["action"] == query["action"]]

    def _seed(self, request: _Request) -> dict[str, object]:
        """Create the network and the roles that a cluster needs, and return their IDs.

        The request may set ``discovery`` (the value of Karpenter's discovery tag), ``role`` and ``profile``.
        """
        network_ids = self._create_network({"karpenter.sh/discovery": request.get("discovery", "true")})
        profile = request.get("profile", "karpenter-node-profile")
        _create_missing_roles(request.get("role", "joinery-node"), profile)
        return network_ids | {"instanceProfile": profile}

    def _create_network(self, tags: dict[str, str]) -> dict[str, object]:
        """Create a new VPC with a subnet per zone and a security group, and return their IDs."""
        backend = moto_backends.ec2_backend(self._region)
        vpc = backend.create_vpc("10.42.0.0/16")
        subnet_ids_by_zone = {}
        for index, letter in enumerate(SEEDED_ZONE_LETTERS):
            zone = f"{self._region}{letter}"
            subnet = backend.create_subnet(vpc.id, f"10.42.{index}.0/24", availability_zone=zone)
            backend.create_tags([subnet.id], tags)
            subnet_ids_by_zone[zone] = subnet.id

        group = backend.create_security_group("nodes", "Nodes of the cluster", vpc.id)
        backend.create_tags([group.id], tags)
        # Allow all protocols and ports (-1) between the group's members.
        backend.authorize_security_group_ingress(group.id, "-1", "-1", "-1", [], source_groups=[{"GroupId": group.id}])
        return {"vpc": vpc.id, "subnets": subnet_ids_by_zone, "securityGroup": group.id}

    def _list_instances(self) -> list[dict[str, object]]:
        """Return every instance, including those that DescribeInstances does not list yet or any more."""
        self._instances.tick()
        source_by_image = {image["id"]: image["instance"] for image in self._images.list_created()}
        instances = moto_backends.all_instances(self._region)
        return [self._instance_json(instance, source_by_image) for instance in instances]

    def _instance_json(self, instance: MotoObject, source_by_image: dict[object, object]) -> dict[str, object]:
        """Return an instance in the format that ``subprocess_client.ListedInstance`` decodes.

        ``source_by_image`` has, for each image made with CreateImage, the ID of the instance that it was made from.
        """
        return {
            "id": instance.id,
            "state": instance.state,
            "type": instance.instance_type,
            "zone": instance.placement.zone,
            "privateIp": instance.private_ip,
            "privateDns": instance.private_dns_name,
            "subnet": instance.subnet_id or "",
            "sourceDestCheck": instance.source_dest_check in {True, "true"},
            "image": instance.image_id,
            "imageOf": source_by_image.get(instance.image_id, ""),
            "capacityType": "spot" if instance.lifecycle == "spot" else "on-demand",
            "launchTime": f"{instance.launch_time:%Y-%m-%dT%H:%M:%SZ}",
            "adapters": self._launcher.efa_interface_counts.get(instance.id, 0),
            "impaired": instance.id in self._instances.failed_checks,
            "userData": _decode_user_data(instance.user_data),
            "tags": {tag["key"]: tag["value"] for tag in instance.get_tags()},
        }


def _create_missing_roles(node_role: str, profile: str) -> None:
    """Create the node role with its instance profile, and the service-linked role for spot, unless they exist."""
    if node_role not in moto_backends.role_names():
        _create_role(node_role, path="/")
        iam = moto_backends.iam_backend()
        iam.create_instance_profile(profile, "/", [])
        iam.add_role_to_instance_profile(profile, node_role)
    if SPOT_ROLE not in moto_backends.role_names():
        _create_role(SPOT_ROLE, path="/aws-service-role/spot.amazonaws.com/")


def _create_role(name: str, path: str) -> None:
    # The other arguments are the trust policy, permissions boundary, description, tags and session duration.
    moto_backends.iam_backend().create_role(name, "{}", path, "", "", [], "3600")


def _decode_user_data(user_data: object) -> str:
    """Decode base64 userData to text, decompressing gzip as cloud-init does. Return "" if it is not text."""
    raw = base64.b64decode(str(user_data)) if user_data else b""
    try:
        if raw.startswith(_GZIP_MAGIC):
            raw = gzip.decompress(raw)
        return raw.decode()
    except OSError, EOFError, zlib.error, UnicodeDecodeError:
        return ""
