"""Converts Bottlerocket's userData, which is TOML with settings instead of scripts.

The old settings join the node with a token of their own, and give the kubelet labels and taints that now belong in a
NodePool. Those are taken out, as are any secrets. The other settings stay.
"""

from typing import Any, Final, NamedTuple

from agent.join.userdata_formats import format_toml
from agent.manifests.userdata_checks import cloud_init
from agent.manifests.userdata_checks.bottlerocket import read_settings
from agent.migration.userdata.kubelet_options import KubeletOptions
from agent.migration.userdata.secret_redaction import SecretRedactor
from agent.migration.userdata.transform import mapping_in

_JOIN_SETTINGS: Final = frozenset(
    {
        *("api-server", "authentication-mode", "bootstrap-token", "cloud-provider", "cluster-certificate"),
        *("cluster-name", "hostname-override", "hostname-override-source", "provider-id"),
    }
)
"""The keys of Bottlerocket's ``settings.kubernetes`` that Joinery sets itself."""
_FLAG_TABLES: Final = {
    "node-labels": "=",
    "kube-reserved": "=",
    "system-reserved": "=",
    "eviction-hard": "<",
}
"""Maps each Bottlerocket table that is a kubelet flag to the flag's separator between key and value."""


class ConvertedSettings(NamedTuple):
    """The new userData, and what was taken out of the old one."""

    text: str
    """Empty if no setting remains."""
    kubelet: KubeletOptions
    removed_names: list[str]
    """The settings and bootstrap containers that joined or named the node."""


def convert_bottlerocket(text: str) -> ConvertedSettings:
    """Extract the kubelet's options from the TOML, and remove the join and any secrets."""
    settings = read_settings(text)["settings"]
    kubelet = _pop_kubelet_options(settings.get("kubernetes", {}))
    removed_names = _pop_join_settings(settings)

    non_empty_settings = {name: value for name, value in settings.items() if value != {}}
    new_settings = SecretRedactor(text, is_foreign=False).values(non_empty_settings)
    new_text = format_toml({"settings": new_settings}) if new_settings else ""
    return ConvertedSettings(new_text, kubelet, removed_names)


def _pop_kubelet_options(kubernetes: dict[str, Any]) -> KubeletOptions:
    """Remove the labels, taints and capacity settings from ``settings.kubernetes``, and return them.

    Each is rewritten as the kubelet flag that it stands for, so that ``KubeletOptions`` can parse it.
    """
    kubelet = KubeletOptions()
    location = "settings.kubernetes"
    for flag, separator in _FLAG_TABLES.items():
        if table := kubernetes.pop(flag, None):
            kubelet.add_flag(flag, ",".join(f"{key}{separator}{value}" for key, value in table.items()), location)
    if "max-pods" in kubernetes:
        kubelet.add_flag("max-pods", str(kubernetes.pop("max-pods")), location)
    for key, one_or_many in mapping_in(kubernetes, "node-taints").items():
        values = one_or_many if isinstance(one_or_many, list) else [one_or_many]
        for value_and_effect in values:
            kubelet.add_flag("register-with-taints", f"{key}={value_and_effect}", location)
    kubernetes.pop("node-taints", None)
    return kubelet


def _pop_join_settings(settings: dict[str, Any]) -> list[str]:
    """Remove the settings and the bootstrap containers that join or name the node, and return their names."""
    containers = mapping_in(settings, "bootstrap-containers")
    joining_containers = []
    for name in containers:
        script = cloud_init.whole_text(str(mapping_in(containers, name).get("user-data", "")))
        if "bootstrap-token" in script:
            joining_containers.append(name)

    removed_names = []
    for table, names in (
        (settings.get("kubernetes", {}), _JOIN_SETTINGS),
        (containers, joining_containers),
        (settings.get("network", {}), ["hostname"]),
    ):
        for name in sorted(names):
            if table.pop(name, None) is not None:
                removed_names.append(name)
    return removed_names
