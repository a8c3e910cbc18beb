"""Adds to the pods of gangs the scheduling constraints that their specs do not state.

A *gang* is a group of pods that their scheduler starts together, such as a distributed training job. It has two
needs that are not in the pod spec:

* It must stay in one topology domain if its PodGroup demands that, and in one zone if it uses EFA, which does not
  work across zones. This becomes a pod affinity among its members.
* It must avoid nodes that report a health problem, because repairing one of them would restart all of its pods.

The constraints are added to copies of the pods, for planning only.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from agent.core.scheduling.gangs import gang_name
from agent.core.scheduling.node_affinity import with_node_requirement
from agent.core.scheduling.requirements import normalize_label_key
from agent.core.state import backoffs, node_health
from agent.core.state.backoff_kinds import BackoffKind
from agent.model import names
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Node, Pod
from agent.model.resources import DEVICE_RESOURCE_PREFIX
from agent.model.scheduling_constraints import PodAffinityTerm, PreferredTerm, Requirement

_MAX_PREFERENCE_WEIGHT = 100
"""The highest weight that Kubernetes allows for a preferred node affinity term."""


def find_unhealthy_ready_nodes(snapshot: Snapshot) -> list[Node]:
    """Return the Ready nodes that have a condition which node repair acts on, whether or not repair is turned on."""
    settings = replace(snapshot.settings, repair=True)
    return [
        node for node in snapshot.nodes if node.ready == "True" and node_health.unhealthy_conditions(node, settings)
    ]


def with_gang_constraints(
    snapshot: Snapshot, pods: tuple[Pod, ...], bound: tuple[Pod, ...]
) -> tuple[tuple[Pod, ...], tuple[Pod, ...]]:
    """Return new versions of ``pods``, which are to be scheduled, and of ``bound``, which are on nodes.

    Gang members in ``pods`` get their gang's constraints. Those in ``bound`` get the label that the added affinity
    selects, so that the others join them in their domain.
    """
    if not any(pod.gang for pod in pods):
        return pods, bound
    unhealthy_hosts = tuple(
        sorted(node.meta.labels.get(names.HOSTNAME, node.name) for node in find_unhealthy_ready_nodes(snapshot))
    )
    zones = _all_zones(snapshot)

    def constrain(pod: Pod) -> Pod:
        return _with_gang_affinity(snapshot, _without_hosts(pod, unhealthy_hosts), zones)

    constrained_pods = tuple(constrain(pod) if pod.gang else pod for pod in pods)
    labeled_bound_pods = tuple(
        _with_member_label(pod) if pod.gang and _shared_topology_key(snapshot, pod) else pod for pod in bound
    )
    return constrained_pods, labeled_bound_pods


def _all_zones(snapshot: Snapshot) -> list[str]:
    """Return the zones in which any EC2NodeClass has a subnet, sorted."""
    zones: set[str] = set()
    for node_class in snapshot.classes:
        zones.update(subnet.zone for subnet in node_class.subnets)
    return sorted(zones)


def _without_hosts(pod: Pod, hostnames: tuple[str, ...]) -> Pod:
    """Return a copy of the pod that cannot be scheduled on these hosts."""
    if not hostnames:
        return pod
    return with_node_requirement(pod, Requirement(names.HOSTNAME, "NotIn", hostnames))


def _with_gang_affinity(snapshot: Snapshot, pod: Pod, zones: Sequence[str]) -> Pod:
    """Return the pod with an affinity to the other members of its gang, if they must share a topology domain.

    After a back-off, such a pod also prefers the next of ``zones``, whichever label defines the domain.
    """
    topology_key = _shared_topology_key(snapshot, pod)
    if not topology_key:
        return pod
    same_gang = Requirement(names.GANG_MEMBER, "In", (pod.gang,))
    affinity = PodAffinityTerm(topology_key, (same_gang,), (pod.meta.namespace,))
    pod = replace(_with_member_label(pod), affinity=(*pod.affinity, affinity))

    # A gang backs off when it got only some of its nodes. ``tries`` counts those attempts, so it prefers each zone in
    # turn. All members read the same back-off, and so prefer the same zone.
    last_backoff = backoffs.find_last(snapshot, BackoffKind.GANG, gang_name(pod))
    if last_backoff is None or not zones:
        return pod
    next_zone = zones[last_backoff.tries % len(zones)]
    preference = PreferredTerm(_MAX_PREFERENCE_WEIGHT, (Requirement(names.ZONE, "In", (next_zone,)),))
    return replace(pod, preferred_terms=(*pod.preferred_terms, preference))


def _shared_topology_key(snapshot: Snapshot, pod: Pod) -> str:
    """Return the node label whose value all members of the pod's gang must share, or "" if there is none."""
    if key_from_pod_group := snapshot.gang_topologies.get(gang_name(pod), ""):
        return key_from_pod_group
    # EFA is requested either from its device plugin or through DRA.
    uses_efa = pod.requests.amount(names.EFA_RESOURCE) or pod.requests.amount(DEVICE_RESOURCE_PREFIX + names.EFA_DRIVER)
    if not uses_efa:
        return ""

    # If the pod itself demands to be spread over zones, an affinity by zone would make it unschedulable.
    spread_keys = [term.topology_key for term in pod.anti_affinity]
    spread_keys += [constraint.topology_key for constraint in pod.spread if constraint.hard]
    must_spread_over_zones = any(normalize_label_key(key) == names.ZONE for key in spread_keys)
    return "" if must_spread_over_zones else names.ZONE


def _with_member_label(pod: Pod) -> Pod:
    labels = pod.meta.labels | {names.GANG_MEMBER: pod.gang}
    return replace(pod, meta=replace(pod.meta, labels=labels))
