"""The validation rules that span several fields of an EC2NodeClass's spec.

Each rule's ``is_valid`` gets an ``EC2NodeClassSpec`` and returns whether it is valid. ``reads`` must list every field
that it uses, because the rule is skipped if one of those is invalid, and ``at`` is where the error is reported.

``cel`` is the same check for the API server, so change both together and run `make generate`. A rule without ``cel`` is
checked only by Joinery.
"""

from collections.abc import Sequence
from typing import Final

from agent.manifests.kinds.ec2nodeclass_hardware import NetworkInterface
from agent.manifests.kinds.ec2nodeclass_selectors import AmiSelectorTerm
from agent.manifests.kinds.kubelet_config import DEFAULT_IMAGE_GC_HIGH_PERCENT, DEFAULT_IMAGE_GC_LOW_PERCENT
from agent.manifests.userdata_checks.ami_families import BY_ALIAS, family_of_alias
from agent.manifests.userdata_checks.shell_scripts import find_interpreter_problem
from agent.manifests.validation.base_models import CrossFieldRule


def _aliases(terms: Sequence[AmiSelectorTerm]) -> list[str]:
    return [term.alias for term in terms if term.alias]


def _family_matches_alias(family: str | None, terms: Sequence[AmiSelectorTerm]) -> bool:
    alias_families = {family_of_alias(alias).name for alias in _aliases(terms)}
    if not alias_families or family in {None, "Custom"}:
        return True
    return family in alias_families


def _interfaces_are_distinct(interfaces: Sequence[NetworkInterface]) -> bool:
    slots = [(nic.network_card_index, nic.device_index) for nic in interfaces]
    return len(slots) == len(set(slots))


def _has_at_most_one_efa_per_card(interfaces: Sequence[NetworkInterface]) -> bool:
    cards = [nic.network_card_index for nic in interfaces if nic.interface_type == "efa-only"]
    return len(cards) == len(set(cards))


def _has_primary_interface(interfaces: Sequence[NetworkInterface]) -> bool:
    if not interfaces:
        return True  # the instance gets the default one
    return any(
        nic.network_card_index == 0 and nic.device_index == 0 and nic.interface_type == "interface"
        for nic in interfaces
    )


def _interpreter_problem(family: str, terms: Sequence[AmiSelectorTerm], user_data: str | None) -> str:
    """Return why the #! line of the userData script would fail, or "" if no problem is found."""
    if user_data is None or not user_data.startswith("#!"):
        return ""
    # Only a family's standard images are checked, because the contents of the user's own images are unknown.
    selects_own_image = any(not term.alias for term in terms)
    if selects_own_image:
        return ""
    return find_interpreter_problem(family, user_data)


_CEL_FAMILY_MATCHES_ALIAS: Final = " && ".join(
    f"(term.alias.startsWith('{alias}@') ? self.amiFamily == '{family.name}' : true)"
    for alias, family in BY_ALIAS.items()
)

