"""Every command that Joinery can print is marked, quotes its names, and is accepted by the shell and by our parser.

The commands are read from the source, so that those of rare messages are tested too.
"""

import ast
import re
import shlex
import subprocess
from functools import cache
from pathlib import Path

import click
import pytest

import agent
from agent.cli import root
from agent.model import names
from agent.model.messages.quoting import shell_quote
from agent.model.user_messages import UserMessage

PROGRAM = r"(?:kubectl|joinery|systemctl|journalctl|aws|terraform) [a-z-]"
QUOTED, UNQUOTED = "name", "unquoted-value"
"""What stands for a value in a command."""
MARKED = re.compile(rf"`({PROGRAM}[^`]*)(`?)")
WHOLE_LINE = re.compile(rf"^ *({PROGRAM}.*)", re.MULTILINE)
"""A line of a script or of an example, which needs no mark."""
PROSE = re.compile(
    r"joinery (launches|drains|collects|replace (drains|says)|run was|run exited|prices needs)|kubectl label node$"
)
"""Sentences that only begin like a command."""


def text_of(part):
    if isinstance(part, ast.Constant):
        return part.value
    if isinstance(part.value, ast.Attribute) and ast.unparse(part.value.value) == "names":
        return getattr(names, part.value.attr) if part.value.attr in {"DISPOSABLE", "OBSERVED_DATA"} else QUOTED
    return QUOTED if ast.unparse(part.value).startswith("shell_quote(") else UNQUOTED


def strings_in(node):
    """Yield the line and the text of each string, except docstrings."""
    if isinstance(node, ast.JoinedStr):
        yield node.lineno, "".join(map(text_of, node.values))
    elif isinstance(node, ast.Constant) and isinstance(node.value, str):
        yield node.lineno, node.value
    elif not (isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)):
        for child in ast.iter_child_nodes(node):
            yield from strings_in(child)


@cache
def strings():
    found = []
    for path in Path(agent.__file__).parent.rglob("*.py"):
        source = path.read_text()
        if re.search(PROGRAM, source):
            found += [(f"{path}:{line}", text) for line, text in strings_in(ast.parse(source))]
    return found


def commands():
    found = {}
    for place, text in strings():
        for match in (*MARKED.finditer(text), *WHOLE_LINE.finditer(text)):
            if not PROSE.match(match[1]):
                found[match[1]] = place
    return found


def test_every_command_in_a_message_is_marked_with_backticks():
    unmarked = re.compile(rf"(?:: |\()(?!{PROSE.pattern}){PROGRAM}")
    assert [place for place, text in strings() if "\n" not in text and unmarked.search(text)] == []


def test_every_marked_command_is_closed_in_the_same_string_and_quotes_its_values():
    marks = [(place, match) for place, text in strings() for match in MARKED.finditer(text)]
    assert len(marks) > 200
    assert [place for place, match in marks if UNQUOTED in match[1] or not match[2]] == []


def test_no_sentence_continues_after_a_command():
    """A screen gives the command a line of its own, which would cut the clause in two."""
    cut = re.compile(rf"`{PROGRAM}[^`]*` [a-z]")
    places = (place for place, text in strings() if "\n" not in text and text[:1] != "#" and cut.search(text))
    not_on_screens = ("/rbac.py", "/settings.py", "/plan_options.py", "/control_plane_steps.py")
    not_on_screens += ("/rights_and_metrics_docs.py",)  # it writes Markdown pages
    assert [place for place in places if not place.partition(":")[0].endswith(not_on_screens)] == []


def test_no_destructive_command_is_written_as_a_plain_string():
    """Only a ``Command`` says its loss. Deleting the Node of a machine that is gone loses nothing."""
    verbs = r" delete (?!node name$)|terminate-|delete-|deregister-image|sweep --yes"
    marks = rf"annotate .*(?:{names.DISPOSABLE}|{names.OBSERVED_DATA})"
    places = (place for command, place in commands().items() if re.search(f"{verbs}|{marks}", command))
    run_by_us = ("/iam_scripts.py", "/control_plane_steps.py")
    assert [place for place in places if not place.partition(":")[0].endswith(run_by_us)] == []


def test_the_shell_accepts_every_command():
    refused = {}
    for command, place in commands().items():
        checked = subprocess.run(["bash", "-n", "-c", command], capture_output=True, text=True, check=False)
        if checked.returncode:
            refused[place] = checked.stderr
    assert refused == {}


def parse(words):
    """Raise if the subcommand or an option is unknown, or there are too many arguments. Nothing is run."""
    command = root
    while isinstance(command, click.Group) and words:
        _, command, words = command.resolve_command(click.Context(command), words)
    _, surplus, _ = command.make_parser(click.Context(command)).parse_args(words)
    if surplus:
        raise click.UsageError(f"too many arguments: {surplus}")


def test_our_parser_accepts_every_command_of_ours():
    refused = {}
    for command, place in commands().items():
        for ours in re.findall(r"(?:^|\| |&& )joinery ([^|&>#]*)", command):
            try:
                parse(shlex.split(ours))
            except click.UsageError as error:
                refused[place] = f"{command}: {error.format_message()}"
    assert refused == {}


@pytest.mark.parametrize("name", ["my workers", "a; b. And then (c), d", "it's $(false) `false`", "*"])
def test_name_with_shell_characters_is_quoted_as_one_argument(name):
    message = UserMessage.of(f"it stays; to import it: `joinery import asg {shell_quote(name)}` (with its size)")
    script = f'joinery() {{ printf "%s|" "$@"; }}; {message.steps[0].command}'
    assert subprocess.check_output(["bash", "-c", script], text=True) == f"import|asg|{name}|"


@pytest.mark.parametrize("command", ["apt-get update && apt-get install -y nfs-common", "dnf install -y nfs-utils"])
def test_a_line_for_user_data_is_not_wrapped(command):
    message = UserMessage.of("a client is missing", advice=f"add to a script in spec.userData: `{command}`")
    assert message.lines(40)[-1].strip() == command
