"""Commands run as root in the daemon user's directory. The tests need root to change a directory's owner."""

import os
from datetime import UTC, datetime
from pathlib import Path

import msgspec
import pytest

from agent.kube.errors import KubeError
from agent.kube.kubeconfigs.connection import TokenFile
from agent.report.records.jsonl_file import JsonlFile, read_lines
from agent.report.serving.webhook import Webhook
from tests.chat import Chat


class Line(msgspec.Struct):
    text: str


@pytest.fixture
def state(tmp_path: Path) -> Path:
    (folder := tmp_path / "state").mkdir()
    os.chown(folder, 65534, 65534)
    return folder


@pytest.fixture
def link(state: Path, tmp_path: Path) -> Path:
    (tmp_path / "of-root").write_text("root's own")
    (state / "link").symlink_to(tmp_path / "of-root")
    return state / "link"


def test_nothing_is_written_through_a_link(link: Path) -> None:
    assert not JsonlFile(link, "lines", 1000).append(Line("new"))
    with Chat() as chat:
        Webhook(chat.url, link).update("team", [], datetime.now(UTC))

    assert link.read_text() == "root's own"


def test_nothing_is_read_through_a_link_or_from_a_pipe(link: Path, state: Path) -> None:
    os.mkfifo(state / "pipe")

    for path in (link, state / "pipe"):
        with pytest.raises(KubeError, match="in another user's directory"):
            TokenFile(path)()
        with pytest.raises(OSError, match="in another user's directory"):
            read_lines(path, Line)


def test_a_regular_file_is_written_and_read(state: Path) -> None:
    assert JsonlFile(state / "record", "lines", 1000).append(Line("new"))

    assert read_lines(state / "record", Line) == ([Line("new")], 0)


def test_link_in_the_users_own_directory_is_followed(link: Path, state: Path) -> None:
    os.chown(state, 0, 0)

    assert TokenFile(link)() == "Bearer root's own"
