"""Checks that new nodes have the iSCSI and NFS clients that the cluster's volumes need.

The kubelet and storage systems such as Longhorn mount these volumes with programs on the node. If somebody installed
them on the existing workers by hand, pods with such volumes cannot start on a new node. So this looks for the package
names in each EC2NodeClass's userData, and suggests the commands to add.
"""

from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from agent.kube import api_paths
from agent.manifests import EC2NodeClassSpec
from agent.manifests.userdata_checks.ami_families import BY_NAME
from agent.manifests.userdata_checks.cloud_init import whole_text
from agent.model.messages.quoting import shell_quote
from agent.preflight.check_context import CheckContext
from agent.preflight.finding import Finding, Level
from agent.preflight.list_formatting import format_node_classes


class _StorageClient(NamedTuple):
    """A program that a node needs in order to mount a kind of volume."""

    name: str
    volume_field: str
    """The field that such a volume has in a pod's ``volumes``, or in a PersistentVolume's spec."""
    daemonsets: tuple[str, ...]
    """The DaemonSets of the storage systems that need the client."""
    packages: dict[str, str]
    """The package's name, by package manager. The keys are those of ``_INSTALL_COMMANDS``."""
    service: str = ""
    """The systemd service that must run, or "" if there is none."""


_LONGHORN_DAEMONSET: Final = "longhorn-manager"
_CLIENTS: Final = (
    _StorageClient(
        name="iSCSI",
        volume_field="iscsi",
        daemonsets=(_LONGHORN_DAEMONSET, "openebs-cstor-csi-node", "openebs-jiva-csi-node"),
        packages={"apt": "open-iscsi", "dnf": "iscsi-initiator-utils"},
        service="iscsid",
    ),
    _StorageClient(
        name="NFS",
        volume_field="nfs",
        daemonsets=(_LONGHORN_DAEMONSET,),
        packages={"apt": "nfs-common", "dnf": "nfs-utils"},
    ),
)
_INSTALL_COMMANDS: Final = {"apt": "apt-get update && apt-get install -y", "dnf": "dnf install -y"}


def check_storage_clients(context: CheckContext) -> Iterator[Finding]:
    """Warn about the classes that do not set up a client which something in the cluster needs."""
    # Each volume comes with a name for messages: its own, or that of the workload that defines it inline.
    named_volumes: list[tuple[str, dict[str, Any]]] = []
    for volume in context.list_objects(api_paths.persistent_volumes()):
        named_volumes.append((f"PersistentVolume {volume['metadata']['name']}", volume["spec"]))
    for pod in context.pods:
        named_volumes += [(pod.workload, volume) for volume in pod.spec.get("volumes") or ()]

    for client in _CLIENTS:
        dependents = [name for name in client.daemonsets if name in context.daemonsets]
        dependents += [name for name, volume in named_volumes if volume.get(client.volume_field)]
        if dependents:
            yield from _check_client(context, client, dependents)


def _check_client(context: CheckContext, client: _StorageClient, dependents: list[str]) -> Iterator[Finding]:
    """Yield the findings for one client. ``dependents`` names what needs it, and must not be empty."""
    # Classes with the same level and advice share one finding.
    classes_by_result: dict[tuple[Level, str], list[str]] = {}
    for name, spec in context.class_specs.items():
        fix = _installation_advice(client, spec, is_for_longhorn=_LONGHORN_DAEMONSET in dependents)
        if not fix:
            continue
        level: Level = "warn"
        # A term without an alias selects the user's own AMI, which may have the client already.
        if any(not term.alias for term in spec.ami_selector_terms):
            level = "unknown"
            fix = f"unless its image has one, {fix}"
        classes_by_result.setdefault((level, fix), []).append(name)

    for (level, fix), class_names in classes_by_result.items():
        classes = format_node_classes(class_names)
        message = f"{dependents[0]} needs an {client.name} client on its node, and {classes} does not install one"
        yield Finding("storage", level, message, fix)


def _installation_advice(client: _StorageClient, spec: EC2NodeClassSpec, *, is_for_longhorn: bool) -> str:
    """Return advice on how the class's nodes get the client, or "" if its userData or its amiFamily provides it."""
    script = whole_text(spec.user_data or "")
    # Any mention of a package or of the service counts as installing the client.
    if any(word in script for word in (*client.packages.values(), client.service) if word):
        return ""

    family = BY_NAME[spec.family]
    is_flatcar = family.user_data == "Ignition"
    commands = []
    if family.package_manager != "none":
        commands.append(f"{_INSTALL_COMMANDS[family.package_manager]} {client.packages[family.package_manager]}")
    elif not is_flatcar:  # Flatcar has no package manager either, but includes both clients
        return (
            "keep the pods with such volumes off these nodes, or use an amiFamily such as Ubuntu, on which you can "
            "install the client"
        )

    advice = "add to a script in spec.userData"
    if client.service:
        commands.append(f"systemctl enable --now {shell_quote(client.service)}")
        if is_for_longhorn:  # https://github.com/longhorn/longhorn/issues/1210
            commands.append("systemctl mask --now multipathd.socket multipathd.service")
            advice = f"multipathd can block Longhorn's mounts, so stop that too; {advice}"
    return f"{advice}: `{' && '.join(commands)}`" if commands else ""
