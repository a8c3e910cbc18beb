"""Edits the objects in a user's YAML file without touching its comments, quotes, indentation and line endings.

A library that loads and dumps the text could keep the comments, but would also reformat lines that did not change. So
this module compares the old values with the desired ones, and changes only the characters of those that differ. It
takes their positions from PyYAML's node tree, in which a mapping's ``value`` is a list of (key node, value node) pairs,
a sequence's is a list of nodes, and *flow style* means ``{a: 1}`` or ``[1, 2]`` as opposed to indented *block style*.

Not all YAML can be edited like that. So the edited text is parsed again, and rejected unless it has the desired values.
"""

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

import yaml

from agent.manifests.validation.yaml_parser import parse_documents
from agent.manifests.yaml_writer import dump_inline, dump_manifest

type _Patches = Mapping[tuple[str, str], Mapping[str, Any]]
"""Merge patches, by the kind and name of the object to change."""

_BOM: Final = "\ufeff"
_AFTER_NEWLINE: Final = re.compile(r"(?<=\n)")


class NotEditable(ValueError):  # noqa: N818 - the text is valid, so this is not an error in it
    """The text is written in a way that cannot be edited in place. The message says why."""


class TextEdit(NamedTuple):
    """New text for the characters from ``start`` up to ``end``. An insertion has both at the same position."""

    start: int
    end: int
    text: str


def find_edits(original: str, patches: _Patches, added: Sequence[object] = ()) -> list[TextEdit]:
    """Return the edits that patch objects in the text ``original``, sorted by position.

    Args:
        original: The text of the file.
        patches: A merge patch for each (kind, name) to change. No patch may remove a field.
        added: Documents to append to the file.

    Raises:
        NotEditable: the text is JSON, or the edits would not give exactly the desired values.
    """
    # Positions refer to ``text``, until ``_adapt_to_original`` converts them to positions in ``original``.
    text = original.removeprefix(_BOM)
    if text.lstrip().startswith("{"):
        raise NotEditable("it is JSON, not YAML")
    text = _with_final_newline(text)

    try:
        old_documents = list(parse_documents(text))
        new_documents = [_apply_patches(document, patches) for document in old_documents]
        root_nodes = yaml.compose_all(text, yaml.CSafeLoader)

        edits: list[TextEdit] = []
        for node, old, new in zip(root_nodes, old_documents, new_documents, strict=True):
            edits += _edit_node(text, node, old, new)
        edits += [TextEdit(len(text), len(text), f"---\n{dump_manifest(document)}") for document in added]
        # The sort must be stable: if a nested map and its parent both append at one position, the nested one is first.
        edits.sort(key=lambda edit: edit.start)
        edits = _adapt_to_original(original, edits)

        edited_text = _with_final_newline(apply_edits(original, edits))
        has_desired_values = list(parse_documents(edited_text)) == [*new_documents, *added]
    except ValueError, yaml.YAMLError:
        has_desired_values = False
    if not has_desired_values:
        raise NotEditable(
            "the fields to change use YAML syntax that Joinery cannot edit safely, such as anchors or aliases"
        )
    return edits


def apply_edits(text: str, edits: Sequence[TextEdit]) -> str:
    """Return the text with the edits applied. They must be sorted by position, as ``find_edits`` returns them."""
    # Work from the end, so that the remaining positions stay valid. At one position, the earlier edit ends up first.
    for edit in reversed(edits):
        text = text[: edit.start] + edit.text + text[edit.end :]
    return text


def _with_final_newline(text: str) -> str:
    """Return the text as kubectl reads it. If the file ends in a block of text (|), the newline changes its value."""
    return text if text.endswith("\n") else text + "\n"


def _adapt_to_original(original: str, edits: Sequence[TextEdit]) -> list[TextEdit]:
    """Adapt the edits to the file as it was saved, which may have a byte-order mark, CRLF or no final newline."""
    offset = len(_BOM) if original.startswith(_BOM) else 0
    newline = "\r\n" if "\r\n" in original else "\n"
    needs_final_newline = not original.endswith("\n")

    adapted_edits: list[TextEdit] = []
    for edit in edits:
        text = edit.text
        # An edit past the end relies on the newline that ``_with_final_newline`` added, so the first one supplies it.
        if needs_final_newline and edit.start + offset > len(original):
            text = "\n" + text
            needs_final_newline = False
        start = min(edit.start + offset, len(original))
        end = min(edit.end + offset, len(original))
        adapted_edits.append(TextEdit(start, end, text.replace("\n", newline)))
    return adapted_edits


