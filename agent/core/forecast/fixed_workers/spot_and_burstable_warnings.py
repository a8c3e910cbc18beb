"""Warns of the moves that may bring pods onto machines which EC2 takes back or slows down."""

from collections.abc import Collection, Iterator, Sequence
from typing import Final

from agent.core.scheduling.node_fit import fits
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.actions import Launch
from agent.model.burstable import has_unknown_credits, t2_baseline
from agent.model.kubernetes import Node, Pod
from agent.model.plan import Snapshot
from agent.model.user_messages import shell

_SPOT: Final = "a spot instance, which EC2 can take back at any time"
_T2: Final = "a T2 instance, which EC2 slows down once its CPU credits are spent"


def instance_type_of(snapshot: Snapshot, node: Node) -> str:
    """Return the type of a node's machine, or "" if neither EC2 nor a label tells it."""
    instance = snapshot.fixed_instances.get(node.name)
    return instance.instance_type if instance is not None else node.meta.labels.get(names.INSTANCE_TYPE, "")


def machine_drawbacks(
    cluster: ClusterState, going: Collection[str], pods: Sequence[Pod], launches: Sequence[Launch]
) -> Iterator[str]:
    """Yield a clause for each kind of machine on which these pods of the ``going`` nodes may fare worse."""
    snapshot = cluster.snapshot
    # Only one pod is named, so those with most to lose come first.
    pods = sorted(pods, key=lambda pod: (not pod.claims, pod.owner_kind != "StatefulSet", pod.key))
    # CoreDNS fits on every control-plane node. For applications, that place has a warning of its own.
    workers = (node for node in snapshot.nodes if not cluster.is_control_plane(node))
    staying = [node for node in workers if node.name not in going and not node.unschedulable]
    spot = {node.name for node in snapshot.nodes if _is_spot(snapshot, node)}
    yield from _moves_to(
        _SPOT,
        cluster,
        [pod for pod in pods if pod.node_name not in spot],
        [launch for launch in launches if launch.capacity_type == "spot"],
        [node for node in staying if node.name in spot],
    )
    yield from _moves_to(
        _T2,
        cluster,
        pods,
        [launch for launch in launches if t2_baseline(launch.instance_type)],
        [node for node in staying if t2_baseline(instance_type_of(snapshot, node))],
    )
    if unpriced := sorted({one.instance_type for one in launches if has_unknown_credits(one.instance_type)}):
        yield f"pods run on the burstable {', '.join(unpriced)}, whose CPU credits may add an unknown cost"


def _moves_to(
    machine: str, cluster: ClusterState, pods: Sequence[Pod], launches: Sequence[Launch], nodes: Sequence[Node]
) -> Iterator[str]:
    """Yield a clause if one of the pods is planned for these launches, and another if one fits on these nodes.

    kube-scheduler chooses among the nodes, so the plan's places on them do not count.
    """
    pools = {key: launch.draft.pool for launch in launches for key in launch.pods}
    if bought := [pod for pod in pods if pod.key in pools]:
        yield f"{_first_of(bought)} would run on {machine}, bought by NodePool {pools[bought[0].key]}"
    if fitting := [pod for pod in pods if any(fits(cluster, pod, node) for node in nodes)]:
        open_nodes = [node.name for node in nodes if any(fits(cluster, pod, node) for pod in fitting)]
        cordon = f"first run: `kubectl cordon {shell(*open_nodes)}`"
        yield f"{_first_of(fitting)} may run on {machine}; to prevent that, which may lower the saving, {cordon}"


def _first_of(pods: Sequence[Pod]) -> str:
    return f"pod {pods[0].key}" + f" and {len(pods) - 1} more" * (len(pods) > 1)


def _is_spot(snapshot: Snapshot, node: Node) -> bool:
    instance = snapshot.fixed_instances.get(node.name)
    return (instance.capacity_type if instance is not None else node.meta.labels.get(names.CAPACITY_TYPE)) == "spot"
