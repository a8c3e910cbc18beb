"""Converts a group's userData, in any format, for an EC2NodeClass: secrets are removed and a fresh token is used."""

import base64
import dataclasses
import json
import re
import shlex
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final
from urllib.parse import quote, unquote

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
from agent.manifests.yaml_writer import dumped
from agent.migration.userdata.join_command import NAMES_NODE, JoinRewriter, distribution
from agent.migration.userdata.kubelet_options import KubeletOptions
from agent.migration.userdata.scripts_and_files import UserDataSource, quoted
from agent.migration.userdata.secret_redaction import SecretRedactor

_JINJA: Final = "## template: jinja\n"
_IGNITION: Final = "Ignition"
_PUBLIC_BINARY_FILES: Final = (".gpg", ".crt", ".cer")
"""The keys of package repositories, and certificates."""
_IDLE_KEYS: Final = frozenset({"merge_how", "merge_type", "output"})
_JOINING_SETTINGS: Final = frozenset(
    {
        *("api-server", "authentication-mode", "bootstrap-token", "cloud-provider", "cluster-certificate"),
        *("cluster-name", "hostname-override", "hostname-override-source", "provider-id"),
    }
)
"""Bottlerocket's settings that Joinery sets."""
_KUBELET_SETTINGS: Final = {"node-labels": "=", "kube-reserved": "=", "system-reserved": "=", "eviction-hard": "<"}
"""Maps each Bottlerocket table that is a kubelet flag to the flag's separator between key and value."""
_ADVICE: Final = {
    r"\b(apt|apt-get|dnf|yum)\b(.|\\\n)*\binstall\b(.|\\\n)*\bkubelet\b": (
        "userData installs Kubernetes itself, so change it when you upgrade the cluster. If that is all that it is "
        "for, delete it: Joinery then installs containerd and the cluster's own version"
    ),
    r"(?s)\bmdadm\b.*--create.*/var/lib/(kubelet|containerd)": (
        "userData puts the kubelet's directory on local disks, which plans do not know; replace that by "
        "instanceStorePolicy: RAID0"
    ),
    r"(?m)^#include": "userData includes files from elsewhere, which were not read; they must not join the node",
    r"(?m)^[^#\n]*\b(reboot|shutdown +-r)\b|^power_state:": "userData may reboot; that must follow the join",
}
"""Maps a pattern to the note that is added if the new userData matches it."""


class ImportedUserData(msgspec.Struct, frozen=True):
    """The new userData, the kubelet options found in the old one, and notes on both."""

    text: str
    kubelet: KubeletOptions
    notes: tuple[str, ...] = ()
    old_text: str = ""
    """The old userData with its scripts and files, used to guess the operating system. It contains secrets."""


class _Changes(msgspec.Struct):
    """The functions that transform the pieces of userData in any format, and a list that collects notes."""

    text: Callable[[UserDataSource], str]
    settings: Callable[[dict[str, Any]], dict[str, Any]]
    """Transforms the structured settings: everything that is neither a script nor a file."""
    runcmd_as_script: bool = False
    notes: list[str] = []