def _apply_patches(document: Any, patches: _Patches) -> Any:  # noqa: ANN401 - any YAML value
    """Return a copy of the document with its patch applied. In a List, each item gets its own patch."""
    match document:
        case {"items": list(items)}:
            return document | {"items": [_apply_patches(item, patches) for item in items]}
        case {"kind": str(kind), "metadata": {"name": str(name)}}:
            return _merge(document, patches.get((kind, name), {}))
    return document


def _merge(value: object, patch: object) -> object:
    """Return the patched value. Maps are merged key by key, and anything else is replaced."""
    if not (isinstance(value, dict) and isinstance(patch, Mapping)):
        return patch
    return value | {key: _merge(value.get(key), child_patch) for key, child_patch in patch.items()}


def _edit_node(text: str, node: yaml.Node, old: object, new: object) -> Iterator[TextEdit]:
    """Yield the edits that change a node's value from ``old`` to ``new``.

    A non-empty map or list that loses no entries is edited entry by entry. Anything else is replaced as a whole.
    """
    if old == new:
        return
    if isinstance(old, dict) and isinstance(new, dict) and old and old.keys() <= new.keys():
        yield from _edit_mapping(text, node, old, new)
    elif isinstance(old, list) and isinstance(new, list) and 0 < len(old) <= len(new):
        for item_node, old_item, new_item in zip(node.value, old, new, strict=False):
            yield from _edit_node(text, item_node, old_item, new_item)
        if len(new) > len(old):
            yield _append_entries(text, node, new[len(old) :])
    else:
        start = node.start_mark.index
        end = _end_position(node)
        separator = " " if start == end else ""  # "key:" has no value yet, and so no space after its colon
        yield TextEdit(start, end, separator + dump_inline(new))


def _edit_mapping(text: str, node: yaml.Node, old: dict[str, Any], new: dict[str, Any]) -> Iterator[TextEdit]:
    """Yield the edits for a non-empty mapping. ``new`` must have all the keys of ``old``."""
    value_nodes = {key_node.value: value_node for key_node, value_node in node.value}
    for key, value_node in value_nodes.items():
        if key in old:  # this skips the merge key, <<
            yield from _edit_node(text, value_node, old[key], new[key])

    # This includes changed keys that are only merged in with <<. Writing such a key overrides the merged value.
    new_entries = {key: value for key, value in new.items() if key not in value_nodes and old.get(key) != value}
    if new_entries:
        yield _append_entries(text, node, new_entries)


def _append_entries(text: str, node: yaml.Node, entries: dict[str, Any] | list[Any]) -> TextEdit:
    """Return the edit that appends entries to a non-empty map or list, in that collection's style."""
    assert isinstance(node, yaml.CollectionNode)
    last_entry = node.value[-1]
    end = _entry_end_position(last_entry)
    if node.flow_style:
        uses_double_quotes = isinstance(last_entry, yaml.ScalarNode) and last_entry.style == '"'
        collection = json.dumps(entries) if uses_double_quotes else dump_inline(entries)
        without_brackets = collection[1:-1]
        return TextEdit(end, end, f", {without_brackets}")

    # Align the new lines with the last entry's key, or in a list with its dash.
    if isinstance(last_entry, tuple):  # a mapping's entry
        key_node, _ = last_entry
        entry_start = key_node.start_mark.index
    else:
        entry_start = text.rfind("-", 0, last_entry.start_mark.index)
    line_start = text.rfind("\n", 0, entry_start) + 1
    indent = " " * (entry_start - line_start)

    # Search from end - 1, because a block of text (|) already ends with its newline.
    next_line_start = text.index("\n", end - 1) + 1
    new_lines = [indent + line for line in _AFTER_NEWLINE.split(dump_manifest(entries)) if line]
    return TextEdit(next_line_start, next_line_start, "".join(new_lines))


def _end_position(node: yaml.Node) -> int:
    """Return the position after a node's last value."""
    if isinstance(node, yaml.CollectionNode) and not node.flow_style:
        # The end mark of a block would include the comments that follow it.
        return _entry_end_position(node.value[-1])
    return int(node.end_mark.index)


def _entry_end_position(entry: yaml.Node | tuple[yaml.Node, yaml.Node]) -> int:
    """Return the position after a list's item, or after a mapping's (key, value) pair."""
    if isinstance(entry, tuple):
        return max(map(_end_position, entry))
    return _end_position(entry)
