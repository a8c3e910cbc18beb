"""The embedded EC2, SSM, SQS, IAM and Pricing: moto behind a layer of the rules that the product relies on.

    python -m agent.sim.aws.server --port 5000 --region ap-northeast-2

listens on loopback only. Beside AWS's own protocols it answers ``/_seed``, ``/_faults``, ``/_throttle``,
``/_capacity``, ``/_account``, ``/_policies``, ``/_reservations``, ``/_prices``, ``/_delays``, ``/_pages``, ``/_calls``,
``/_instances``, ``/_images`` and ``/_reset``, by which tests and the sandbox steer it.
"""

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
from pathlib import Path
from types import FrameType
from typing import Any

import msgspec

from agent.sim.aws import moto_backends, prices, public_images, request_validation
from agent.sim.aws.account import SimulatedAccount
from agent.sim.aws.client_tokens import ClientTokenCache
from agent.sim.aws.control_api import AdminApi
from agent.sim.aws.create_fleet import SimulatedFleets
from agent.sim.aws.fault_injection import FaultInjector, FaultRule, refusal
from agent.sim.aws.iam import SimulatedIam
from agent.sim.aws.images import SimulatedImages
from agent.sim.aws.instance_states import (
    InstanceStateMachine,
    with_address_owners,
    with_spot_requests,
    without_released_networks,
)
from agent.sim.aws.interruption_notices import ACCOUNT, NoticeSender
from agent.sim.aws.load_balancing import SimulatedLoadBalancing
from agent.sim.aws.query_protocol import (
    SETS,
    AwsCall,
    AwsResponse,
    Form,
    Wsgi,
    forward,
    paged,
    query_error,
    read_call,
    texts,
)
from agent.sim.aws.run_instances import InstanceLauncher, too_large
from agent.sim.aws.sts import SimulatedSts

Handler = Callable[[AwsCall], AwsResponse]
OK = 200
RECEIVE_SECONDS = 0.2
"""How often the queue is checked while a ReceiveMessage call waits."""


