"""Parses shell scripts into statements and here-documents with their positions, so that each can be replaced alone.

An import edits single commands in a user's script, and must leave everything else as it is. Searching by line is not
enough for that, because the end of a command depends on quotes and continued lines. So this uses tree-sitter's Bash
grammar. For example, ``if true; then sudo kubeadm join | tee log; fi`` has two statements: ``true``, and the pipeline,
which has two simple commands.

``start`` and ``end`` are offsets into the script's text, as for a slice. Line numbers count from 1.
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
_STATEMENT_TYPES: Final = frozenset(
    {"command", "pipeline", "declaration_command", "variable_assignment", "test_command", "redirected_statement"}
)
"""The types of syntax nodes that become a ``Statement``. Other nodes, such as ``if``, only contain statements."""
_AND_OR_LIST: Final = "list"
"""The type of the syntax node for ``a && b`` or ``a || b``."""
_WRAPPERS: Final = frozenset({"sudo", "env", "nohup", "time", "exec", "timeout", "nice", "stdbuf"})
"""Programs that only run another command."""
_WRAPPER_ARGUMENT: Final = re.compile(r"-|\w+=|[0-9]+[smh]?$")
"""Matches a wrapper's own argument: ``-E`` of sudo, ``NAME=value`` of env, or ``30s`` of timeout."""
_STARTS_WITH_TEST: Final = re.compile(r"\[|test\b|grep\b")
"""Matches a list that is a condition, such as ``[ -f x ] && run``, and not just a sequence of commands."""
_VARIABLE: Final = re.compile(r"\$(?:\{(\w+)\}|(\w+))")
"""Finds ``${NAME}``, with the name in group 1, or ``$NAME``, with the name in group 2."""
_SUBSTITUTION: Final = re.compile(r"\$\([^()]*(?:\([^()]*\)[^()]*)*\)|`[^`]*`|\{\{.*?\}\}")
"""Finds ``$(command)`` with at most one more level of parentheses, a command in backticks, or ``{{ template }}``."""
_MASK: Final = re.compile(r"\$__(\d+)__")
"""Finds a placeholder of ``mask_substitutions``, such as ``$__0__``."""


class ScriptEdit(NamedTuple):
    """A replacement for the characters from ``start`` to ``end``."""

    start: int
    end: int
    text: str


class SimpleCommand(NamedTuple):
    """A simple command, without its redirections."""

    words: tuple[str, ...]
    """The program and its arguments, unquoted, and without wrappers such as sudo. It is never empty."""
    starts: tuple[int, ...]
    """The offset of each of the ``words``."""
    end: int

    @property
    def program(self) -> str:
        """The name of the program, without its directory."""
        return self.words[0].rpartition("/")[2]


class Statement(NamedTuple):
    """A command, a pipeline or an assignment, with its redirections. Its span includes any here-document."""

    start: int
    end: int
    line: int
    text: str
    """The statement's text, up to the body of its here-document if it has one."""
    commands: tuple[SimpleCommand, ...]
    """All commands in it, including those in ``$(...)``."""
    is_assignment: bool


class HereDocumentBody(NamedTuple):
    """The lines between ``<<EOF`` and ``EOF``."""

    start: int
    end: int
    line: int
    """The number of its first line."""
    introduction: str
    """The line that has the ``<<EOF``."""


class Assignment(NamedTuple):
    name: str
    value: str
    """Without quotes, and with its variables not yet expanded."""
    is_conditional: bool


