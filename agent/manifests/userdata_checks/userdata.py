"""Reads and checks an EC2NodeClass's ``spec.userData``.

Joinery combines the user's userData with its own, which joins the node to the cluster. For that, ``read_user_data``
splits it into scripts, other cloud-init parts and settings, according to the format of the AMI family: cloud-init, TOML
for Bottlerocket, or Ignition for Flatcar.

Harmless flaws, such as Windows line endings, are corrected. Anything that would not work raises ``InvalidUserData``
with the fix. ``user_data_notes`` warns about what works at first but is likely to cause problems.
"""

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
    config_sets_host_name,
    has_node_config,
    parse_cloud_config,
    split_mime_parts,
    unpack_user_data,
    whole_text,
)
from agent.manifests.userdata_checks.shell_scripts import (
    REMOVED_SECRET,
    calls_kubeadm_join,
    find_unfinished_here_document,
    has_join_command,
    has_token,
    script_sets_host_name,
)

EKS_ONLY: Final = ("/etc/eks/bootstrap.sh", "nodeadm")
"""Programs that join a node to EKS; only EKS's own images have them."""
ALWAYS_FITTING_BYTES: Final = 1_024
"""userData up to this size fits into EC2's limit together with Joinery's own, even if it cannot be compressed.

tests/join/test_nodeclass_readiness.py checks that against the templates.
"""


class UserData(msgspec.Struct, frozen=True):
    """The user's userData, split into scripts, other cloud-init parts and settings."""

    scripts: tuple[str, ...] = ()
    parts: tuple[MimePart, ...] = ()
    """The cloud-init parts that are not scripts, such as a cloud-config."""
    settings: dict[str, Any] = {}
    """An Ignition configuration, or Bottlerocket's settings."""

    @property
    def joins(self) -> bool:
        """Whether one of the scripts calls ``kubeadm join``, so that Joinery's standard join must be left out."""
        return any(map(calls_kubeadm_join, self.scripts))


def read_user_data(family: str, text: str) -> UserData:
    """Check the userData text for this image family, and split it into scripts, cloud-init parts and settings.

    ``family`` is a value of ``spec.amiFamily`` for which Joinery generates userData: not Custom, and none of EKS's.

    Raises:
        InvalidUserData: the text is not in the family's format, or would not work as intended.
    """
    text = unpack_user_data(text)
    if "\0" in text:
        raise InvalidUserData("userData contains a NUL character, which is not allowed in a script")
    if not text:
        return UserData()
    if REMOVED_SECRET in whole_text(text):
        raise InvalidUserData(
            f"userData contains {REMOVED_SECRET}, a placeholder for a secret that joinery import did not copy; "
            "replace the placeholder with the value, or with a command that fetches the value"
        )

    family_format = BY_NAME[family].user_data
    if family_format == "TOML":
        return UserData(settings=read_settings(text))
    if family_format == "Ignition":
        if not text.startswith("#!"):
            return UserData(settings=read_ignition(text))
        mime_parts = [MimePart(SCRIPT, text)]  # Joinery also accepts a single script for Flatcar
    else:
        mime_parts = split_mime_parts(text)

    for part in mime_parts:
        _check_part(part)
    return UserData(
        scripts=tuple(part.text for part in mime_parts if part.content_type == SCRIPT),
        parts=tuple(part for part in mime_parts if part.content_type != SCRIPT),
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
        problem = find_unfinished_here_document(part.text)
        if problem:
            raise InvalidUserData(f"userData: {problem}")
    elif has_join_command(part.text):
        raise InvalidUserData(
            "userData calls kubeadm join outside a script, where no bootstrap token is available; move the command "
            "into a script, which starts with #!"
        )
    elif part.content_type == CLOUD_CONFIG:
        parse_cloud_config(part.text)  # raises if it is invalid


def is_surely_valid(family: str, text: str) -> bool:
    """Return whether this userData is certain to be valid and small enough, without rendering it.

    False means invalid or unknown. It is always unknown for families that use neither cloud-init nor Ignition.
    """
    if BY_NAME[family].user_data not in {"cloud-init", "Ignition"}:
        return False
    try:
        read_user_data(family, text)
        return len(unpack_user_data(text).encode()) <= ALWAYS_FITTING_BYTES
    except InvalidUserData:
        return False


def user_data_notes(family: str, text: str) -> Iterator[str]:
    """Yield warnings about the userData.

    It warns about calls to programs that only EKS images have. If the userData joins the cluster itself, or is for
    Bottlerocket, it also warns about a hard-coded join token and about renaming the host.
    """
    content = whole_text(text)
    family_format = BY_NAME[family].user_data
    eks_program = _find_eks_program(content)
    if eks_program is not None and family_format == "cloud-init":
        yield (
            f"{eks_program} exists only on EKS's images; remove that call from userData, because Joinery joins nodes "
            "with kubeadm"
        )

    is_bottlerocket = BY_NAME[family].is_bottlerocket
    may_control_join = is_bottlerocket or calls_kubeadm_join(content) or "JoinConfiguration" in content
    if not may_control_join:
        return
    if has_token(content):
        fix = "remove it" if is_bottlerocket else "write $BOOTSTRAP_TOKEN, which each instance reads at boot"
        yield (f"contains a hard-coded bootstrap token, which expires after 24 hours by default; {fix}")
    if script_sets_host_name(content) or config_sets_host_name(text):  # the latter needs the separate parts
        yield (
            "changes the hostname, but Joinery names nodes by instance ID (see the setting nodeName); remove the "
            "hostname change"
        )


def _find_eks_program(text: str) -> str | None:
    """Return the first of ``EKS_ONLY`` that the text mentions as a whole word, or None."""
    for program in EKS_ONLY:
        if re.search(rf"(?<![\w-]){re.escape(program)}\b", text):
            return program
    return None


def read_ignition(text: str) -> dict[str, Any]:
    """Parse Flatcar's Ignition configuration. Raises ``InvalidUserData`` unless it is JSON and of version 3."""
    try:
        config = json.loads(text)
        version = str(config["ignition"]["version"])
    except (ValueError, LookupError, TypeError) as error:
        raise InvalidUserData(
            "userData for Flatcar must be a script, which starts with #!, or an Ignition configuration in JSON; to "
            "convert Butane's YAML, run: butane FILE"
        ) from error
    if not version.startswith("3."):
        raise InvalidUserData(f"userData is an Ignition configuration of version {version}; write it for version 3")
    return dict(config)
