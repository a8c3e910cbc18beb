"""Runs the daemon's reporting: status page, JSON, metrics, probes, cost and pod history, webhook and heartbeat.

Reporting must not slow down or break the control loop. So the loop only leaves each cycle's snapshot and plan in the
``CycleLogger``, and does not know this module. ``Reporter`` reads them from there, on the threads of the HTTP server
and of its periodic jobs. ``Reporter.published`` turns them into the status document from which all output is made.

Each control-plane node may run a daemon. One is the leader, and the others are on standby. All serve a status, but only
the leader posts the cluster's problems and sends the heartbeat, a request to the user's ``heartbeatUrl``.
``CycleLogger.heartbeat`` is something else: the time and outcome of the last cycle.
"""

import socket
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from datetime import datetime, timedelta
from http import HTTPStatus
from typing import Final, NamedTuple

import msgspec

from agent.aws.live_catalog import LiveInstanceTypes
from agent.aws.price_table import bundled_price_table
from agent.join.token_secrets import TokenApi
from agent.kube.api import KubeApi
from agent.kube.clock import utc_now
from agent.kube.errors import KubeError
from agent.kube.running_controllers import LeaseSpec
from agent.kube.status_configmap import read_lease_and_status_freshness, read_status
from agent.model.inputs.snapshot import Snapshot
from agent.model.plan import Plan
from agent.report.plans import snapshot_file
from agent.report.problems import missing_leader
from agent.report.problems.daemon_problems import (
    delivery_failure_problem,
    disk_unwritable_problem,
    find_token_expiry_problems,
    lease_unreadable_problem,
    no_leader_problem,
)
from agent.report.problems.detection import sort_by_severity
from agent.report.records.demand_record import DemandRecorder, demand_path
from agent.report.records.history_record import HistoryRecorder, history_path
from agent.report.records.log_and_events import CycleLogger
from agent.report.records.replay_comparison import ReplaySummaryReader
from agent.report.serving.cost_jump import detect_cost_jump
from agent.report.serving.metrics import Metrics
from agent.report.serving.status_page import REFRESH_SCRIPT, render_status_page, render_waiting_page
from agent.report.serving.status_server import HTML, JSON, TEXT, HandlersByPath, HttpResponse, StatusServer
from agent.report.serving.webhook import STATE_FILE, Webhook, ping_heartbeat_url
from agent.report.status.document_builder import build_status_document
from agent.report.status.leader_status import decode_leader_status, with_leader_problems, with_problems_before_start
from agent.report.status.pending_pods import pods_of_closed_pools
from agent.report.status_document import DaemonStatus, Problem, StatusDocument
from agent.report.status_problems import (
    DAEMON_DOWN,
    DAEMON_PROBLEM_KINDS,
    JOB_FAILING,
    find_stalled_daemon_problem,
    problems_needing_attention,
    status_and_headline,
)
from agent.settings import Settings

# How often each periodic job runs.
METRICS_SECONDS: Final = 5.0
HISTORY_SECONDS: Final = 5.0
DEMAND_SECONDS: Final = 10.0
WEBHOOK_SECONDS: Final = 30.0
HEARTBEAT_SECONDS: Final = 60.0
TOKEN_SECONDS: Final = 60.0
LEASE_SECONDS: Final = 5.0

# What waits after the daemon's start.
HISTORY_PRICE_WAIT_SECONDS: Final = 120.0
"""How long the cost history waits for prices. Without them, the recorded costs would be too low."""
HISTORY_REGIONAL_PRICE_WAIT: Final = timedelta(minutes=1)
"""How long the cost history waits for this region's prices. Then it records estimates, and labels them as such."""
PAGE_PRICE_WAIT_SECONDS: Final = 15.0
"""How long the status page waits for prices, instead of showing "All is well" beside an incomplete cost."""
TOKEN_GRACE_SECONDS: Final = 180.0
"""How long an expiring bootstrap token is not reported, to give the daemon time to replace it."""

FORGET_POSTED_AFTER: Final = timedelta(minutes=5)
"""After this long on standby, a daemon leaves the problems that it has posted to the leader. A restart takes less."""
SERVER_DISABLED: Final = "none"
"""The value of listenAddress that turns the HTTP server off."""
_WEBHOOK_SETTING: Final = "webhookUrl"
"""Also the name of the problem that the webhook cannot be reached, which is never posted to the webhook."""


class _CachedDocument(NamedTuple):
    """A status document, with the inputs from which it was built."""

    snapshot: Snapshot
    no_leader_message: str
    document: StatusDocument


