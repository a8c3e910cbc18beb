"""Parses shell scripts into steps and here-documents with their positions, so that each can be replaced alone.

Uses tree-sitter's Bash grammar, because the end of a command depends on quotes and continued lines.
"""

import re
import shlex
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import accumulate
from typing import Final, NamedTuple

import tree_sitter_bash
from tree_sitter import Language, Node, Parser

from agent.manifests.userdata_checks.shell_scripts import here_documents

_PARSER: Final = Parser(Language(tree_sitter_bash.language()))
_STEPS: Final = frozenset(
    {"command", "pipeline", "declaration_command", "variable_assignment", "test_command", "redirected_statement"}
)
_WRAPPERS: Final = frozenset({"sudo", "env", "nohup", "time", "exec", "timeout", "nice", "stdbuf"})
_VARIABLE: Final = re.compile(r"\$(?:\{(\w+)\}|(\w+))")
_SUBSTITUTION: Final = re.compile(r"\$\([^()]*(?:\([^()]*\)[^()]*)*\)|`[^`]*`|\{\{.*?\}\}")
_MASK: Final = re.compile(r"\$__(\d+)__")


class TextEdit(NamedTuple):
    """A replacement for the characters from ``start`` to ``end``."""

    start: int
    end: int
    text: str


class SimpleCommand(NamedTuple):
    """A simple command, without its redirections."""

    words: tuple[str, ...]
    """The program and its arguments, unquoted, and without wrappers such as sudo."""
    starts: tuple[int, ...]
    """The position of each word."""
    end: int

    @property
    def program(self) -> str:
        """The name of the program, without its folder."""
        return self.words[0].rpartition("/")[2]


class Statement(NamedTuple):
    """A command, a pipeline or an assignment, with its redirections."""

    start: int
    end: int
    line: int
    text: str
    """The step's text, up to its here-document if it has one."""
    commands: tuple[SimpleCommand, ...]
    is_assignment: bool


class HereDocumentBody(NamedTuple):
    """The body of a here-document."""

    start: int
    end: int
    line: int
    """The number of its first line."""
    head: str
    """The line that introduces it."""


class ParsedScript:
    """A parsed shell script."""

    def __init__(self, text: str) -> None:
        """Parse the text, and find its steps, here-documents, functions and conditional lines.

        A syntax error raises nothing, but makes ``is_readable`` False.
        """
        self.text = text
        self.documents = list(_find_documents(text))
        # The parser fails on some here-documents and counts bytes, so it gets ASCII with their bodies blanked out.
        hidden = (TextEdit(d.start, d.end, re.sub(r"[^\n]", "x", text[d.start : d.end])) for d in self.documents)
        self._root = _PARSER.parse(apply_edits(text, hidden).encode("ascii", "replace") + b"\n").root_node
        self.steps = list(self._find_steps(self._root, None))
        self.is_readable = not self._root.has_error
        self.conditional_lines = {
            line + 1
            for node in _nodes_of_types(self._root, {"if_statement", "case_statement", "list"})
            if node.type != "list" or re.match(r"\[|test\b|grep\b", self._text(node))
            for line in range(node.start_point[0], node.end_point[0] + 1)
        }
        self.functions = {
            self._text(node.named_children[0]) for node in _nodes_of_types(self._root, {"function_definition"})
        }

    def assignments(self) -> Iterator[tuple[str, str, bool]]:
        """Yield the name and value of each assignment, and whether it is under a condition."""
        for node in _nodes_of_types(self._root, {"variable_assignment"}):
            name, _, value = self._text(node).partition("=")
            before = f"${{{name[:-1]}}}" if name.endswith("+") else ""
            yield name.rstrip("+"), before + _unquoted(value), node.start_point[0] + 1 in self.conditional_lines

    def _text(self, node: Node) -> str:
        return self.text[node.start_byte : node.end_byte]

    def _find_steps(self, node: Node, end: int | None) -> Iterator[Statement]:
        """Yield the steps below a syntax node.

        If ``end`` is given, the last step is extended to that position, so that it includes trailing redirections.
        """
        body = node.child_by_field_name("body") if node.type == "redirected_statement" else None
        if body is not None and body.type not in _STEPS:
            yield from self._find_steps(body, node.end_byte if body.type == "list" else None)
        elif node.type in _STEPS:
            start, end = node.start_byte, end or node.end_byte
            head = next((d.start for d in self.documents if start < d.start < end), end)
            commands = tuple(filter(None, map(self._parse_command, _nodes_of_types(node, {"command"}))))
            is_assignment = node.type in {"variable_assignment", "declaration_command"}
            yield Statement(start, end, node.start_point[0] + 1, self.text[start:head].strip(), commands, is_assignment)
        else:
            for child in node.named_children:
                yield from self._find_steps(child, end if child == node.named_children[-1] else None)

    def _parse_command(self, node: Node) -> SimpleCommand | None:
        """Convert a syntax node into a ``SimpleCommand``, without wrappers such as sudo.

        Returns None if no word is left.
        """
        parts = [p for p in node.named_children if not p.type.endswith(("assignment", "comment", "redirect"))]
        words = [_unquoted(self._text(part)) for part in parts]
        while words and words[0] in _WRAPPERS:
            del words[0], parts[0]
            while words and re.match(r"-|\w+=|[0-9]+[smh]?$", words[0]):
                del words[0], parts[0]
        return (
            SimpleCommand(tuple(words), tuple(part.start_byte for part in parts), parts[-1].end_byte) if words else None
        )


