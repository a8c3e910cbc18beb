"""Helpers that test_provisioning_requests.py shares with other tests."""

from typing import Any

from msgspec.structs import replace

from agent.core.decide import decide
from agent.core.forecast.cluster_after_plan import predict_launched_node
from agent.core.provisioning.provisioning_requests.bookings import booked_for
from agent.core.scheduling.taints import UNSCHEDULABLE
from agent.core.state.cluster import ClusterState
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Pod
from agent.model.provisioning_requests import ACCEPTED, PodSet, ProvisioningRequest
from tests.build import NOW, conditions, meta, pod, pool, snapshot

PROVISIONED = (ACCEPTED, *conditions("Provisioned"))
AT_ONCE = pool(consolidate_after_seconds=0)


def request(name: str = "train", count: int = 4, cpu: str = "3", **fields: Any) -> ProvisioningRequest:
    """Return an accepted request. Each pod of 3 CPU needs a node to itself."""
    about: dict[str, Any] = {"pod_sets": (PodSet("template", count, pod(cpu=cpu)),), "conditions": (ACCEPTED,)}
    return ProvisioningRequest(meta(name, namespace="default"), **(about | fields))


def with_nodes(asked: Snapshot, ready: int | None = None) -> Snapshot:
    """Return the snapshot after its launches: the first ``ready`` have a node, the others only a claim."""
    launches = decide(asked).launches
    pairs = [predict_launched_node(ClusterState.of(asked), launch, NOW) for launch in launches[:ready]]
    claims = (*(claim for claim, _ in pairs), *(launch.draft.to_nodeclaim(NOW) for launch in launches[len(pairs) :]))
    cordon: dict[str, Any] = {"unschedulable": True, "taints": (UNSCHEDULABLE,)}
    nodes = (replace(node, **cordon) if booked_for(claim) else node for claim, node in pairs)
    return replace(asked, claims=claims, nodes=(*asked.nodes, *nodes), seed="later")


def provisioned(count: int = 4, cpu: str = "3", pods: tuple[Pod, ...] = (), **fields: Any) -> Snapshot:
    ready = with_nodes(snapshot(provisioning_requests=(request(count=count, cpu=cpu),), pools=(AT_ONCE,)))
    return replace(
        ready, provisioning_requests=(request(count=count, cpu=cpu, conditions=PROVISIONED),), pods=pods, **fields
    )
