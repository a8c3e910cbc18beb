"""Runs the daemon's reporting: status page, JSON, metrics, probes, the records of costs and of pods, and the webhook.

The daemon only publishes each cycle to its journal and does not know this module. The last cycle is summarized on
demand, and the summary is reused until the next cycle.
"""

import socket
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from datetime import datetime, timedelta
from http import HTTPStatus
from typing import Final

import msgspec

from agent.aws.bundled_instance_types import bundled_price_table
from agent.aws.live_catalog import LiveInstanceTypes
from agent.join.token_secrets import TokenApi
from agent.kube.api import KubeApi
from agent.kube.clock import utc_now
from agent.kube.errors import KubeError
from agent.kube.running_controllers import LeaseSpec
from agent.kube.status_configmap import read_lease_and_status_freshness, read_status
from agent.model.plan import Plan, Snapshot
from agent.report.plans import snapshot_file
from agent.report.problems import missing_leader
from agent.report.problems.detection import (
    disk_unwritable,
    lease_unreadable,
    no_leader,
    not_delivered,
    token_expires,
    worst_first,
)
from agent.report.records.demand_record import DemandRecorder, demand_path
from agent.report.records.history_record import HistoryRecorder, history_path
from agent.report.records.log_and_events import CycleLogger
from agent.report.records.replay_comparison import ReplaySummaryReader
from agent.report.serving.cost_jump import cost_jump
from agent.report.serving.metrics import Metrics
from agent.report.serving.status_page import SCRIPT, page, waiting_page
from agent.report.serving.status_server import HTML, JSON, TEXT, HttpResponse, Pages, StatusServer
from agent.report.serving.webhook import STATE_FILE, Webhook, ping
from agent.report.status.document_builder import summary
from agent.report.status.leader_status import decode, with_troubles_before_start, with_troubles_of
from agent.report.status.pending_pods import pods_of_closed_pools
from agent.report.status_document import (
    DAEMON_DOWN,
    DAEMON_PROBLEM_KINDS,
    JOB_FAILING,
    DaemonStatus,
    Problem,
    StatusDocument,
    find_stalled_daemon_problem,
    problems_needing_attention,
    status_and_headline,
)
from agent.settings import Settings

METRICS_SECONDS: Final = 5.0
HISTORY_SECONDS: Final = 5.0
DEMAND_SECONDS: Final = 10.0
WEBHOOK_SECONDS: Final = 30.0
HEARTBEAT_SECONDS: Final = 60.0
HANDED_OVER_AFTER: Final = timedelta(minutes=5)
"""After this long on standby, a daemon leaves what it has posted to the leader. A restart takes less."""
TOKEN_SECONDS: Final = 60.0
LEASE_SECONDS: Final = 5.0
PRICES_SECONDS: Final = 120.0
"""How long after the start the cost record waits for prices. Without them, the recorded costs would be too low."""
REGION_PRICES_WITHIN: Final = timedelta(minutes=1)
"""How long after the start the cost record waits for this region's prices. Then it records estimates, as such."""
FIRST_PRICES_SECONDS: Final = 15.0
"""How long after the start the page waits for prices, instead of showing "All is well" beside a part of the cost."""
SETTLED_SECONDS: Final = 180.0
"""How long after the start an expiring token is not reported, to give the daemon time to replace it."""
NOWHERE: Final = "none"


