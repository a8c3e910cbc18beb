"""Makes an error message quote a value as the user typed it, and not as YAML has parsed it.

For ``version: 1.10`` in a string field, validation sees the number 1.1 and would advise writing "1.1". So the file is
parsed again, to find the original spelling.
"""

import contextlib
import functools
from collections.abc import Iterator
from typing import Final, NamedTuple

import yaml

from agent.manifests.validation.error_messages import QUOTING_HINT, FieldPath, format_field_path

_NUMBER_AND_BOOLEAN_TAGS: Final = tuple(f"tag:yaml.org,2002:{kind}" for kind in ("int", "float", "bool"))


class _Scalar(NamedTuple):
    """A number or boolean in a YAML file."""

    path: str
    parsed: str
    """Its parsed value as a message shows it, such as 1.1 or true."""
    spelling: str
    """What the user typed, such as 1.10 or yes."""


def with_original_spelling(message: str, path: str, text: str) -> str:
    """Correct the hint ``(write "…")`` in a message, so that it shows the value as the user typed it.

    The spelling is looked up at ``path`` in ``text``, the whole file. A message without such a hint is unchanged.
    """
    hint = QUOTING_HINT.search(message)
    if hint is None:
        return message
    # Compare only the end of the path, because the object may be an item of a List. Several objects may match.
    spellings = {
        scalar.spelling for scalar in _find_scalars(text) if scalar.parsed == hint[1] and scalar.path.endswith(path)
    }
    if not spellings:
        return message
    quoted = " or ".join(f'"{spelling}"' for spelling in sorted(spellings))
    return f"{message[: hint.start()]} (write {quoted})"


@functools.lru_cache(maxsize=1)  # one is enough, because all errors of a file are reported before the next file's
def _find_scalars(text: str) -> list[_Scalar]:
    """Return the numbers and booleans of all documents in a YAML file."""
    scalars: list[_Scalar] = []
    with contextlib.suppress(yaml.YAMLError, ValueError, RecursionError):  # ``load_documents`` reports these
        for document in yaml.compose_all(text, yaml.CSafeLoader):
            for path, spelling in _numbers_and_booleans(document, ()):
                parsed = str(yaml.safe_load(spelling)).lower()
                scalars.append(_Scalar(format_field_path(path), parsed, spelling))
    return scalars


def _numbers_and_booleans(node: yaml.Node, path: FieldPath) -> Iterator[tuple[FieldPath, str]]:
    """Yield the path and original spelling of each number and boolean in a YAML node, at any depth."""
    if isinstance(node, yaml.MappingNode):
        for key, child in node.value:
            yield from _numbers_and_booleans(child, (*path, str(key.value)))
    elif isinstance(node, yaml.SequenceNode):
        for index, child in enumerate(node.value):
            yield from _numbers_and_booleans(child, (*path, index))
    elif node.tag in _NUMBER_AND_BOOLEAN_TAGS:
        yield path, node.value
