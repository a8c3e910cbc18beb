"""Container messages never leave the cluster. In these tests, a marker stands for a password in them."""

import re
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from agent import wire
from agent.model.inputs.memory_usage import OutOfMemoryPod
from agent.report.plans import snapshot_file
from tests.build import NOW, pod, snapshot
from tests.chat import Chat
from tests.virtual.models import failures
from tests.virtual.models.api_server import PODS, stamp
from tests.virtual.told_helpers import Watched, world_with

MARKER = "MADE-UP-PASSWORD"
WORDS = f"cannot connect to postgres://app:{MARKER}@db (as {MARKER}): no such file or directory"


def crashed(at: str, words: str = WORDS):
    end = {"terminated": {"reason": "Error", "exitCode": 1, "finishedAt": at, "message": words}}
    container = {"name": "main", "restartCount": 5, "state": {"waiting": {"reason": "CrashLoopBackOff"}}}
    return {"phase": "Running", "containerStatuses": [container | {"lastState": end}]}


def read(status):
    return wire.pod(msgspec.json.encode({"metadata": {"name": "a"}, "status": status}))


@pytest.mark.parametrize("reason", ["PostStartHookError", "RunContainerError", "CreateContainerError", "Unheard"])
def test_hook_or_runtime_message_is_reduced_to_a_well_known_cause(reason: str) -> None:
    assert read(failures.waits(reason, WORDS)).waiting == f"{reason}: no such file or directory"
    assert read(failures.waits(reason, MARKER)).waiting == f"{reason}: see the pod's status"


def test_a_failed_pull_is_quoted_without_the_secrets_of_its_urls() -> None:
    words = f'Get "https://me:{MARKER}@blobs.example/a?X-Amz-Signature={MARKER}": i/o timeout'

    assert (
        read(failures.waits("ErrImagePull", words)).waiting
        == 'ErrImagePull: Get "https://blobs.example/a": i/o timeout'
    )


def test_wrong_architecture_is_still_reported() -> None:
    status = crashed(stamp(NOW), f"exec /{MARKER}: exec format error")

    assert read(status).crash == "Error (container main, exit code 1): exec format error"


def test_container_messages_are_removed_when_an_old_snapshot_is_read() -> None:
    old = pod(crash=f"Error (container main, exit code 1): {WORDS}", waiting=f"PostStartHookError: {WORDS}")
    seen = snapshot(pods=(old,), evicted_pods=(old,))
    raw = snapshot_file.encode(
        replace(
            seen, in_process_state=replace(seen.in_process_state, out_of_memory_pods={"a": OutOfMemoryPod(NOW, old)})
        )
    )
    assert MARKER.encode() in raw

    again = snapshot_file.decode(raw)

    assert MARKER.encode() not in snapshot_file.encode(again)
    assert again.pods[0].crash == "Error (container main, exit code 1)"


@pytest.mark.parametrize("has_started", [True, False])
def test_no_http_route_record_or_chat_post_contains_container_messages(tmp_path: Path, has_started: bool) -> None:
    with Chat() as chat, world_with(chat, tmp_path) as world:
        kubelets, story = failures.Kubelets(world), Watched(world)
        story.wait(3)
        status = crashed(stamp(world.cluster.now())) if has_started else failures.waits("PostStartHookError", WORDS)
        kubelets.fails = lambda _: status | {"message": WORDS}
        container = {"name": "main", "command": [MARKER], "args": [MARKER], "env": [{"name": "A", "value": MARKER}]}
        container |= {"readinessProbe": {"exec": {"command": [MARKER]}}, "resources": {"requests": {"cpu": "1500m"}}}
        world.components.deploy("web", 2, annotations={"a": MARKER}, extra={"containers": [container]})
        story.wait(8)
        story.reporting.record_costs()
        story.reporting.record_demand()

        assert re.search(r"[Pp]od default/web\S* (fails with|is stuck in) “", "".join(chat.lines))
        routes = [page().body for path, page in story.reporting.pages().items() if path != "/catalogue"]
        records = [file.read_bytes() for file in tmp_path.iterdir() if file.is_file()]
        assert records
        assert MARKER in str(world.cluster.items(PODS))
        assert MARKER.encode() not in b"".join((*routes, *records, *map(str.encode, chat.lines)))
