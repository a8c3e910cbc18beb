"""CONTRIBUTING's recipes are followed in a copy of the source, and do what they say."""

import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]

KEEP = (
    (
        "model/names.py",
        "\nNODE_ANNOTATIONS: Final = ",
        '\nPINNED = "example.com/pinned"\nNODE_ANNOTATIONS = {PINNED} | ',
    ),
    (
        "core/disruption_blockers/blocking_rules.py",
        "\nRULES: Final = (\n",
        """
from agent.core.disruption_blockers.blocker import BlockerKind
from agent.model import names
def held_by_pin(cluster, candidate):
    if names.PINNED in candidate.node.meta.annotations:
        return DisruptionBlocker(f"Node {candidate.node.name}", "it is pinned", kind=BlockerKind.ANNOTATION)
RULES = (BlockingRule(held_by_pin, Urgency.CONSOLIDATION),
""",
    ),
)
KEPT = """
import json
from datetime import timedelta
from msgspec.structs import replace
from agent import wire
from agent.core.decide import decide
from agent.core.forecast.history_replay.replay_records import PodLifetime
from agent.core.forecast.history_replay.replay import replay
from tests.build import NOW, pod, pool, snapshot
from tests.core.disruption.rules_disruption_helpers import going, own, small, world

for annotations in ({}, {"example.com/pinned": ""}):
    decoded = wire.node(json.dumps({"metadata": {"name": "n", "annotations": annotations}}).encode()).meta.annotations
    for one in (own(1), own(1, small("web"), kind="t3.xlarge")):
        marked = one._replace(node=replace(one.node, meta=replace(one.node.meta, annotations=decoded)))
        print(*going(decide(world(marked))).values() or ["stays"])
    stay = PodLifetime(pod(), NOW, NOW, NOW + timedelta(hours=1))
    played = replay(snapshot(pools=(pool(annotations=annotations),)), [stay], NOW, NOW + timedelta(hours=5))
    print("stays" if played.price_changes[-1][1] else "Empty")
"""

WATCH = (
    (
        "model/inputs/snapshot.py",
        "    token_ids: tuple[str, ...] = ()\n",
        "    token_ids: tuple[str, ...] = ()\n    widgets: tuple[object, ...] = ()\n",
    ),
    (
        "snapshot/watched_kinds.py",
        "\nKINDS: Final = (\n",
        '\nKINDS = (WatchedKind("Widget", "example.com/v1", "widgets", wire.namespace, "widgets"),\n',
    ),
)
WATCHED = """
import tempfile
from pathlib import Path
from agent.cli.planning.input_and_result import PlanInput
from agent.cli.planning.snapshot_input import plan_from_files_or_cluster
from agent.daemon.watches import daemon_watches
from tests.kube.apiserver import ApiServer

print(*(kind.path for kind in daemon_watches("joinery-system") if kind.name == "widgets"))
server, folder = ApiServer(), Path(tempfile.mkdtemp(dir="."))
server.put("/apis/example.com/v1/widgets/live", {"metadata": {"name": "live"}})
(folder / "w.yaml").write_text("{apiVersion: example.com/v1, kind: Widget, metadata: {name: file}}")
for files, kubeconfig in (((), str(server.kubeconfig(folder))), ((str(folder / "w.yaml"),), None)):
    answer = plan_from_files_or_cluster(PlanInput(files, None, None, (), kubeconfig, None), disrupt=True)
    print(*(widget.meta.name for widget in answer.snapshot.widgets))
server.close()
"""


def after_edits(folder, edits, program):
    """Return the words that the program prints in a copy of the source with these edits."""
    shutil.copytree(ROOT / "agent", folder / "agent")
    for name in ("tests", "userdata_templates"):
        (folder / name).symlink_to(ROOT / name)
    for name, old, new in edits:
        assert f"agent/{name}" in (ROOT / "CONTRIBUTING.md").read_text()
        file = folder / "agent" / name
        assert file.read_text().count(old) == 1
        file.write_text(file.read_text().replace(old, new))
    done = subprocess.run([sys.executable, "-c", program], cwd=folder, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout.split()


def test_new_disruption_blocker_takes_two_files_and_applies_to_empty_and_used_nodes_and_replays(tmp_path):
    assert after_edits(tmp_path, KEEP, KEPT) == ["Empty", "Underutilized", "Empty", "stays", "stays", "stays"]


def test_kind_added_to_the_table_is_watched_and_read_from_the_cluster_and_from_files(tmp_path):
    assert after_edits(tmp_path, WATCH, WATCHED) == ["/apis/example.com/v1/widgets", "live", "file"]