def import_user_data(user_data: str) -> ImportedUserData:
    """Convert a group's userData for an EC2NodeClass. Raises ``UserDataFault`` if it cannot be read.

    Removes secrets, makes the join use Joinery's token, and extracts labels, taints and kubelet settings.
    """
    text = cloud_init.unpacked(user_data)
    if cloud_init.format_of(text) == "TOML":
        return _import_bottlerocket(text)
    old = _sources(text)
    whole = "\n".join(source.text for source in old)
    foreign = distribution("\n".join(f"{s.head}\n{line}" for s in old for _, line in s.own_lines()))
    redaction = SecretRedactor(whole, is_foreign=bool(foreign))
    clean = {s: dataclasses.replace(s, text=redaction.text(s.text)) for s in old}
    joining = JoinRewriter(list(clean.values()))
    new = {source: joining.rewritten(clean[source]) for source in clean}
    changes = _Changes(new.__getitem__, redaction.values, runcmd_as_script=any(s.text != new[s] for s in new))
    parts = _changed_parts(text, changes)
    if joining.joins_elsewhere and parts[0].content_type != _IGNITION:
        parts.append(MimePart(SCRIPT, joining.last_script()))
    notes = [*joining.notes, *changes.notes]
    scripts = [part for part in parts if part.content_type == SCRIPT]
    if joining.joins and scripts and all(joining.only_joins(part.text) for part in scripts):
        parts = [part for part in parts if part not in scripts]
        notes = [note for note in notes if "fresh token from Joinery" not in note]
        notes.append("userData's script only joined the node, which Joinery does itself, so it is left out")
    result = parts[0].text if len(parts) == 1 else cloud_init.archive(parts) if parts else ""
    readable = "\n".join([*(part.text for part in parts), *(new.values() if parts else ())])
    if foreign:
        notes.append(
            f"userData joins nodes to {foreign}, but Joinery joins them with kubeadm: a cluster that is not made by "
            "kubeadm cannot use these nodes"
        )
    elif result and not joining.joins:
        notes.append("nothing in userData is known to join a node; remove what does, since Joinery joins nodes itself")
    notes += [note for pattern, note in _ADVICE.items() if re.search(pattern, readable)]
    if result and joining.kubelet.has_flags:
        notes.append(
            "userData still gives the kubelet labels or settings that are now in the manifests too; remove them from "
            "userData before you change them there, because its flags and drop-in files win"
        )
    notes += [*_kubelet_notes(joining.kubelet), *_secret_notes(clean.values(), readable)]
    return ImportedUserData(result, joining.kubelet, tuple(notes), f"{text}\n{whole}")


def _kubelet_notes(kubelet: KubeletOptions) -> Iterator[str]:
    """Yield the notes on the kubelet's options, and warnings about a control-plane join or a discovery file."""
    yield from (f"{place}: {sentence}" for sentence, place in kubelet.notes.items())
    if "control-plane" in kubelet.join_flags:
        yield "userData joins control-plane nodes, but Joinery launches only workers; keep this group"
    if "discovery-file" in kubelet.join_flags:
        yield "userData joined with a discovery file; by token it needs anonymous access to the ConfigMap cluster-info"


def _secret_notes(sources: Iterable[UserDataSource], result: str) -> Iterator[str]:
    """Yield a note that lists where secrets were removed, if ``result`` contains the placeholder for one."""
    if REMOVED_SECRET in result:
        lines = ((source, n, line) for source in sources for n, line in enumerate(source.text.split("\n"), 1))
        places = [source.place(n) for source, n, line in lines if REMOVED_SECRET in line and line.strip() in result]
        yield (
            f"userData contained secrets{' (' + '; '.join(places) + ')' if places else ''}, which are not printed. "
            f"Replace each {REMOVED_SECRET}, best by a command that fetches the secret at boot"
        )


def _sources(text: str) -> list[UserDataSource]:
    """Return all scripts and files of userData."""
    found = list[UserDataSource]()

    def collect(source: UserDataSource) -> str:
        found.append(source)
        return source.text

    _changed_parts(text, _Changes(collect, dict))
    return found


def _changed_parts(text: str, changes: _Changes) -> list[MimePart]:
    """Split userData into its parts, apply the changes to each part, and return the parts. Scripts come last."""
    if cloud_init.format_of(text) == _IGNITION:
        return [MimePart(_IGNITION, _changed_ignition(text, changes))]
    old = cloud_init.parts(text)
    parts, commands = list[MimePart](), list[MimePart]()
    for number, part in enumerate(old, 1):
        name = "userData" if len(old) == 1 else f"part {number} of userData"
        body = part.text.removeprefix(_JINJA).lstrip()
        if part.content_type == CLOUD_CONFIG or body.startswith("#cloud-config\n"):
            config, script = _changed_cloud_config(part.text, changes)
            parts += [MimePart("text/jinja2" if config.startswith(_JINJA) else CLOUD_CONFIG, config)] if config else []
            commands += [MimePart(SCRIPT, script)] if script else []
        elif part.content_type == SCRIPT or (body.startswith("#!") and part.content_type != BOOTHOOK):
            script = _without_jinja(body, changes) if part.text.startswith(_JINJA) else part.text
            parts.append(MimePart(SCRIPT, changes.text(UserDataSource(name, script, is_main=True))))
        else:
            new = changes.text(UserDataSource(name, part.text, head="bootcmd" if part.content_type == BOOTHOOK else ""))
            parts += [MimePart(part.content_type, new)] if part.content_type != NODE_CONFIG else []
    # cloud-init runs runcmd after the scripts.
    return sorted(parts, key=lambda part: part.content_type == SCRIPT) + commands


