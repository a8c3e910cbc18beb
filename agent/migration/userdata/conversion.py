"""Converts an Auto Scaling group's userData, in any format, into userData for an EC2NodeClass.

The old userData cannot simply be copied. It joins the node with a token of its own, and may contain secrets that must
not end up in Git. Everything else in it should keep working, so it is changed as little as possible.

The formats are cloud-init (a script, a cloud-config, or a MIME archive of these), Ignition, and Bottlerocket's TOML.
The first two contain *sources*: scripts and files. How one source is rewritten can depend on another, for example on a
variable that is set there. So ``_transform_parts`` walks the userData twice. The first pass only collects the sources.
They are then redacted and rewritten together, and the second pass puts each new text where the old one was.

A *note* is a message for the user about what was changed, or what they have to check.
"""

import dataclasses
import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

import msgspec

from agent.manifests.userdata_checks import cloud_init
from agent.manifests.userdata_checks.cloud_init import (
    SCRIPT,
    MimePart,
)
from agent.manifests.userdata_checks.shell_scripts import REMOVED_SECRET
from agent.migration.userdata.bottlerocket_settings import convert_bottlerocket
from agent.migration.userdata.cloud_init_parts import transform_cloud_init
from agent.migration.userdata.ignition_config import transform_ignition
from agent.migration.userdata.join_command import (
    FRESH_TOKEN_PHRASE,
    JoinRewriter,
)
from agent.migration.userdata.join_detection import detect_distribution
from agent.migration.userdata.kubelet_options import KubeletOptions
from agent.migration.userdata.scripts_and_files import UserDataSource
from agent.migration.userdata.secret_redaction import SecretRedactor
from agent.migration.userdata.transform import Transform

_IGNITION: Final = "Ignition"
"""The name of that format. It also serves as the content type of the single part that such userData has."""
_NOTE_BY_PATTERN: Final = {
    # apt-get install -y kubelet, also across continued lines
    r"\b(apt|apt-get|dnf|yum)\b(.|\\\n)*\binstall\b(.|\\\n)*\bkubelet\b": (
        "userData installs Kubernetes itself, so you must edit userData whenever you upgrade the cluster. If the "
        "script does nothing else, delete the script: Joinery then installs containerd and the cluster's Kubernetes "
        "version"
    ),
    # mdadm --create, followed anywhere by /var/lib/kubelet
    r"(?s)\bmdadm\b.*--create.*/var/lib/(kubelet|containerd)": (
        "userData puts the kubelet's directory on local disks, whose capacity Joinery does not count as ephemeral "
        "storage; replace those commands with instanceStorePolicy: RAID0 in the EC2NodeClass"
    ),
    r"(?m)^#include": (
        "userData includes files with #include, which Joinery has not read; make sure that those files do not run "
        "kubeadm join"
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
    redacted_sources = {
        source: dataclasses.replace(source, text=redactor.text(source.text, source.origin)) for source in sources
    }
    rewriter = JoinRewriter(list(redacted_sources.values()))
    new_texts = {source: rewriter.rewrite(redacted) for source, redacted in redacted_sources.items()}

    # The second pass. If no source has changed, ``runcmd`` has no join that needs the token, and can stay where it is.
    transform = Transform(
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
        notes.append(
            "userData's script only joined the node, which Joinery does itself, so the script is left out of the "
            "EC2NodeClass"
        )

    new_user_data = _combine_parts(parts)
    # Files may be encoded within their parts, so their plain texts are searched too.
    searchable_text = "\n".join([*(part.text for part in parts), *new_texts.values()]) if parts else ""
    notes += _review_notes(rewriter, other_distribution, searchable_text, has_user_data=bool(new_user_data))
    notes += _kubelet_notes(rewriter.kubelet)
    notes += _secret_notes(redacted_sources.values(), searchable_text)
    return ImportedUserData(new_user_data, rewriter.kubelet, tuple(notes), old_text=f"{text}\n{all_source_text}")


def _import_bottlerocket(text: str) -> ImportedUserData:
    converted = convert_bottlerocket(text)
    notes = []
    if converted.removed_names:
        notes.append(f"left out of userData, because Joinery sets it: {', '.join(converted.removed_names)}")
    notes += _kubelet_notes(converted.kubelet)
    notes += _secret_notes((), converted.text)
    return ImportedUserData(converted.text, converted.kubelet, tuple(notes), old_text=text)


def _transform_parts(text: str, transform: Transform) -> list[MimePart]:
    if cloud_init.format_of(text) == _IGNITION:
        return [MimePart(_IGNITION, transform_ignition(text, transform))]
    return transform_cloud_init(text, transform)


def _collect_sources(text: str) -> list[UserDataSource]:
    """Return all scripts and files of userData. This is the first pass, whose result and notes are discarded."""
    sources: list[UserDataSource] = []

    def collect(source: UserDataSource) -> str:
        sources.append(source)
        return source.text

    _transform_parts(text, Transform(rewrite_source=collect, rewrite_settings=dict))  # dict only copies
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
            f"userData joins nodes to {other_distribution}, but Joinery joins them with kubeadm: use these manifests "
            "only if your cluster was created by kubeadm"
        )
    elif has_user_data and not rewriter.has_found_join:
        yield (
            "no join command was recognized in userData; if userData does join the node, remove that command, because "
            "Joinery joins nodes itself"
        )
    for pattern, note in _NOTE_BY_PATTERN.items():
        if re.search(pattern, searchable_text):
            yield note
    if has_user_data and rewriter.kubelet.has_remaining_flags:
        yield (
            "userData still gives the kubelet labels or settings that are now in the manifests too; remove these "
            "duplicates from userData, or later changes to them in the manifests have no effect, because the flags and "
            "drop-in files in userData take precedence"
        )


def _kubelet_notes(kubelet: KubeletOptions) -> Iterator[str]:
    """Yield the notes on the kubelet's options, and warnings about a control-plane join or a discovery file."""
    for note, location in kubelet.notes.items():
        yield f"{location}: {note}"
    if "control-plane" in kubelet.join_flags:
        yield "userData joins control-plane nodes, but Joinery launches only workers; keep this group"
    if "discovery-file" in kubelet.join_flags:
        yield (
            "userData joined with a discovery file, but new nodes join with a bootstrap token; make sure that the API "
            "server allows anonymous requests to read ConfigMap kube-public/cluster-info"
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
