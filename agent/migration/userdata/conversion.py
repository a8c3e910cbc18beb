"""Converts an Auto Scaling group's userData, in any format, into userData for an EC2NodeClass.

The old userData cannot simply be copied. It joins the node with a token of its own, and may contain secrets that must
not end up in Git. Everything else in it should keep working, so it is changed as little as possible.

The formats are cloud-init (a script, a cloud-config, or a MIME archive of these), Ignition, and Bottlerocket's TOML.
The first two contain *sources*: scripts and files. How one source is rewritten can depend on another, for example on a
variable that is set there. So ``_transform_parts`` walks the userData twice. The first pass only collects the sources.
They are then redacted and rewritten together, and the second pass puts each new text where the old one was.

A *note* is a message for the user about what was changed, or what they have to check.
"""

import base64
import dataclasses
import json
import re
import shlex
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final
from urllib.parse import quote, unquote_to_bytes

import msgspec

from agent.join.userdata_formats import format_toml
from agent.manifests.userdata_checks import cloud_init
from agent.manifests.userdata_checks.bottlerocket import read_settings
from agent.manifests.userdata_checks.cloud_init import (
    BOOTHOOK,
    CLOUD_CONFIG,
    HOST_NAME_KEYS,
    NODE_CONFIG,
    SCRIPT,
    MimePart,
)
from agent.manifests.userdata_checks.shell_scripts import REMOVED_SECRET
from agent.manifests.userdata_checks.userdata import read_ignition
from agent.manifests.yaml_writer import dump_manifest
from agent.migration.userdata.join_command import (
    FRESH_TOKEN_PHRASE,
    NODE_NAME_REASON,
    JoinRewriter,
    detect_distribution,
)
from agent.migration.userdata.kubelet_options import KubeletOptions
from agent.migration.userdata.scripts_and_files import UserDataSource, quote_excerpt
from agent.migration.userdata.secret_redaction import SecretRedactor

_JINJA_HEADER: Final = "## template: jinja\n"
"""With this first line, cloud-init renders a part as a Jinja template before it uses it."""
_IGNITION: Final = "Ignition"
"""The name of that format. It also serves as the content type of the single part that such userData has."""
_PUBLIC_BINARY_SUFFIXES: Final = (".gpg", ".crt", ".cer")
"""The binary files that are not secret: the keys of package repositories, and certificates."""
_PASSIVE_CLOUD_CONFIG_KEYS: Final = frozenset({"merge_how", "merge_type", "output"})
"""A cloud-config that has only these keys does nothing to the node."""
_BOTTLEROCKET_JOIN_SETTINGS: Final = frozenset(
    {
        *("api-server", "authentication-mode", "bootstrap-token", "cloud-provider", "cluster-certificate"),
        *("cluster-name", "hostname-override", "hostname-override-source", "provider-id"),
    }
)
"""The keys of Bottlerocket's ``settings.kubernetes`` that Joinery sets itself."""
_BOTTLEROCKET_FLAG_TABLES: Final = {
    "node-labels": "=",
    "kube-reserved": "=",
    "system-reserved": "=",
    "eviction-hard": "<",
}
"""Maps each Bottlerocket table that is a kubelet flag to the flag's separator between key and value."""
_NOTE_BY_PATTERN: Final = {
    # apt-get install -y kubelet, also across continued lines
    r"\b(apt|apt-get|dnf|yum)\b(.|\\\n)*\binstall\b(.|\\\n)*\bkubelet\b": (
        "userData installs Kubernetes itself, so you must edit userData whenever you upgrade the cluster. If the "
        "script does nothing else, delete it: Joinery then installs containerd and the cluster's own version"
    ),
    # mdadm --create, followed anywhere by /var/lib/kubelet
    r"(?s)\bmdadm\b.*--create.*/var/lib/(kubelet|containerd)": (
        "userData puts the kubelet's directory on local disks, which Joinery does not account for; replace that with "
        "instanceStorePolicy: RAID0"
    ),
    r"(?m)^#include": (
        "userData includes files from elsewhere, which were not read; make sure that those files do not run kubeadm "
        "join"
    ),
    # reboot or shutdown -r outside a comment, or cloud-init's power_state
    r"(?m)^[^#\n]*\b(reboot|shutdown +-r)\b|^power_state:": "userData may reboot; any reboot must come after the join",
}
"""Maps a pattern to the note that is added if the new userData matches it."""