class Reporter:
    """The daemon's status server and its periodic reporting jobs."""

    def __init__(
        self,
        settings: Settings,
        cycle_logger: CycleLogger,
        api: KubeApi,
        get_daemon_status: Callable[[], DaemonStatus],
        get_job_problems: Callable[[], Iterable[Problem]] = tuple,
        get_catalog: Callable[[], LiveInstanceTypes | None] = lambda: None,
        *,
        clock: Callable[[], datetime] = utc_now,
    ) -> None:
        """Load the history from disk and create the metrics. Nothing runs until ``start`` is called.

        Args:
            settings: Among other things, these say whether there is a webhook and an HTTP server.
            cycle_logger: Has the control loop's last snapshot and plan.
            api: The client for the API server.
            get_daemon_status: Returns the daemon's current state, such as whether it is the leader.
            get_job_problems: Returns the problems that the daemon's other background jobs have found.
            get_catalog: Returns the instance types that the daemon has read from AWS, or None until it has.
            clock: Returns the current time.
        """
        self._settings = settings
        self._cycle_logger = cycle_logger
        self._api = api
        self._namespace = settings.namespace
        self._get_daemon_status = get_daemon_status
        self._get_job_problems = get_job_problems
        self._get_catalog = get_catalog
        self._clock = clock
        self._started_at_monotonic = time.monotonic()
        self._started_at = clock()

        # The results of the periodic jobs. Other threads read them without a lock, so they are only ever replaced.
        self._lease: LeaseSpec | None = None
        """The leader Lease. It is read only while this daemon is on standby or in a dry run, and is None otherwise."""
        self._lease_error = ""
        self._leader_status: StatusDocument | None = None
        """The status that the leader has published, while this daemon is on standby."""
        self._previous_status: StatusDocument | None = None
        """The status that was published last before this daemon started."""
        self._heartbeat_error = ""
        self._last_led_at = clock()
        """When this daemon was last seen to be the leader, or else when it started."""
        self._token_expires_at: datetime | None = None

        self._tokens = TokenApi(api)
        self._fallback_prices = bundled_price_table(settings.region)
        self._history = HistoryRecorder(history_path(settings), now=self._started_at)
        self._demand = DemandRecorder(demand_path(settings))
        self._replay_reader = ReplaySummaryReader(demand_path(settings))
        self._metrics = Metrics(settings.metrics_prefix, self.published)
        self._cached_document: _CachedDocument | None = None
        self._cache_lock = threading.Lock()

        self._webhook: Webhook | None = None
        if settings.webhook_url is not None:
            self._webhook = Webhook(settings.webhook_url, history_path(settings).with_name(STATE_FILE))
        self._server: StatusServer | None = None
        if settings.listen_address != SERVER_DISABLED:
            self._server = StatusServer(settings.listen_address, self.pages())

    def start(self, every: Callable[[float, str, Callable[[], object]], None]) -> None:
        """Start the HTTP server, and schedule the periodic jobs by calling ``every(seconds, name, job)``."""
        if self._server is not None:
            self._server.start()
        every(METRICS_SECONDS, "metrics", self.update_metrics)
        every(HISTORY_SECONDS, "history", self.record_costs)
        every(DEMAND_SECONDS, "demand", self.record_demand)
        every(TOKEN_SECONDS, "expiry", self.poll_token_expiry)
        every(LEASE_SECONDS, "leader", self.poll_lease)
        if self._webhook is not None:
            every(WEBHOOK_SECONDS, "webhook", self.post_problems)
        if self._settings.heartbeat_url is not None:
            every(HEARTBEAT_SECONDS, "heartbeat", self.send_heartbeat)

    def load_previous_status(self) -> None:
        """Read the status that was published last. Its problems are reported until this daemon's first full cycle."""
        with suppress(KubeError):
            status = decode_leader_status(read_status(self._api, self._namespace))
            self._previous_status = status.fleet if status is not None else None

    # The status document

    def published(self) -> tuple[Snapshot, Plan, StatusDocument] | None:
        """Return the last cycle's snapshot, plan and status document, or None before the first cycle.

        The document includes what only a daemon knows: its own state and problems, and the last day's history.
        """
        last_cycle = self._cycle_logger.last()
        if last_cycle is None:
            return None
        snapshot, plan = last_cycle
        no_leader_message = self.no_leader_message()
        document = self._base_document(snapshot, plan, no_leader_message)
        daemon_problems = self._daemon_problems(snapshot, document, no_leader_message)

        # The time during which a pod's NodePool was outside its opening hours does not count as waiting.
        pool_opened_at = self._history.wait_counter.opens_at
        document = msgspec.structs.replace(
            document,
            daemon=self._full_daemon_status(),
            changes=self._history.changes(),
            waits=self._history.waits(),
            saved=self._history.saved(),
            pending_pods=tuple(
                msgspec.structs.replace(pod, waits_from=pool_opened_at.get(pod.name)) for pod in document.pending_pods
            ),
            trouble=sort_by_severity((*daemon_problems, *document.trouble)) if daemon_problems else document.trouble,
        )

        # A standby also shows the leader's problems. A daemon that has just started shows those from before its start.
        leader_status = self._leader_status  # read once, because another thread sets it
        if leader_status is not None and not self._get_daemon_status().leading:
            document = with_leader_problems(leader_status, document)
        elif self._previous_status is not None and not self._cycle_logger.ongoing_problems.has_decided:
            document = with_problems_before_start(self._previous_status, document)
        return snapshot, plan, document

    def _base_document(self, snapshot: Snapshot, plan: Plan, no_leader_message: str) -> StatusDocument:
        """Return the status document of a cycle. It is built on first use, and reused until the next cycle."""
        with self._cache_lock:
            cached = self._cached_document
            if cached is not None and cached.snapshot is snapshot and cached.no_leader_message == no_leader_message:
                return cached.document
            document = build_status_document(snapshot, plan, self._fallback_prices, no_leader_message)
            self._cached_document = _CachedDocument(snapshot, no_leader_message, document)
            return document

    def _daemon_problems(self, snapshot: Snapshot, document: StatusDocument, no_leader_message: str) -> list[Problem]:
        """Return the problems that cannot be seen in a snapshot and its plan."""
        history = self._history
        problems = [no_leader_problem(no_leader_message)] if no_leader_message else []
        problems += self._get_job_problems()
        problems += self._reporting_problems()
        problems += detect_cost_jump(
            snapshot, document, history.entries, history.hours, history.running_nodes.launch_shares_by_claim
        )
        if write_error := history.write_error():
            problems.append(disk_unwritable_problem(write_error))
        if self._uptime_seconds() > TOKEN_GRACE_SECONDS:
            problems += find_token_expiry_problems(self._token_expires_at, document.at)
        return problems

    def _reporting_problems(self) -> Iterator[Problem]:
        """Yield a problem for each job of this class that fails: reading the Lease, posting and the heartbeat."""
        if self._lease_error:
            yield lease_unreadable_problem(socket.gethostname(), self._lease_error)
        if self._webhook is not None and self._webhook.failure:
            yield delivery_failure_problem(_WEBHOOK_SETTING, self._webhook.failure)
        if self._heartbeat_error:
            yield delivery_failure_problem("heartbeatUrl", self._heartbeat_error)

    def _full_daemon_status(self) -> DaemonStatus:
        """Return ``_get_daemon_status()``, completed with the last cycle and the bootstrap token's expiry."""
        heartbeat = self._cycle_logger.heartbeat
        daemon = self._get_daemon_status()
        return msgspec.structs.replace(
            daemon,
            # An expired Lease still names the last leader.
            leader="" if self.no_leader_message() else daemon.leader,
            cycle_age_seconds=round(time.monotonic() - heartbeat.at, 1),
            waiting=heartbeat.waiting,
            token_expires_at=self._token_expires_at,
        )

    def no_leader_message(self) -> str:
        """Return a message such as "no daemon has been the leader since 12:00 UTC" if there is no leader.

        Returns "" if some daemon is the leader, or if the Lease has not been read yet.
        """
        daemon = self._get_daemon_status()
        lease = self._lease
        is_acting_leader = daemon.leading and not daemon.dry_run  # a dry run is ``leading``, but holds no Lease
        if lease is None or is_acting_leader:
            return ""
        return missing_leader.describe_missing_leader(lease, self._clock())

    def _uptime_seconds(self) -> float:
        return time.monotonic() - self._started_at_monotonic

    # The periodic jobs

    def update_metrics(self) -> None:
        """Update the metrics' counters and histograms from the last snapshot."""
        if (last_cycle := self._cycle_logger.last()) is not None:
            snapshot, _ = last_cycle
            self._metrics.update(snapshot, self._cycle_logger, leads=self._get_daemon_status().leading)

    def record_costs(self) -> None:
        """Add an entry for the last cycle to the cost history if one is due, and retry failed writes."""
        self._history.flush()
        last_cycle = self._cycle_logger.last()
        if last_cycle is None:
            return
        snapshot, plan = last_cycle
        self._history.wait_counter.update(snapshot, pods_of_closed_pools(plan))

        is_due = self._history.is_update_due(snapshot, has_pod_records=self._cycle_logger.pods.has_records())
        if not is_due or self._is_waiting_for_prices(snapshot):
            return
        if (published := self.published()) is not None:
            snapshot, _, document = published  # this may be of a newer cycle
            self._history.update(snapshot, document, self._cycle_logger)

    def _is_waiting_for_prices(self, snapshot: Snapshot) -> bool:
        """Return whether the daemon has just started, and its prices are still missing or only estimates."""
        lacks_prices = any(not snapshot.instance_types.get(claim.node_class) for claim in snapshot.claims)
        if lacks_prices and self._uptime_seconds() < HISTORY_PRICE_WAIT_SECONDS:
            return True
        has_other_regions_prices = bool(snapshot.fallback_price_region)
        return has_other_regions_prices and abs(self._clock() - self._started_at) < HISTORY_REGIONAL_PRICE_WAIT

    def record_demand(self) -> None:
        """Update the history of the cluster's pods, which can later be replayed with other NodePools."""
        if (last_cycle := self._cycle_logger.last()) is not None:
            snapshot, _ = last_cycle
            self._demand.update(snapshot)

    def post_problems(self) -> None:
        """Post to the webhook the problems that need action, and those that are over.

        Only the leader reports the cluster's problems. Any other daemon reports its own, and that there is no leader.
        """
        if self._webhook is None:
            return
        now = self._clock()
        published = self.published()
        lease = self._lease
        if published is not None:
            snapshot, _, document = published
            knows_instances = snapshot.instances is not None
        else:
            document = StatusDocument(now, daemon=self._full_daemon_status())
            knows_instances = False
        daemon = document.daemon or self._full_daemon_status()

        if daemon.leading:
            self._last_led_at = now
        elif lease is not None and lease.is_renewed(now) and now - self._last_led_at >= FORGET_POSTED_AFTER:
            self._webhook.forget_cluster_problems()

        is_deciding = find_stalled_daemon_problem(daemon) is None
        checks_everything = is_deciding and daemon.leading and knows_instances

        def is_checked(problem: Problem) -> bool:
            """Return whether this daemon would have found the problem, so that its absence means that it is over."""
            if checks_everything or problem.topic == DAEMON_DOWN:
                return True
            return is_deciding and problem.kind in DAEMON_PROBLEM_KINDS

        problems = _problems_to_post(document, daemon, lease, is_deciding=is_deciding)
        self._webhook.update(self._settings.cluster_name, problems, now, is_checked=is_checked)

    def send_heartbeat(self) -> bool:
        """Request the heartbeat URL if this daemon is the leader, does its work and can post its problems.

        Returns whether a heartbeat was delivered. If not, as just after a start, the job is repeated sooner.
        """
        url = self._settings.heartbeat_url
        is_healthy = self._is_healthy_leader()
        self._heartbeat_error = ping_heartbeat_url(url) if url is not None and is_healthy else ""
        return is_healthy and not self._heartbeat_error

    def _is_healthy_leader(self) -> bool:
        daemon = self._full_daemon_status()
        if not daemon.leading or daemon.dry_run or find_stalled_daemon_problem(daemon) is not None:
            return False
        if self._webhook is not None and self._webhook.failure:
            return False
        return not any(problem.code == JOB_FAILING for problem in self._get_job_problems())

    def poll_token_expiry(self) -> None:
        """Read and store the expiry time of the newest valid bootstrap token."""
        with suppress(KubeError):  # errors of the API server are reported elsewhere
            expiry_times = [
                token.expires_at
                for token in self._tokens.list_managed()
                if token.expires_at is not None and not token.problems
            ]
            self._token_expires_at = max(expiry_times, default=None)

    def poll_lease(self) -> None:
        """Read the leader's Lease and published status, if this daemon is on standby or in a dry run."""
        daemon = self._get_daemon_status()
        lease = None
        status = None
        lease_error = ""
        if daemon.dry_run or not daemon.leading:
            try:
                lease, is_status_current = read_lease_and_status_freshness(
                    self._api, self._namespace, missing_leader.LEASE_NAME
                )
                if is_status_current and lease.is_renewed(self._clock()) and not daemon.dry_run:
                    status = decode_leader_status(read_status(self._api, self._namespace))
            except KubeError as error:
                lease_error = str(error)
        self._lease = lease
        self._lease_error = lease_error
        self._leader_status = status.fleet if status is not None else None

    # The HTTP endpoints

    def pages(self) -> HandlersByPath:
        """Return the handler for each URL path of the status server. Commands in ``agent.cli`` request these paths."""
        return {
            "/": self._status_page,
            "/api/v1/status": self._last_cycle_handler(
                lambda _, document: HttpResponse(msgspec.json.encode(document), JSON)
            ),
            "/api/v1/snapshot": self._last_cycle_handler(
                lambda snapshot, _: HttpResponse(snapshot_file.encode(snapshot), JSON)
            ),
            "/api/v1/cluster": self._last_cycle_handler(
                lambda snapshot, _: HttpResponse(snapshot.cluster.uid.encode())
            ),
            "/api/v1/baseline": lambda: HttpResponse(msgspec.json.encode(self._history.baseline), JSON),
            "/api/v1/leader": lambda: HttpResponse(self.no_leader_message().encode()),
            "/catalogue": lambda: HttpResponse(msgspec.msgpack.encode(self._get_catalog()), "application/vnd.msgpack"),
            "/metrics": lambda: HttpResponse(self._metrics.text(), "text/plain; version=0.0.4; charset=utf-8"),
            "/healthz": self._healthz,
            "/readyz": self._readyz,
        }

    def _status_page(self) -> HttpResponse:
        """Respond with the status page, or with a page that waits for the first decision and the first prices."""
        published = self.published()
        if published is None:
            return self._waiting_page(self._cycle_logger.heartbeat.waiting)

        _, _, document = published
        is_well, headline = status_and_headline(document)
        if is_well and document.money.unpriced_nodes and self._uptime_seconds() < PAGE_PRICE_WAIT_SECONDS:
            return self._waiting_page("it is reading the prices of the nodes")
        history = self._history
        html = render_status_page(
            document, (is_well, headline), history.entries, history.hours, self._replay_reader.last(), history.baseline
        )
        return HttpResponse(html, HTML, script=REFRESH_SCRIPT)

    def _waiting_page(self, reason: str) -> HttpResponse:
        html = render_waiting_page(self._settings.cluster_name, reason)
        return HttpResponse(html, HTML, HTTPStatus.SERVICE_UNAVAILABLE, REFRESH_SCRIPT)

    def _last_cycle_handler(
        self, respond: Callable[[Snapshot, StatusDocument], HttpResponse]
    ) -> Callable[[], HttpResponse]:
        """Return a handler that calls ``respond`` with the last snapshot and status, or gives 503 before that."""

        def handle() -> HttpResponse:
            published = self.published()
            if published is None:
                return _unavailable(f"no decision yet: {self._cycle_logger.heartbeat.waiting}")
            snapshot, _, document = published
            return respond(snapshot, document)

        return handle

    def _healthz(self) -> HttpResponse:
        """Respond with 503 and the reason while the daemon needs a restart, or else with 200."""
        reason = self._get_daemon_status().stuck
        return _unavailable(reason) if reason else HttpResponse(b"ok\n")

    def _readyz(self) -> HttpResponse:
        """Respond with 503 and the reason while the daemon cannot make decisions, or else with 200."""
        reason = self._cycle_logger.heartbeat.waiting
        return _unavailable(reason) if reason else HttpResponse(b"ok\n")


def _unavailable(reason: str) -> HttpResponse:
    return HttpResponse(f"{reason}\n".encode(), TEXT, HTTPStatus.SERVICE_UNAVAILABLE)


def _problems_to_post(
    document: StatusDocument, daemon: DaemonStatus, lease: LeaseSpec | None, *, is_deciding: bool
) -> list[Problem]:
    """Return those problems in the status that this daemon is responsible for posting."""
    problems = [problem for problem in problems_needing_attention(document) if problem.name != _WEBHOOK_SETTING]

    has_ever_had_leader = lease is not None and lease.renew_time is not None
    if daemon.dry_run and not has_ever_had_leader:
        # A dry run usually comes before the installation, so the lack of a leader is expected.
        problems = [problem for problem in problems if problem.code != "NoLeader"]
    if not daemon.leading:
        # All daemons find the same sources unreadable, so that is left to the leader too.
        problems = [
            problem for problem in problems if problem.kind in DAEMON_PROBLEM_KINDS and problem.code != "Unreadable"
        ]
    if not is_deciding:
        # The other problems date from the last decision and may have ended, so they become neither due nor over.
        problems = [problem for problem in problems if problem.topic == DAEMON_DOWN]
    return problems
