"""Finds the scripts and files in cloud-init's userData, and puts their new texts in their place.

Such userData is a script, a cloud-config, or a MIME archive of these *parts*. A cloud-config has further scripts and
files in ``write_files``, ``bootcmd`` and ``runcmd``. Each is passed to a ``Transform``. Settings that would keep a node
from joining, such as a host name, are left out, and the user gets a *note* on each. Start at ``transform_cloud_init``.
"""

import base64
import re
import shlex
from collections.abc import Iterable, Mapping
from typing import Any, Final

from agent.manifests.userdata_checks import cloud_init
from agent.manifests.userdata_checks.cloud_init import (
    BOOTHOOK,
    CLOUD_CONFIG,
    HOST_NAME_KEYS,
    NODE_CONFIG,
    SCRIPT,
    MimePart,
)
from agent.manifests.yaml_writer import dump_manifest
from agent.migration.userdata.join_command import (
    NODE_NAME_REASON,
)
from agent.migration.userdata.scripts_and_files import UserDataSource, quote_excerpt
from agent.migration.userdata.transform import Transform

_JINJA_HEADER: Final = "## template: jinja\n"
"""With this first line, cloud-init renders a part as a Jinja template before it uses it."""
_PASSIVE_CLOUD_CONFIG_KEYS: Final = frozenset({"merge_how", "merge_type", "output"})
"""A cloud-config that has only these keys does nothing to the node."""


def transform_cloud_init(text: str, transform: Transform) -> list[MimePart]:
    """Split userData into its parts, transform each, and return those that remain. Scripts come last."""
    old_parts = cloud_init.split_mime_parts(text)
    parts: list[MimePart] = []
    scripts: list[MimePart] = []
    runcmd_scripts: list[MimePart] = []
    for number, part in enumerate(old_parts, 1):
        name = "userData" if len(old_parts) == 1 else f"part {number} of userData"
        body = part.text.removeprefix(_JINJA_HEADER).lstrip()
        is_boothook = part.content_type == BOOTHOOK
        if part.content_type == CLOUD_CONFIG or body.startswith("#cloud-config\n"):
            config, runcmd_script = _transform_cloud_config(part.text, transform)
            if config:
                parts.append(MimePart("text/jinja2" if config.startswith(_JINJA_HEADER) else CLOUD_CONFIG, config))
            if runcmd_script:
                runcmd_scripts.append(MimePart(SCRIPT, runcmd_script))
        elif part.content_type == SCRIPT or (body.startswith("#!") and not is_boothook):
            script = _replace_jinja(body, transform.notes) if part.text.startswith(_JINJA_HEADER) else part.text
            scripts.append(MimePart(SCRIPT, transform.rewrite_source(UserDataSource(name, script, gets_token=True))))
        else:
            # A boothook is a shell script. The origin "bootcmd" tells ``UserDataSource`` to parse it as one.
            new_text = transform.rewrite_source(
                UserDataSource(name, part.text, origin="bootcmd" if is_boothook else "")
            )
            if part.content_type != NODE_CONFIG:  # EKS's NodeConfig is only read for its kubelet options
                parts.append(MimePart(part.content_type, new_text))
    return parts + scripts + runcmd_scripts  # cloud-init runs runcmd after the scripts


def _transform_cloud_config(text: str, transform: Transform) -> tuple[str, str]:
    """Transform a cloud-config, and return ``(cloud-config, script)``.

    The script is empty unless ``transform.runcmd_as_script`` is set, which moves the runcmd section there. The
    cloud-config is empty if nothing useful remains in it.
    """
    old_config = cloud_init.parse_cloud_config(text)
    is_jinja = text.startswith(_JINJA_HEADER)
    source_lists = {
        key: old_config[key] for key in ("write_files", "bootcmd", "runcmd") if isinstance(old_config.get(key), list)
    }
    reason_by_dropped_key = dict.fromkeys(HOST_NAME_KEYS, NODE_NAME_REASON)
    reason_by_dropped_key["swap"] = "the kubelet does not start with swap"
    settings = {}
    for key, value in old_config.items():
        if key in reason_by_dropped_key:
            transform.notes.append(f"{key} of the cloud-config is left out, because {reason_by_dropped_key[key]}")
        elif key not in source_lists:
            settings[key] = value
    config = transform.rewrite_settings(settings)

    if files := [_transform_file_entry(entry, transform) for entry in source_lists.get("write_files", ())]:
        config["write_files"] = [entry for entry in files if entry is not None]
    for number, entry in enumerate(source_lists.get("bootcmd", ()), 1):
        old_command = _command_line(entry)
        new_command = transform.rewrite_source(UserDataSource(f"bootcmd {number}", old_command, origin="bootcmd"))
        config.setdefault("bootcmd", []).append(entry if new_command == old_command else new_command)
    script = ""
    if "runcmd" in source_lists:
        # This must also run if runcmd stays as it is, because the first pass has to collect it as a source.
        runcmd_script = _transform_runcmd(source_lists["runcmd"], transform, is_jinja=is_jinja)
        if transform.runcmd_as_script:
            script = runcmd_script
        else:
            config["runcmd"] = source_lists["runcmd"]

    # The parsed configuration lacks the comments, which may have secrets too.
    has_no_secrets = transform.rewrite_settings({"text": text}) == {"text": text}
    if config == old_config and has_no_secrets:
        return text, script  # with its comments and formatting
    return _format_cloud_config(config, is_jinja=is_jinja), script