def apply_edits(text: str, edits: Iterable[TextEdit]) -> str:
    """Return the text with these edits applied. An edit that starts inside another one is dropped."""
    pieces, done = list[str](), 0
    for edit in sorted(edits, key=lambda edit: (edit.start, -edit.end)):
        if edit.start >= done:
            pieces += [text[done : edit.start], edit.text]
            done = edit.end
    return "".join(pieces) + text[done:]


def known_variables(scripts: Iterable[ParsedScript]) -> dict[str, str]:
    """Return the final value of each shell variable in the scripts, where it can be known without running them.

    A variable is left out if its last assignment is conditional or runs a command. To stop runaway expansion, values
    longer than the whole script are left out too.
    """
    values = dict[str, str]()
    for script in scripts:
        for name, value, is_conditional in script.assignments():
            values[name] = expanded(value, values)
            if is_conditional or len(values[name]) > len(script.text) or "$(" in value or "`" in value:
                del values[name]
    return values


def expanded(text: str, values: Mapping[str, str]) -> str:
    """Return the text with each known variable replaced by its value."""
    return _VARIABLE.sub(lambda found: values.get(found[1] or found[2], found[0]), text)


def mask_substitutions(text: str) -> tuple[str, Callable[[str], str]]:
    """Replace each ``$(command)`` and ``{{ template }}`` by a one-word placeholder.

    Returns the masked text and a function that restores the originals in any part of it.
    """
    originals = list[str]()

    def mask(found: re.Match[str]) -> str:
        originals.append(restore(found[0]))
        return f"$__{len(originals) - 1}__"

    def restore(part: str) -> str:
        return _MASK.sub(lambda found: originals[int(found[1])] if int(found[1]) < len(originals) else found[0], part)

    count = 1
    while count:
        text, count = _SUBSTITUTION.subn(mask, text)
    return text, restore


def _find_documents(text: str) -> Iterator[HereDocumentBody]:
    """Yield the position of each terminated here-document in a script."""
    lines = text.splitlines(keepends=True)
    offsets, free = [0, *accumulate(map(len, lines))], 0
    for number, word, body in here_documents(text):
        if body is not None:
            first = max(number, free)  # one line may introduce several
            last = next(n for n in range(first, len(lines)) if lines[n].strip() == word)
            yield HereDocumentBody(offsets[first], offsets[last], first + 1, lines[number - 1])
            free = last + 1


def _nodes_of_types(node: Node, types: set[str]) -> Iterator[Node]:
    """Yield the nodes of these types among the node and its descendants."""
    if node.type in types:
        yield node
    for child in node.named_children:
        yield from _nodes_of_types(child, types)


def _unquoted(word: str) -> str:
    """Return a shell word without its quotes and line continuations, or unchanged if it cannot be parsed."""
    try:
        parts = shlex.split(word.replace("\\\n", ""))
    except ValueError:
        return word
    return parts[0] if len(parts) == 1 else word.strip("'\"")