class ImportedUserData(msgspec.Struct, frozen=True):
    """The new userData, the kubelet options found in the old one, and notes on both."""

    text: str
    """Empty if nothing of the old userData is needed."""
    kubelet: KubeletOptions
    notes: tuple[str, ...] = ()
    old_text: str = ""
    """The old userData with its scripts and files, used to guess the operating system. It contains secrets."""


class _Transform(msgspec.Struct):
    """What one pass of ``_transform_parts`` does to the pieces of userData, in any format.

    Both passes must call ``rewrite_source`` with equal sources, whatever the other fields are. The second pass looks
    them up, and raises ``KeyError`` for a source that the first has not seen.
    """

    rewrite_source: Callable[[UserDataSource], str]
    """Returns the new text of a script or file."""
    rewrite_settings: Callable[[dict[str, Any]], dict[str, Any]]
    """Returns a new mapping for the structured settings: everything that is neither a script nor a file."""
    runcmd_as_script: bool = False
    """Whether a cloud-config's ``runcmd`` becomes a script of its own. Only a script gets Joinery's token."""
    notes: list[str] = []
    """Collects the notes of this pass."""


def import_user_data(user_data: str) -> ImportedUserData:
    """Convert a group's userData for an EC2NodeClass. Raises ``InvalidUserData`` if it cannot be read.

    Removes secrets, makes the join use Joinery's token, and extracts labels, taints and kubelet settings.
    """
    text = cloud_init.unpack_user_data(user_data)
    if cloud_init.format_of(text) == "TOML":
        return _import_bottlerocket(text)

    sources = _collect_sources(text)
    all_source_text = "\n".join(source.text for source in sources)
    other_distribution = _find_other_distribution(sources)
    # Redaction comes first, because the notes of the later steps quote lines of the userData.
    redactor = SecretRedactor(all_source_text, is_foreign=bool(other_distribution))
    redacted_sources = {source: dataclasses.replace(source, text=redactor.text(source.text)) for source in sources}
    rewriter = JoinRewriter(list(redacted_sources.values()))
    new_texts = {source: rewriter.rewrite(redacted) for source, redacted in redacted_sources.items()}

    # The second pass. If no source has changed, ``runcmd`` has no join that needs the token, and can stay where it is.
    transform = _Transform(
        rewrite_source=lambda source: new_texts[source],
        rewrite_settings=redactor.values,
        runcmd_as_script=any(source.text != new_text for source, new_text in new_texts.items()),
    )
    parts = _transform_parts(text, transform)
    if rewriter.needs_join_script and parts[0].content_type != _IGNITION:  # Ignition cannot have a second part
        parts.append(MimePart(SCRIPT, rewriter.join_script()))
    notes = [*rewriter.notes, *transform.notes]

    # Drop the scripts if they only join, and with them the notes on how their joins were rewritten.
    scripts = [part for part in parts if part.content_type == SCRIPT]
    if rewriter.has_found_join and scripts and all(rewriter.only_joins(script.text) for script in scripts):
        parts = [part for part in parts if part not in scripts]
        notes = [note for note in notes if FRESH_TOKEN_PHRASE not in note]
        notes.append("userData's script only joined the node, which Joinery does itself, so it is left out")

    new_user_data = _combine_parts(parts)
    # Files may be encoded within their parts, so their plain texts are searched too.
    searchable_text = "\n".join([*(part.text for part in parts), *new_texts.values()]) if parts else ""
    notes += _review_notes(rewriter, other_distribution, searchable_text, has_user_data=bool(new_user_data))
    notes += _kubelet_notes(rewriter.kubelet)
    notes += _secret_notes(redacted_sources.values(), searchable_text)
    return ImportedUserData(new_user_data, rewriter.kubelet, tuple(notes), old_text=f"{text}\n{all_source_text}")


def _collect_sources(text: str) -> list[UserDataSource]:
    """Return all scripts and files of userData. This is the first pass, whose result and notes are discarded."""
    sources: list[UserDataSource] = []

    def collect(source: UserDataSource) -> str:
        sources.append(source)
        return source.text

    _transform_parts(text, _Transform(rewrite_source=collect, rewrite_settings=dict))  # dict only copies
    return sources


