"""The embedded EC2, SSM, SQS, IAM and Pricing: moto behind a layer of the rules that the product relies on.

    python -m agent.sim.aws.server --port 5000 --region ap-northeast-2

listens on loopback only. Beside AWS's own protocols it answers ``/_seed``, ``/_faults``, ``/_throttle``,
``/_capacity``, ``/_account``, ``/_policies``, ``/_reservations``, ``/_prices``, ``/_delays``, ``/_pages``, ``/_calls``,
``/_instances``, ``/_images`` and ``/_reset``, by which tests and the sandbox steer it.
"""

# The docstring above is also the --help text. ``SimulatedAws`` describes the design.

import argparse
import contextlib
import os
import signal
import socket
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterable
from functools import cache
from itertools import product
from pathlib import Path
from types import FrameType
from typing import Any, Final

import msgspec

from agent.sim.aws import moto_backends, public_images, request_validation
from agent.sim.aws.account import SimulatedAccount
from agent.sim.aws.admin_api import AdminApi
from agent.sim.aws.client_tokens import CallResult, ClientTokenCache
from agent.sim.aws.create_fleet import SimulatedFleets
from agent.sim.aws.fault_injection import FaultInjector, error_response
from agent.sim.aws.iam import SimulatedIam, check_policy_size
from agent.sim.aws.images import SimulatedImages
from agent.sim.aws.instance_states import (
    Delays,
    InstanceStateMachine,
    with_address_owners,
    with_spot_requests,
    without_released_resources,
)
from agent.sim.aws.interruption_notices import ACCOUNT, NoticeSender
from agent.sim.aws.load_balancing import SimulatedLoadBalancing
from agent.sim.aws.moto_backends import MotoObject
from agent.sim.aws.prices import PriceOverrides, SimulatedPrices
from agent.sim.aws.query_protocol import (
    OK,
    PAGED_ACTIONS,
    AwsCall,
    AwsResponse,
    Form,
    WsgiApp,
    all_texts,
    forward_to_moto,
    paged_response,
    query_error,
    read_call,
)
from agent.sim.aws.run_instances import InstanceLauncher, is_user_data_too_large
from agent.sim.aws.sts import SimulatedSts

_Handler = Callable[[AwsCall], AwsResponse | None]
"""Returns the response to a call, or None to leave the call to moto."""

_QUEUE_POLL_SECONDS: Final = 0.2
"""How often the queue is checked while a ReceiveMessage call waits."""

# The simulated EC2 has only the instance types that combine one of these families with one of these sizes.
_FAMILIES: Final = ("t3", "t3a", "t4g", "m5", "m6i", "m7g", "c5", "c6i", "c7g", "r5", "r6i", "r7g", "g4dn", "g5")
_SIZES: Final = ("nano", "micro", "small", "medium", "large", "xlarge", "2xlarge", "4xlarge", "8xlarge")


