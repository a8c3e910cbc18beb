"""Explains which affinity, anti-affinity or topology spread rule keeps a pod out of every topology domain.

When a pod gets no node, the user needs to know whether rules about other pods are the cause. This module takes the
locations that the pod could reach if there were no limits. If ``TopologyRules.allows`` rejects all of them, it
describes the rules that are broken, for example:

    its podAntiAffinity forbids the same rack as a pod with app=db, and there is such a pod in rack-1, rack-2

A *domain* is a value of a topology key, such as one zone. A *location* (``NodeDomains``) is a tuple with a node's
domain for each of ``TopologyRules.keys``, or None where it lacks the label. The host name is not among those keys.
A *selector* is the number that ``SelectorRegistry`` has given to a pod selector.
"""

from collections.abc import Collection, Iterator, Sequence
from typing import Final

import msgspec

from agent.core.provisioning.pod_assignment.candidate_domains import reachable_domains
from agent.core.provisioning.pod_assignment.placer import PodPlacer
from agent.core.provisioning.topology_domains.finder import DomainFinder
from agent.core.scheduling.equivalent_pods import PodGroup
from agent.core.scheduling.preference_relaxation import PreferenceLevel
from agent.core.scheduling.selectors import SelectorRegistry
from agent.core.scheduling.topology.rules import NodeDomains, SpreadRule, TopologyRules
from agent.core.scheduling.topology.spread_counts import DomainCounts
from agent.core.scheduling.topology.tables import Topology
from agent.model import names
from agent.model.reasons import pluralize

_MAX_LISTED_RULES: Final = 3
_MAX_LISTED_DOMAINS: Final = 3
_NO_DOMAIN: Final = ""
"""Stands in a set of domains for the nodes that lack the topology key's label."""


def explain_topology_failure(
    placer: PodPlacer, group_index: int, all_domains: DomainFinder, selectors: SelectorRegistry
) -> str | None:
    """Return a message that names the topology rules that leave no domain for the next pod of a group of equal pods.

    Returns None if topology rules are not the cause. ``all_domains`` has the domains in which nodes could be launched
    if there were no limits.
    """
    group = placer.groups[group_index]
    required_level_index = len(group.levels) - 1  # the index of ``group.required_level``, which has no preferences
    rules = placer.topology_rules(group_index, required_level_index)
    # The first pod of a workload with an affinity to itself need not meet that affinity.
    waived_selectors = rules.waived_selectors()

    for selector in group.host_rules[required_level_index].affinity_selectors:
        if selector not in waived_selectors:
            return (
                f"its podAffinity requires the same node as a pod with {selectors.describe(selector)}, but no node "
                "that runs a matching pod has capacity for this pod"
            )

    locations = reachable_domains(placer, group_index, required_level_index, all_domains) if rules.keys else []
    if not locations:
        return None
    if (key := _missing_topology_key(group.required_level, rules.keys, locations)) is not None:
        return (
            f"no node on which it could run has the label {key}, which is a topologyKey in the pod's affinity or "
            "topologySpreadConstraints"
        )

    thresholds = rules.thresholds()
    if any(rules.allows(location, thresholds) for location in locations):
        return None
    return _BrokenRules(group, rules, placer.topology, selectors, locations).describe()


def _missing_topology_key(level: PreferenceLevel, keys: Sequence[str], locations: Sequence[NodeDomains]) -> str | None:
    """Return a label that the level's affinity or spread needs and that none of the locations has, or None."""
    needed_keys = {constraint.key for constraint in level.spread}
    for term in level.affinity:
        needed_keys.update(term.keys)
    for key_index, key in enumerate(keys):
        if key in needed_keys and all(location[key_index] is None for location in locations):
            return key
    return None