def _find_other_distribution(sources: Iterable[UserDataSource]) -> str:
    """Return the distribution other than kubeadm, such as k3s, that the sources set up; "" if there is none."""
    lines = []
    for source in sources:
        for _, line in source.own_lines():
            lines += [source.origin, line]  # a file's path, such as /etc/rancher/k3s/config.yaml, may be the only sign
    return detect_distribution("\n".join(lines))


def _combine_parts(parts: Sequence[MimePart]) -> str:
    if not parts:
        return ""
    return parts[0].text if len(parts) == 1 else cloud_init.build_mime_archive(parts)


def _review_notes(
    rewriter: JoinRewriter, other_distribution: str, searchable_text: str, *, has_user_data: bool
) -> Iterator[str]:
    """Yield the notes on what the user should check in the new userData as a whole."""
    if other_distribution:
        yield (
            f"userData joins nodes to {other_distribution}, but Joinery joins them with kubeadm: a cluster that was "
            "not created by kubeadm cannot use these nodes"
        )
    elif has_user_data and not rewriter.has_found_join:
        yield (
            "no join command was recognized in userData; if it has one, remove it, because Joinery joins nodes itself"
        )
    for pattern, note in _NOTE_BY_PATTERN.items():
        if re.search(pattern, searchable_text):
            yield note
    if has_user_data and rewriter.kubelet.has_remaining_flags:
        yield (
            "userData still gives the kubelet labels or settings that are now in the manifests too; remove them from "
            "userData before you change them in the manifests, because the flags and drop-in files in userData take "
            "precedence"
        )


def _kubelet_notes(kubelet: KubeletOptions) -> Iterator[str]:
    """Yield the notes on the kubelet's options, and warnings about a control-plane join or a discovery file."""
    for note, location in kubelet.notes.items():
        yield f"{location}: {note}"
    if "control-plane" in kubelet.join_flags:
        yield "userData joins control-plane nodes, but Joinery launches only workers; keep this group"
    if "discovery-file" in kubelet.join_flags:
        yield (
            "userData joined with a discovery file; joining with a token needs anonymous access to the ConfigMap "
            "cluster-info"
        )


def _secret_notes(redacted_sources: Iterable[UserDataSource], new_text: str) -> Iterator[str]:
    """Yield a note that lists where secrets were removed, if ``new_text`` contains the placeholder for one."""
    if REMOVED_SECRET not in new_text:
        return
    locations = []
    for source in redacted_sources:
        for line_number, line in enumerate(source.text.split("\n"), 1):
            if REMOVED_SECRET in line and line.strip() in new_text:  # the line itself may have been dropped since
                locations.append(source.location(line_number))
    location_list = f" ({'; '.join(locations)})" if locations else ""
    yield (
        f"userData contained secrets{location_list}, which are not printed. Replace each {REMOVED_SECRET}, preferably "
        "with a command that fetches the secret at boot"
    )


def _transform_parts(text: str, transform: _Transform) -> list[MimePart]:
    """Split userData into its parts, transform each, and return those that remain. Scripts come last."""
    if cloud_init.format_of(text) == _IGNITION:
        return [MimePart(_IGNITION, _transform_ignition(text, transform))]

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


def _transform_cloud_config(text: str, transform: _Transform) -> tuple[str, str]:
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


def _transform_runcmd(entries: Iterable[object], transform: _Transform, *, is_jinja: bool) -> str:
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


def _transform_file_entry(entry: Any, transform: _Transform) -> Any:  # noqa: ANN401 - any YAML value
    """Return the transformed entry of ``write_files``, or None if the file must not be written."""
    if not isinstance(entry, dict):
        return entry
    path = str(entry.get("path", ""))
    if path == "/etc/hostname":
        transform.notes.append(f"{path} is left out, because {NODE_NAME_REASON}")
        return None

    old_text = _cloud_config_file_text(entry)
    if old_text is not None:
        new_text = transform.rewrite_source(UserDataSource(path, old_text, origin=path))
    elif path.endswith(_PUBLIC_BINARY_SUFFIXES):
        return entry
    else:
        new_text = REMOVED_SECRET  # a binary file cannot be searched, and may be a key store or a keytab
    if new_text == old_text:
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
            notes.append(f"cloud-init no longer fills in {quote_excerpt(jinja[0])}; use the command cloud-init query")
        new_lines.append(new_line)
    return "\n".join(new_lines)


