"""Adds to the pods of gangs what they need of their nodes, beyond what they say themselves.

A gang stays in one topology domain if its PodGroup demands that, and in one zone if it uses EFA, which reaches no
further. No gang goes to a node that reports a fault, because the repair would restart all of its pods.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from agent.core.scheduling.gangs import gang_name
from agent.core.scheduling.requirements import normalized
from agent.core.state import backoffs, node_health
from agent.model import names
from agent.model.kubernetes import Node, Pod
from agent.model.plan import Snapshot
from agent.model.resources import DEVICES
from agent.model.scheduling_constraints import PodAffinityTerm, PreferredTerm, Requirement


def faulty_nodes(snapshot: Snapshot) -> list[Node]:
    """Return the ready nodes that report a fault, whether or not repair is turned on."""
    settings = replace(snapshot.settings, repair=True)
    return [node for node in snapshot.nodes if node.ready == "True" and node_health.problems(node, settings)]


def with_gang_needs(
    snapshot: Snapshot, pods: tuple[Pod, ...], bound: tuple[Pod, ...]
) -> tuple[tuple[Pod, ...], tuple[Pod, ...]]:
    """Return the ``pods`` to place with the needs of their gangs, and the ``bound`` pods that they may have to join."""
    if not any(pod.gang for pod in pods):
        return pods, bound
    hosts = tuple(sorted(node.meta.labels.get(names.HOSTNAME, node.name) for node in faulty_nodes(snapshot)))
    zones = sorted({subnet.zone for node_class in snapshot.classes for subnet in node_class.subnets})
    needy = (_together(snapshot, _avoiding(pod, hosts), zones) if pod.gang else pod for pod in pods)
    return tuple(needy), tuple(_as_member(pod) if pod.gang and _topology_key(snapshot, pod) else pod for pod in bound)


def _avoiding(pod: Pod, hosts: tuple[str, ...]) -> Pod:
    """Return the pod, kept off these hosts. As a node affinity, that would also change its topology spread."""
    elsewhere = Requirement(names.HOSTNAME, "NotIn", hosts)
    return replace(pod, volume_terms=tuple((*t, elsewhere) for t in pod.volume_terms or ((),))) if hosts else pod


def _together(snapshot: Snapshot, pod: Pod, zones: Sequence[str]) -> Pod:
    """Return the pod with an affinity to the others of its gang, if they must share a topology domain.

    Each time that the gang has got only some of its nodes, it prefers the next of the ``zones``.
    """
    if not (key := _topology_key(snapshot, pod)):
        return pod
    term = PodAffinityTerm(key, (Requirement(names.GANG_MEMBER, "In", (pod.gang,)),), (pod.meta.namespace,))
    pod = replace(_as_member(pod), affinity=(*pod.affinity, term))
    failed = backoffs.last(snapshot, backoffs.BackoffKind.GANG, gang_name(pod))
    if failed is None or not zones:
        return pod
    turn = PreferredTerm(100, (Requirement(names.ZONE, "In", (zones[failed.tries % len(zones)],)),))
    return replace(pod, preferred_terms=(*pod.preferred_terms, turn))


def _topology_key(snapshot: Snapshot, pod: Pod) -> str:
    """Return the label whose value the pod must share with the others of its gang, or "" if there is none.

    EFA asks for nothing if the pod itself demands to be spread over zones.
    """
    if key := snapshot.gang_topologies.get(gang_name(pod), ""):
        return key
    if not (pod.requests.amount(names.EFA) or pod.requests.amount(DEVICES + names.EFA_DRIVER)):
        return ""
    apart = [*(term.topology_key for term in pod.anti_affinity), *(one.topology_key for one in pod.spread if one.hard)]
    return "" if names.ZONE in map(normalized, apart) else names.ZONE


def _as_member(pod: Pod) -> Pod:
    return replace(pod, meta=replace(pod.meta, labels=pod.meta.labels | {names.GANG_MEMBER: pod.gang}))