class SimulatedAws:
    """A WSGI application that wraps moto, and adds the errors, delays and permissions that moto lacks.

    A path that begins with ``/_`` goes to the admin API. Any other request is an AWS call, and takes these steps:

    1. It is logged, and may be throttled or hit by a fault that a test has injected.
    2. Its parameters are validated, and the caller's IAM policies are checked.
    3. It goes to its handler in ``_build_handlers``, or else to moto.

    Each request has its own thread. Moto and the simulation's parts are not thread-safe, so ``_lock`` guards them.
    Only ``FaultInjector`` has its own lock, so that step 1 can delay one call without blocking the others.
    Nothing runs in the background: time-based changes are caught up on (``tick``) whenever a request arrives.
    """

    def __init__(self, moto: WsgiApp, region: str) -> None:
        self._moto = moto
        self._region = region
        self._lock = threading.RLock()

        # A new part that has state must also be added to ``_reset``.
        self._faults = FaultInjector()
        self._instances = InstanceStateMachine(region)
        self._launcher = InstanceLauncher(moto, region)
        self._fleets = SimulatedFleets(self._launcher, region, self._get_delays)
        self._images = SimulatedImages(region, self._get_delays)
        self._load_balancing = SimulatedLoadBalancing(region, self._get_delays)
        self._client_tokens = ClientTokenCache(self._instances.is_terminated)
        self._prices = SimulatedPrices(region)
        self._notices = NoticeSender(
            region,
            terminate=lambda instance_id: self._instances.apply_action({"id": instance_id, "do": "interrupt"}),
            get_message_delay_seconds=lambda: self._get_delays().message,
        )
        self._sts = SimulatedSts(region, ACCOUNT)
        self._iam = SimulatedIam(
            region,
            ACCOUNT,
            get_template_data=self._fleets.template_data,
            get_service_control_policies=lambda: self._account.service_control_policies,
        )
        # This cannot be a constructor argument: IAM needs the fleets, which need the launcher.
        self._launcher.may_use_kms_key = self._iam.may_use_kms_key

        self._admin = AdminApi(
            region,
            faults=self._faults,
            launcher=self._launcher,
            instances=self._instances,
            notices=self._notices,
            images=self._images,
            prices=self._prices,
            iam=self._iam,
            reset_simulation=self._reset,
        )
        self._handlers = self._build_handlers()

    def _build_handlers(self) -> dict[tuple[str, str], _Handler]:
        """Return the handlers by service and action. ReceiveMessage and the ``PAGED_ACTIONS`` never reach them."""
        placement_groups = self._launcher.placement_groups
        return {
            ("ec2", "CreateFleet"): self._idempotent(self._fleets.create_fleet),
            ("ec2", "RunInstances"): self._idempotent(lambda call: self._launcher.run_instances(call, call.form)),
            ("ec2", "CreateLaunchTemplate"): self._idempotent(self._create_launch_template),
            ("ec2", "TerminateInstances"): self._terminate_instances,
            ("ec2", "CreateImage"): self._images.create_image,
            ("ec2", "DeleteSnapshot"): self._images.delete_snapshot,
            ("ec2", "DescribeInstanceStatus"): self._describe_instance_status,
            ("ec2", "CreatePlacementGroup"): lambda call: placement_groups.create(call.form),
            ("ec2", "DescribePlacementGroups"): lambda call: placement_groups.describe(call.form),
            ("ec2", "DescribeSpotInstanceRequests"): lambda call: self._notices.describe_spot_requests(call.form),
            ("ec2", "CancelSpotInstanceRequests"): lambda call: self._notices.cancel_spot_requests(call.form),
            ("ec2", "ModifyInstanceAttribute"): lambda call: self._instances.check_device_names(call.form),
            ("ec2", "GetConsoleOutput"): self._instances.get_console_output,
            ("ec2", "DescribeReservedInstances"): self._describe_commitments,
            ("elasticloadbalancing", "RegisterTargets"): self._load_balancing.handle,
            ("elasticloadbalancing", "DeregisterTargets"): self._load_balancing.handle,
            ("elasticloadbalancing", "DescribeTargetHealth"): self._load_balancing.handle,
            ("freetier", "GetAccountPlanState"): lambda _: self._account.get_account_plan_state(),
            ("iam", "CreatePolicy"): check_policy_size,
            ("iam", "CreatePolicyVersion"): check_policy_size,
            ("iam", "PutRolePolicy"): check_policy_size,
            ("iam", "SimulatePrincipalPolicy"): self._iam.simulate_principal_policy,
            ("pricing", "GetProducts"): self._prices.get_products,
            ("savingsplans", "DescribeSavingsPlans"): self._describe_commitments,
            ("savingsplans", "DescribeSavingsPlanRates"): self._describe_commitments,
            ("servicequotas", "GetServiceQuota"): self._get_service_quota,
            ("sts", "GetCallerIdentity"): self._get_caller_identity,
            ("ssm", "GetParameter"): lambda call: public_images.get_public_parameter(call.json.get("Name", "")),
        }

    @property
    def _account(self) -> SimulatedAccount:
        """The current account. Do not keep it or its bound methods: every change replaces the object."""
        return self._launcher.account

    def _get_delays(self) -> Delays:
        """Return the current delays. The parts get this function, because a reset replaces the object."""
        return self._instances.delays

    # The steps of a request

    def __call__(self, environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
        path = environ.get("PATH_INFO", "/")
        response: AwsResponse | None
        if path.startswith("/_"):
            with self._lock:
                response = self._admin.handle(path, environ)
                self._notices.tick()
        else:
            response = self._serve_aws_call(read_call(environ))

        if response is None:
            _drop_connection(environ)
            response = AwsResponse(502, b"")  # WSGI requires a response, even if nobody can receive it
        headers = [("Content-Type", response.content_type), ("Content-Length", str(len(response.body)))]
        start_response(f"{response.status} X", headers)  # WSGI requires a reason phrase, which clients ignore
        return [response.body]

    def _serve_aws_call(self, call: AwsCall) -> AwsResponse | None:
        """Return the response to a call, with any injected fault applied, or None to drop the connection."""
        self._faults.log_call(call)
        if throttling_error := self._faults.take_token(call):
            return throttling_error

        rule = self._faults.take_rule(call)
        if rule is not None:
            if rule.delay_seconds:
                _pause(rule.delay_seconds)
            # ``FaultRule.moment`` describes the four kinds. With "after" and "delay", the call is executed below.
            if rule.moment == "before":
                return error_response(call, rule.code, rule.message, rule.status)
            if rule.moment == "cut":
                return None

        if rejection := request_validation.validate_call(call) or self._authorize(call):
            return rejection
        response = self._execute(call)
        is_response_lost = rule is not None and rule.moment == "after"
        return None if is_response_lost else response

    def _authorize(self, call: AwsCall) -> AwsResponse | None:
        with self._lock:
            return self._iam.authorize(call)

    def _execute(self, call: AwsCall) -> AwsResponse | None:
        """Carry out a valid and authorized call. Return None if the client has disconnected while it waited."""
        if call.action == "ReceiveMessage":
            return self._receive_messages(call)
        with self._lock:
            self._instances.tick()
            self._images.tick()
            response = self._dispatch(call)
            self._tick_instances_and_notices()
        return response

    def _tick_instances_and_notices(self) -> None:
        # In this order, so that the notices announce the intermediate states and not moto's final ones.
        self._instances.tick()
        self._notices.tick()

    def _dispatch(self, call: AwsCall) -> AwsResponse:
        if call.form.get("DryRun") == "true" and call.action == "CreateFleet":
            return query_error("DryRunOperation", "Request would have succeeded, but DryRun flag is set.", 412)
        if call.service == "ec2" and call.action in PAGED_ACTIONS:
            return self._describe_one_page(call)
        handler = self._handlers.get((call.service, call.action))
        response = handler(call) if handler is not None else None
        return response or forward_to_moto(self._moto, call)

    # Handlers

    def _idempotent(self, execute: Callable[[AwsCall], CallResult]) -> _Handler:
        """Return a handler that runs ``execute`` only once for each client token."""
        return lambda call: self._client_tokens.execute_once(call, lambda: execute(call))

    def _receive_messages(self, call: AwsCall) -> AwsResponse | None:
        """Handle SQS's ReceiveMessage once a message arrives or the wait ends. Return None if the client hangs up.

        This polls, because moto would wait with the lock held and so block every sender.
        """
        deadline = time.monotonic() + float(call.json.get("WaitTimeSeconds") or 0)
        call_without_wait = msgspec.structs.replace(call, body=msgspec.json.encode(call.json | {"WaitTimeSeconds": 0}))
        # A message that is received for a client that has left would stay invisible in the queue for a while.
        while not _has_disconnected(call.environ):
            with self._lock:
                self._tick_instances_and_notices()
                response = forward_to_moto(self._moto, call_without_wait)
            has_messages = b'"Body"' in response.body
            if has_messages or response.status != OK or time.monotonic() >= deadline:
                return response
            _pause(_QUEUE_POLL_SECONDS)
        return None

    def _describe_one_page(self, call: AwsCall) -> AwsResponse:
        page_limit = self._admin.page_limit
        if call.action == "DescribeSpotPriceHistory":
            return paged_response(call, page_limit, self._describe_spot_prices)
        if call.action == "DescribeCapacityReservations":
            return paged_response(call, page_limit, self._launcher.reservations.describe)
        return paged_response(call, page_limit, lambda form: self._forward_for_listed_instances(call, form))

    def _forward_for_listed_instances(self, call: AwsCall, form: Form | None = None) -> AwsResponse:
        """Forward a call to moto, which meanwhile does not see the instances that are too new or long terminated.

        If ``form`` is given, it replaces the call's parameters.
        """
        with self._instances.hiding_unlisted_instances():
            response = forward_to_moto(self._moto, call, form)
        if call.action == "DescribeInstances" and response.status == OK:
            return self._with_corrected_instances(response)
        return response

    def _with_corrected_instances(self, response: AwsResponse) -> AwsResponse:
        """Return a successful DescribeInstances response with what moto omits or gets wrong corrected."""
        response = without_released_resources(response)
        response = with_spot_requests(response)
        response = with_address_owners(response, self._region)
        response = self._launcher.reservations.with_reservations(response)
        response = self._launcher.placement_groups.with_placement_groups(response)
        return self._sts.with_instance_profiles(response)

    def _create_launch_template(self, call: AwsCall) -> CallResult:
        if is_user_data_too_large(call.form.get("LaunchTemplateData.UserData", "")):
            return CallResult(query_error("InvalidUserData.Malformed", "User data is limited to 16384 bytes"))
        response = forward_to_moto(self._moto, call)
        self._fleets.record_template(call, response)
        return CallResult(response)

    def _terminate_instances(self, call: AwsCall) -> AwsResponse:
        response = self._forward_for_listed_instances(call)
        assert all(self._instances.is_terminated(instance_id) for instance_id in all_texts(response, "instanceId"))
        return response

    def _describe_instance_status(self, call: AwsCall) -> AwsResponse:
        response = self._notices.describe_instance_status(
            call.form, call_moto=lambda form: self._forward_for_listed_instances(call, form)
        )
        return self._instances.with_status_checks(response, call.form)

    def _describe_spot_prices(self, form: Form) -> AwsResponse:
        zones_by_type = moto_backends.zones_by_instance_type(self._region)
        instance_types = [value for key, value in sorted(form.items()) if key.startswith("InstanceType.")]
        if not instance_types:
            instance_types = sorted(moto_backends.architectures_by_instance_type())  # all types
        return self._prices.describe_spot_price_history(zones_by_type, instance_types)

    def _describe_commitments(self, call: AwsCall) -> AwsResponse:
        """Handle the calls that list Reserved Instances and Savings Plans."""
        return self._account.commitments.describe(call, self._region)

    def _get_service_quota(self, call: AwsCall) -> AwsResponse:
        # Do not register the account's method as the handler: it would stay bound to the first account.
        return self._account.get_service_quota(call)

    def _get_caller_identity(self, call: AwsCall) -> AwsResponse | None:
        """Identify an instance, or a role whose name is used as the access key. Leave other callers to moto."""
        return self._sts.get_caller_identity(call) or self._iam.get_caller_identity(call)

    def _reset(self) -> None:
        """Reset moto and every part of the simulation, so that tests can share one server."""
        environ = {
            "PATH_INFO": "/moto-api/reset",
            "REQUEST_METHOD": "POST",
            "HTTP_HOST": "localhost",
            "SERVER_NAME": "localhost",
            "SERVER_PORT": "80",
            "wsgi.url_scheme": "http",
        }
        forward_to_moto(self._moto, AwsCall(service="", action="", form={}, json={}, environ=environ, body=b""))
        for part in (
            self._faults,
            self._faults.calls,
            self._instances,
            self._fleets,
            self._client_tokens,
            self._launcher.capacity,
            self._launcher.reservations,
            self._launcher.placement_groups,
            self._launcher.efa_interface_counts,
            self._notices,
            self._iam,
            self._images,
            self._load_balancing,
        ):
            part.clear()
        self._launcher.account = SimulatedAccount()
        self._admin.page_limit = 0
        self._prices.overrides = PriceOverrides()


def _pause(seconds: float) -> None:
    """Block this request's thread. Do not call it with the lock held, or all other requests wait too."""
    threading.Event().wait(seconds)


def _drop_connection(environ: dict[str, Any]) -> None:
    """Close the connection without a response, as a broken network would."""
    connection = environ.get("werkzeug.socket")
    if connection is not None:
        with contextlib.suppress(OSError):
            connection.shutdown(socket.SHUT_RDWR)


def _has_disconnected(environ: dict[str, Any]) -> bool:
    connection = environ.get("werkzeug.socket")
    if connection is None:
        return False
    try:
        # A closed connection reads as empty. An open one without data raises BlockingIOError.
        return not connection.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT)
    except BlockingIOError:
        return False
    except OSError:
        return True