class SimulatedAws:
    """A WSGI application in front of moto that adds faults and the AWS rules that moto lacks.

    A lock lets only one call at a time use moto's objects, which are not thread-safe.
    """

    def __init__(self, app: Wsgi, region: str) -> None:
        self._app = app
        self._region = region
        self._lock = threading.RLock()
        self._faults = FaultInjector()
        self._instances = InstanceStateMachine(region)
        self._launches = InstanceLauncher(app, region)
        self._fleets = SimulatedFleets(self._launches, region, lambda: self._instances.delays)
        self._images = SimulatedImages(region, lambda: self._instances.delays)
        self._load_balancing = SimulatedLoadBalancing(region, lambda: self._instances.delays)
        self._tokens = ClientTokenCache(self._instances.ended)
        self._market = prices.SimulatedPrices(region)
        self._notices = NoticeSender(
            region,
            lambda i: self._instances.by_hand({"id": i, "do": "interrupt"}),
            lambda: self._instances.delays.message,
        )
        self._admin = AdminApi(region, self._faults, self._launches, self._instances)
        self._admin.notices = self._notices
        self._admin.images = self._images
        self._admin.reset = self._reset
        self._admin.write_prices = self._write_prices
        self._iam = SimulatedIam(region, ACCOUNT, self._fleets.data)
        self._sts = SimulatedSts(region, ACCOUNT)
        self._admin.attach_policies = self._iam.attach
        self._iam.organization = lambda: self._account.service_control_policies
        self._launches.may_encrypt = self._iam.may_encrypt
        self._handlers: dict[tuple[str, str], Handler] = {
            ("ec2", "CreateFleet"): lambda c: self._tokens.once(c, lambda: self._fleets.create(c)),
            ("ec2", "RunInstances"): lambda c: self._tokens.once(c, lambda: self._launches.run(c, c.form)),
            ("ec2", "CreateLaunchTemplate"): lambda c: self._tokens.once(c, lambda: self._create_template(c)),
            ("ec2", "TerminateInstances"): self._terminate,
            ("ec2", "CreateImage"): self._images.create,
            ("ec2", "DeleteSnapshot"): self._images.delete_snapshot,
            ("ec2", "DescribeInstanceStatus"): self._describe_instance_status,
            ("ec2", "CreatePlacementGroup"): lambda c: self._launches.placement_groups.create(c.form),
            ("ec2", "DescribePlacementGroups"): lambda c: self._launches.placement_groups.described(c.form),
            ("ec2", "DescribeSpotInstanceRequests"): lambda c: self._notices.spot_requests(c.form),
            ("ec2", "CancelSpotInstanceRequests"): lambda c: self._notices.cancel_spot_requests(c.form),
            ("ec2", "ModifyInstanceAttribute"): lambda c: self._instances.disk_refusal(c.form) or self._forward(c),
            ("ec2", "GetConsoleOutput"): lambda c: self._instances.console(c) or self._forward(c),
            ("elasticloadbalancing", "RegisterTargets"): self._load_balancing.answer,
            ("elasticloadbalancing", "DeregisterTargets"): self._load_balancing.answer,
            ("elasticloadbalancing", "DescribeTargetHealth"): self._load_balancing.answer,
            ("freetier", "GetAccountPlanState"): lambda c: self._account.described_plan(c),  # noqa: PLW0108 - it may be replaced
            **dict.fromkeys(
                (("iam", "CreatePolicy"), ("iam", "CreatePolicyVersion"), ("iam", "PutRolePolicy")),
                lambda c: self._iam.too_large(c) or self._forward(c),
            ),
            ("iam", "SimulatePrincipalPolicy"): self._iam.simulated,
            ("pricing", "GetProducts"): self._market.products,
            ("ec2", "DescribeReservedInstances"): self._describe_commitments,
            ("savingsplans", "DescribeSavingsPlans"): self._describe_commitments,
            ("savingsplans", "DescribeSavingsPlanRates"): self._describe_commitments,
            ("servicequotas", "GetServiceQuota"): lambda c: self._account.described_quota(c),  # noqa: PLW0108 - as above
            ("sts", "GetCallerIdentity"): lambda c: self._sts.caller(c) or self._iam.caller(c) or self._forward(c),
            ("ssm", "GetParameter"): lambda c: (
                public_images.public_parameter(c.json.get("Name", "")) or self._forward(c)
            ),
        }

    def __call__(self, environ: dict[str, Any], start: Callable[..., Any]) -> Iterable[bytes]:
        """Serve one request to AWS or to an admin path, dropping the connection if a fault rule requires it."""
        path = environ.get("PATH_INFO", "/")
        if path.startswith("/_"):
            with self._lock:
                answer: AwsResponse | None = self._admin.answer(path, environ)
                self._notices.tick()
        else:
            answer = self._answer_aws_call(read_call(environ))
        if answer is None:
            _drop_connection(environ)
            answer = AwsResponse(502, b"")
        start(f"{answer.status} X", [("Content-Type", answer.content_type), ("Content-Length", str(len(answer.body)))])
        return [answer.body]

    def _answer_aws_call(self, call: AwsCall) -> AwsResponse | None:
        """Log an AWS call, apply throttling and fault rules, and answer it. Returns None to drop the connection."""
        self._faults.log(call)
        throttled = self._faults.throttled(call)
        if throttled is not None:
            return throttled
        rule = self._faults.take(call)
        if rule is not None and rule.delay_seconds:
            self._admin.pause(rule.delay_seconds)
        if rule is not None and rule.moment == "before":
            return refusal(call, rule.code, rule.message, rule.status)
        return self._execute(call, rule)

    def _execute(self, call: AwsCall, rule: FaultRule | None) -> AwsResponse | None:
        """Validate, authorize and execute a call, and return its answer.

        Returns None if the connection is to be dropped, which the fault rule may require before or after the execution.
        """
        if rule is not None and rule.moment == "cut":
            return None
        refused = request_validation.refusal(call) or self._iam_refusal(call)
        if refused is not None:
            return refused
        if call.action == "ReceiveMessage":
            answer: AwsResponse | None = self._receive_messages(call)
        else:
            with self._lock:
                self._instances.tick()
                self._images.tick()
                answer = self._handler(call)(call)
                self._tick()
        return None if rule is not None and rule.moment == "after" else answer

    @property
    def _account(self) -> SimulatedAccount:
        """The current account. Do not keep it: every change replaces the object."""
        return self._launches.account

    def _describe_commitments(self, call: AwsCall) -> AwsResponse:
        return self._account.commitments.answer(call, self._region)

    def _iam_refusal(self, call: AwsCall) -> AwsResponse | None:
        with self._lock:
            return self._iam.refusal(call)

    def _tick(self) -> None:
        self._instances.tick()
        self._notices.tick()

    def _receive_messages(self, call: AwsCall) -> AwsResponse | None:
        """Answer ReceiveMessage once a message arrives or the wait time ends. Returns None if the client hangs up.

        This polls, because moto would wait with the lock held and so block every sender.
        """
        ends = time.monotonic() + float(call.json.get("WaitTimeSeconds") or 0)
        at_once = msgspec.structs.replace(call, body=msgspec.json.encode(call.json | {"WaitTimeSeconds": 0}))
        while not _has_disconnected(call.environ):
            with self._lock:
                self._tick()
                answer = self._forward(at_once)
            if b'"Body"' in answer.body or answer.status != OK or time.monotonic() >= ends:
                return answer
            self._admin.pause(RECEIVE_SECONDS)
        return None

    def _handler(self, call: AwsCall) -> Handler:
        """Return the function that answers a call: one of this layer's, or else one that forwards it to moto."""
        if call.form.get("DryRun") == "true" and call.action == "CreateFleet":
            return lambda _: query_error(
                "DryRunOperation", "Request would have succeeded, but DryRun flag is set.", 412
            )
        if call.service == "ec2" and call.action in SETS:
            return self._paged
        return self._handlers.get((call.service, call.action), self._forward)

    def _paged(self, call: AwsCall) -> AwsResponse:
        """Answer one of EC2's Describe calls with a single page of its list."""
        if call.action == "DescribeSpotPriceHistory":
            return paged(call, self._admin.page_limit, self._describe_spot_prices)
        if call.action == "DescribeCapacityReservations":
            return paged(call, self._admin.page_limit, self._launches.reservations.described)
        return paged(call, self._admin.page_limit, lambda form: self._forward_visible(call, form))

    def _forward_visible(self, call: AwsCall, form: Form | None) -> AwsResponse:
        """Forward a call to moto while the instances that are too new or long terminated are hidden.

        Adds the reservations, placement groups, spot requests and profiles that moto omits from DescribeInstances,
        takes the network from terminated instances, and corrects the owners of public addresses.
        """
        with self._instances.visible():
            answer = forward(self._app, call, form)
        if call.action != "DescribeInstances" or answer.status != OK:
            return answer
        answer = with_address_owners(with_spot_requests(without_released_networks(answer)), self._region)
        return self._sts.shown(self._launches.placement_groups.shown(self._launches.reservations.shown(answer)))

    def _forward(self, call: AwsCall) -> AwsResponse:
        return forward(self._app, call)

    def _create_template(self, call: AwsCall) -> tuple[AwsResponse, tuple[str, ...]]:
        """Create a launch template in moto and record its data for fleets. Rejects oversized userData.

        Returns the answer and an empty tuple of launched instances, as ``Tokens.once`` expects.
        """
        if too_large(call.form.get("LaunchTemplateData.UserData", "")):
            return query_error("InvalidUserData.Malformed", "User data is limited to 16384 bytes"), ()
        answer = forward(self._app, call)
        self._fleets.created_template(call, answer)
        return answer, ()

    def _describe_instance_status(self, call: AwsCall) -> AwsResponse:
        return self._instances.status(
            self._notices.status(call.form, lambda form: self._forward_visible(call, form)), call.form
        )

    def _terminate(self, call: AwsCall) -> AwsResponse:
        answer = self._forward_visible(call, None)
        assert all(self._instances.ended(i) for i in texts(answer, "instanceId"))
        return answer

    def _describe_spot_prices(self, form: Form) -> AwsResponse:
        offered = moto_backends.zones_of_types(self._region)
        types = [v for k, v in sorted(form.items()) if k.startswith("InstanceType.")]
        return self._market.spot_history(offered, types or sorted(moto_backends.architectures_of_types()))

    def _write_prices(self, wanted: dict[str, Any]) -> None:
        self._market.written = msgspec.convert(wanted, prices.PriceOverrides)

    def _reset(self) -> None:
        """Reset moto and every part of this layer to the initial state."""
        environ = {"PATH_INFO": "/moto-api/reset", "REQUEST_METHOD": "POST", "HTTP_HOST": "localhost"}
        environ |= {"SERVER_NAME": "localhost", "SERVER_PORT": "80", "wsgi.url_scheme": "http"}
        forward(self._app, AwsCall("", "", {}, {}, environ, b""))
        self._faults.clear()
        self._faults.calls.clear()
        parts = (self._instances, self._fleets, self._tokens, self._launches.capacity, self._launches.reservations)
        more = (self._launches.placement_groups, self._launches.adapters, self._notices, self._iam, self._images)
        for part in (*parts, *more, self._load_balancing):
            part.clear()
        self._launches.account = SimulatedAccount()
        self._admin.page_limit = 0
        self._market.written = prices.PriceOverrides()


