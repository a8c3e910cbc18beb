"""Reads the files that are named on the command line."""

import re
import sys
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final

import click

from agent.cli.options import STDIN
from agent.cli.printing import tell
from agent.input_size_limit import read_limited, read_stream
from agent.manifests import Document, Documents, is_surely_valid_class, load_documents
from agent.manifests.validation.error_messages import Fault
from agent.manifests.validation.yaml_parser import TextError, decode_text
from agent.model.reasons import system_reason

_SUFFIXES: Final = (".yaml", ".yml", ".json")
_MOST_NAMED: Final = 8
_OBJECT_FIELDS: Final = frozenset({"apiVersion", "kind", "metadata", "spec"})
_AT_THE_TOP: Final = re.compile(rf"^({'|'.join(_OBJECT_FIELDS)}):", re.MULTILINE)
_ANYWHERE: Final = re.compile(rf"\b({'|'.join(_OBJECT_FIELDS)})[\"']? *:")


def expand_folders(
    files: Iterable[str], *more: str | None, also: Callable[[str], bool] = lambda _file: False
) -> tuple[str, ...]:
    """Return the paths in ``files``, with each folder replaced by the manifests in it, as kubectl does.

    ``more`` are the command's other file arguments. They are only validated, not returned. A folder's files
    without Kubernetes objects are left out with a note, unless ``also`` accepts them.

    Raises:
        click.UsageError: standard input is named twice, or a name is empty.
    """
    listed = tuple(files)
    if "" in (*listed, *more):
        raise click.UsageError("the name of a file is empty")
    if (*listed, *more).count(STDIN) > 1:
        raise click.UsageError("standard input (-) can be read only once; put one of the two into a file")
    return tuple(name for file in listed for name in _expand_folder(file, also))


def _expand_folder(file: str, also: Callable[[str], bool]) -> list[str]:
    """Return the manifest files in a folder, sorted.

    Returns ``[file]`` if the path is not a folder, or if the folder has no manifests. A note names unread subfolders.
    """
    if file == STDIN or not Path(file).is_dir():
        return [file]
    inside = sorted(Path(file).iterdir())
    subfolders = [path for path in inside if path.is_dir() and not path.name.startswith(".")]
    if unread := [path.name for path in subfolders if any(map(_is_manifest, path.rglob("*")))]:
        named = _first(unread)
        tell(f"note: {file}: the manifests in its subfolders are not read ({named}); name each with -f")
    manifests = [path for path in inside if _is_manifest(path)]
    unrelated = [path.name for path in manifests if not _may_have_objects(path) and not also(str(path))]
    if unrelated:
        tell(f"note: {file}: files without Kubernetes objects are not read ({_first(unrelated)})")
    return [str(path) for path in manifests if path.name not in unrelated] or [file]


def _first(names: list[str]) -> str:
    return ", ".join(names[:_MOST_NAMED]) + ", ..." * (len(names) > _MOST_NAMED)


def _may_have_objects(path: Path) -> bool:
    """Return whether a file has two of the four fields of a Kubernetes object, or cannot be read.

    So a manifest with a mistake is still read and reported, but a chart's values or a CloudFormation template is not.
    """
    try:
        text = read_text(str(path))
    except click.ClickException:
        return True
    may_be_settings = "items: []" in text  # The agent.yaml in Git also has the fields of an empty List.
    if len(set(_AT_THE_TOP.findall(text))) > 1 and not may_be_settings:
        return True
    loaded = load_documents(text, str(path))
    if loaded.faults:
        return len(set(_ANYWHERE.findall(text))) > 1
    contents = (document.content for document in loaded.documents)
    return loaded.lists or any(not isinstance(one, dict) or len(one.keys() & _OBJECT_FIELDS) > 1 for one in contents)


def _is_manifest(path: Path) -> bool:
    return path.suffix.lower() in _SUFFIXES and path.is_file()


def read_documents(file: str) -> Documents:
    """Read one file and parse its documents; ``-`` is standard input.

    Raises:
        click.ClickException: the file is missing or cannot be read.
    """
    if file != STDIN and Path(file).is_dir():
        raise click.ClickException(f"{file}: is a folder without manifests ({', '.join(_SUFFIXES)})")
    return load_documents(read_text(file), file)


def read_text(file: str) -> str:
    """Return the decoded text of a file; ``-`` is standard input. Raises ``ClickException`` if it cannot be read."""
    try:
        return decode_text(read_stream(sys.stdin.buffer) if file == STDIN else read_limited(Path(file)))
    except OSError as error:
        raise click.ClickException(f"{file}: cannot be read: {system_reason(error)}") from error
    except TextError as error:
        raise click.ClickException(f"{file}: {error}") from error


def unusable_class_faults(documents: Iterable[Document], *, attested: bool = False) -> Iterable[Fault]:
    """Return faults for the EC2NodeClasses that pass validation but that the daemon still could not use."""
    classes = (document for document in documents if document.kind == "EC2NodeClass" and document.model is not None)
    doubtful = [document for document in classes if not is_surely_valid_class(document.obj)]
    if not doubtful:
        return ()
    from agent.join.nodeclass_readiness import node_class_faults  # noqa: PLC0415 - loads AWS's client, which plain classes do not need

    return node_class_faults(doubtful, attested=attested)