def _changed_cloud_config(text: str, changes: _Changes) -> tuple[str, str]:
    """Apply the changes to a cloud-config, and return ``(cloud-config, script)``.

    The script is empty unless ``changes.runcmd_as_script`` is set, which moves the runcmd section there. The
    cloud-config is empty if nothing useful remains in it.
    """
    old = cloud_init.cloud_config(text)
    lists = {key: value for key in ("write_files", "bootcmd", "runcmd") if isinstance(value := old.get(key), list)}
    unwanted = dict.fromkeys(HOST_NAME_KEYS, NAMES_NODE)
    unwanted["swap"] = "the kubelet does not start with swap"
    changes.notes += [
        f"{key} of the cloud-config is left out, because {unwanted[key]}" for key in old if key in unwanted
    ]
    config = changes.settings({key: value for key, value in old.items() if key not in unwanted and key not in lists})
    if files := [_changed_file_entry(entry, changes) for entry in lists.get("write_files", ())]:
        config["write_files"] = [entry for entry in files if entry is not None]
    for number, entry in enumerate(lists.get("bootcmd", ()), 1):
        new = changes.text(UserDataSource(f"bootcmd {number}", _command_line(entry), head="bootcmd"))
        config.setdefault("bootcmd", []).append(entry if new == _command_line(entry) else new)
    script = ""
    if "runcmd" in lists:
        commands = "".join(f"{_command_line(entry)}\n" for entry in lists["runcmd"])
        commands = _without_jinja(commands, changes) if text.startswith(_JINJA) else commands
        script = changes.text(UserDataSource("runcmd", f"#!/bin/sh\n{commands}", is_main=True, first_line=0))
        if not changes.runcmd_as_script:
            config["runcmd"], script = lists["runcmd"], ""
    if config == old:
        return text, script
    config = {key: value for key, value in config.items() if value != []}
    body = "" if config.keys() <= _IDLE_KEYS else f"#cloud-config\n{dumped(config)}"
    return (_JINJA + body if text.startswith(_JINJA) and re.search(r"\{[{%]", body) else body), script


def _changed_file_entry(entry: Any, changes: _Changes) -> Any:  # noqa: ANN401 - any YAML value
    """Return an entry of write_files with the changes applied, or None if the file must not be written."""
    if not isinstance(entry, dict):
        return entry
    path, content = str(entry.get("path", "")), entry.get("content") or ""
    if path == "/etc/hostname":
        changes.notes.append(f"{path} is left out, because {NAMES_NODE}")
        return None
    is_encoded = isinstance(content, bytes) or entry.get("encoding", "text/plain") != "text/plain"
    content = base64.b64encode(content).decode() if isinstance(content, bytes) else str(content)
    old = cloud_init.decoded(content) if is_encoded and content.isascii() else content
    if old is None:
        # A binary file cannot be searched, and may be a key store or a keytab.
        if path.endswith(_PUBLIC_BINARY_FILES):
            return entry
        new = REMOVED_SECRET
    else:
        new = changes.text(UserDataSource(path, old, head=path))
    if new == old:
        return entry
    return {key: value for key, value in entry.items() if key != "encoding"} | {"content": new}


def _command_line(entry: object) -> str:
    return shlex.join(map(str, entry)) if isinstance(entry, list) else str(entry).rstrip("\n")


