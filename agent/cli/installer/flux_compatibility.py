"""Lets Flux apply the Git directory that `joinery install` writes, although its agent.yaml is not a manifest.

The directory has NodePools, which Flux should apply, and Joinery's settings in agent.yaml. Without a
kustomization.yaml, Flux fails if any YAML file in its path is not a manifest. So agent.yaml also gets the fields of an
empty List, in which Flux, Argo CD and kubectl find nothing to apply. Both alternatives do harm:

* A .sourceignore turns off Flux's default exclusions, such as .sops.yaml, in the whole repository.
* A kustomization.yaml hides each manifest that it does not list, and Flux then deletes those objects.
"""

from contextlib import suppress
from typing import Final

import yaml

from agent.cli.installer.git_directory_files import SETTINGS_FILE
from agent.cli.installer.git_directory_writer import GitDirectory
from agent.manifests.validation.yaml_parser import decode_text
from agent.manifests.yaml_documents import EMPTY_LIST
from agent.manifests.yaml_writer import dump_inline
from agent.settings import SettingsError, parse_document

_FIELDS: Final = [f"{key}: {dump_inline(value)}" for key, value in EMPTY_LIST.items()]
"""The YAML lines of an empty List: apiVersion, kind and items."""
_COMMENT: Final = "# These three lines make Flux skip this file. Delete them before you use Joinery 0.13.0 or older."
_SOURCEIGNORE: Final = ".sourceignore"
_OUR_SOURCEIGNORE: Final = "# Flux applies the other YAML files. This one is for `joinery install`.\n/agent.yaml\n"
"""The content of the .sourceignore that releases 0.12.0 and 0.13.0 wrote. It must stay byte for byte the same."""


def prepare_for_flux(directory: GitDirectory, notes: list[str]) -> None:
    """Add the empty List to agent.yaml, and delete the unedited .sourceignore of an earlier release.

    Appends to ``notes`` what the user has to do. Raises ``OSError``.
    """
    settings_path = directory.path / SETTINGS_FILE
    old_text = decode_text(settings_path.read_bytes())
    new_text = with_empty_list(old_text)
    if new_text is None:
        notes.append(f"if Flux applies {directory.path}/, add these fields to {settings_path}: {', '.join(_FIELDS)}")
        return
    if new_text != old_text:
        # If this run has just created the file, keep the description that it was given then.
        description = directory.written.get(SETTINGS_FILE, "the same settings, in a form that Flux accepts")
        directory.write(SETTINGS_FILE, new_text, description)

    # This comes last, so that Flux can apply the directory even if the command is interrupted.
    _delete_old_sourceignore(directory, notes)


def _delete_old_sourceignore(directory: GitDirectory, notes: list[str]) -> None:
    """Delete the .sourceignore if it is exactly what an earlier release wrote. An edited one only gets a note."""
    ignore_path = directory.path / _SOURCEIGNORE
    if not ignore_path.is_file():
        return
    ignore_text = ignore_path.read_text(encoding="utf-8", errors="replace")
    if ignore_text == _OUR_SOURCEIGNORE:
        ignore_path.unlink()
        notes.append(
            f"{ignore_path} was deleted, because it turned off Flux's default exclusions; commit the deletion to Git"
        )
    elif f"/{SETTINGS_FILE}" in ignore_text.splitlines():
        notes.append(
            f"{ignore_path} was edited, so Joinery did not delete it; the line /{SETTINGS_FILE} is no longer needed, "
            "and any pattern in that file turns off Flux's default exclusions, so delete the file unless you need "
            "its other lines"
        )


def with_empty_list(text: str) -> str | None:
    """Return the text of a valid settings file with the fields of an empty List. Every other character is kept.

    Returns None if the text has no mapping, or if the result would not parse to the same settings.
    """
    with suppress(yaml.YAMLError, SettingsError):
        documents = yaml.compose_all(text, yaml.SafeLoader)
        root = next((node for node in documents if isinstance(node, yaml.MappingNode)), None)
        if root is None:
            return None
        has_fields_already = any(key.value == "kind" for key, _ in root.value)
        if has_fields_already:
            return text
        new_text = _insert_fields(text, root)
        if parse_document(new_text.encode(), SETTINGS_FILE) == parse_document(text.encode(), SETTINGS_FILE):
            return new_text
    return None


def _insert_fields(text: str, root: yaml.MappingNode) -> str:
    """Insert the fields into the top-level mapping, in its own style."""
    if root.flow_style:
        after_brace = root.start_mark.index + 1
        return f"{text[:after_brace]}{', '.join(_FIELDS)}, {text[after_brace:]}"
    newline = "\r\n" if "\r\n" in text else "\n"
    indent = " " * root.start_mark.column
    before = text[: root.end_mark.index]
    after = text[root.end_mark.index :]
    if not before.endswith("\n"):
        before += newline
    added_lines = [f"{indent}{line}{newline}" for line in (_COMMENT, *_FIELDS)]
    return before + "".join(added_lines) + after
