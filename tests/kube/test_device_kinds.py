"""The daemon watches the kinds of DRA only when a pod needs them, and decides without them if it may not."""

from __future__ import annotations

import json

import pytest

from agent import wire
from agent.core.decide import decide
from agent.daemon.kinds import DEVICE_KINDS, counted_devices
from agent.kube.api import KubeApi
from agent.kube.cache import Cache
from tests.build import pod, snapshot
from tests.kube.apiserver import ApiServer
from tests.kube.observed import NODES, Owner, Wait

CLAIMING = {
    "metadata": {"name": "train", "namespace": "default"},
    "spec": {"resourceClaims": [{"name": "gpu", "resourceClaimName": "gpu"}]},
    "status": {"conditions": [{"type": "PodScheduled", "status": "False", "reason": "Unschedulable"}]},
}


@pytest.mark.parametrize("code", [403, 404])
def test_other_pods_get_nodes_while_claims_cannot_be_read(
    server: ApiServer, api: KubeApi, owner: Owner, eventually: Wait, code: int
) -> None:
    for _ in range(100):
        server.fail("GET", "resourceslices", code)
    cache = Cache(api, (NODES, *DEVICE_KINDS), wake=owner.wake, on_fault=owner.faults.append)
    cache.start()
    try:
        eventually(cache.synced)
        plain = snapshot(pods=(pod(),))
        assert counted_devices(plain, cache, 120) is plain
        assert server.count("GET", "resource.k8s.io") == 0

        both = snapshot(pods=(pod(), wire.pod(json.dumps(CLAIMING).encode())))
        counted_devices(both, cache, 120)
        eventually(lambda: bool(owner.faults) and cache.is_current("resourceclaims", 120))
        plan = decide(counted_devices(both, cache, 120))
        assert (cache.synced(), cache.fault, len(plan.launches)) == (True, "", 1)
        assert "cannot be read at present" in plan.refusals[0].reasons[0][1].message
    finally:
        cache.stop()
