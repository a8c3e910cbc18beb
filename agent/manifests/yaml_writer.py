"""Writes YAML that looks like a hand-written manifest, because users review it and keep it in Git.

Unlike PyYAML's default, it has scripts as blocks of text, short lists and maps on one line (*flow style*), no anchors,
and quotes around every string that kubectl would read as another type:

    spec:
      subnetSelectorTerms:
      - tags: {Name: private}
      userData: |
        #!/bin/bash
        echo hello
"""

import re
from typing import Final

import yaml

_DOCUMENT_WIDTH: Final = 1000
"""The column at which PyYAML wraps a line. It is large so that long values stay on one line."""
_UNLIMITED_WIDTH: Final = 1 << 30
_MAX_INLINE_LENGTH: Final = 100
"""The greatest length of a list or map that is written on one line, without its indentation."""
_NEEDS_QUOTES: Final = re.compile(r"[yYnN]|[-+]?(0[oOxXbB]\w+|\.?[0-9][0-9_]*\.?[0-9_]*([eE][-+]?[0-9]+)?)")
"""Matches what kubectl's parser may read as a boolean or a number. PyYAML quotes only some of that."""


class PlainDumper(yaml.SafeDumper):
    """A YAML dumper that repeats values instead of using anchors, which people find hard to read."""

    def ignore_aliases(self, _data: object) -> bool:
        """Return True, so that no value is written as an alias."""
        return True


class _ManifestDumper(PlainDumper):
    def serialize(self, node: yaml.Node) -> None:
        """Write a document with its short lists and maps on one line, except top-level maps such as ``metadata``."""
        top_level_fields = node.value if isinstance(node, yaml.MappingNode) else ()
        for _, field in top_level_fields:
            if isinstance(field, yaml.MappingNode):
                for _, child in field.value:
                    _inline_short_collections(child)
            else:
                _inline_short_collections(field)
        super().serialize(node)


class _InlineDumper(PlainDumper):
    """A subclass only so that adding a representer does not change ``PlainDumper``."""


def _represent_string(dumper: yaml.SafeDumper, value: str) -> yaml.ScalarNode:
    if "\n" in value:
        style = "|"
    elif _NEEDS_QUOTES.fullmatch(value):
        style = "'"
    else:
        style = None  # PyYAML decides
    return dumper.represent_scalar("tag:yaml.org,2002:str", value, style=style)


_ManifestDumper.add_representer(str, _represent_string)
_InlineDumper.add_representer(str, _represent_string)


def dump_manifest(value: object) -> str:
    """Return the value as a YAML document in manifest style, with keys in insertion order."""
    text: str = yaml.dump(value, Dumper=_ManifestDumper, sort_keys=False, allow_unicode=True, width=_DOCUMENT_WIDTH)
    return text


def dump_inline(value: object) -> str:
    """Return the value as YAML on one line, for insertion into an existing document."""
    # Dump it as the item of a list, so that it is quoted well enough for flow style. Then remove the list's brackets.
    text: str = yaml.dump(
        [value], Dumper=_InlineDumper, sort_keys=False, default_flow_style=True, width=_UNLIMITED_WIDTH
    )
    return text.strip()[1:-1]


def _inline_short_collections(node: yaml.Node) -> None:
    """Mark short lists and maps in this YAML node to be written on one line. Changes the nodes in place.

    A list of mappings is not marked, however short, but its items may be.
    """
    if not isinstance(node, yaml.CollectionNode):
        return
    children = _children(node)
    is_list = isinstance(node, yaml.SequenceNode)
    is_list_of_mappings = is_list and any(isinstance(child, yaml.MappingNode) for child in children)
    node.flow_style = not is_list_of_mappings and _inline_length(node) <= _MAX_INLINE_LENGTH
    if not node.flow_style:
        for child in children:
            _inline_short_collections(child)


def _inline_length(node: yaml.Node) -> int:
    """Estimate the node's length on one line. A multi-line string always counts as too long."""
    punctuation = 2  # a pair of brackets, or a separator such as ", "
    if isinstance(node, yaml.CollectionNode):
        return sum(_inline_length(child) for child in _children(node)) + punctuation
    if "\n" in node.value:
        return _MAX_INLINE_LENGTH + 1
    return len(node.value) + punctuation


def _children(node: yaml.CollectionNode) -> list[yaml.Node]:
    """Return the items of a list, or the keys and values of a mapping."""
    if not isinstance(node, yaml.MappingNode):
        return list(node.value)
    children = []
    for key, value in node.value:
        children += [key, value]
    return children
