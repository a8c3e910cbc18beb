"""Reads a machine's user data, without running it, to learn how the machine joins and which node it becomes."""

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

_PHASE: Final = re.compile(r"^\s*phase ([a-z-]+)$", re.MULTILINE)
_TAINTS: Final = re.compile(r"--register-with-taints=([^\s\"']+)")
_LABELS: Final = re.compile(r"--node-labels=([^\s\"']+)")
_KUBELET_FIELDS: Final = re.compile(r"<<'JOINERY_KUBELET'\n(.*?)\nJOINERY_KUBELET\n", re.DOTALL)
_PROVIDER_ID: Final = re.compile(r"--provider-id=aws:///")
_HOST_NAME: Final = re.compile(r"^\s*hostnamectl set-hostname ([a-z0-9.-]+)$", re.MULTILINE)
_PRIVATE_DNS: Final = re.compile(r"^\s*node_name=\$\{private_dns", re.MULTILINE)


class BootScript(msgspec.Struct, frozen=True):
    """The parts of a boot script that affect the cluster."""

    facts: JoinFacts
    node_name: str
    before_token: tuple[str, ...]
    """The phases before the first one that reads the token."""
    patient: bool
    """Whether a failed join is retried. False for a user's own script, which runs once."""
    proves: bool = False
    """Whether the machine proves its instance identity, and requests its certificate before it joins."""
    taints: tuple[Taint, ...] = ()
    labels: dict[str, str] = {}
    reported: frozenset[str] = frozenset()
    """The keys of further labels, whose values the script works out while it runs."""
    provider_id: str = ""
    reserved: Resources = ZERO
    """The CPU and memory that the script tells the kubelet to keep from pods."""


def builder_phases(machine: ListedInstance) -> list[str]:
    """Return the phases of a script that bakes an image; empty if the machine has another script."""
    phases: list[str] = _PHASE.findall(extract_boot_script(machine.user_data))
    return phases if phases[-1:] == ["baked"] else []


def read_script(machine: ListedInstance) -> BootScript:
    """Parse a machine's user data into a BootScript.

    Raises:
        FactsUnavailable: The user data has no join facts, so the sandbox cannot interpret it.
    """
    text = extract_boot_script(machine.user_data)
    phases = _PHASE.findall(text)
    asks = next((p for p in phases if p in {"certificate", "token"}), "")
    before = phases[: phases.index(asks)] if asks else phases
    labels = dict(label.partition("=")[::2] for flag in _LABELS.findall(text) for label in flag.split(",") if label)
    return BootScript(
        facts=extract_join_facts(text),
        node_name=_node_name(text, machine),
        before_token=tuple(before),
        patient="user-script" not in phases,
        proves=asks == "certificate",
        taints=tuple(_parse_taint(t) for t in _last_flag_value(_TAINTS, text).split(",") if t),
        labels={key: value for key, value in labels.items() if not value.startswith("$")},
        reported=frozenset(key for key, value in labels.items() if value.startswith("$")),
        provider_id=f"aws:///{machine.zone}/{machine.id}" if _PROVIDER_ID.search(text) else "",
        reserved=_reserved(kubelet_fields(text)),
    )


def kubelet_fields(script: str) -> dict[str, Any]:
    """Return the fields that a script gives a kubelet which has no configuration of its own."""
    found = _KUBELET_FIELDS.search(script)
    return {} if found is None else yaml.safe_load(found[1])


def _reserved(fields: Mapping[str, Any]) -> Resources:
    reserves = (fields.get(name) or {} for name in ("kubeReserved", "systemReserved"))
    return Resources.total(
        parse_resources({k: v for k, v in one.items() if k in {"cpu", "memory"}}) for one in reserves
    )


def _node_name(text: str, machine: ListedInstance) -> str:
    """Return the node name that the script chooses: a fixed host name, the private DNS name or the instance ID."""
    written = _HOST_NAME.search(text)
    if written is not None:
        return written[1]
    return machine.private_dns if _PRIVATE_DNS.search(text) else machine.id


def _last_flag_value(flag: re.Pattern[str], text: str) -> str:
    """Return the value of the flag's last occurrence in the text, or an empty string if there is none."""
    found: list[str] = flag.findall(text)
    return found[-1] if found else ""


def _parse_taint(written: str) -> Taint:
    key, _, effect = written.rpartition(":")
    name, _, value = key.partition("=")
    return Taint(name, effect, value)