class Reporter:
    """The daemon's status server and its periodic reporting jobs."""

    def __init__(
        self,
        settings: Settings,
        journal: CycleLogger,
        api: KubeApi,
        running: Callable[[], DaemonStatus],
        job_troubles: Callable[[], Iterable[Problem]] = tuple,
        catalogue: Callable[[], LiveInstanceTypes | None] = lambda: None,
        *,
        clock: Callable[[], datetime] = utc_now,
    ) -> None:
        """Load the records from disk and create the metrics. Nothing runs until ``start`` is called.

        The webhook and the HTTP server are created only if the settings enable them.
        """
        self._settings, self._clock = settings, clock
        self._catalogue = catalogue
        self._job_troubles = job_troubles
        self._journal = journal
        self._began = time.monotonic()
        self._started_at = clock()
        self._running = running
        self._api, self._namespace = api, settings.namespace
        self._lease: LeaseSpec | None = None
        """The leader Lease, read only while this daemon is on standby or in a dry run. None until then."""
        self._lease_error = ""
        self._leaders_fleet: StatusDocument | None = None
        """What the leader has published, while this daemon is on standby."""
        self._earlier_fleet: StatusDocument | None = None
        """What was published last before this daemon started."""
        self._heartbeat_error = ""
        self._led_at = clock()
        """When this daemon was last seen to lead, or else when it started."""
        self._tokens = TokenApi(api)
        self._token_expires_at: datetime | None = None
        self._listed = bundled_price_table(settings.region)
        self._history = HistoryRecorder(history_path(settings), now=self._started_at)
        self._demand = DemandRecorder(demand_path(settings))
        self._replayed = ReplaySummaryReader(demand_path(settings))
        self._metrics = Metrics(settings.metrics_prefix, self.published)
        self._webhook = (
            Webhook(settings.webhook_url, history_path(settings).with_name(STATE_FILE))
            if settings.webhook_url is not None
            else None
        )
        self._cached_summary: tuple[Snapshot, str, StatusDocument] | None = None
        self._lock = threading.Lock()
        self._server = (
            StatusServer(settings.listen_address, self.pages()) if settings.listen_address != NOWHERE else None
        )

    def start(self, every: Callable[[float, str, Callable[[], object]], None]) -> None:
        """Start the HTTP server, and schedule the periodic jobs by calling ``every(seconds, name, job)``."""
        if self._server is not None:
            self._server.start()
        every(METRICS_SECONDS, "metrics", self.count)
        every(HISTORY_SECONDS, "history", self.record_costs)
        every(DEMAND_SECONDS, "demand", self.keep_demand)
        every(TOKEN_SECONDS, "expiry", self.look_at_token)
        every(LEASE_SECONDS, "leader", self.look_at_lease)
        if self._webhook is not None:
            every(WEBHOOK_SECONDS, "webhook", self.tell)
        if self._settings.heartbeat_url is not None:
            every(HEARTBEAT_SECONDS, "heartbeat", self.send_heartbeat)

    def recall_status(self) -> None:
        """Read the status that was published last. Its troubles stand until this daemon has decided about them."""
        with suppress(KubeError):
            status = decode(read_status(self._api, self._namespace))
            self._earlier_fleet = status.fleet if status is not None else None

    def published(self) -> tuple[Snapshot, Plan, StatusDocument] | None:
        """Return the last cycle's snapshot, plan and status document, or None before the first cycle.

        The status document is first completed with the daemon's current state and troubles, and with the last day's
        node changes and waits.
        """
        last = self._journal.last()
        if last is None:
            return None
        snapshot, plan = last
        unled = self.unled()
        with self._lock:
            if (
                self._cached_summary is None
                or self._cached_summary[0] is not snapshot
                or self._cached_summary[1] != unled
            ):
                self._cached_summary = snapshot, unled, summary(snapshot, plan, self._listed, unled)
            fleet = self._cached_summary[2]
        troubles = [no_leader(unled)] if unled else []
        troubles += self._job_troubles()
        troubles += self._own_troubles()
        troubles += cost_jump(snapshot, fleet, self._history.entries, self._history.hours, self._history.bought_for)
        if fault := self._history.fault():
            troubles.append(disk_unwritable(fault))
        if time.monotonic() - self._began > SETTLED_SECONDS:
            troubles += token_expires(self._token_expires_at, fleet.at)
        opens_at = self._history.counter.opens_at
        fleet = msgspec.structs.replace(
            fleet,
            daemon=self._daemon_state(),
            changes=self._history.changes(),
            waits=self._history.waits(),
            saved=self._history.saved(),
            pending_pods=tuple(
                msgspec.structs.replace(pod, waits_from=opens_at.get(pod.name)) for pod in fleet.pending_pods
            ),
            trouble=worst_first((*troubles, *fleet.trouble)) if troubles else fleet.trouble,
        )
        if (of_leader := self._leaders_fleet) is not None and not self._running().leading:
            fleet = with_troubles_of(of_leader, fleet)
        elif self._earlier_fleet is not None and not self._journal.lasting.has_decided:
            fleet = with_troubles_before_start(self._earlier_fleet, fleet)
        return snapshot, plan, fleet

    def _daemon_state(self) -> DaemonStatus:
        """Return the daemon's own state, completed with its last cycle and the token's expiry."""
        beat, running = self._journal.beat, self._running()
        return msgspec.structs.replace(
            running,
            # An expired Lease still names the last leader.
            leader="" if self.unled() else running.leader,
            cycle_age_seconds=round(time.monotonic() - beat.at, 1),
            waiting=beat.waiting,
            token_expires_at=self._token_expires_at,
        )

    def _own_troubles(self) -> Iterator[Problem]:
        """Yield a trouble for each job of this class that fails: reading the Lease, posting and the heartbeat."""
        if self._lease_error:
            yield lease_unreadable(socket.gethostname(), self._lease_error)
        if self._webhook is not None and self._webhook.failure:
            yield not_delivered("webhookUrl", self._webhook.failure)
        if self._heartbeat_error:
            yield not_delivered("heartbeatUrl", self._heartbeat_error)

    def unled(self) -> str:
        """Return a clause such as "no daemon has led since 12:00 UTC" if the cluster has no leader.

        Returns an empty string if some daemon is leading, or if the Lease has not been read yet.
        """
        running, lease = self._running(), self._lease
        if lease is None or (running.leading and not running.dry_run):
            return ""
        return missing_leader.no_leader_clause(lease, self._clock())

    def count(self) -> None:
        """Update the metrics' counters and histograms from the last snapshot. A periodic job."""
        if (last := self._journal.last()) is not None:
            self._metrics.update(last[0], self._journal, leads=self._running().leading)

    def record_costs(self) -> None:
        """Add an entry for the last cycle to the cost record, if one is due. This runs as a periodic job.

        It also retries entries that could not be written. After a start, it waits up to ``PRICES_SECONDS`` for prices
        to be read.
        """
        self._history.flush()
        last = self._journal.last()
        if last is None:
            return
        self._history.counter.update(last[0], pods_of_closed_pools(last[1]))
        if not self._history.wants(last[0], has_pod_news=self._journal.pods.has_news()):
            return
        unpriced = any(not last[0].instance_types.get(claim.node_class) for claim in last[0].claims)
        if unpriced and time.monotonic() - self._began < PRICES_SECONDS:
            return
        if last[0].fallback_price_region and abs(self._clock() - self._started_at) < REGION_PRICES_WITHIN:
            return
        if (published := self.published()) is not None:
            snapshot, _, fleet = published
            self._history.update(snapshot, fleet, self._journal)

    def keep_demand(self) -> None:
        """Update the record of the cluster's pods, which can later be replayed with other NodePools. A periodic job."""
        if (last := self._journal.last()) is not None:
            self._demand.update(last[0])

    def tell(self) -> None:
        """Post to the webhook what needs attention and what is over. A periodic job.

        Only the leader speaks for the cluster. Any other daemon speaks for itself, and says that none leads.
        """
        if self._webhook is None:
            return
        now, published, lease = self._clock(), self.published(), self._lease
        fleet = published[2] if published is not None else StatusDocument(now, daemon=self._daemon_state())
        daemon = fleet.daemon or self._daemon_state()
        troubles = [t for t in problems_needing_attention(fleet) if t.name != "webhookUrl"]
        if daemon.dry_run and (lease is None or lease.renew_time is None):
            troubles = [t for t in troubles if t.code != "NoLeader"]  # observing comes before any daemon leads
        if daemon.leading:
            self._led_at = now
        else:
            # All daemons find the same sources unreadable.
            troubles = [t for t in troubles if t.kind in DAEMON_PROBLEM_KINDS and t.code != "Unreadable"]
            if lease is not None and lease.is_renewed(now) and now - self._led_at >= HANDED_OVER_AFTER:
                self._webhook.forget_cluster()
        decides = find_stalled_daemon_problem(daemon) is None
        if not decides:  # the others may have ended, so they become neither due nor over
            troubles = [t for t in troubles if t.topic == DAEMON_DOWN]
        sees_all = decides and daemon.leading and published is not None and published[0].instances is not None
        self._webhook.update(
            self._settings.cluster_name,
            troubles,
            now,
            is_looked_for=lambda t: sees_all or t.topic == DAEMON_DOWN or (decides and t.kind in DAEMON_PROBLEM_KINDS),
        )

    def send_heartbeat(self) -> bool:
        """Request the heartbeat URL if this daemon leads, does its work and can post its troubles. A periodic job.

        Returns whether a heartbeat was delivered. If not, as just after a start, the job is repeated sooner.
        """
        daemon, url = self._daemon_state(), self._settings.heartbeat_url
        is_mute = self._webhook is not None and bool(self._webhook.failure)
        is_working = (
            daemon.leading and not daemon.dry_run and find_stalled_daemon_problem(daemon) is None and not is_mute
        )
        is_working = is_working and not any(trouble.code == JOB_FAILING for trouble in self._job_troubles())
        self._heartbeat_error = ping(url) if url is not None and is_working else ""
        return is_working and not self._heartbeat_error

    def look_at_token(self) -> None:
        """Read and store the expiry time of the newest bootstrap token. A periodic job.

        API errors are ignored here, because they are reported elsewhere.
        """
        with suppress(KubeError):
            ends = [t.expires_at for t in self._tokens.ours() if t.expires_at is not None and not t.faults]
            self._token_expires_at = max(ends, default=None)

    def look_at_lease(self) -> None:
        """Read the leader's Lease and status if this daemon is on standby or in a dry run. A periodic job."""
        running, lease, status, failure = self._running(), None, None, ""
        if running.dry_run or not running.leading:
            try:
                lease, vouches = read_lease_and_status_freshness(self._api, self._namespace, missing_leader.LEASE)
                if vouches and lease.is_renewed(self._clock()) and not running.dry_run:
                    status = decode(read_status(self._api, self._namespace))
            except KubeError as error:
                failure = str(error)
        self._lease, self._lease_error = lease, failure
        self._leaders_fleet = status.fleet if status is not None else None

    def pages(self) -> Pages:
        """Return the handler for each URL path of the status server."""
        return {
            "/": self._page,
            "/api/v1/status": lambda: self._answer_from_last_cycle(
                lambda _, fleet: HttpResponse(msgspec.json.encode(fleet), JSON)
            ),
            "/api/v1/snapshot": lambda: self._answer_from_last_cycle(
                lambda seen, _: HttpResponse(snapshot_file.encode(seen), JSON)
            ),
            "/api/v1/cluster": lambda: self._answer_from_last_cycle(
                lambda seen, _: HttpResponse(seen.cluster.uid.encode())
            ),
            "/api/v1/baseline": lambda: HttpResponse(msgspec.json.encode(self._history.baseline), JSON),
            "/api/v1/leader": lambda: HttpResponse(self.unled().encode()),
            "/catalogue": lambda: HttpResponse(msgspec.msgpack.encode(self._catalogue()), "application/vnd.msgpack"),
            "/metrics": lambda: HttpResponse(self._metrics.text(), "text/plain; version=0.0.4; charset=utf-8"),
            "/healthz": self._healthz,
            "/readyz": self._readyz,
        }

    def _page(self) -> HttpResponse:
        """Answer with the status page, or with a page that waits for the first decision and the first prices."""
        published = self.published()
        is_starting = time.monotonic() - self._began < FIRST_PRICES_SECONDS
        if published is None or (
            is_starting and published[2].money.unpriced_nodes and status_and_headline(published[2])[0]
        ):
            why = self._journal.beat.waiting if published is None else "it is reading the prices of the nodes"
            waiting = waiting_page(self._settings.cluster_name, why)
            return HttpResponse(waiting, HTML, HTTPStatus.SERVICE_UNAVAILABLE, SCRIPT)
        past = self._history.entries, self._history.hours, self._replayed.last(), self._history.baseline
        return HttpResponse(page(published[2], status_and_headline(published[2]), *past), HTML, script=SCRIPT)

    def _answer_from_last_cycle(self, draw: Callable[[Snapshot, StatusDocument], HttpResponse]) -> HttpResponse:
        """Call ``draw`` with the last snapshot and status document, and return its response.

        Before the daemon's first decision, returns a 503 instead.
        """
        published = self.published()
        if published is None:
            return HttpResponse(
                f"no decision yet: {self._journal.beat.waiting}\n".encode(), TEXT, HTTPStatus.SERVICE_UNAVAILABLE
            )
        snapshot, _, fleet = published
        return draw(snapshot, fleet)

    def _healthz(self) -> HttpResponse:
        """Answer /healthz: 503 with the reason while the daemon needs a restart, else 200."""
        stuck = self._running().stuck
        return (
            HttpResponse(f"{stuck}\n".encode(), TEXT, HTTPStatus.SERVICE_UNAVAILABLE)
            if stuck
            else HttpResponse(b"ok\n")
        )

    def _readyz(self) -> HttpResponse:
        """Answer /readyz: 503 with the reason while the daemon cannot make decisions, else 200."""
        waiting = self._journal.beat.waiting
        return (
            HttpResponse(f"{waiting}\n".encode(), TEXT, HTTPStatus.SERVICE_UNAVAILABLE)
            if waiting
            else HttpResponse(b"ok\n")
        )
