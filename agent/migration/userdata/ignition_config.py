"""Finds the files and systemd units in an Ignition configuration, and puts their new texts in their place.

Ignition keeps a file's content in a ``data:`` URL, which may be compressed, so a secret or a join command there cannot
be seen in the JSON. Each is decoded and passed to a ``Transform``. Start reading at ``transform_ignition``.
"""

import base64
import json
from collections.abc import Mapping
from typing import Any
from urllib.parse import quote, unquote_to_bytes

from agent.manifests.userdata_checks import cloud_init
from agent.manifests.userdata_checks.userdata import read_ignition
from agent.migration.userdata.join_command import (
    NODE_NAME_REASON,
)
from agent.migration.userdata.scripts_and_files import UserDataSource
from agent.migration.userdata.transform import PUBLIC_BINARY_SUFFIXES, Transform, mapping_in


def transform_ignition(text: str, transform: Transform) -> str:
    """Return an Ignition configuration with its files, systemd units and settings transformed."""
    old_config = read_ignition(text)
    config = read_ignition(text)  # a second copy, which is edited in place
    for file in _mappings_in(config.get("storage"), "files"):
        path = str(file.get("path"))
        if path == "/etc/hostname":
            transform.notes.append(f"{path} is left out, because {NODE_NAME_REASON}")
            config["storage"]["files"].remove(file)  # safe, because the loop is over a copy of the list
            continue
        for resource in _ignition_resources(file):
            _transform_ignition_resource(path, resource, transform)

    for unit in _mappings_in(config.get("systemd"), "units"):
        for unit_file in (unit, *_mappings_in(unit, "dropins")):
            if unit_file.get("contents"):
                source = UserDataSource(str(unit_file.get("name")), str(unit_file["contents"]))
                unit_file["contents"] = transform.rewrite_source(source)
    new_config = transform.rewrite_settings(config)  # unlike in a cloud-config, this sees the files again
    _restore_public_binaries(config, new_config)
    return text if new_config == old_config else json.dumps(new_config, indent=2) + "\n"


def _ignition_resources(file: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the mappings that give an Ignition file its content: ``contents``, and the entries of ``append``."""
    return [mapping_in(file, "contents"), *_mappings_in(file, "append")]


def _transform_ignition_resource(path: str, resource: dict[str, Any], transform: Transform) -> None:
    """Transform the content of an Ignition file in place."""
    old_text = _ignition_resource_text(resource)
    new_text = transform.rewrite_file(path, old_text)
    if new_text is not None and new_text != old_text:
        resource.clear()  # ``compression`` and ``verification`` describe the old content
        resource["source"] = f"data:,{quote(new_text)}"


def _ignition_resource_text(resource: Mapping[str, Any]) -> str | None:
    """Return the decoded and decompressed content. Returns None if it is binary, and "" if not in a ``data:`` URL."""
    header, _, payload = str(resource.get("source") or "").partition(",")
    if not header.startswith("data:"):
        return ""
    data = unquote_to_bytes(payload)
    is_base64 = header.endswith(";base64") and data.isascii()
    base64_data = data if is_base64 else base64.b64encode(data)  # only so that the next call can decompress it
    return cloud_init.decode_base64_text(base64_data.decode())


def _restore_public_binaries(config: Mapping[str, Any], redacted_config: Mapping[str, Any]) -> None:
    """Copy the public binary files into ``redacted_config``, where their base64 was taken for a random secret."""
    files = _mappings_in(config.get("storage"), "files")
    redacted_files = _mappings_in(redacted_config.get("storage"), "files")
    for file, redacted_file in zip(files, redacted_files, strict=True):
        if not str(file.get("path")).endswith(PUBLIC_BINARY_SUFFIXES):
            continue
        for resource, redacted in zip(_ignition_resources(file), _ignition_resources(redacted_file), strict=True):
            if _ignition_resource_text(resource) is None:
                redacted["source"] = resource["source"]


def _mappings_in(section: object, key: str) -> list[dict[str, Any]]:
    """Return a new list of the mappings in the list ``section[key]``; empty if there is no such list."""
    entries = section.get(key) if isinstance(section, dict) else None
    return [entry for entry in entries if isinstance(entry, dict)] if isinstance(entries, list) else []
