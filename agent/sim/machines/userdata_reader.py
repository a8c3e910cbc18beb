"""Reads an instance's userData, without running it, to learn how the instance joins and which Node it becomes.

The sandbox, Joinery's simulated AWS and cluster, cannot run the boot script, which installs packages and starts a
kubelet. So this module finds the few lines that affect the cluster with regular expressions. They mirror the templates
in ``userdata_templates/``, and tests/sim/machines/test_boot_script.py runs them on the rendered scripts.

A *phase* is a named step of the script, which begins with a line such as ``phase packages``.
"""

import re
from collections.abc import Mapping
from typing import Any, Final

import msgspec
import yaml

from agent.join.cluster_info import JoinFacts, extract_join_facts
from agent.join.userdata_formats import extract_boot_script
from agent.model.kubernetes import Taint
from agent.model.quantity import parse_resources
from agent.model.resources import ZERO, Resources
from agent.sim.aws.subprocess_client import ListedInstance

_PHASE_LINE: Final = re.compile(r"^\s*phase ([a-z-]+)$", re.MULTILINE)
_TAINTS_FLAG: Final = re.compile(r"--register-with-taints=([^\s\"']+)")
_LABELS_FLAG: Final = re.compile(r"--node-labels=([^\s\"']+)")
_PROVIDER_ID_FLAG: Final = re.compile(r"--provider-id=aws:///")
_KUBELET_CONFIG_HEREDOC: Final = re.compile(r"<<'JOINERY_KUBELET'\n(.*?)\nJOINERY_KUBELET\n", re.DOTALL)
_SET_HOSTNAME_LINE: Final = re.compile(r"^\s*hostnamectl set-hostname ([a-z0-9.-]+)$", re.MULTILINE)
_PRIVATE_DNS_NAME_LINE: Final = re.compile(r"^\s*node_name=\$\{private_dns", re.MULTILINE)


class BootScript(msgspec.Struct, frozen=True):
    """The parts of a boot script that affect the cluster."""

    facts: JoinFacts
    """Where and how to join, such as the API server's endpoint and the SSM parameter with the bootstrap token."""
    node_name: str
    before_token: tuple[str, ...]
    """The phases before the first one that reads the bootstrap token. They prepare the instance."""
    retries_join: bool
    """Whether a failed join is retried. Joinery's script does that, but a user's own script runs only once."""
    proves_identity: bool = False
    """Whether the script requests its certificate before the join, with a proof (``admission: attested``)."""
    taints: tuple[Taint, ...] = ()
    labels: dict[str, str] = {}
    """The node labels whose values are written in the script."""
    runtime_label_keys: frozenset[str] = frozenset()
    """The keys of the other node labels, whose values come from the shell, such as ``$zone``."""
    provider_id: str = ""
    """The Node's ``spec.providerID``, or "" if the script sets none."""
    reserved: Resources = ZERO
    """The CPU and memory of kubeReserved and systemReserved together."""

    @property
    def runs_user_script(self) -> bool:
        """Whether the join is left to a user's own script."""
        return not self.retries_join


def builder_phases(instance: ListedInstance) -> list[str]:
    """Return the phases of the instance's script if that builds an AMI, and otherwise an empty list."""
    phases: list[str] = _PHASE_LINE.findall(extract_boot_script(instance.user_data))
    builds_image = bool(phases) and phases[-1] == "baked"
    return phases if builds_image else []


def parse_boot_script(instance: ListedInstance) -> BootScript:
    """Parse the instance's userData.

    Raises:
        FactsUnavailable: The userData does not say where to join, so the sandbox cannot interpret it.
    """
    text = extract_boot_script(instance.user_data)
    phases = _PHASE_LINE.findall(text)
    # Both of these phases read the token. A script that proves its identity has "certificate" before "token".
    first_join_phase = next((phase for phase in phases if phase in {"certificate", "token"}), None)
    preparation_phases = phases if first_join_phase is None else phases[: phases.index(first_join_phase)]
    labels = _parse_labels(text)
    return BootScript(
        facts=extract_join_facts(text),
        node_name=_node_name(text, instance),
        before_token=tuple(preparation_phases),
        retries_join="user-script" not in phases,
        proves_identity=first_join_phase == "certificate",
        taints=_parse_taints(text),
        labels={key: value for key, value in labels.items() if not value.startswith("$")},
        runtime_label_keys=frozenset(key for key, value in labels.items() if value.startswith("$")),
        provider_id=f"aws:///{instance.zone}/{instance.id}" if _PROVIDER_ID_FLAG.search(text) else "",
        reserved=_reserved_resources(kubelet_fields(text)),
    )


def kubelet_fields(script: str) -> dict[str, Any]:
    """Return the KubeletConfiguration fields that the script gives a kubelet without a configuration of its own."""
    match = _KUBELET_CONFIG_HEREDOC.search(script)
    return {} if match is None else yaml.safe_load(match.group(1))


def _reserved_resources(kubelet_config: Mapping[str, Any]) -> Resources:
    reservations = []
    for field in ("kubeReserved", "systemReserved"):
        quantities = kubelet_config.get(field) or {}
        cpu_and_memory = {name: quantity for name, quantity in quantities.items() if name in {"cpu", "memory"}}
        reservations.append(parse_resources(cpu_and_memory))
    return Resources.total(reservations)


def _node_name(text: str, instance: ListedInstance) -> str:
    """Return the node name that the script chooses: a fixed host name, the private DNS name or the instance ID."""
    if match := _SET_HOSTNAME_LINE.search(text):
        return match.group(1)
    if _PRIVATE_DNS_NAME_LINE.search(text):
        return instance.private_dns
    return instance.id


def _parse_labels(text: str) -> dict[str, str]:
    """Return the labels of all --node-labels flags in the script. For a repeated key, the last value wins."""
    labels = {}
    for flag_value in _LABELS_FLAG.findall(text):
        for label in flag_value.split(","):
            if label:
                key, _, value = label.partition("=")
                labels[key] = value
    return labels


def _parse_taints(text: str) -> tuple[Taint, ...]:
    """Return the taints of the script's last --register-with-taints flag. Unlike labels, these flags do not add up."""
    flag_values: list[str] = _TAINTS_FLAG.findall(text)
    if not flag_values:
        return ()
    return tuple(_parse_taint(taint) for taint in flag_values[-1].split(",") if taint)


def _parse_taint(text: str) -> Taint:
    """Parse ``key=value:Effect`` or ``key:Effect``."""
    key_and_value, _, effect = text.rpartition(":")
    key, _, value = key_and_value.partition("=")
    return Taint(key, effect, value)