def _without_jinja(script: str, changes: _Changes) -> str:
    """Return the script with cloud-init's Jinja variables replaced by ``cloud-init query`` commands.

    Adds a note for each line that still contains Jinja.
    """
    lines = script.split("\n")
    for number, line in enumerate(lines):
        if "'" not in line:
            lines[number] = re.sub(r"\{\{ *([\w.]+) *\}\}", r"$(cloud-init query \1)", line)
        if left := re.search(r"\{[{%][^}]*\}*", lines[number]):
            changes.notes.append(f"cloud-init no longer fills in {quoted(left[0])}; use the command cloud-init query")
    return "\n".join(lines)


def _changed_ignition(text: str, changes: _Changes) -> str:
    """Return an Ignition configuration with the changes applied to its files, units and settings."""
    old, config = read_ignition(text), read_ignition(text)
    for file in _entries(config.get("storage"), "files"):
        path, content = str(file.get("path")), _file_text(file)
        if path == "/etc/hostname":
            changes.notes.append(f"{path} is left out, because {NAMES_NODE}")
            config["storage"]["files"].remove(file)
        elif (new := changes.text(UserDataSource(path, content, head=path))) != content:
            file["contents"] = {"source": f"data:,{quote(new)}"}
    for unit in _entries(config.get("systemd"), "units"):
        for file in (unit, *_entries(unit, "dropins")):
            if file.get("contents"):
                file["contents"] = changes.text(UserDataSource(str(file.get("name")), str(file["contents"])))
    config = changes.settings(config)
    return text if config == old else json.dumps(config, indent=2) + "\n"


def _entries(section: object, key: str) -> list[dict[str, Any]]:
    """Return the mappings in the list ``section[key]``, or an empty list if there is no such list."""
    listed = section.get(key) if isinstance(section, dict) else None
    return [entry for entry in listed if isinstance(entry, dict)] if isinstance(listed, list) else []


def _table(settings: object, key: str) -> dict[str, Any]:
    table = settings.get(key) if isinstance(settings, dict) else None
    return table if isinstance(table, dict) else {}


def _file_text(file: Mapping[str, Any]) -> str:
    """Return the content of an Ignition file entry. Returns "" if the content is not in a ``data:`` URL."""
    header, _, data = str(_table(file, "contents").get("source") or "").partition(",")
    if not header.startswith("data:"):
        return ""
    data = unquote(data)
    return cloud_init.decoded(data) or "" if header.endswith(";base64") and data.isascii() else data


def _import_bottlerocket(text: str) -> ImportedUserData:
    """Convert Bottlerocket's TOML userData for an EC2NodeClass.

    Extracts the kubelet's options. Removes secrets, the settings for joining, and each bootstrap container whose script
    mentions the bootstrap token.
    """
    settings, kubelet = read_settings(text)["settings"], KubeletOptions()
    kubernetes, place = settings.get("kubernetes", {}), "settings.kubernetes"
    for name, sign in _KUBELET_SETTINGS.items():
        if table := kubernetes.pop(name, None):
            kubelet.take(name, ",".join(f"{key}{sign}{value}" for key, value in table.items()), place)
    if "max-pods" in kubernetes:
        kubelet.take("max-pods", str(kubernetes.pop("max-pods")), place)
    for key, values in _table(kubernetes, "node-taints").items():
        for value in values if isinstance(values, list) else [values]:
            kubelet.take("register-with-taints", f"{key}={value}", place)
    kubernetes.pop("node-taints", None)
    containers = _table(settings, "bootstrap-containers")
    scripts = {name: cloud_init.whole_text(str(_table(containers, name).get("user-data", ""))) for name in containers}
    joining = [name for name, script in scripts.items() if "bootstrap-token" in script]
    removed = list[str]()
    for table, names in (
        (kubernetes, _JOINING_SETTINGS),
        (containers, joining),
        (settings.get("network", {}), ["hostname"]),
    ):
        removed += [name for name in sorted(names) if table.pop(name, None) is not None]
    left = SecretRedactor(text, is_foreign=False).values(
        {name: value for name, value in settings.items() if value != {}}
    )
    result = format_toml({"settings": left}) if left else ""
    notes = [f"left out of userData, because Joinery sets it: {', '.join(removed)}"] if removed else []
    return ImportedUserData(result, kubelet, (*notes, *_kubelet_notes(kubelet), *_secret_notes((), result)), text)