class ParsedScript:
    """A parsed shell script. A syntax error raises nothing, but makes ``is_readable`` False."""

    def __init__(self, text: str) -> None:
        self.text = text
        self.here_documents = list(_find_here_documents(text))  # must come first: parsing and statements use them
        self._root = _parse(text, self.here_documents)
        self.statements = list(self._find_statements(self._root, None))
        self.is_readable = not self._root.has_error
        self.conditional_lines = self._find_conditional_lines()
        """The numbers of the lines that are part of an ``if``, a ``case``, or a test with ``&&`` or ``||``."""
        definitions = _nodes_of_types(self._root, {"function_definition"})
        self.functions = {self._text_of(definition.named_children[0]) for definition in definitions}
        """The names of the functions that the script defines."""

    def assignments(self) -> Iterator[Assignment]:
        """Yield the script's assignments in order. ``NAME+=x`` is yielded as ``NAME=${NAME}x``."""
        for node in _nodes_of_types(self._root, {"variable_assignment"}):
            target, _, value = self._text_of(node).partition("=")
            old_value = f"${{{target[:-1]}}}" if target.endswith("+") else ""
            is_conditional = _first_line(node) in self.conditional_lines
            yield Assignment(target.rstrip("+"), old_value + _unquote(value), is_conditional)

    def _text_of(self, node: Node) -> str:
        return self.text[node.start_byte : node.end_byte]  # ``_parse`` has made each character one byte

    def _find_conditional_lines(self) -> set[int]:
        lines: set[int] = set()
        for node in _nodes_of_types(self._root, {"if_statement", "case_statement", _AND_OR_LIST}):
            if node.type != _AND_OR_LIST or _STARTS_WITH_TEST.match(self._text_of(node)):
                lines.update(range(_first_line(node), _last_line(node) + 1))
        return lines

    def _find_statements(self, node: Node, extended_end: int | None) -> Iterator[Statement]:
        """Yield the statements at or below a syntax node.

        If ``extended_end`` is given, the last statement ends there, so that it includes trailing redirections.
        """
        body = node.child_by_field_name("body") if node.type == "redirected_statement" else None
        if body is not None and body.type not in _STATEMENT_TYPES:
            # In "a && b > file", the grammar attaches the redirection to the whole list, but it belongs to b alone.
            # The redirection of a loop or a block belongs to none of its statements.
            yield from self._find_statements(body, node.end_byte if body.type == _AND_OR_LIST else None)
        elif node.type in _STATEMENT_TYPES:
            yield self._parse_statement(node, extended_end or node.end_byte)
        else:
            for child in node.named_children:
                is_last = child == node.named_children[-1]
                yield from self._find_statements(child, extended_end if is_last else None)

    def _parse_statement(self, node: Node, end: int) -> Statement:
        start = node.start_byte
        text_end = next((body.start for body in self.here_documents if start < body.start < end), end)
        commands = [self._parse_command(command_node) for command_node in _nodes_of_types(node, {"command"})]
        return Statement(
            start=start,
            end=end,
            line=_first_line(node),
            text=self.text[start:text_end].strip(),
            commands=tuple(command for command in commands if command is not None),
            is_assignment=node.type in {"variable_assignment", "declaration_command"},
        )

    def _parse_command(self, node: Node) -> SimpleCommand | None:
        """Convert a syntax node into a ``SimpleCommand``. Returns None if it has nothing but wrappers."""
        word_nodes = [
            child for child in node.named_children if not child.type.endswith(("assignment", "comment", "redirect"))
        ]
        words = [_unquote(self._text_of(word_node)) for word_node in word_nodes]
        program_index = _skip_wrappers(words)
        if program_index == len(words):
            return None
        starts = tuple(word_node.start_byte for word_node in word_nodes[program_index:])
        return SimpleCommand(tuple(words[program_index:]), starts, word_nodes[-1].end_byte)


def apply_edits(text: str, edits: Iterable[ScriptEdit]) -> str:
    """Return the text with these edits applied. An edit that starts inside another one is dropped."""
    pieces: list[str] = []
    position = 0
    for edit in sorted(edits, key=lambda edit: (edit.start, -edit.end)):  # of two with the same start, the longer wins
        if edit.start >= position:
            pieces += [text[position : edit.start], edit.text]
            position = edit.end
    return "".join(pieces) + text[position:]


def known_variables(scripts: Iterable[ParsedScript]) -> dict[str, str]:
    """Return the final value of each shell variable in the scripts, where it can be known without running them.

    All scripts count as one, in this order. A variable that is assigned twice has its last value everywhere.
    """
    values: dict[str, str] = {}
    for script in scripts:
        for name, value, is_conditional in script.assignments():
            values[name] = expand_variables(value, values)
            runs_command = "$(" in value or "`" in value
            is_runaway = len(values[name]) > len(script.text)  # each A=$A$A would double it
            if is_conditional or runs_command or is_runaway:
                del values[name]  # any earlier value is no longer known to hold either
    return values


