"""Helpers that test_status_page.py shares with other tests."""

from html.parser import HTMLParser

from agent.report.records.daily_costs import TotalsByHour
from agent.report.records.replay_comparison import ReplaySummary
from agent.report.serving.status_page import render_status_page
from agent.report.status_document import StatusDocument
from agent.report.status_problems import status_and_headline

VOID = {"meta", "br", "link", "img", "polyline", "polygon", "rect", "path"}


class Document(HTMLParser):
    """Tags that are open, and the text."""

    def __init__(self, html: bytes) -> None:
        super().__init__()
        self.open: list[str] = []
        self.tags: set[str] = set()
        self.scripts = 0
        self.words = ""
        self.feed(html.decode())

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags.add(tag)
        self.scripts += tag == "script"
        assert not any(name.startswith("on") for name, _ in attrs)
        if tag not in VOID:
            self.open.append(tag)

    def handle_startendtag(self, tag: str, _attrs: list[tuple[str, str | None]]) -> None:
        self.tags.add(tag)

    def handle_endtag(self, tag: str) -> None:
        assert self.open.pop() == tag

    def handle_data(self, data: str) -> None:
        if not self.open or self.open[-1] not in {"style", "script"}:
            self.words += f"{data} "


def draw(fleet: StatusDocument, hours: TotalsByHour | None = None, replay: ReplaySummary | None = None) -> Document:
    found = Document(render_status_page(fleet, status_and_headline(fleet), (), hours or {}, replay))
    found.words = " ".join(found.words.split())
    return found
