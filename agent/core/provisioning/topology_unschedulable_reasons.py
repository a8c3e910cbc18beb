"""Explains which affinity, anti-affinity or topology spread rule keeps a pod out of every domain."""

from collections.abc import Iterable, Iterator, Sequence

from agent.core.provisioning.node_or_zone_choice import PodPlacement
from agent.core.provisioning.topology_domains import Domains
from agent.core.scheduling.equivalent_pods import PodGroup
from agent.core.scheduling.selectors import Selectors
from agent.core.scheduling.topology import Domains as Counted
from agent.core.scheduling.topology import TopologyRules, Values
from agent.model import names

MOST = 3
"""The most domains, and the most reasons, that a message lists."""


def topology_refusal(placement: PodPlacement, number: int, everything: Domains, selectors: Selectors) -> str | None:
    """Return a message that names the topology rules that leave no domain for the group's next pod.

    Returns None if topology rules are not the obstacle. ``number`` is the group's index. ``everything`` holds the
    domains in which nodes could be bought if there were no limits.
    """
    group, last = placement.groups[number], len(placement.groups[number].levels) - 1
    rules = placement.rules(number, last)
    waived = rules.waived()
    needed = [selector for selector in group.hosts[last].needs if selector not in waived]
    if needed:
        others = selectors.text(needed[0])
        return f"its affinity by {names.HOSTNAME} to pods with {others}: no node with one has room for it"
    reachable = placement.reachable(number, last, everything) if rules.keys else []
    if not reachable:
        return None
    keys = {key for term in group.required.affinity for key in term.keys} | {s.key for s in group.required.spread}
    for at, key in enumerate(rules.keys):
        if key in keys and all(values[at] is None for values in reachable):
            return f"no node on which it could run has the label {key}, which its affinity or topology spread needs"
    leasts = rules.leasts()
    if any(rules.allows(values, leasts, waived) for values in reachable):
        return None
    sentences = dict.fromkeys(_blocking_rules(group, rules, selectors, reachable, waived))
    return "; ".join(list(sentences)[:MOST]) or None


def _blocking_rules(
    group: PodGroup, rules: TopologyRules, selectors: Selectors, reachable: Sequence[Values], waived: frozenset[int]
) -> Iterator[str]:
    """Yield a sentence for each spread, affinity or anti-affinity rule that blocks one of the reachable domains."""
    for values in reachable:
        yield from _exceeded_spreads(rules, values)
    for near in rules.affinity:
        if (
            near.at >= 0
            and near.selector not in waived
            and (lacking := _domains_without_pods(near.at, near.domains, reachable))
        ):
            others = selectors.text(near.selector)
            yield f"its affinity by {rules.keys[near.at]} to pods with {others}: none is {lacking}"
    terms = [term for term in group.required.anti_affinity if term.key != names.HOSTNAME]
    for term, (at, table) in zip(terms, rules.anti_affinity, strict=False):
        if taken := _domains_with_pods(at, table, reachable):
            others = selectors.text(term.selector)
            yield f"its anti-affinity by {term.key} to pods with {others}: there is one in {taken}"
    for at, table in rules.anti_affinity[len(terms) :]:
        if taken := _domains_with_pods(at, table, reachable):
            yield f"anti-affinity of other pods by {rules.keys[at]} keeps it out of {taken}"


def _domains_without_pods(at: int, table: Counted, reachable: Sequence[Values]) -> str:
    """Return a phrase for a message, naming the reachable domains in which ``table`` counts no pods.

    Returns "" if there are no such domains. ``at`` is the index of the topology key.
    """
    without = {value for values in reachable if not table.get(value := values[at] or "")}
    if len(without) == len({values[at] or "" for values in reachable}):
        return "where it could go"
    return f"in {_join_names(without)}" if without - {""} else ""


def _domains_with_pods(at: int, table: Counted, reachable: Sequence[Values]) -> str:
    """Return the names of the reachable domains in which ``table`` counts pods, joined for a message.

    Returns "" if there are no such domains. ``at`` is the index of the topology key.
    """
    return _join_names({value for values in reachable if (value := values[at]) is not None and table.get(value)})


def _join_names(domains: Iterable[str]) -> str:
    named = sorted(filter(None, domains))
    return ", ".join(named[:MOST]) + (f" and {len(named) - MOST} more" if len(named) > MOST else "")


def _exceeded_spreads(rules: TopologyRules, values: Values) -> Iterator[str]:
    """Yield a sentence for each topology spread whose maxSkew one more pod in this domain would exceed."""
    for rule, least in zip(rules.spread, rules.leasts(), strict=True):
        here, domains = values[rule.at] or "", rule.counts.domains
        count = domains.get(here, 0) + rule.self_match
        if count - least <= rule.max_skew:
            continue
        head = f"topology spread on {rule.counts.key} with maxSkew {rule.max_skew}: {here} would have {count}"
        if len(domains) < rule.min_domains:
            yield f"{head}, and there are {len(domains)} domains of the {rule.min_domains} that minDomains asks for"
            continue
        empty = sorted(value for value, pods in domains.items() if pods == least)
        named = ", ".join(empty[:MOST])
        yield f"{head} and {named} has {least}, where no node has room for it and none can be bought"
