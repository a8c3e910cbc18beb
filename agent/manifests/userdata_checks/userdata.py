"""Reads and checks ``spec.userData``. Harmless flaws are corrected; others raise an error that explains the fix."""

import json
import re
from collections.abc import Iterator
from typing import Any, Final

import msgspec

from agent.manifests.userdata_checks.ami_families import BY_NAME
from agent.manifests.userdata_checks.bottlerocket import read_settings
from agent.manifests.userdata_checks.cloud_init import (
    CLOUD_CONFIG,
    NODE_CONFIG,
    SCRIPT,
    InvalidUserData,
    MimePart,
    cloud_config,
    config_sets_host_name,
    has_node_config,
    parts,
    unpacked,
    whole_text,
)
from agent.manifests.userdata_checks.shell_scripts import (
    REMOVED_SECRET,
    calls_kubeadm_join,
    has_join_command,
    has_token,
    script_sets_host_name,
    unfinished_document,
)

EKS_ONLY: Final = ("/etc/eks/bootstrap.sh", "nodeadm")
"""Programs that join a node to EKS; only EKS's own images have them."""
PLAIN_BYTES: Final = 1_024
"""userData up to this size fits into EC2's limit together with Joinery's own, even if it cannot be compressed."""


class UserData(msgspec.Struct, frozen=True):
    """The user's userData, split into scripts, other cloud-init parts and settings."""

    scripts: tuple[str, ...] = ()
    parts: tuple[MimePart, ...] = ()
    settings: dict[str, Any] = {}
    """An Ignition configuration, or Bottlerocket's settings."""

    @property
    def joins(self) -> bool:
        """Whether one of the scripts calls ``kubeadm join``, so that Joinery's standard join must be left out."""
        return any(map(calls_kubeadm_join, self.scripts))


def read_user_data(family: str, text: str) -> UserData:
    """Check the userData text for this image family, and split it into scripts, cloud-init parts and settings.

    The family must be one for which Joinery generates userData.

    Raises:
        UserDataFault: the text is not in the family's format, or would not work as intended.
    """
    text = unpacked(text)
    if "\0" in text:
        raise InvalidUserData("userData contains a NUL character, which scripts must not")
    if not text:
        return UserData()
    if REMOVED_SECRET in whole_text(text):
        raise InvalidUserData(f"userData contains {REMOVED_SECRET}, where the import left out a secret; replace it")
    kind = BY_NAME[family].user_data
    if kind == "TOML":
        return UserData(settings=read_settings(text))
    if kind == "Ignition" and not text.startswith("#!"):
        return UserData(settings=read_ignition(text))
    found = [MimePart(SCRIPT, text)] if kind == "Ignition" else parts(text)
    for part in found:
        _check_part(part)
    return UserData(
        scripts=tuple(part.text for part in found if part.content_type == SCRIPT),
        parts=tuple(part for part in found if part.content_type != SCRIPT),
    )


def _check_part(part: MimePart) -> None:
    """Raise ``InvalidUserData`` if this part of the userData would not work.

    Rejects an EKS NodeConfig, an unfinished here-document, ``kubeadm join`` outside a script, and invalid cloud-config.
    """
    if part.content_type == NODE_CONFIG or has_node_config(part.text):
        raise InvalidUserData(
            "userData contains a NodeConfig, which only EKS reads; move its kubelet settings to spec.kubelet"
        )
    if part.content_type == SCRIPT:
        if why := unfinished_document(part.text):
            raise InvalidUserData(f"userData: {why}")
    elif has_join_command(part.text):
        raise InvalidUserData(
            "userData calls kubeadm join outside a script, where there is no token; move it into a script, "
            "which starts with #!"
        )
    elif part.content_type == CLOUD_CONFIG:
        cloud_config(part.text)


def is_surely_valid(family: str, text: str) -> bool:
    """Return whether this userData is certain to be valid and small enough, without rendering it.

    Always False for families that use neither cloud-init nor Ignition.
    """
    if BY_NAME[family].user_data not in {"cloud-init", "Ignition"}:
        return False
    try:
        read_user_data(family, text)
        return len(unpacked(text).encode()) <= PLAIN_BYTES
    except InvalidUserData:
        return False


def user_data_notes(family: str, text: str) -> Iterator[str]:
    """Yield warnings about the userData.

    It warns about calls to programs that only EKS images have. If the userData joins the cluster itself, or is for
    Bottlerocket, it also warns about a hard-coded join token and about renaming the machine.
    """
    found = whole_text(text)
    program = next((name for name in EKS_ONLY if re.search(rf"(?<![\w-]){re.escape(name)}\b", found)), None)
    if program is not None and BY_NAME[family].user_data == "cloud-init":
        yield f"{program} exists only on EKS's images; remove it, since nodes join without it"
    is_settings = BY_NAME[family].user_data == "TOML"
    if not (is_settings or calls_kubeadm_join(found) or "JoinConfiguration" in found):
        return
    if has_token(found):
        cure = "remove it" if is_settings else "write $BOOTSTRAP_TOKEN, which each machine gets anew"
        yield f"it contains a join token, which expires after 24 hours unless it was made to stay; {cure}"
    if script_sets_host_name(found) or config_sets_host_name(text):
        yield "it renames the machine, but nodes are known by their instance ID (setting nodeName); leave out the name"


def read_ignition(text: str) -> dict[str, Any]:
    """Parse Flatcar's Ignition configuration. Raises ``InvalidUserData`` unless it is JSON and of version 3."""
    try:
        read = json.loads(text)
        version = str(read["ignition"]["version"])
    except (ValueError, LookupError, TypeError) as error:
        raise InvalidUserData(
            "userData for Flatcar must be a script, which starts with #!, or an Ignition configuration in JSON; to "
            "convert Butane's YAML, run: butane FILE"
        ) from error
    if not version.startswith("3."):
        raise InvalidUserData(f"userData is an Ignition configuration of version {version}; write it for version 3")
    return dict(read)