class _BrokenRules(msgspec.Struct, frozen=True):
    """Describes the required rules that a pod of the group would break in the locations that it can reach."""

    group: PodGroup
    rules: TopologyRules
    topology: Topology
    selectors: SelectorRegistry
    locations: Sequence[NodeDomains]

    def describe(self) -> str | None:
        """Return a message about the first few broken rules, or None if none can be named."""
        messages = [
            *self._exceeded_spreads(),
            *self._unmet_affinities(),
            *self._own_anti_affinities(),
            *self._anti_affinities_of_others(),
        ]
        unique_messages = list(dict.fromkeys(messages))
        return "; ".join(unique_messages[:_MAX_LISTED_RULES]) or None

    def _exceeded_spreads(self) -> Iterator[str]:
        for location in self.locations:
            for rule in self.rules.spread:
                if message := _describe_exceeded_skew(rule, location[rule.key_index] or _NO_DOMAIN):
                    yield message

    def _unmet_affinities(self) -> Iterator[str]:
        waived_selectors = self.rules.waived_selectors()
        for term in self.group.required_level.affinity:
            for key in term.keys:
                if key == names.HOSTNAME or term.selector in waived_selectors:
                    continue
                pod_counts = self.topology.pods_selected_by(key, term.selector).counts
                domains = self._reachable_domains(key)
                empty_domains = {domain for domain in domains if not pod_counts.get(domain)}
                selector_text = self.selectors.describe(term.selector)
                rule_text = f"its podAffinity requires the same {key} as a pod with {selector_text}"
                if empty_domains == domains:
                    yield f"{rule_text}, but no such pod runs anywhere that this pod can run"
                elif named_domains := empty_domains - {_NO_DOMAIN}:
                    yield f"{rule_text}, but no such pod is in {_join_domains(named_domains)}"

    def _own_anti_affinities(self) -> Iterator[str]:
        for term in self.group.required_level.anti_affinity:
            if term.key == names.HOSTNAME:
                continue
            if domains := self._occupied_domains(
                term.key, self.topology.pods_selected_by(term.key, term.selector).counts
            ):
                selector_text = self.selectors.describe(term.selector)
                yield (
                    f"its podAntiAffinity forbids the same {term.key} as a pod with {selector_text}, and there is such "
                    f"a pod in {_join_domains(domains)}"
                )

    def _anti_affinities_of_others(self) -> Iterator[str]:
        for key, selector in self.topology.terms_selecting(self.group.rules):
            if domains := self._occupied_domains(key, self.topology.pods_repelling(key, selector).counts):
                yield (
                    f"the podAntiAffinity of other pods (topologyKey {key}) keeps this pod out of "
                    f"{_join_domains(domains)}"
                )

    def _reachable_domains(self, key: str) -> set[str]:
        key_index = self.rules.keys.index(key)
        return {location[key_index] or _NO_DOMAIN for location in self.locations}

    def _occupied_domains(self, key: str, pod_counts: DomainCounts) -> set[str]:
        """Return the reachable domains that have at least one of the counted pods."""
        return {domain for domain in self._reachable_domains(key) - {_NO_DOMAIN} if pod_counts.get(domain)}


def _describe_exceeded_skew(rule: SpreadRule, domain: str) -> str | None:
    """Return a message if one more pod in the domain would exceed the spread constraint's maxSkew."""
    pod_counts = rule.table.counts
    new_count = pod_counts.get(domain, 0) + rule.self_match  # 1 if the constraint selects the pod itself, or else 0
    global_minimum = rule.table.global_minimum(rule.min_domains)
    if new_count - global_minimum <= rule.max_skew:
        return None

    if len(pod_counts) < rule.min_domains:
        # With fewer domains than minDomains, Kubernetes takes the minimum to be 0.
        return (
            f"topology spread on {rule.table.key} has only {len(pod_counts)} of the {rule.min_domains} domains that "
            f"minDomains requires, so each may hold at most {pluralize(rule.max_skew, 'matching pod')} (maxSkew); "
            "lower minDomains, or let a NodePool launch nodes in more domains"
        )
    prefix = f"topology spread on {rule.table.key} with maxSkew {rule.max_skew}: {domain} would have {new_count}"
    emptiest_domains = sorted(name for name, pod_count in pod_counts.items() if pod_count == global_minimum)
    listed = ", ".join(emptiest_domains[:_MAX_LISTED_DOMAINS])
    return (
        f"{prefix} matching pods and {listed} only {global_minimum}, but in {listed} no node has capacity for the pod "
        "and none can be launched"
    )


def _join_domains(domains: Collection[str]) -> str:
    """Return a sorted list for a message, such as "a, b, c and 2 more"."""
    text = ", ".join(sorted(domains)[:_MAX_LISTED_DOMAINS])
    omitted_count = len(domains) - _MAX_LISTED_DOMAINS
    return f"{text} and {omitted_count} more" if omitted_count > 0 else text
