"""Works out which pods each affinity, anti-affinity, topology spread and host port applies to.

``SelectorRegistry`` gives each pod selector and each host port a number, here called a *selector*. A pod is then
described by the selectors that match it. This is done for the pods to place, the running pods, and the DaemonSet pods
that new nodes will get.

A *host rule* holds a pod's constraints on the other pods of its node. It consists mainly of *caps*: for a selector,
the highest number of matching pods that the node may have.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from agent.core.scheduling.equivalent_pods import PodGroup, group_equivalent_pods
from agent.core.scheduling.existing_nodes.node import ExistingNode
from agent.core.scheduling.hostname_constraints import HostRule
from agent.core.scheduling.input_and_result import SchedulingInput
from agent.core.scheduling.preference_relaxation import PreferenceLevels
from agent.core.scheduling.requirements import normalize_label_key
from agent.core.scheduling.selectors import SelectorRegistry, known_namespaces
from agent.core.scheduling.taints import PREFER_NO_SCHEDULE
from agent.core.scheduling.topology.tables import SelectorId, TopologyPod
from agent.model import names
from agent.model.kubernetes import Pod


class _AntiAffinityTerm(NamedTuple):
    """A term of a required pod anti-affinity, whose selector has been registered."""

    topology_key: str
    selector: SelectorId


type _AntiAffinity = tuple[_AntiAffinityTerm, ...]


class RunningPod(NamedTuple):
    """A running pod that affects where other pods may go."""

    topology_pod: TopologyPod
    """What it means for its zone and its other topology domains."""
    host_rule: HostRule
    """What it means for its node."""


class MatchedPods(NamedTuple):
    """All pods of a scheduling run, described by selectors."""

    selectors: SelectorRegistry
    groups: tuple[PodGroup, ...]
    """The pods to place, in groups of identical ones."""
    running_pods: list[RunningPod]
    daemon_rules: tuple[HostRule, ...]
    """The host rule of each DaemonSet's pods."""


def match_pods(
    inputs: SchedulingInput,
    nodes: Sequence[ExistingNode],
    *,
    pods_to_place: Sequence[Pod],
    running_pods: Sequence[Pod],
    daemons: Sequence[Pod],
) -> MatchedPods:
    """Register all pod selectors, and then match the pods against them.

    The registry raises an error for a pod selector that comes after the first match. Host ports may come at any time:
    the selector of a port matches only pods that register this port themselves, so it changes no earlier match.
    """
    namespaces = (pod.meta.namespace for pod in (*pods_to_place, *running_pods))
    registry = SelectorRegistry(known_namespaces(inputs.namespaces, namespaces))
    preferences = PreferenceLevels(
        registry,
        respects_preferences=inputs.settings.preference_policy == "Respect",
        has_soft_taints=_has_prefer_no_schedule_taint(inputs, nodes),
    )

    # 1. Register. Of a pod that is not being placed, only the required anti-affinity matters.
    running_terms = [_register_anti_affinity(pod, registry) if pod.anti_affinity else () for pod in running_pods]
    daemon_terms = [_register_anti_affinity(pod, registry) for pod in daemons]

    # 2. Register the selectors of the pods to place in ``registry``, which ``preferences`` holds, and match these pods.
    groups = group_equivalent_pods(pods_to_place, preferences)

    # 3. Match the other pods.
    matched_running_pods = _match_running_pods(zip(running_pods, running_terms, strict=True), nodes, registry)
    daemon_rules = tuple(
        _host_rule(pod, registry.matching(pod), terms, registry)
        for pod, terms in zip(daemons, daemon_terms, strict=True)
    )
    return MatchedPods(registry, groups, matched_running_pods, daemon_rules)


def _has_prefer_no_schedule_taint(inputs: SchedulingInput, nodes: Iterable[ExistingNode]) -> bool:
    taint_lists = [pool.taints for pool in inputs.pools] + [node.taints for node in nodes]
    for taints in taint_lists:
        for taint in taints:
            if taint.effect == PREFER_NO_SCHEDULE:
                return True
    return False


def _register_anti_affinity(pod: Pod, registry: SelectorRegistry) -> _AntiAffinity:
    terms = []
    for term in pod.anti_affinity:
        topology_key = normalize_label_key(term.topology_key)
        selector = registry.register([registry.resolve_term(term, pod.meta.namespace)], [topology_key])
        terms.append(_AntiAffinityTerm(topology_key, selector))
    return tuple(terms)


def _match_running_pods(
    pods: Iterable[tuple[Pod, _AntiAffinity]], nodes: Iterable[ExistingNode], registry: SelectorRegistry
) -> list[RunningPod]:
    """Return the pods on these nodes that match a selector, have anti-affinity or use host ports."""
    if not registry.has_selectors:
        pods = ((pod, terms) for pod, terms in pods if terms or pod.host_ports)  # saves matching all the others

    node_by_name = {node.name: node for node in nodes}
    running_pods = []
    for pod, terms in pods:
        node = node_by_name.get(pod.node_name or "")
        matches = registry.matching(pod)
        affects_others = matches or terms or pod.host_ports
        if node is not None and affects_others:
            topology_pod = TopologyPod(node, matches, terms, is_terminating=pod.meta.deleted_at is not None)
            running_pods.append(RunningPod(topology_pod, _host_rule(pod, matches, terms, registry)))
    return running_pods


def _host_rule(
    pod: Pod, matches: Iterable[SelectorId], anti_affinity: _AntiAffinity, registry: SelectorRegistry
) -> HostRule:
    """Register a running or DaemonSet pod's host ports, and return the host rule that it imposes on its node.

    A cap includes the pod itself. So a web pod that repels db pods caps "db" at 0, and one that repels other web pods
    caps "web" at 1. A host port works like the latter: the pod matches the port's selector, and caps it.
    """
    port_caps, port_matches = registry.register_host_ports(pod.host_ports)
    hostname_matches = registry.hostname_selectors.intersection(matches)  # the others are not counted per node
    anti_affinity_caps = {
        term.selector: 1 if term.selector in hostname_matches else 0
        for term in anti_affinity
        if term.topology_key == names.HOSTNAME
    }
    caps = port_caps | anti_affinity_caps
    return HostRule(matching_selectors=tuple(sorted(hostname_matches | port_matches)), caps=tuple(sorted(caps.items())))
