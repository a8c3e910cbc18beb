"""A message when somebody should look."""

import json
from collections.abc import Iterator
from datetime import timedelta
from http.server import BaseHTTPRequestHandler

import pytest

from agent.report.fleet import Fleet, Trouble
from agent.report.webhook import Webhook
from tests.build import NOW
from tests.loopback import Loopback

LIMIT = Trouble("NodePool", "workers", "MaxPricePerHour", "3 pods wait: <!channel> the nodes would cost $4 & more")
SHORT = Trouble("Offering", "spot t3.large", "InsufficientCapacity", "EC2 has no capacity")


class Hook(BaseHTTPRequestHandler):
    got: list[str] = []
    status = 200

    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        Hook.got.append(body["text"])
        self.send_response(Hook.status)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, format: str, *args: object) -> None:  # noqa: A002
        pass


@pytest.fixture
def hook() -> Iterator[Webhook]:
    Hook.got, Hook.status = [], 200
    there = Loopback(Hook)
    yield Webhook(f"{there.url}/services/T0/B0/secret")
    there.close()


def fleet(minutes: float, *troubles: Trouble) -> Fleet:
    return Fleet(at=NOW + timedelta(minutes=minutes), cluster="team", trouble=troubles)


def test_a_trouble_is_told_once_and_again_only_after_it_had_ended(hook: Webhook) -> None:
    for minutes in (0, 1, 10, 30):
        hook.post_new(fleet(minutes, LIMIT))
    hook.post_new(fleet(31))
    hook.post_new(fleet(35, LIMIT))
    assert len(Hook.got) == 2, "after twenty minutes without a look it may have ended"
    hook.post_new(fleet(60))
    hook.post_new(fleet(61, LIMIT))
    assert len(Hook.got) == 3


def test_text_of_the_cluster_calls_nobody(hook: Webhook) -> None:
    hook.post_new(fleet(0, LIMIT))
    assert Hook.got == [
        "Joinery, cluster team:\n• 3 pods wait: &lt;!channel&gt; the nodes would cost $4 &amp; more",
    ]


def test_what_ends_by_itself_is_not_told(hook: Webhook) -> None:
    hook.post_new(fleet(0, SHORT))
    assert Hook.got == []


def test_what_could_not_be_delivered_is_told_later_and_the_url_stays_secret(
    hook: Webhook, capsys: pytest.CaptureFixture[str]
) -> None:
    Hook.status = 500
    hook.post_new(fleet(0, LIMIT))
    hook.post_new(fleet(1, LIMIT))
    Hook.status = 200
    hook.post_new(fleet(2, LIMIT))
    hook.post_new(fleet(3, LIMIT))
    assert len(Hook.got) == 3
    said = capsys.readouterr().out
    assert said.count("webhook.failed") == 1
    assert "it answered 500" in said
    assert "secret" not in said


@pytest.mark.parametrize("url", ["http://127.0.0.1:1/secret", "no url, secret", "http://[/secret"])
def test_a_dead_or_broken_address_is_a_sentence(url: str, capsys: pytest.CaptureFixture[str]) -> None:
    Webhook(url).post_new(fleet(0, LIMIT))
    said = capsys.readouterr().out
    assert "webhook.failed" in said
    assert "secret" not in said