def _drop_connection(environ: dict[str, Any]) -> None:
    """Close the connection without an answer, as a broken network would."""
    connection = environ.get("werkzeug.socket")
    if connection is not None:
        with contextlib.suppress(OSError):
            connection.shutdown(socket.SHUT_RDWR)


def _has_disconnected(environ: dict[str, Any]) -> bool:
    """Return whether the client has closed its connection.

    A message received for such a client would stay invisible in the queue for a while.
    """
    connection = environ.get("werkzeug.socket")
    if connection is None:
        return False
    try:
        return not connection.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT)
    except BlockingIOError:
        return False
    except OSError:
        return True


def application(region: str) -> SimulatedAws:
    """Create the WSGI application: moto, with a trimmed catalogue of instance types, behind a ``SimulatedAws``.

    Sets the environment variables that moto reads on import.
    """
    with tempfile.NamedTemporaryFile("wb", suffix=".json", delete=False) as amis:
        amis.write(public_images.ami_file())
    os.environ |= {"MOTO_AMIS_PATH": amis.name, "AWS_DEFAULT_REGION": region}
    try:
        from moto.ec2.models import amis as moto_amis  # noqa: PLC0415 - read while the file is there
        from moto.ec2.models import instance_types  # noqa: PLC0415 - reads the environment set above
        from moto.server import DomainDispatcherApplication, create_backend_app  # noqa: PLC0415 - likewise

        assert moto_amis is not None
        _trim_catalogue(instance_types)
        moto: Any = DomainDispatcherApplication(create_backend_app)
        # Uncached, moto lists its own folder on every request, which takes longer than most answers.
        moto.get_backend_for_host = cache(moto.get_backend_for_host)
        return SimulatedAws(moto, region)
    finally:
        Path(amis.name).unlink(missing_ok=True)