def application(region: str) -> SimulatedAws:
    """Create the WSGI application. Moto must not have been imported yet, because it loads its images on import."""
    with tempfile.NamedTemporaryFile("wb", suffix=".json", delete=False) as ami_file:
        ami_file.write(public_images.moto_ami_file())
    os.environ |= {"MOTO_AMIS_PATH": ami_file.name, "AWS_DEFAULT_REGION": region}
    try:
        from moto.ec2.models import amis as moto_amis  # noqa: PLC0415 - reads the file, so it must still exist
        from moto.ec2.models import instance_types  # noqa: PLC0415 - reads the environment set above
        from moto.server import DomainDispatcherApplication, create_backend_app  # noqa: PLC0415 - likewise

        assert moto_amis is not None  # it is imported only for its side effect
        _remove_uncommon_instance_types(instance_types)
        moto: Any = DomainDispatcherApplication(create_backend_app)
        # Without the cache, moto lists its own directory on every request, which takes longer than most calls.
        moto.get_backend_for_host = cache(moto.get_backend_for_host)
        return SimulatedAws(moto, region)
    finally:
        Path(ami_file.name).unlink(missing_ok=True)


def _remove_uncommon_instance_types(catalog: MotoObject) -> None:
    """Shrink the tables in moto's module ``instance_types`` in place, because listing all types takes seconds."""
    common_types = {f"{family}.{size}" for family, size in product(_FAMILIES, _SIZES)}
    for name in catalog.INSTANCE_TYPES.keys() - common_types:
        del catalog.INSTANCE_TYPES[name]
    descriptions = catalog.InstanceTypeBackend.instance_types
    descriptions[:] = [description for description in descriptions if description.get("InstanceType") in common_types]
    for offerings_by_region in catalog.INSTANCE_TYPE_OFFERINGS.values():
        for offerings in offerings_by_region.values():
            offerings[:] = [offering for offering in offerings if offering["InstanceType"] in common_types]


