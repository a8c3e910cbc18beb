"""The commands of the main screens, the README and the installation guide do the same in zsh, bash and fish."""

import re
import shlex
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest
import yaml

from agent import __version__
from agent.model import names
from agent.model.messages.command_markup import COMMAND_START_PATTERN
from agent.sim.daemon_process import JOINERY_COMMAND
from agent.sim.sandbox import Sandbox, create_objects, default_fixed_instances
from tests.docs.pages import ROOT, Page
from tests.real.cluster.processes import wait_until
from tests.real.system_tools.terminal import SHELLS, at_terminal, paste
from tests.sim.rig import BRISK

pytestmark = pytest.mark.timeout(900)
CONTEXT, PROFILE = "it's live", "AWS_PROFILE=ops"
SCREENS = (
    *("cost", "cost -v", "check", "status", "workloads", "explain deployment/wiki"),
    *("replace --dry-run worker-ai", "replace --dry-run worker-storage", "pause"),
)
STORES = {"wiki": "/var/lib/wiki", "cache": "/data"}
COMMAND = re.compile(rf" +((?:{PROFILE} )?(?:{COMMAND_START_PATTERN}).*)")


def store(name: str, path: str) -> dict[str, object]:
    """Return a Deployment that seems to keep data in an emptyDir, on one of the workers."""
    container = {"name": name, "image": f"example/{name}", "volumeMounts": [{"name": "data", "mountPath": path}]}
    pod = {"containers": [container], "volumes": [{"name": "data", "emptyDir": {}}], "nodeName": "worker-ai"}
    template = {"metadata": {"labels": {"app": name}}, "spec": pod}
    spec = {"replicas": 1, "selector": {"matchLabels": {"app": name}}, "template": template}
    return {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name}, "spec": spec}


@pytest.fixture(scope="module")
def screens(tmp_path_factory: pytest.TempPathFactory) -> dict[str, list[str]]:
    """The lines of each screen at a narrow terminal, for a user who has chosen a context and a profile."""
    folder = tmp_path_factory.mktemp("sandbox")
    fixed = tuple(
        one for one in default_fixed_instances(oversized=True) if one.name.startswith(("control-plane", "worker-"))
    )
    with Sandbox(folder, fixed=fixed, bare=True, timings=BRISK) as sandbox:
        wait_until("the nodes", lambda: sandbox.ready_fixed_count() == len(fixed), timeout=240)
        create_objects(sandbox.api, [store(*one) for one in STORES.items()])
        create_objects(sandbox.api, list(yaml.safe_load_all(sandbox.joinery("import", "node"))))
        kubeconfig = yaml.safe_load(sandbox.kubeconfig.read_text())
        kubeconfig["contexts"][0]["name"] = CONTEXT
        (folder / "config").write_text(yaml.safe_dump(kubeconfig))
        (folder / "aws").write_text("[profile ops]\n")
        environment = sandbox.environment | {"KUBECONFIG": str(folder / "config"), "HOME": str(folder)}
        environment |= {"AWS_PROFILE": "ops", "AWS_CONFIG_FILE": str(folder / "aws"), "TERM": "xterm"}
        found = {}
        for screen in SCREENS:
            text = at_terminal([*JOINERY_COMMAND, *screen.split(), "--context", CONTEXT], environment, folder)
            shown = (line.rpartition("\r")[2] for line in text.split("\r\n"))
            found[screen] = [re.sub(r"\x1b\[[\d;]*[a-zA-Z]", "", line) for line in shown]
            print(f"$ joinery {screen}", *found[screen], sep="\n")
        return found


def commands_on(lines: Iterable[str]) -> list[str]:
    return [found[1] for found in map(COMMAND.fullmatch, lines) if found]


def calls_in(line: str) -> Iterator[tuple[str, ...]]:
    """Yield the calls that a line means, each with its profile."""
    for part in re.split(r" (?:\||&&) ", line):
        words = tuple(word for word in shlex.split(part, comments=True) if not word.startswith(">"))
        if words and words[0] != "cd":
            yield words


@pytest.mark.parametrize("shell", SHELLS)
def test_each_program_gets_the_arguments_that_are_meant(
    screens: dict[str, list[str]], shell: str, tmp_path: Path
) -> None:
    pages = (Page(ROOT / name) for name in ("README.md", "docs/start/install.md"))
    lines = commands_on(line for screen in screens.values() for line in screen)
    lines += (line for page in pages for block in page.blocks("sh") for line in block.splitlines())
    meant = Counter(call for line in lines for call in calls_in(line))
    (tmp_path / f"joinery-{__version__}").symlink_to(".")

    assert paste(shell, lines, {call[call[0] == PROFILE] for call in meant}, tmp_path) == meant


def test_each_command_is_on_its_own_line_with_the_context_and_aws_profile(screens: dict[str, list[str]]) -> None:
    lines = [line for screen in screens.values() for line in screen]
    calls = [call for line in commands_on(lines) for call in calls_in(line)]

    assert [line for line in lines if "`" in line] == []
    assert {call[:2] for call in calls} >= {("kubectl", "--context"), (PROFILE, "aws"), (PROFILE, "joinery")}
    assert [call for call in calls if call[0] in {"aws", "joinery"}] == []
    assert [call for call in calls if {"kubectl", "joinery"} & {*call[:2]} and CONTEXT not in call] == []


@pytest.mark.parametrize("screen", ["workloads", "replace --dry-run worker-ai"])
def test_each_disposable_command_marks_one_workload_and_follows_its_mount_path(
    screens: dict[str, list[str]], screen: str
) -> None:
    words = " ".join(" ".join(screens[screen]).split())
    for name, path in STORES.items():
        mark = shlex.join(("kubectl", "--context", CONTEXT, "annotate", "deployment", "-n", "default", name))
        assert f"{mark} {names.DISPOSABLE}=true --field-manager=joinery" in commands_on(screens[screen])
        assert f"destroys {path} of Deployment default/{name}, at its next eviction: {mark}" in words
