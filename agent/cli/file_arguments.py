"""Reads the manifests that the user names with -f: files, directories, or ``-`` for standard input.

As with kubectl, a directory stands for the YAML and JSON files directly in it. Real directories also have files that
are not manifests, such as a Helm chart's values. Those are skipped with a note, but a manifest with a mistake must
still be read, so that the mistake is reported. ``_may_have_objects`` tells the two apart.
"""

import re
import sys
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final

import click

from agent.cli.options import STDIN
from agent.cli.printing import print_note
from agent.input_size_limit import read_limited, read_stream
from agent.manifests import ParsedFile, YamlDocument, is_surely_valid_class, load_documents
from agent.manifests.validation.error_messages import ManifestError
from agent.manifests.validation.yaml_parser import YamlSyntaxError, decode_text
from agent.model.reasons import describe_os_error

_SUFFIXES: Final = (".yaml", ".yml", ".json")
_MAX_NAMES_IN_NOTE: Final = 8
_OBJECT_FIELDS: Final = frozenset({"apiVersion", "kind", "metadata", "spec"})
_TOP_LEVEL_FIELD: Final = re.compile(rf"^({'|'.join(_OBJECT_FIELDS)}):", re.MULTILINE)
"""Matches one of these fields as an unindented YAML key."""
_FIELD_AT_ANY_LEVEL: Final = re.compile(rf"\b({'|'.join(_OBJECT_FIELDS)})[\"']? *:")
"""Matches one of these fields as any key in YAML or JSON."""


def expand_directories(
    files: Iterable[str], *other_files: str | None, also_include: Callable[[str], bool] = lambda _file: False
) -> tuple[str, ...]:
    """Return the paths in ``files``, with each directory replaced by the manifests in it.

    Args:
        files: The values of -f.
        *other_files: The command's other file arguments, None where omitted. They count only for the errors below.
        also_include: Returns True for a file in a directory that should be read although it has no Kubernetes objects.

    Raises:
        click.UsageError: standard input is named twice, or a name is empty.
    """
    paths = tuple(files)
    all_paths = (*paths, *other_files)
    if "" in all_paths:
        raise click.UsageError("a file name is empty")
    if all_paths.count(STDIN) > 1:
        raise click.UsageError(
            "standard input (-) can be read only once, but - was given more than once; pass the other input as a file"
        )

    expanded: list[str] = []
    for path in paths:
        expanded.extend(_expand_directory(path, also_include))
    return tuple(expanded)


def _expand_directory(argument: str, also_include: Callable[[str], bool]) -> list[str]:
    """Return the manifests in a directory, sorted, or ``[argument]`` if it is not a directory.

    Prints notes about the files and subdirectories that are skipped.
    """
    if argument == STDIN or not Path(argument).is_dir():
        return [argument]
    entries = sorted(Path(argument).iterdir())

    subdirectories = [path for path in entries if path.is_dir() and not path.name.startswith(".")]
    skipped_directories = [path.name for path in subdirectories if any(map(_is_yaml_or_json, path.rglob("*")))]
    if skipped_directories:
        listed = _shortened_list(skipped_directories)
        print_note(
            f"note: {argument}: the manifests in subdirectories are not read ({listed}); to include them, pass each "
            "subdirectory with -f"
        )

    manifests = []
    skipped_files = []
    for path in filter(_is_yaml_or_json, entries):
        if _may_have_objects(path) or also_include(str(path)):
            manifests.append(str(path))
        else:
            skipped_files.append(path.name)
    if skipped_files:
        print_note(
            f"note: {argument}: files without Kubernetes objects are not read ({_shortened_list(skipped_files)})"
        )

    # A directory without manifests is passed on, so that ``read_documents`` reports it.
    return manifests or [argument]


def _shortened_list(names: list[str]) -> str:
    text = ", ".join(names[:_MAX_NAMES_IN_NOTE])
    return text + ", ..." if len(names) > _MAX_NAMES_IN_NOTE else text


def _may_have_objects(path: Path) -> bool:
    """Return whether a file has at least two of the four fields of a Kubernetes object.

    So a manifest that lacks a field still counts, but a chart's values or a CloudFormation template does not.
    """
    try:
        text = read_text(str(path))
    except click.ClickException:
        return True  # so that the error is reported when the file is read

    # Most files need no parsing. The exception is agent.yaml, the copy of Joinery's settings in Git. It has apiVersion,
    # kind and "items: []" next to the settings, so that GitOps tools take it for an empty List. It must be skipped.
    may_be_settings = "items: []" in text
    if _has_two_fields(_TOP_LEVEL_FIELD, text) and not may_be_settings:
        return True

    parsed = load_documents(text, str(path))
    if parsed.errors:
        return _has_two_fields(_FIELD_AT_ANY_LEVEL, text)
    return parsed.has_list or any(_may_be_object(document.content) for document in parsed.documents)


def _has_two_fields(pattern: re.Pattern[str], text: str) -> bool:
    return len(set(pattern.findall(text))) > 1


def _may_be_object(content: object) -> bool:
    """Return False only for a mapping that has fewer than two of the fields of a Kubernetes object."""
    return not isinstance(content, dict) or len(content.keys() & _OBJECT_FIELDS) > 1


def _is_yaml_or_json(path: Path) -> bool:
    return path.suffix.lower() in _SUFFIXES and path.is_file()


def read_documents(file: str) -> ParsedFile:
    """Read one file and parse its documents; ``-`` is standard input.

    Raises:
        click.ClickException: the file is missing or cannot be read.
    """
    if file != STDIN and Path(file).is_dir():
        raise click.ClickException(f"{file}: is a directory without manifests ({', '.join(_SUFFIXES)})")
    return load_documents(read_text(file), file)


def read_text(file: str) -> str:
    """Return the decoded text of a file; ``-`` is standard input. Raises ``ClickException`` if it cannot be read."""
    try:
        data = read_stream(sys.stdin.buffer) if file == STDIN else read_limited(Path(file))
        return decode_text(data)
    except OSError as error:
        raise click.ClickException(f"{file}: cannot be read: {describe_os_error(error)}") from error
    except YamlSyntaxError as error:
        raise click.ClickException(f"{file}: {error}") from error


def find_unusable_node_classes(documents: Iterable[YamlDocument], *, attested: bool = False) -> Iterable[ManifestError]:
    """Return errors for the EC2NodeClasses that pass schema validation, but that the daemon still could not use.

    ``attested`` means that the setting ``admission`` requires new instances to prove their EC2 identity.
    """
    classes = (document for document in documents if document.kind == "EC2NodeClass" and document.model is not None)
    classes_to_check = [document for document in classes if not is_surely_valid_class(document.obj)]
    if not classes_to_check:
        return ()
    from agent.join.nodeclass_readiness import find_nodeclass_errors  # noqa: PLC0415 - slow, because it loads the AWS client

    return find_nodeclass_errors(classes_to_check, attested=attested)
