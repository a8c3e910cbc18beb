"""Checks that new nodes have the iSCSI and NFS clients that volumes need."""

from collections.abc import Iterator
from typing import Final, NamedTuple

from agent.kube import api_paths
from agent.manifests import EC2NodeClassSpec
from agent.manifests.userdata_checks.ami_families import BY_NAME
from agent.manifests.userdata_checks.cloud_init import whole_text
from agent.model.user_messages import shell_quote
from agent.preflight.check_context import CheckContext
from agent.preflight.finding import Finding, Level
from agent.preflight.list_formatting import classes


class _Client(NamedTuple):
    """A program that a node needs in order to mount a kind of volume."""

    name: str
    volume: str
    """The field of such a volume in a pod or a PersistentVolume."""
    daemonsets: tuple[str, ...]
    """DaemonSets of the storage systems that need it."""
    packages: dict[str, str]
    """Its package, by package manager."""
    service: str = ""


_LONGHORN: Final = "longhorn-manager"
_CLIENTS: Final = (
    _Client(
        "iSCSI",
        "iscsi",
        (_LONGHORN, "openebs-cstor-csi-node", "openebs-jiva-csi-node"),
        {"apt": "open-iscsi", "dnf": "iscsi-initiator-utils"},
        "iscsid",
    ),
    _Client("NFS", "nfs", (_LONGHORN,), {"apt": "nfs-common", "dnf": "nfs-utils"}),
)
_INSTALL: Final = {"apt": "apt-get update && apt-get install -y", "dnf": "dnf install -y"}


def check_storage_clients(site: CheckContext) -> Iterator[Finding]:
    """Check that classes install the iSCSI and NFS clients if the cluster has volumes that need them."""
    volumes = [
        (f"PersistentVolume {v['metadata']['name']}", v["spec"]) for v in site.listed(api_paths.persistent_volumes())
    ]
    volumes += [(pod.workload, volume) for pod in site.pods for volume in pod.spec.get("volumes") or ()]
    for client in _CLIENTS:
        users = [name for name in client.daemonsets if name in site.daemonsets]
        users += [name for name, volume in volumes if volume.get(client.volume)]
        lacking: dict[tuple[bool, str], list[str]] = {}
        for name, spec in site.specs.items() if users else ():
            if fix := _installation(client, spec, is_for_longhorn=_LONGHORN in users):
                is_own_image = any(not term.alias for term in spec.ami_selector_terms)
                lacking.setdefault((is_own_image, fix), []).append(name)
        for (is_own_image, fix), without in lacking.items():
            message = f"{users[0]} needs an {client.name} client on its node, and {classes(without)} sets up none"
            level: Level = "unknown" if is_own_image else "warn"
            yield Finding("storage", level, message, f"{'unless its image has one, ' * is_own_image}{fix}")


def _installation(client: _Client, spec: EC2NodeClassSpec, *, is_for_longhorn: bool) -> str:
    """Return advice on how the class's nodes get the client, or "" if its userData or its family provides it."""
    script, family = whole_text(spec.user_data or ""), BY_NAME[spec.family]
    if any(word in script for word in (*client.packages.values(), client.service) if word):
        return ""
    commands = [f"systemctl enable --now {shell_quote(client.service)}"] if client.service else []
    if family.package_manager != "none":
        commands.insert(0, f"{_INSTALL[family.package_manager]} {client.packages[family.package_manager]}")
    elif family.user_data != "Ignition":  # Flatcar has both programs
        return "keep the pods with such volumes off these nodes, or use an amiFamily such as Ubuntu"
    advice = "add to a script in spec.userData"
    if client.service and is_for_longhorn:  # https://github.com/longhorn/longhorn/issues/1210
        commands.append("systemctl mask --now multipathd.socket multipathd.service")
        advice = f"multipathd can block Longhorn's mounts, so stop that too; {advice}"
    return f"{advice}: `{' && '.join(commands)}`" if commands else ""
