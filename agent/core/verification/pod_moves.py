"""Checks plans that remove nodes and reschedule their pods, such as for consolidation or drift.

The pods of those nodes are scheduled as if they were pending, and ``verify`` checks that result. But it cannot notice
three mistakes, which this module checks for:

* A pod was left out, and would have no node to go to.
* A target node would have more volumes than it can attach.
* The replacement nodes of a consolidation could cost as much as the nodes that they replace.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping

from agent.core.scheduling.displaced_pods import needs_replacement_capacity
from agent.core.scheduling.input_and_result import SchedulingResult
from agent.core.scheduling.offerings import is_offering_allowed
from agent.core.scheduling.pod_classification import is_reschedulable
from agent.core.scheduling.requirements import Requirements
from agent.core.state.cluster import ClusterState
from agent.core.verification.errors import REPLAN_ADVICE, PlanInvalid
from agent.model.actions import Launch
from agent.model.kubernetes import Pod
from agent.model.names import NodeName, PodKey
from agent.model.plan import Placement
from agent.model.volumes import PersistentVolume


def check_pods_rescheduled(
    cluster: ClusterState,
    removed_nodes: Collection[str],
    result: SchedulingResult,
    known_unschedulable: Collection[PodKey] = (),
) -> None:
    """Check that the pods on the removed nodes have new nodes, and that their volumes can be attached there.

    Pods that need no new node, such as DaemonSet pods, are skipped.

    Args:
        cluster: The current state.
        removed_nodes: The names of the nodes that the plan removes.
        result: The placements of all pods of the plan.
        known_unschedulable: Pods that need no placement, because the plan already reports that they have none.

    Raises:
        PlanInvalid: A check failed. Its ``pods`` are the pods concerned.
    """
    placements = {placement.pod: placement for placement in result.placements}
    moving_pods = []
    for node_name in removed_nodes:
        moving_pods += [pod for pod in cluster.pods_by_node.get(NodeName(node_name), ()) if is_reschedulable(pod)]

    for pod in moving_pods:
        placement = placements.get(pod.key)
        if placement is None:
            lacks_target = pod.key not in known_unschedulable
        else:
            lacks_target = placement.node in removed_nodes
        if lacks_target and needs_replacement_capacity(cluster, pod):
            raise PlanInvalid(
                f"node {pod.node_name} is not removed, because pod {pod.key} would have no other node to run on",
                [pod.key],
            )
    _check_attach_limits(cluster, placements, moving_pods)


def _check_attach_limits(
    cluster: ClusterState, placements: Mapping[PodKey, Placement], moving_pods: Iterable[Pod]
) -> None:
    """Raise ``PlanInvalid`` if the moving pods would give a node more volumes than its CSINode allows."""
    # Pods that go to a future node end up under "". Such a node has no CSINode yet, so it is not checked.
    arriving_by_node: dict[str, list[Pod]] = defaultdict(list)
    for pod in moving_pods:
        if pod.claims and pod.key in placements:
            arriving_by_node[placements[pod.key].node or ""].append(pod)
    if not arriving_by_node:
        return

    snapshot = cluster.snapshot
    volume_by_name = {volume.meta.name: volume for volume in snapshot.volumes}
    volume_by_pvc = {
        f"{pvc.meta.namespace}/{pvc.meta.name}": volume_by_name.get(pvc.volume) for pvc in snapshot.volume_claims
    }
    for csi_node in snapshot.attach_limits:
        node_name = csi_node.node_name
        arriving_pods = arriving_by_node.get(node_name, [])
        # A node that receives no volumes is not this plan's concern, even if it is over its limit already.
        pods = (*arriving_pods, *cluster.pods_by_node.get(node_name, ())) if arriving_pods else ()
        volumes_by_driver = _volumes_by_driver(pods, volume_by_pvc)
        for driver, limit in csi_node.limits.items():
            volume_count = len(volumes_by_driver[driver])
            if volume_count > limit:
                message = f"node {node_name} would have {volume_count} volumes but can attach only {limit}"
                raise PlanInvalid(message, [pod.key for pod in arriving_pods])


def _volumes_by_driver(
    pods: Iterable[Pod], volume_by_pvc: Mapping[str, PersistentVolume | None]
) -> defaultdict[str, set[str]]:
    """Return the IDs of the unfinished pods' volumes, by CSI driver. Pods that share a volume attach it only once."""
    volume_ids: defaultdict[str, set[str]] = defaultdict(set)
    for pod in pods:
        if pod.is_finished:
            continue
        for pvc_name in pod.claims:
            volume = volume_by_pvc.get(f"{pod.meta.namespace}/{pvc_name}")
            if volume is not None:
                volume_ids[volume.driver].add(volume.handle or volume.meta.name)
    return volume_ids


def check_replacements_cheaper(cluster: ClusterState, current_price: int, launches: Iterable[Launch]) -> None:
    """Check that the launches cost less than the nodes that they replace, whichever offerings EC2 picks.

    ``current_price`` is the total price of those nodes, in nano-dollars per hour.

    Raises:
        PlanInvalid: The launches could cost as much or more. Its ``pods`` are the pods of the launches.
    """
    price_cache: dict[object, int] = {}
    worst_case_price = 0
    pods: list[PodKey] = []
    for launch in launches:
        # Similar launches share the same objects, so id() works as a key; a miss only costs time.
        key = (launch.draft.node_class, id(launch.draft.requirements), id(launch.instance_types))
        if key not in price_cache:
            price_cache[key] = _highest_price(cluster, launch)
        worst_case_price += price_cache[key]
        pods += launch.pods

    if worst_case_price >= current_price:
        current_usd = current_price / 1e9
        worst_case_usd = worst_case_price / 1e9
        message = (
            f"the nodes are kept: they cost ${current_usd:.4f}/h, and their replacements could cost "
            f"${worst_case_usd:.4f}/h"
        )
        raise PlanInvalid(message, pods)


def _highest_price(cluster: ClusterState, launch: Launch) -> int:
    """Return the price of the launch's most expensive offering. Raises ``PlanInvalid`` if it has no offering."""
    requirements = Requirements.of(launch.draft.requirements)
    prices = []
    for type_name in launch.instance_types:
        instance_type = cluster.find_instance_type(launch.draft.node_class, type_name)
        if instance_type is None:
            continue
        for offering in instance_type.offerings:
            if is_offering_allowed(requirements, offering):
                prices.append(offering.price_nano_usd)
    if not prices:
        message = (
            "Joinery discarded a plan: none of the instance types chosen for a replacement node of NodePool "
            f"{launch.draft.pool} is offered with the zone and capacity type that it needs{REPLAN_ADVICE}"
        )
        raise PlanInvalid(message, launch.pods)
    return max(prices)
