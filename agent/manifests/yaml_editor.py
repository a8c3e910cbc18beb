"""Edits the objects in a YAML text in place, so that its comments, quotes, indentation and line ends all stay.

A library that loads and dumps the text would keep the comments, but also lay out the lines that did not change.
"""

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

import yaml

from agent.manifests.validation.yaml_parser import parse_documents
from agent.manifests.yaml_writer import dumped, inline

_BOM: Final = "\ufeff"
_LINE_END: Final = re.compile(r"(?<=\n)")


class NotEditable(ValueError):  # noqa: N818 - a state, not a fault
    """The text is written in a way that cannot be edited in place. The message says why."""


class TextEdit(NamedTuple):
    """New text for the characters from ``start`` up to ``end``. An insertion has both at the same position."""

    start: int
    end: int
    text: str


def find_edits(
    original: str, patches: Mapping[tuple[str, str], Mapping[str, Any]], added: Sequence[object] = ()
) -> list[TextEdit]:
    """Return the edits that apply merge patches to objects, by kind and name, and append the ``added`` documents.

    They are sorted by position. No patch may remove a field. Raises ``NotEditable``.
    """
    text = original.removeprefix(_BOM)
    if text.lstrip().startswith("{"):
        raise NotEditable("it is JSON, not YAML")
    try:
        text = _with_final_newline(text)
        before = list(parse_documents(text))
        wanted = [_patched(document, patches) for document in before]
        edits: list[TextEdit] = []
        for node, old, new in zip(yaml.compose_all(text, yaml.CSafeLoader), before, wanted, strict=True):
            edits += _splices(text, node, old, new)
        edits += [TextEdit(len(text), len(text), f"---\n{dumped(document)}") for document in added]
        edits = _fitted_to(original, sorted(edits, key=lambda edit: edit.start))
        is_right = list(parse_documents(_with_final_newline(apply_edits(original, edits)))) == [*wanted, *added]
    except ValueError, yaml.YAMLError:
        is_right = False
    if not is_right:
        raise NotEditable("the fields to change are not written plainly, for example with anchors or aliases")
    return edits


def apply_edits(text: str, edits: Sequence[TextEdit]) -> str:
    """Return the text with the edits of ``find_edits``."""
    # From the end, so that the positions hold. At the same position, the earlier edit ends up first.
    for edit in reversed(edits):
        text = text[: edit.start] + edit.text + text[edit.end :]
    return text


def _with_final_newline(text: str) -> str:
    """Return the text as kubectl reads it. That matters if the last line is part of a block of text."""
    return text if text.endswith("\n") else text + "\n"


def _fitted_to(original: str, edits: Sequence[TextEdit]) -> list[TextEdit]:
    """Return the edits for the text as it was saved, which may have a byte-order mark, CRLF or no final newline."""
    offset = len(_BOM) if original.startswith(_BOM) else 0
    newline = "\r\n" if "\r\n" in original else "\n"
    needs_final_newline = not original.endswith("\n")
    fitted: list[TextEdit] = []
    for edit in edits:
        text = edit.text
        if needs_final_newline and edit.start + offset > len(original):
            text = "\n" + text
            needs_final_newline = False
        start = min(edit.start + offset, len(original))
        end = min(edit.end + offset, len(original))
        fitted.append(TextEdit(start, end, text.replace("\n", newline)))
    return fitted


def _patched(document: Any, patches: Mapping[tuple[str, str], Mapping[str, Any]]) -> Any:  # noqa: ANN401 - any YAML value
    """Return a document with the patch for it, or a List with those for its items."""
    match document:
        case {"items": list(items)}:
            return document | {"items": [_patched(item, patches) for item in items]}
        case {"kind": str(kind), "metadata": {"name": str(name)}}:
            return _merged(document, patches.get((kind, name), {}))
    return document


def _merged(value: object, patch: object) -> object:
    if not (isinstance(value, dict) and isinstance(patch, Mapping)):
        return patch
    return value | {key: _merged(value.get(key), part) for key, part in patch.items()}


def _splices(text: str, node: yaml.Node, old: object, new: object) -> Iterator[TextEdit]:
    """Yield the changes of the text that give a node the new value. Collections grow at their ends."""
    if old == new:
        return
    if isinstance(old, dict) and isinstance(new, dict) and old and old.keys() <= new.keys():
        written = {key.value: value for key, value in node.value}
        for key in (key for key in written if key in old):
            yield from _splices(text, written[key], old[key], new[key])
        # A key that is only merged in with << is written too, which overrides it.
        if more := {key: value for key, value in new.items() if key not in written and old.get(key) != value}:
            yield _appended(text, node, more)
    elif isinstance(old, list) and isinstance(new, list) and 0 < len(old) <= len(new):
        for each in zip(node.value, old, new, strict=False):
            yield from _splices(text, *each)
        if len(new) > len(old):
            yield _appended(text, node, new[len(old) :])
    else:
        start, end = node.start_mark.index, _end(node)
        yield TextEdit(start, end, " " * (start == end) + inline(new))


def _appended(text: str, node: yaml.Node, more: dict[str, Any] | list[Any]) -> TextEdit:
    """Return the change that adds entries to a collection that has some, in its style."""
    assert isinstance(node, yaml.CollectionNode)
    last = node.value[-1]
    end = max(map(_end, last)) if isinstance(last, tuple) else _end(last)
    if node.flow_style:
        is_quoted = isinstance(last, yaml.ScalarNode) and last.style == '"'
        return TextEdit(end, end, f", {(json.dumps(more) if is_quoted else inline(more))[1:-1]}")
    begin = last[0].start_mark.index if isinstance(last, tuple) else text.rfind("-", 0, last.start_mark.index)
    indent = " " * (begin - text.rfind("\n", 0, begin) - 1)
    next_line = text.index("\n", end - 1) + 1
    return TextEdit(next_line, next_line, "".join(indent + line for line in _LINE_END.split(dumped(more)) if line))


def _end(node: yaml.Node) -> int:
    """Return the position after a node's last value. A block's own mark lies behind the comments that follow it."""
    if isinstance(node, yaml.CollectionNode) and not node.flow_style:
        last = node.value[-1]
        return max(map(_end, last)) if isinstance(last, tuple) else _end(last)
    return int(node.end_mark.index)
