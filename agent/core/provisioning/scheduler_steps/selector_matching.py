"""Works out which pods each affinity, anti-affinity, topology spread and host port applies to.

``SelectorRegistry`` gives each pod selector and each host port a number, here called a *selector*. A pod is then
described by the selectors that match it. This is done for the pods to place, the running pods, and the DaemonSet pods
that new nodes will get.

A *host rule* holds a pod's constraints on the other pods of its node. It consists mainly of *caps*: for a selector,
the highest number of matching pods that the node may have.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from agent.core.scheduling.equivalent_pods import PodGroup, group_equivalent_pods
from agent.core.scheduling.existing_nodes.node import ExistingNode
from agent.core.scheduling.hostname_constraints import HostRule
from agent.core.scheduling.input_and_result import SchedulingInput
from agent.core.scheduling.preference_relaxation import PreferenceLevels
from agent.core.scheduling.requirements import normalize_label_key
from agent.core.scheduling.selectors import SelectorRegistry, known_namespaces
from agent.core.scheduling.taints import PREFER_NO_SCHEDULE
from agent.core.scheduling.topology.tables import TopologyPod
from agent.model import names
from agent.model.kubernetes import Pod
from agent.model.names import PodKey


class _AntiAffinityTerm(NamedTuple):
    """A term of a required pod anti-affinity, whose selector has been registered."""

    topology_key: str
    selector: int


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

    The registry raises an error for a pod selector that comes after the first match. Host ports may come at any time.
    """
    namespaces = (pod.meta.namespace for pod in (*pods_to_place, *running_pods))
    selectors = SelectorRegistry(known_namespaces(inputs.namespaces, namespaces))
    preferences = PreferenceLevels(
        selectors,
        respects_preferences=inputs.settings.preference_policy == "Respect",
        has_soft_taints=_has_prefer_no_schedule_taint(inputs, nodes),
    )

    # 1. Register. Of a pod that is not being placed, only the required anti-affinity matters.
    terms_by_running_pod = {
        pod.key: _register_anti_affinity(pod, selectors) for pod in running_pods if pod.anti_affinity
    }
    daemons_with_terms = [(pod, _register_anti_affinity(pod, selectors)) for pod in daemons]

    # 2. Register the selectors of the pods to place, and match these pods.
    groups = group_equivalent_pods(pods_to_place, preferences)

    # 3. Match the other pods.
    return MatchedPods(
        selectors=selectors,
        groups=groups,
        running_pods=_match_running_pods(running_pods, terms_by_running_pod, nodes, selectors),
        daemon_rules=tuple(_host_rule(pod, terms, selectors) for pod, terms in daemons_with_terms),
    )


def _has_prefer_no_schedule_taint(inputs: SchedulingInput, nodes: Iterable[ExistingNode]) -> bool:
    taint_lists = [pool.taints for pool in inputs.pools] + [node.taints for node in nodes]
    for taints in taint_lists:
        for taint in taints:
            if taint.effect == PREFER_NO_SCHEDULE:
                return True
    return False


def _register_anti_affinity(pod: Pod, selectors: SelectorRegistry) -> tuple[_AntiAffinityTerm, ...]:
    terms = []
    for term in pod.anti_affinity:
        topology_key = normalize_label_key(term.topology_key)
        selector = selectors.register([selectors.resolve_term(term, pod.meta.namespace)], [topology_key])
        terms.append(_AntiAffinityTerm(topology_key, selector))
    return tuple(terms)


def _match_running_pods(
    pods: Iterable[Pod],
    terms_by_pod: Mapping[PodKey, tuple[_AntiAffinityTerm, ...]],
    nodes: Iterable[ExistingNode],
    selectors: SelectorRegistry,
) -> list[RunningPod]:
    """Return the pods on these nodes that match a selector, have anti-affinity or use host ports."""
    if not selectors.has_selectors:
        pods = (pod for pod in pods if pod.anti_affinity or pod.host_ports)  # saves matching all the others

    node_by_name = {node.name: node for node in nodes}
    running_pods = []
    for pod in pods:
        node = node_by_name.get(pod.node_name or "")
        matching_selectors = selectors.matching(pod)
        affects_others = matching_selectors or pod.anti_affinity or pod.host_ports
        if node is not None and affects_others:
            terms = terms_by_pod[pod.key] if pod.anti_affinity else ()
            topology_pod = TopologyPod(node, matching_selectors, terms, is_terminating=pod.meta.deleted_at is not None)
            running_pods.append(RunningPod(topology_pod, _host_rule(pod, terms, selectors)))
    return running_pods


def _host_rule(pod: Pod, anti_affinity: Iterable[_AntiAffinityTerm], selectors: SelectorRegistry) -> HostRule:
    """Return the host rule that a running or DaemonSet pod imposes on the pods that join its node."""
    # A host port works like an anti-affinity: the pod matches the port's selector, and caps it.
    caps, port_selectors = selectors.register_host_ports(pod.host_ports)
    # Only the selectors of host ports and of rules by host name are counted per node.
    counted_selectors = (frozenset(selectors.matching(pod)) | port_selectors) & selectors.hostname_selectors
    for term in anti_affinity:
        if term.topology_key == names.HOSTNAME:
            caps[term.selector] = 1 if term.selector in counted_selectors else 0  # a cap includes the pod itself
    return HostRule(matching_selectors=tuple(sorted(counted_selectors)), caps=tuple(sorted(caps.items())))
