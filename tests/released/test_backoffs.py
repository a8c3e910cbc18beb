"""Back-offs that release 13fb79b stored still take effect.

Each file has the ConfigMap's data as that release wrote it. Most also have the cluster, as `joinery plan --save` wrote
it, and a summary of the plan that the release made with that back-off.
"""

import json
from datetime import timedelta
from pathlib import Path

import pytest
from msgspec.structs import replace

from agent.core.decide import decide
from agent.core.devices.snapshot_with_device_resources import with_devices
from agent.core.state.backoff_kinds import BackoffKind, kind_of
from agent.kube.state_configmap import decode_state_configmap
from agent.manifests.device_selectors import device_matches_selector
from agent.model.actions import DisruptNode
from agent.model.devices import DeviceObjects
from agent.model.kubernetes import PodResourceClaim
from agent.report.plans import snapshot_file
from tests.build import pod, pool, snapshot

FOLDER = Path(__file__).parent / "13fb79b"
KINDS = ("launch", "static-pool", "scheduler-refuses", "gang", "gang-replacement", "undeclared-taint")


def stored(kind):
    file = json.loads((FOLDER / f"backoff-{kind}.json").read_text())
    return file, decode_state_configmap(json.dumps(file["configMap"]).encode())


def summary(plan):
    return {
        "launches": len(plan.launches),
        "disrupted": sorted(a.claim.name for a in plan.actions if isinstance(a, DisruptNode)),
        "refusals": sorted({why.code for refusal in plan.scheduling_failures for _, why in refusal.reasons}),
        # One cluster has an instance of a namesake, about which that release was silent.
        "notices": sorted({notice.reason.code for notice in plan.notices} - {"EarlierCluster"}),
    }


@pytest.mark.parametrize("kind", [*KINDS, "missing-devices"])
def test_stored_backoff_is_recognized_as_its_kind(kind):
    found = {kind_of(*entry) for entry in stored(kind)[1].stored.backoffs.items()}
    assert found == {BackoffKind[kind.upper().replace("-", "_")]}


@pytest.mark.parametrize("kind", KINDS)
def test_a_stored_backoff_changes_the_plan_as_it_did(kind):
    file, read = stored(kind)
    without = snapshot_file.decode(json.dumps(file["saved"]).encode())
    assert summary(decide(replace(without, configmap=read))) == file["plan"] != summary(decide(without))


def test_nodepool_whose_node_got_no_devices_still_launches_none():
    _, read = stored("missing-devices")
    (backoff,) = read.stored.backoffs.values()
    claiming = pod(device_claims=(PodResourceClaim(template="t"),))
    now = backoff.failed_at + timedelta(days=30)
    world = snapshot(now=now, pools=(pool("worker-scalable"),), pods=(claiming,), configmap=read)
    (missing,) = with_devices(world, DeviceObjects(), device_matches_selector).pools[0].missing_devices
    assert (missing.resource, missing.message) == ("devices.joinery.sh/fpga.example.com", backoff.reason.message)