def _trim_catalogue(catalogue: Any) -> None:  # noqa: ANN401 - a module of moto
    """Remove all but the common instance types from moto's catalogue, because listing all of them takes seconds."""
    common = {f"{f}.{s}" for f in prices.COMMON_FAMILIES for s in prices.COMMON_SIZES}
    for name in [n for n in catalogue.INSTANCE_TYPES if n not in common]:
        del catalogue.INSTANCE_TYPES[name]
    listed = catalogue.InstanceTypeBackend.instance_types
    listed[:] = [t for t in listed if t.get("InstanceType") in common]
    for by_region in catalogue.INSTANCE_TYPE_OFFERINGS.values():
        for offerings in by_region.values():
            offerings[:] = [o for o in offerings if o["InstanceType"] in common]


def _write_state_file(path: str, value: dict[str, object]) -> None:
    """Write the server's state file atomically, so that a reader never sees a partial one."""
    whole = Path(f"{path}.new")
    whole.write_bytes(msgspec.json.encode(value))
    whole.replace(path)


def main(arguments: list[str]) -> int:
    """Serve the simulated AWS until SIGTERM, and return the exit status. Prints the endpoint once it listens."""
    from werkzeug.serving import WSGIRequestHandler, make_server  # noqa: PLC0415 - comes with moto

    class Quiet(WSGIRequestHandler):
        """A request handler that logs nothing; ``/_calls`` lists the calls instead."""

        disable_nagle_algorithm = True
        # Send headers and body together. Between two writes, Terraform's SDK may close the connection and repeat a call
        # that has worked, which then fails as a duplicate: https://github.com/aws/aws-sdk-go-v2/issues/2737
        wbufsize = -1

        def handle_expect_100(self) -> bool:
            """Ask for the request's body at once, although writes are buffered."""
            goes_on = super().handle_expect_100()
            self.wfile.flush()
            return goes_on

        def finish(self) -> None:
            """Close the connection without a traceback if it was dropped with the answer still in the buffer."""
            with contextlib.suppress(ConnectionError):
                self.wfile.close()
            super().finish()

        def log_request(self, code: int | str = "-", size: int | str = "-") -> None:
            """Do nothing."""

    parser = argparse.ArgumentParser(prog="python -m agent.sim.aws.server", description=__doc__)
    parser.add_argument("--port", type=int, default=0, help="0: a free one")
    parser.add_argument("--host", default="127.0.0.1")
    parser.add_argument("--region", default="ap-northeast-2")
    parser.add_argument("--state", default="", help="file to write endpoint, pid and region to, once it serves")
    options = parser.parse_args(arguments)
    layer = application(options.region)
    server = make_server(options.host, options.port, layer, threaded=True, request_handler=Quiet)

    def stop(_signal: int, _frame: FrameType | None) -> None:
        # Not SystemExit: a finalizer that the signal interrupts would swallow it, and freeing moto takes seconds.
        if options.state:
            Path(options.state).unlink(missing_ok=True)
        os._exit(0)

    signal.signal(signal.SIGTERM, stop)
    endpoint = f"http://{options.host}:{server.server_port}"
    sys.stdout.write(f"{endpoint}\n")
    sys.stdout.flush()
    if options.state:
        _write_state_file(options.state, {"endpoint": endpoint, "pid": os.getpid(), "region": options.region})
    try:
        server.serve_forever()
    finally:
        if options.state:
            Path(options.state).unlink(missing_ok=True)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
