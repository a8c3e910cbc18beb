"""The status page in Chromium: it is never silently old, and a refresh does not disturb the reader."""

import signal
from collections.abc import Iterator
from datetime import timedelta
from http import HTTPStatus
from pathlib import Path

import pytest
import yaml
from msgspec.structs import replace

from agent.report.records.daily_costs import with_cost_added
from agent.report.records.history_record import DAY, HistoryLine
from agent.report.serving.status_client import DaemonUnreachable, query_daemon
from agent.report.serving.status_page import REFRESH_SCRIPT, render_status_page, render_waiting_page
from agent.report.serving.status_server import HTML, HttpResponse, StatusServer
from agent.report.status_document import (
    DaemonStatus,
    NodeChange,
    NodeStartup,
    OpenProvisioningRequest,
    PoolCost,
    Problem,
    StatusDocument,
)
from agent.report.status_problems import status_and_headline
from agent.sim.sandbox import Sandbox, create_objects
from tests.build import NOW
from tests.real.browser.chromium import Browser, chromium, eventually
from tests.report.fleets import drawn

WELL = "All is well."
OLD = "This page is out of date."
EXAMPLE = Path(__file__).parents[3] / "examples" / "general.yaml"


@pytest.fixture(scope="module")
def _chromium(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    with chromium(tmp_path_factory.mktemp("chromium")) as started:
        yield started


@pytest.fixture
def browser(_chromium: Browser) -> Iterator[Browser]:
    first = _chromium.call("GET", "/window")
    yield _chromium
    _chromium.close_others(first)


class Site:
    """The daemon's server with a page that the test chooses."""

    def __init__(self) -> None:
        self.answer = HttpResponse(
            render_waiting_page("team", "it is starting"), HTML, HTTPStatus.SERVICE_UNAVAILABLE, REFRESH_SCRIPT
        )
        self.server = StatusServer("127.0.0.1:0", {"/": lambda: self.answer})

    @property
    def url(self) -> str:
        return f"http://{self.server.address}/"

    def show(self, fleet: StatusDocument) -> None:
        shares = (PoolCost("workers", "spot", 4, 1, 0),)
        hours = with_cost_added({}, NOW - 9 * DAY, NOW, shares)
        self.answer = HttpResponse(
            render_status_page(fleet, status_and_headline(fleet), [HistoryLine(NOW - DAY / 2, shares)], hours, None),
            HTML,
            script=REFRESH_SCRIPT,
        )


@pytest.fixture
def site() -> Iterator[Site]:
    found = Site()
    assert found.server.start()
    yield found
    found.server.stop()


def calm(**fields) -> StatusDocument:
    return replace(drawn()[2], **({"pending_pods": (), "trouble": (), "daemon": DaemonStatus("1")} | fields))


def test_all_is_well_disappears_within_a_minute_of_a_daemon_stop_and_returns_after_it(
    browser: Browser, tmp_path: Path
) -> None:
    with Sandbox(tmp_path, fixed=()) as sandbox:
        create_objects(sandbox.api, list(yaml.safe_load_all(EXAMPLE.read_text())))
        sandbox.start_daemon()

        def answers() -> bool:
            try:
                return bool(query_daemon(sandbox.status_address, "/healthz"))
            except DaemonUnreachable:
                return False

        def headlines() -> set[str]:
            return {browser.switch_to(window).text("#headline") for window in windows}

        def is_back() -> bool:
            if sandbox.daemon_exit_message():
                sandbox.start_daemon()  # as systemd would
            return headlines() == {WELL}

        eventually("the daemon answers", answers)
        windows = [browser.open(f"http://{sandbox.status_address}/{fragment}") for fragment in ("", "#needs")]
        eventually("all is well", is_back)
        for end in (signal.SIGTERM, signal.SIGSTOP):
            daemon = sandbox.daemon.process
            daemon.send_signal(end)
            try:
                eventually(f"the page is old after {end.name}", lambda: all(OLD in one for one in headlines()), 60)
            finally:
                daemon.send_signal(signal.SIGCONT)
            eventually(f"the page is back after {end.name}", is_back)


def test_a_page_that_was_opened_during_the_start_becomes_the_status_page(browser: Browser, site: Site) -> None:
    waiting = site.answer
    browser.open(site.url)
    assert "no status yet: it is starting" in browser.text("#headline")

    site.show(calm())
    eventually("all is well", lambda: browser.text("#headline") == WELL)

    site.answer = waiting
    eventually("it says why it is old", lambda: f"{OLD} The daemon has no status" in browser.text("#headline"))
    assert "4 nodes" in browser.text("#nodes")


def test_all_is_well_disappears_if_the_server_responds_but_cycles_have_stopped(browser: Browser, site: Site) -> None:
    site.show(calm(daemon=DaemonStatus("1", cycle_age_seconds=50)))
    browser.open(site.url)
    browser.run("scrollTo(0, 10000)")
    eventually("the page is old", lambda: OLD in browser.text("#headline"))
    assert 0 <= browser.run("return document.getElementById('headline').getBoundingClientRect().top") < 100


def test_refresh_preserves_scroll_position_focus_selection_and_the_open_table(browser: Browser, site: Site) -> None:
    fleet = calm()
    draining = next(node for node in fleet.nodes if node.reason)
    before = replace(draining, reason="for 9s; see: `joinery explain node/x`")
    others = tuple(replace(fleet.nodes[0], name=f"other-{n}", phase="NotReady") for n in range(3))
    site.show(replace(fleet, nodes=(before, *(replace(one, phase="Ready") for one in others))))
    browser.open(site.url)
    browser.resize(1280, 500)
    browser.run("""
        const summary = document.querySelector("#days summary");
        summary.click();
        summary.focus();
        getSelection().selectAllChildren(document.querySelector("#nodes code"));
        document.getElementById("weeks").scrollIntoView();
    """)
    state = """return [
        Math.round(document.getElementById("weeks").getBoundingClientRect().top / 5),
        document.activeElement.innerText, getSelection().toString(), document.getElementById("days").open,
    ]"""
    assert browser.run(state) == [0, "As a table", "joinery explain node/x", True]

    # A section appears above the reader, the selected row changes its place, and the text beside the selection changes.
    after = replace(draining, reason="for 19s; see: `joinery explain node/x`", phase="Ready", name=draining.name)
    trouble = Problem("Node", "other-0", "NodeNotReady", "node other-0 is not ready", "node other-0 is not ready")
    site.show(replace(fleet, at=NOW + timedelta(seconds=10), nodes=(after, *others), trouble=(trouble,)))
    eventually("the refresh", lambda: "other-0 is not ready" in browser.text("#needs"))

    assert browser.run(state) == [0, "As a table", "joinery explain node/x", True]
    patched = browser.text("#nodes")
    browser.open(site.url)
    browser.resize(1280, 500)
    assert patched == browser.text("#nodes")


def test_many_refreshes_move_neither_the_readers_row_nor_the_selection(browser: Browser, site: Site) -> None:
    fleet = calm()
    nodes = tuple(replace(fleet.nodes[0], name=f"node-{n:02}") for n in range(40))
    site.show(replace(fleet, nodes=nodes))
    browser.open(site.url)
    browser.resize(1280, 500)
    row = "(n) => document.querySelector(`#nodes tr[data-key=node-${n}]`)"
    browser.run(f"""
        const row = {row};
        row(20).scrollIntoView();
        getSelection().setBaseAndExtent(row(22).cells[0], 0, row(24).cells[0], 1);
    """)
    state = f"""return [
        Math.round(({row})(20).getBoundingClientRect().top / 5), getSelection().toString().match(/node-../g),
    ]"""
    for turn in range(1, 7):
        # A section comes and goes above the reader, and so do two rows each time.
        site.show(replace(fleet, nodes=nodes[2 * turn :], paused=bool(turn % 2)))
        browser.run("const now = Date.now; Date.now = () => now() + 10_000")
        eventually("the refresh", lambda left=40 - 2 * turn: browser.text("#nodes h2") == f"{left} nodes")
        assert (turn, browser.run(state)) == (turn, [0, ["node-22", "node-23", "node-24"]])


def with_long_names() -> StatusDocument:
    fleet, label = drawn()[2], "x" * 63
    name, startup = f"{label}.{label}.internal", NodeStartup({"request": 2, "boot": 30}, 32)
    odd = {"name": name, "node_pool": label, "instance_type": "m7i-flex.12xlarge", "phase": "Terminating"}
    return replace(
        fleet,
        cluster=label,
        nodes=(*fleet.nodes, replace(fleet.nodes[0], **odd, reason=f"pod {name} stays", startup=startup)),
        pools=(replace(fleet.pools[0], name=label, trouble=f"{name} is missing", not_ready=1),),
        pending_pods=(
            *fleet.pending_pods,
            replace(fleet.pending_pods[0], name=name, state="Placed", code="", message=name),
        ),
        provisioning_requests=(OpenProvisioningRequest(name, "Refused", 1, name),),
        changes=(NodeChange(NOW, "removed", label, label, "m7i-flex.12xlarge", "spot", 1, name),),
    )


def test_long_names_push_nothing_out_of_view(browser: Browser, site: Site) -> None:
    site.show(with_long_names())
    browser.open(site.url)
    too_wide = """return [document.documentElement, ...document.querySelectorAll("section")]
        .filter((one) => one.scrollWidth > one.clientWidth).map((one) => one.id || one.tagName)"""
    for width in (390, 720, 740, 768, 1000, 1220, 1280):
        browser.resize(width)
        assert (width, browser.run(too_wide)) == (width, [])
        assert "Terminating" in browser.text("#nodes")


def test_no_other_script_runs_in_the_page(browser: Browser, site: Site) -> None:
    site.show(calm())
    site.answer = replace(site.answer, body=site.answer.body + b"<script>document.title = 'ran'</script>")
    browser.open(site.url)
    assert "Joinery" in browser.run("return document.title")
