"""Explains which affinity, anti-affinity or topology spread rule keeps a pod out of every topology domain.

When a pod gets no node, the user needs to know whether rules about other pods are the cause. This module takes the
domains that the pod could reach if there were no limits. If the rules forbid all of them, it describes those rules:

    its anti-affinity by topology.kubernetes.io/zone to pods with app=db: there is one in us-east-1a, us-east-1b

``TopologyRules.keys`` lists the topology keys that matter for the pod, and a ``key_index`` is an index into it.
A *location* (``NodeDomains``) is a tuple with a node's value for each of those keys, or None where it lacks the label.
A *domain* is one of those values: the location ``("us-east-1a", "spot")`` lies in two domains.
Rules about the hostname are not among the keys; they are in ``PodGroup.host_rules``.

``TopologyRules.allows`` decides, and this module only describes. If you add a kind of rule there, describe it here too.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from agent.core.provisioning.node_or_zone_choice import PodPlacer
from agent.core.provisioning.topology_domains.finder import DomainFinder
from agent.core.scheduling.equivalent_pods import PodGroup
from agent.core.scheduling.selectors import SelectorRegistry
from agent.core.scheduling.topology import DomainCounts, NodeDomains, Topology, TopologyRules
from agent.model import names

_MAX_LISTED_RULES: Final = 3
_MAX_LISTED_DOMAINS: Final = 3
_NO_DOMAIN: Final = ""
"""Stands for the nodes that lack the topology key's label."""


def explain_topology_failure(
    placer: PodPlacer, group_index: int, all_domains: DomainFinder, selectors: SelectorRegistry
) -> str | None:
    """Return a message that names the topology rules that leave no domain for the next pod of a group of equal pods.

    Returns None if topology rules are not the cause. ``all_domains`` has the domains in which nodes could be launched
    if there were no limits.
    """
    group = placer.groups[group_index]
    # At the last level, all preferences are dropped and only the required rules are left.
    last_level = len(group.levels) - 1
    rules = placer.topology_rules(group_index, last_level)
    # The first pod of a workload with an affinity to itself need not meet that affinity.
    waived_selectors = rules.waived_selectors()

    host_affinities = [
        selector for selector in group.host_rules[last_level].affinity_selectors if selector not in waived_selectors
    ]
    if host_affinities:
        selector_text = selectors.describe(host_affinities[0])
        return (
            f"its podAffinity requires the same node as a pod with {selector_text}, but no node that runs a matching "
            "pod has capacity for this pod"
        )

    if not rules.keys:
        return None
    locations = placer.reachable_domains(group_index, last_level, all_domains)
    if not locations:
        return None
    if (key := _missing_topology_key(group, rules, locations)) is not None:
        return (
            f"no node on which it could run has the label {key}, which is a topologyKey in the pod's affinity or "
            "topologySpreadConstraints"
        )

    min_pod_counts = rules.global_minimums()
    if any(rules.allows(location, min_pod_counts, waived_selectors) for location in locations):
        return None

    messages: list[str] = []
    for location in locations:
        messages += _describe_exceeded_spreads(rules, location)
    messages += _describe_unmet_affinities(group, placer.topology, rules, selectors, locations)
    messages += _describe_violated_anti_affinities(group, placer.topology, rules, selectors, locations)
    unique_messages = list(dict.fromkeys(messages))
    return "; ".join(unique_messages[:_MAX_LISTED_RULES]) or None


def _missing_topology_key(group: PodGroup, rules: TopologyRules, locations: Sequence[NodeDomains]) -> str | None:
    """Return a label that the pods' affinity or spread needs and that none of the locations has, or None."""
    needed_keys = {constraint.key for constraint in group.required_level.spread}
    for term in group.required_level.affinity:
        needed_keys.update(term.keys)
    for key_index, key in enumerate(rules.keys):
        if key in needed_keys and all(location[key_index] is None for location in locations):
            return key
    return None


def _describe_unmet_affinities(
    group: PodGroup,
    topology: Topology,
    rules: TopologyRules,
    selectors: SelectorRegistry,
    locations: Sequence[NodeDomains],
) -> Iterator[str]:
    """Yield a message for each required affinity that has no matching pod in one of the locations."""
    waived_selectors = rules.waived_selectors()
    for term in group.required_level.affinity:
        if term.selector in waived_selectors:
            continue
        for key in term.keys:
            if key == names.HOSTNAME:
                continue  # ``explain_topology_failure`` has checked it
            pod_counts = topology.pod_counts[key, term.selector]
            if where := _describe_domains_without_pods(rules.keys.index(key), pod_counts, locations):
                yield (
                    f"its podAffinity requires the same {key} as a pod with {selectors.describe(term.selector)}, but "
                    f"no such pod is {where}"
                )