def _transform_runcmd(entries: Iterable[object], transform: Transform, *, is_jinja: bool) -> str:
    """Return the entries of ``runcmd`` as one transformed script."""
    commands = "".join(f"{_command_line(entry)}\n" for entry in entries)
    if is_jinja:
        commands = _replace_jinja(commands, transform.notes)
    # The added #! line is line 0, so that notes count from the user's first command.
    return transform.rewrite_source(UserDataSource("runcmd", f"#!/bin/sh\n{commands}", gets_token=True, first_line=0))


def _format_cloud_config(config: Mapping[str, Any], *, is_jinja: bool) -> str:
    """Return the text of a cloud-config, or "" if it would do nothing."""
    config = {key: value for key, value in config.items() if value != []}
    if config.keys() <= _PASSIVE_CLOUD_CONFIG_KEYS:
        return ""
    body = f"#cloud-config\n{dump_manifest(config)}"
    still_has_jinja = is_jinja and re.search(r"\{[{%]", body)  # {{ or {%
    return _JINJA_HEADER + body if still_has_jinja else body


def _transform_file_entry(entry: Any, transform: Transform) -> Any:  # noqa: ANN401 - any YAML value
    """Return the transformed entry of ``write_files``, or None if the file must not be written."""
    if not isinstance(entry, dict):
        return entry
    path = str(entry.get("path", ""))
    if path == "/etc/hostname":
        transform.notes.append(f"{path} is left out, because {NODE_NAME_REASON}")
        return None

    old_text = _cloud_config_file_text(entry)
    new_text = transform.rewrite_file(path, old_text)
    if new_text is None or new_text == old_text:
        return entry
    return {key: value for key, value in entry.items() if key != "encoding"} | {"content": new_text}


def _cloud_config_file_text(entry: Mapping[str, Any]) -> str | None:
    """Return the decoded content of an entry of ``write_files``, or None if it is binary."""
    content = entry.get("content") or ""
    if isinstance(content, bytes):  # YAML's !!binary, which may still be gzip
        return cloud_init.decode_base64_text(base64.b64encode(content).decode())
    text = str(content)
    is_encoded = entry.get("encoding", "text/plain") != "text/plain"
    return cloud_init.decode_base64_text(text) if is_encoded and text.isascii() else text


def _command_line(entry: object) -> str:
    """Return an entry of ``runcmd`` or ``bootcmd``, which is a string or a list of arguments, as a shell command."""
    return shlex.join(map(str, entry)) if isinstance(entry, list) else str(entry).rstrip("\n")


def _replace_jinja(script: str, notes: list[str]) -> str:
    """Return the script with each Jinja variable, such as ``{{ v1.region }}``, as ``$(cloud-init query v1.region)``.

    The new script is no longer rendered by cloud-init. So each line that still contains Jinja gets a note.
    """
    new_lines = []
    for line in script.split("\n"):
        new_line = line
        if "'" not in line:  # within single quotes, the shell would not run the command
            new_line = re.sub(r"\{\{ *([\w.]+) *\}\}", r"$(cloud-init query \1)", line)
        if jinja := re.search(r"\{[{%][^}]*\}*", new_line):  # {{ ... }} or {% ... %}
            notes.append(
                f"cloud-init no longer fills in {quote_excerpt(jinja[0])} in the imported userData, because the script "
                "is no longer a Jinja template; rewrite that expression in shell, and read instance data with the "
                "command cloud-init query"
            )
        new_lines.append(new_line)
    return "\n".join(new_lines)