CLASS_RULES: Final = (
    CrossFieldRule(
        "needs exactly one of role and instanceProfile",
        is_valid=lambda spec: (spec.role is None) != (spec.instance_profile is None),
        reads=("role", "instanceProfile"),
        cel="has(self.role) != has(self.instanceProfile)",
    ),
    CrossFieldRule(
        "amiFamily is required when no term of amiSelectorTerms has an alias",
        is_valid=lambda spec: spec.ami_family is not None or bool(_aliases(spec.ami_selector_terms)),
        reads=("amiFamily", "amiSelectorTerms"),
        at="amiFamily",
        cel="has(self.amiFamily) || "
        "(has(self.amiSelectorTerms) && self.amiSelectorTerms.exists(term, has(term.alias)))",
    ),
    CrossFieldRule(
        "amiFamily must be that of the alias, or Custom",
        is_valid=lambda spec: _family_matches_alias(spec.ami_family, spec.ami_selector_terms),
        reads=("amiFamily", "amiSelectorTerms"),
        at="amiFamily",
        cel="!has(self.amiFamily) || self.amiFamily == 'Custom' || !has(self.amiSelectorTerms) || "
        f"self.amiSelectorTerms.all(term, !has(term.alias) || ({_CEL_FAMILY_MATCHES_ALIAS}))",
    ),
    CrossFieldRule(
        "a term with an alias must be the only term",
        is_valid=lambda spec: not _aliases(spec.ami_selector_terms) or len(spec.ami_selector_terms) == 1,
        reads=("amiSelectorTerms",),
        at="amiSelectorTerms",
        cel="!has(self.amiSelectorTerms) || self.amiSelectorTerms.size() == 1 || "
        "!self.amiSelectorTerms.exists(term, has(term.alias))",
    ),
    CrossFieldRule(
        "Custom needs amiSelectorTerms: there is no default image",
        is_valid=lambda spec: spec.ami_family != "Custom" or bool(spec.ami_selector_terms),
        reads=("amiFamily", "amiSelectorTerms"),
        at="amiSelectorTerms",
        cel="!has(self.amiFamily) || self.amiFamily != 'Custom' || "
        "(has(self.amiSelectorTerms) && self.amiSelectorTerms.size() > 0)",
    ),
    CrossFieldRule(
        "only one disk can be the rootVolume",
        is_valid=lambda spec: sum(disk.root_volume for disk in spec.block_device_mappings) <= 1,
        reads=("blockDeviceMappings",),
        at="blockDeviceMappings",
        cel="!has(self.blockDeviceMappings) || "
        "self.blockDeviceMappings.filter(disk, has(disk.rootVolume) && disk.rootVolume).size() <= 1",
    ),
    CrossFieldRule(
        "networkInterfaces must contain card 0, device 0 of type interface",
        is_valid=lambda spec: _has_primary_interface(spec.network_interfaces),
        reads=("networkInterfaces",),
        at="networkInterfaces",
        cel="!has(self.networkInterfaces) || self.networkInterfaces.size() == 0 || self.networkInterfaces.exists(nic, "
        "nic.networkCardIndex == 0 && nic.deviceIndex == 0 && nic.interfaceType == 'interface')",
    ),
    CrossFieldRule(
        "no two networkInterfaces may share card and device",
        is_valid=lambda spec: _interfaces_are_distinct(spec.network_interfaces),
        reads=("networkInterfaces",),
        at="networkInterfaces",
    ),
    CrossFieldRule(
        "a network card can have one efa-only interface",
        is_valid=lambda spec: _has_at_most_one_efa_per_card(spec.network_interfaces),
        reads=("networkInterfaces",),
        at="networkInterfaces",
    ),
    CrossFieldRule(
        "sourceDestCheck cannot be false with several networkInterfaces: EC2 can set this attribute only on an "
        "instance with a single network interface",
        is_valid=lambda spec: spec.source_dest_check is not False or len(spec.network_interfaces) <= 1,
        reads=("networkInterfaces", "sourceDestCheck"),
        at="sourceDestCheck",
    ),
    CrossFieldRule(
        "the script needs an interpreter that the image has",
        is_valid=lambda spec: not _interpreter_problem(spec.family, spec.ami_selector_terms, spec.user_data),
        reads=("amiFamily", "amiSelectorTerms", "userData"),
        at="userData",
        specific_message=lambda spec: _interpreter_problem(spec.family, spec.ami_selector_terms, spec.user_data),
    ),
    CrossFieldRule(
        # ``spec.kubelet`` is a plain map with the YAML names, and has no defaults filled in.
        "evictionSoft and evictionSoftGracePeriod must name the same signals",
        is_valid=lambda spec: (
            set(spec.kubelet.get("evictionSoft", ())) == set(spec.kubelet.get("evictionSoftGracePeriod", ()))
        ),
        reads=("kubelet",),
        at="kubelet.evictionSoft",
    ),
    CrossFieldRule(
        "imageGCHighThresholdPercent must be greater than imageGCLowThresholdPercent",
        is_valid=lambda spec: (
            spec.kubelet.get("imageGCHighThresholdPercent", DEFAULT_IMAGE_GC_HIGH_PERCENT)
            > spec.kubelet.get("imageGCLowThresholdPercent", DEFAULT_IMAGE_GC_LOW_PERCENT)
        ),
        reads=("kubelet",),
        at="kubelet.imageGCHighThresholdPercent",
    ),
)