def _transform_ignition(text: str, transform: _Transform) -> str:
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
    return [_table(file, "contents"), *_mappings_in(file, "append")]


def _transform_ignition_resource(path: str, resource: dict[str, Any], transform: _Transform) -> None:
    """Transform the content of an Ignition file in place."""
    old_text = _ignition_resource_text(resource)
    if old_text is not None:
        new_text = transform.rewrite_source(UserDataSource(path, old_text, origin=path))
    elif path.endswith(_PUBLIC_BINARY_SUFFIXES):
        return
    else:
        new_text = REMOVED_SECRET  # a binary file cannot be searched, and may be a key store or a keytab
    if new_text != old_text:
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
        if not str(file.get("path")).endswith(_PUBLIC_BINARY_SUFFIXES):
            continue
        for resource, redacted in zip(_ignition_resources(file), _ignition_resources(redacted_file), strict=True):
            if _ignition_resource_text(resource) is None:
                redacted["source"] = resource["source"]


def _mappings_in(section: object, key: str) -> list[dict[str, Any]]:
    """Return a new list of the mappings in the list ``section[key]``; empty if there is no such list."""
    entries = section.get(key) if isinstance(section, dict) else None
    return [entry for entry in entries if isinstance(entry, dict)] if isinstance(entries, list) else []


def _table(section: object, key: str) -> dict[str, Any]:
    """Return the mapping ``section[key]`` itself, not a copy, or an empty one if there is no such mapping."""
    table = section.get(key) if isinstance(section, dict) else None
    return table if isinstance(table, dict) else {}


def _import_bottlerocket(text: str) -> ImportedUserData:
    """Convert Bottlerocket's TOML userData: extract the kubelet's options, and remove the join and any secrets."""
    settings = read_settings(text)["settings"]
    kubelet = _pop_bottlerocket_kubelet_options(settings.get("kubernetes", {}))
    removed_names = _pop_bottlerocket_join_settings(settings)

    non_empty_settings = {name: value for name, value in settings.items() if value != {}}
    new_settings = SecretRedactor(text, is_foreign=False).values(non_empty_settings)
    new_text = format_toml({"settings": new_settings}) if new_settings else ""
    notes = []
    if removed_names:
        notes.append(f"left out of userData, because Joinery sets it: {', '.join(removed_names)}")
    notes += _kubelet_notes(kubelet)
    notes += _secret_notes((), new_text)
    return ImportedUserData(new_text, kubelet, tuple(notes), old_text=text)


def _pop_bottlerocket_kubelet_options(kubernetes: dict[str, Any]) -> KubeletOptions:
    """Remove the labels, taints and capacity settings from ``settings.kubernetes``, and return them.

    Each is rewritten as the kubelet flag that it stands for, so that ``KubeletOptions`` can parse it.
    """
    kubelet = KubeletOptions()
    location = "settings.kubernetes"
    for flag, separator in _BOTTLEROCKET_FLAG_TABLES.items():
        if table := kubernetes.pop(flag, None):
            kubelet.add_flag(flag, ",".join(f"{key}{separator}{value}" for key, value in table.items()), location)
    if "max-pods" in kubernetes:
        kubelet.add_flag("max-pods", str(kubernetes.pop("max-pods")), location)
    for key, one_or_many in _table(kubernetes, "node-taints").items():
        values = one_or_many if isinstance(one_or_many, list) else [one_or_many]
        for value_and_effect in values:
            kubelet.add_flag("register-with-taints", f"{key}={value_and_effect}", location)
    kubernetes.pop("node-taints", None)
    return kubelet


def _pop_bottlerocket_join_settings(settings: dict[str, Any]) -> list[str]:
    """Remove the settings and the bootstrap containers that join or name the node, and return their names."""
    containers = _table(settings, "bootstrap-containers")
    joining_containers = []
    for name in containers:
        script = cloud_init.whole_text(str(_table(containers, name).get("user-data", "")))
        if "bootstrap-token" in script:
            joining_containers.append(name)

    removed_names = []
    for table, names in (
        (settings.get("kubernetes", {}), _BOTTLEROCKET_JOIN_SETTINGS),
        (containers, joining_containers),
        (settings.get("network", {}), ["hostname"]),
    ):
        for name in sorted(names):
            if table.pop(name, None) is not None:
                removed_names.append(name)
    return removed_names
