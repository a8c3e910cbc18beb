"""Which Deployments block disruption, because an eviction would run two of their pods on one volume."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from agent.core.decide import decide
from agent.core.disruption_blockers.data_blockers import find_data_blocker
from agent.core.scheduling.volume_limits import EBS_DRIVER
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.kubernetes import VolumeAttachment, Workload
from agent.model.volumes import PersistentVolume, PersistentVolumeClaim, VolumeProperties
from tests.build import NOW, meta
from tests.core.disruption.rules_disruption_helpers import going, own, small, world

MANY, ONCE = "ReadWriteMany", "ReadWriteOnce"
EFS, LONGHORN = "efs.csi.aws.com", "driver.longhorn.io"


def wiki(mode=MANY, volume=None, deployment=None, pod=None, node=None, **fields):
    """Return a cluster whose expired node has a Deployment's only pod, with a volume."""
    traits = VolumeProperties(access_modes=(mode,))
    owner = Workload(meta("wiki", namespace="default", uid="wiki"), "Deployment", recreates=True, may_surge=False)
    replica_set = Workload(meta("wiki-1", namespace="default", uid="wiki-1"), "ReplicaSet", owner_uid="wiki")
    claim = PersistentVolumeClaim(meta("files", namespace="default"), "files", traits=traits, phase="Bound")
    running = small("wiki", owner_uid="wiki-1", **({"claims": ("files",)} | (pod or {})))
    return world(
        own(1, running, **({"expire_after_seconds": 60} | (node or {}))),
        workloads={"wiki": replace(owner, **(deployment or {})), "wiki-1": replica_set},
        volumes=(PersistentVolume(meta("files"), claim="default/files", traits=traits, **(volume or {})),),
        volume_claims=(replace(claim, single_pod=mode == "ReadWriteOncePod"),),
        **fields,
    )


def hold(snapshot):
    return find_data_blocker(ClusterState.of(snapshot), snapshot.nodes[0])


@pytest.mark.parametrize(
    "snapshot",
    [
        pytest.param(wiki(), id="ReadWriteMany"),
        pytest.param(wiki(ONCE, {"nfs_server": "files.example.com"}), id="NFS that is called ReadWriteOnce"),
        pytest.param(wiki(ONCE, {"driver": EFS}), id="EFS that is called ReadWriteOnce"),
        pytest.param(wiki(pod={"claims": (), "writes_to_network_volume": True}), id="NFS without a claim"),
        pytest.param(wiki(node={"ready": "Unknown", "ready_since": NOW}), id="a node that may come back"),
    ],
)
def test_recreate_deployment_on_a_shared_volume_blocks_disruption(snapshot):
    assert going(decide(snapshot)) == {}
    assert "`kubectl rollout restart deployment -n default wiki`" in hold(snapshot).message


ATTACHED = (VolumeAttachment(meta("a"), node_name=own(1).node.name, volume="files"),)
EVICTABLE = meta("wiki", namespace="default", annotations={names.SAFE_TO_EVICT: "true"})


@pytest.mark.parametrize(
    "snapshot",
    [
        pytest.param(wiki(ONCE, {"driver": EBS_DRIVER}), id="EBS"),
        pytest.param(wiki(ONCE, {"driver": LONGHORN}, attachments=ATTACHED), id="another attached volume"),
        pytest.param(wiki("ReadWriteOncePod", {"driver": EFS}), id="ReadWriteOncePod"),
        pytest.param(wiki("ReadOnlyMany", {"driver": EFS}), id="ReadOnlyMany"),
        pytest.param(wiki(pod={"claims": ()}), id="no volume"),
        pytest.param(wiki(deployment={"recreates": False}), id="a rolling update without surge"),
        pytest.param(wiki(deployment={"replicas": 2}), id="replicas that share the volume anyway"),
        pytest.param(wiki(pod={"meta": EVICTABLE}), id="a pod that may be evicted"),
        pytest.param(wiki(node={"ready": "Unknown", "ready_since": NOW - timedelta(hours=1)}), id="a dead node"),
    ],
)
def test_pod_without_a_risk_of_overlap_does_not_block_disruption(snapshot):
    assert hold(snapshot) is None