def _write_state_file(path: str, state: dict[str, object]) -> None:
    """Write the server's state file atomically, so that a reader never sees a partial one."""
    temporary = Path(f"{path}.new")
    temporary.write_bytes(msgspec.json.encode(state))
    temporary.replace(path)


def main(arguments: list[str]) -> int:
    """Serve the simulated AWS until SIGTERM, and return the exit status."""
    from werkzeug.serving import WSGIRequestHandler, make_server  # noqa: PLC0415 - comes with moto

    class BufferedRequestHandler(WSGIRequestHandler):
        """Sends each response in one piece, and logs nothing."""

        disable_nagle_algorithm = True
        # Send headers and body together. Between two writes, Terraform's SDK may close the connection and repeat a call
        # that has worked, which then fails as a duplicate: https://github.com/aws/aws-sdk-go-v2/issues/2737
        wbufsize = -1

        def handle_expect_100(self) -> bool:
            """Send "100 Continue" at once, although writes are buffered. The client waits for it to send its body."""
            should_continue = super().handle_expect_100()
            self.wfile.flush()
            return should_continue

        def finish(self) -> None:
            """Close the connection without a traceback if it was dropped with the response still in the buffer."""
            with contextlib.suppress(ConnectionError):
                self.wfile.close()
            super().finish()

        def log_request(self, code: int | str = "-", size: int | str = "-") -> None:
            """Log nothing; ``/_calls`` lists the calls instead."""

    parser = argparse.ArgumentParser(prog="python -m agent.sim.aws.server", description=__doc__)
    parser.add_argument("--port", type=int, default=0, help="0: a free one")
    parser.add_argument("--host", default="127.0.0.1")
    parser.add_argument("--region", default="ap-northeast-2")
    parser.add_argument("--state", default="", help="file to write endpoint, pid and region to, once it serves")
    options = parser.parse_args(arguments)
    app = application(options.region)
    server = make_server(options.host, options.port, app, threaded=True, request_handler=BufferedRequestHandler)

    def remove_state_file() -> None:
        if options.state:
            Path(options.state).unlink(missing_ok=True)

    def exit_at_once(_signal: int, _frame: FrameType | None) -> None:
        remove_state_file()
        # Not SystemExit: a finalizer that the signal interrupts would swallow it, and freeing moto takes seconds.
        os._exit(0)

    signal.signal(signal.SIGTERM, exit_at_once)
    endpoint = f"http://{options.host}:{server.server_port}"
    # ``EmbeddedEc2.ready`` waits for this line, which must be the first on stdout.
    sys.stdout.write(f"{endpoint}\n")
    sys.stdout.flush()
    if options.state:
        _write_state_file(options.state, {"endpoint": endpoint, "pid": os.getpid(), "region": options.region})
    try:
        server.serve_forever()
    finally:
        remove_state_file()
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