def expand_variables(text: str, values: Mapping[str, str]) -> str:
    """Return the text with each known variable replaced by its value. The others stay as they are."""

    def expand(variable: re.Match[str]) -> str:
        name = variable[1] or variable[2]
        return values.get(name, variable[0])

    return _VARIABLE.sub(expand, text)


def mask_substitutions(text: str) -> tuple[str, Callable[[str], str]]:
    """Replace each ``$(command)`` and ``{{ template }}`` by a one-word placeholder, so that the text can be split.

    Returns the masked text and a function that restores the originals in any part of it. For example,
    ``--name=$(hostname -f)`` becomes ``--name=$__0__``.
    """
    originals: list[str] = []

    def mask(substitution: re.Match[str]) -> str:
        originals.append(restore(substitution[0]))  # it may contain placeholders of an earlier round
        return f"$__{len(originals) - 1}__"

    def original_of(placeholder: re.Match[str]) -> str:
        index = int(placeholder[1])
        return originals[index] if index < len(originals) else placeholder[0]  # or else the script itself had this text

    def restore(masked_text: str) -> str:
        return _MASK.sub(original_of, masked_text)

    while True:  # deeply nested substitutions take several rounds, from the inside out
        text, count = _SUBSTITUTION.subn(mask, text)
        if not count:
            return text, restore


def _parse(text: str, bodies: Iterable[HereDocumentBody]) -> Node:
    """Return the root of the script's syntax tree, whose byte offsets are also offsets into ``text``."""
    # The parser fails on some here-documents, so their bodies are overwritten with as many harmless characters.
    fillers = (ScriptEdit(body.start, body.end, re.sub(r"[^\n]", "x", text[body.start : body.end])) for body in bodies)
    # The parser counts bytes, so each character outside ASCII becomes one question mark.
    ascii_text = apply_edits(text, fillers).encode("ascii", "replace")
    return _PARSER.parse(ascii_text + b"\n").root_node


def _find_here_documents(text: str) -> Iterator[HereDocumentBody]:
    """Yield the position of each terminated here-document in a script. ``here_documents`` gives only line numbers."""
    lines = text.splitlines(keepends=True)
    line_offsets = [0, *accumulate(map(len, lines))]
    first_unused_index = 0
    for line_number, _, end_line in here_documents(text):
        if end_line is None:
            continue  # it has no closing delimiter
        # Indexes count from 0, so the introduction's line number is the index of the line after it. If that line
        # introduces several here-documents, each begins after the previous one.
        first_index = max(line_number, first_unused_index)
        yield HereDocumentBody(
            start=line_offsets[first_index],
            end=line_offsets[end_line - 1],
            line=first_index + 1,
            introduction=lines[line_number - 1],
        )
        first_unused_index = end_line


def _skip_wrappers(words: list[str]) -> int:
    """Return the index of the first word after any wrappers and their arguments; ``len(words)`` if there is none."""
    index = 0
    while index < len(words) and words[index] in _WRAPPERS:
        index += 1
        while index < len(words) and _WRAPPER_ARGUMENT.match(words[index]):
            index += 1
    return index


def _first_line(node: Node) -> int:
    return node.start_point[0] + 1  # a point is a row and a column, both from 0


def _last_line(node: Node) -> int:
    return node.end_point[0] + 1


def _nodes_of_types(node: Node, types: set[str]) -> Iterator[Node]:
    """Yield the nodes of these types among the node and its descendants."""
    if node.type in types:
        yield node
    for child in node.named_children:
        yield from _nodes_of_types(child, types)


def _unquote(word: str) -> str:
    """Return a shell word without its quotes and line continuations, or unchanged if it cannot be parsed."""
    try:
        parts = shlex.split(word.replace("\\\n", ""))
    except ValueError:
        return word
    if len(parts) == 1:
        return parts[0]
    return word.strip("'\"")  # shlex splits a word such as $(hostname -f), which the shell does not