def _describe_violated_anti_affinities(
    group: PodGroup,
    topology: Topology,
    rules: TopologyRules,
    selectors: SelectorRegistry,
    locations: Sequence[NodeDomains],
) -> Iterator[str]:
    """Yield a message for each anti-affinity that forbids a location: first the pod's own, then those of other pods."""
    own_pod_counts = []
    for term in group.required_level.anti_affinity:
        if term.key == names.HOSTNAME:
            continue
        pod_counts = topology.pod_counts[term.key, term.selector]
        own_pod_counts.append(pod_counts)
        if occupied_domains := _describe_domains_with_pods(rules.keys.index(term.key), pod_counts, locations):
            selector_text = selectors.describe(term.selector)
            yield (
                f"its podAntiAffinity forbids the same {term.key} as a pod with {selector_text}, and there is such a "
                f"pod in {occupied_domains}"
            )

    # ``rules.anti_affinity`` also has the pod's own terms, with the same count objects as ``topology``. Those are
    # recognized by identity, because two terms may have equal counts.
    for key_index, pod_counts in rules.anti_affinity:
        if any(pod_counts is own for own in own_pod_counts):
            continue
        if occupied_domains := _describe_domains_with_pods(key_index, pod_counts, locations):
            yield (
                f"the podAntiAffinity of other pods (topologyKey {rules.keys[key_index]}) keeps this pod out of "
                f"{occupied_domains}"
            )


def _describe_domains_without_pods(key_index: int, pod_counts: DomainCounts, locations: Sequence[NodeDomains]) -> str:
    """Return the end of the message "no such pod is ...", which says where no matching pod runs.

    That is "where it could run" if no location has such a pod. Otherwise it is a phrase such as "in us-east-1a", or ""
    if only the nodes without the label lack one.
    """
    domains = {location[key_index] or _NO_DOMAIN for location in locations}
    empty_domains = {domain for domain in domains if not pod_counts.get(domain)}
    if empty_domains == domains:
        return "where it could run"
    named_domains = empty_domains - {_NO_DOMAIN}
    return f"in {_join_domains(named_domains)}" if named_domains else ""


def _describe_domains_with_pods(key_index: int, pod_counts: DomainCounts, locations: Sequence[NodeDomains]) -> str:
    """Return the names of the locations' domains that have a matching pod, or "" if there are none."""
    domains = {location[key_index] for location in locations}
    return _join_domains(domain for domain in domains if domain is not None and pod_counts.get(domain))


def _join_domains(domains: Iterable[str]) -> str:
    """Return a sorted list for a message, such as "a, b, c and 2 more"."""
    sorted_domains = sorted(domain for domain in domains if domain)
    text = ", ".join(sorted_domains[:_MAX_LISTED_DOMAINS])
    omitted_count = len(sorted_domains) - _MAX_LISTED_DOMAINS
    return f"{text} and {omitted_count} more" if omitted_count > 0 else text


def _describe_exceeded_spreads(rules: TopologyRules, location: NodeDomains) -> Iterator[str]:
    """Yield a message for each topology spread whose maxSkew one more pod in this location would exceed."""
    for rule, min_pod_count in zip(rules.spread, rules.global_minimums(), strict=True):
        domain = location[rule.key_index] or _NO_DOMAIN
        pod_counts = rule.counts.domains
        # The same skew as in ``TopologyRules.allows``. ``self_match`` is 1 if the constraint selects the pod itself.
        new_count = pod_counts.get(domain, 0) + rule.self_match
        if new_count - min_pod_count <= rule.max_skew:
            continue

        prefix = f"topology spread on {rule.counts.key} with maxSkew {rule.max_skew}: {domain} would have {new_count}"
        if len(pod_counts) < rule.min_domains:
            # With fewer domains than minDomains, Kubernetes takes the minimum to be 0.
            yield (
                f"{prefix}, and there are {len(pod_counts)} domains of the {rule.min_domains} that minDomains requires"
            )
        else:
            emptiest_domains = sorted(name for name, pod_count in pod_counts.items() if pod_count == min_pod_count)
            listed = ", ".join(emptiest_domains[:_MAX_LISTED_DOMAINS])
            yield (
                f"{prefix} matching pods and {listed} only {min_pod_count}, but in {listed} no node has capacity for "
                "the pod and none can be launched"
            )
