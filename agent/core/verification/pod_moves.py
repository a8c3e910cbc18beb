"""Checks plans that move pods off nodes: every pod has a place, its volumes fit, and money is saved.

Moving pods are placed and checked like pending ones. This module checks what that check takes for granted: which pods
move, how many volumes they attach, and that the replacements cost less.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping

from agent.core.scheduling.input_and_result import SchedulingResult
from agent.core.scheduling.offerings import is_allowed
from agent.core.scheduling.pod_classification import is_reschedulable, needs_place
from agent.core.scheduling.requirements import Requirements
from agent.core.state.cluster import ClusterState
from agent.core.verification.errors import PlanInvalid
from agent.model.actions import Launch
from agent.model.kubernetes import Pod
from agent.model.names import NodeName, PodKey
from agent.model.plan import Placement


def check_moves(
    cluster: ClusterState, going: Collection[str], result: SchedulingResult, homeless: Collection[PodKey] = ()
) -> None:
    """Check that the pods on the leaving nodes have new places, and that their volumes can be attached there.

    Pods that need no new place, such as DaemonSet pods, are skipped.

    Args:
        cluster: The current state.
        going: Names of the leaving nodes.
        result: Where all pods of the plan go.
        homeless: Pods that the plan already reports as having no other place.

    Raises:
        PlanInvalid: naming the pod or node, with the pods concerned.
    """
    places = {placement.pod: placement for placement in result.placements}
    moving = [pod for name in going for pod in cluster.pods_on.get(NodeName(name), ()) if is_reschedulable(pod)]
    for pod in moving:
        place = places.get(pod.key)
        lost = place.node in going if place is not None else pod.key not in homeless
        if lost and needs_place(cluster, pod):
            raise PlanInvalid(f"pod {pod.key} has no place once node {pod.node_name} has gone", [pod.key])
    _check_attach_limits(cluster, places, moving)


def check_saving(cluster: ClusterState, price: int, launches: Iterable[Launch]) -> None:
    """Check that the launches cost less than ``price`` (nano-dollars per hour), whichever offerings EC2 picks.

    Raises:
        PlanInvalid: with the pods of the launches.
    """
    known, most, pods = dict[object, int](), 0, list[PodKey]()
    for launch in launches:
        # Similar launches share the same objects, so id() works as a key; a miss only costs time.
        key = (launch.draft.node_class, id(launch.draft.requirements), id(launch.instance_types))
        if key not in known:
            known[key] = _highest_price(cluster, launch)
        most += known[key]
        pods += launch.pods
    if most >= price:
        sentence = f"what comes instead of nodes for ${price / 1e9:.4f}/h could cost ${most / 1e9:.4f}/h"
        raise PlanInvalid(sentence, pods)


def _check_attach_limits(cluster: ClusterState, places: Mapping[PodKey, Placement], moving: Iterable[Pod]) -> None:
    """Raise ``PlanInvalid`` if the moving pods would give a node more volumes than its CSINode allows."""
    sent = defaultdict[str, list[Pod]](list)
    for pod in (pod for pod in moving if pod.claims and pod.key in places):
        sent[places[pod.key].node or ""].append(pod)
    if not sent:
        return
    claims = {f"{c.meta.namespace}/{c.meta.name}": c.volume for c in cluster.snapshot.volume_claims}
    volumes = {volume.meta.name: volume for volume in cluster.snapshot.volumes}
    for limits in cluster.snapshot.attach_limits:
        coming = sent.get(limits.node_name, [])
        attached = defaultdict[str, set[str]](set)
        for pod in (*coming, *(cluster.pods_on.get(limits.node_name, ()) if coming else ())):
            for name in pod.claims if not pod.is_finished else ():
                if volume := volumes.get(claims.get(f"{pod.meta.namespace}/{name}", "")):
                    attached[volume.driver].add(volume.handle or volume.meta.name)
        for driver, limit in limits.limits.items():
            if len(attached[driver]) > limit:
                sentence = f"node {limits.node_name} would have {len(attached[driver])} volumes and attaches {limit}"
                raise PlanInvalid(sentence, [pod.key for pod in coming])


def _highest_price(cluster: ClusterState, launch: Launch) -> int:
    """Return the highest hourly price among the launch's offerings. Raises ``PlanInvalid`` if it has none."""
    wanted = Requirements.of(launch.draft.requirements)
    kinds = (cluster.kind(launch.draft.node_class, name) for name in launch.instance_types)
    prices = [o.price_nano_usd for kind in kinds if kind is not None for o in kind.offerings if is_allowed(wanted, o)]
    if not prices:
        raise PlanInvalid(f"launch {launch.id} has no instance type left", launch.pods)
    return max(prices)
