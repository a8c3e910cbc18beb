"""Flux does not remove an annotation or a label that Joinery tells users to set.

At each reconcile, Flux takes over the fields of every field manager whose name begins with "kubectl", and then removes
those that Git lacks. See `fieldManagers` in `apply`, and the comparison by prefix:
https://github.com/fluxcd/kustomize-controller/blob/00ed48765af529f23f3e0471efa55a254b9e28d8/internal/controller/kustomization_controller.go
https://github.com/fluxcd/pkg/blob/126e85924cfd75f016e338d8c97c2efb1b09dd00/ssa/patch.go
"""

import ast
import re
from pathlib import Path

import pytest

from agent.model import commands
from agent.model.user_messages import UserMessage

REPOSITORY = Path(__file__).parents[2]
MANAGERS_THAT_FLUX_UNDOES = ("kubectl", "before-first-apply", "kustomize-controller")
COMMAND_THAT_SETS_A_KEY = re.compile(r"kubectl (?:[^`\n]* )?(?:annotate|label) [^`\n]*=[^`\n]*")


def survives_flux(command: str) -> bool:
    option = re.search(r"--field-manager=(\S+)", command)
    # Without the option, the manager is "kubectl-annotate" or "kubectl-label".
    manager = option[1] if option else "kubectl"
    return not manager.startswith(MANAGERS_THAT_FLUX_UNDOES)


def hand_built_commands(source: str) -> list[int]:
    """Return the numbers of the lines that build `kubectl annotate` or `kubectl label`, as text or as arguments."""
    line_numbers = []
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.JoinedStr() if re.search(r"kubectl (annotate|label) .*\{", ast.unparse(node)):
                line_numbers.append(node.lineno)
            case ast.Constant(str(text)) if COMMAND_THAT_SETS_A_KEY.search(text):
                line_numbers.append(node.lineno)
            case ast.Call(func=ast.Name("kubectl"), args=[ast.Constant("annotate" | "label"), *_]):
                line_numbers.append(node.lineno)
            case ast.Tuple([ast.Constant("annotate" | "label"), ast.Constant(), *_, ast.JoinedStr()]):
                line_numbers.append(node.lineno)
            case ast.Tuple([ast.Constant("kubectl"), ast.Constant("annotate" | "label"), *_]):
                line_numbers.append(node.lineno)
    return line_numbers


@pytest.mark.parametrize("command", [commands.annotate("pod", "web", "a=b"), commands.add_labels("node", "n1", "a=b")])
def test_a_built_command_survives_flux(command):
    assert survives_flux(command.line)


@pytest.mark.parametrize(
    "source",
    [
        'f"run: `kubectl annotate node {name} {key}=true`"',
        '"run: `kubectl -n shop label pod web a=b`"',
        'kubectl("annotate", "node", name, annotation)',
        '("label", "--overwrite", "node", *nodes, f"{key}={zone}")',
        'Command(("kubectl", "label", "node", name, label))',
    ],
)
def test_the_search_finds_a_hand_built_command(source):
    assert hand_built_commands(source)


def test_only_one_module_builds_such_commands():
    builders = set()
    for path in (REPOSITORY / "agent").rglob("*.py"):
        source = path.read_text()
        if re.search(r'"(annotate|label)"|kubectl.* (annotate|label) ', source) and hand_built_commands(source):
            builders.add(path)
    assert builders == {Path(commands.__file__)}


def test_every_documented_command_survives_flux():
    paths = [REPOSITORY / "README.md", REPOSITORY / "install.sh"]
    for directory in ("docs", "examples", "monitoring", "terraform"):
        for pattern in ("*.md", "*.yaml", "*.tf"):
            paths += (REPOSITORY / directory).rglob(pattern)
    documented = []
    for path in paths:
        documented += COMMAND_THAT_SETS_A_KEY.findall(path.read_text().replace("\\\n", " "))

    assert documented
    assert [command for command in documented if not survives_flux(command)] == []


def test_a_stored_message_without_the_option_still_shows_its_command():
    command = "kubectl annotate deployment -n shop cart joinery.sh/disposable=true"
    [step] = UserMessage.of(f"it has data; to allow the loss of this data: `{command}` (this destroys /data)").steps
    assert (step.command, step.destroys) == (command, "/data")
