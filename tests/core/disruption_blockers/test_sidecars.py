"""The probe and the socket volumes of an injected sidecar do not count as those of the application."""

import json

import pytest
from msgspec.structs import replace

from agent import wire
from agent.snapshot.services_and_controllers import make_selector_decoder
from tests.core.disruption.rules_disruption_helpers import going, kept
from tests.core.draining.single_replica_blockers_helpers import GOES, PROBE, WORKLOADS, plan_for, web

SERVER = {"name": "web", "image": "shop"}
PLACE_OF_PROXY = {"name": "istio-proxy", "image": "auto"}
SOCKETS = [{"name": "files", "mountPath": "/var/run/secrets/workload-spiffe-uds"}]


def plan_with_template(*containers):
    """Return the plan for a pod that has a probe, whatever its template says."""
    raw = json.dumps({"metadata": {}, "spec": {"template": {"spec": {"containers": containers}}}}).encode()
    read, known = make_selector_decoder("apps/v1", "ReplicaSet")(raw), WORKLOADS["uid-web-abc"]
    owner = replace(read, meta=known.meta, owner_uid=known.owner_uid)
    return plan_for(web(), workloads=WORKLOADS | {"uid-web-abc": owner})


@pytest.mark.parametrize("containers", [[SERVER], [SERVER, PLACE_OF_PROXY]])
def test_consolidation_does_not_hand_over_a_pod_whose_only_probe_was_injected(containers):
    plan = plan_with_template(*containers)
    assert going(plan) == {}
    assert "no readiness probe" in kept(plan)


@pytest.mark.parametrize(
    "container", [SERVER | {"readinessProbe": PROBE}, SERVER | {"startupProbe": PROBE}, PLACE_OF_PROXY]
)
def test_a_server_with_a_probe_and_a_gateway_are_handed_over(container):
    assert going(plan_with_template(container)) == GOES


@pytest.mark.parametrize(
    ("init", "data"),
    [
        ({"restartPolicy": "Always", "volumeMounts": SOCKETS}, ""),
        ({"volumeMounts": [{"name": "files", "mountPath": "/run"}]}, ""),
        ({"restartPolicy": "Always", "volumeMounts": [{"name": "files", "mountPath": "/data"}]}, "files"),
    ],
)
def test_emptydir_for_sidecar_sockets_or_an_init_container_lock_is_not_data(init, data):
    owners = [{"kind": "StatefulSet", "name": "web", "uid": "web", "controller": True}]
    spec = {"containers": [SERVER], "initContainers": [init], "volumes": [{"name": "files", "emptyDir": {}}]}
    pod = wire.pod(json.dumps({"metadata": {"name": "web-0", "ownerReferences": owners}, "spec": spec}).encode())
    assert pod.empty_dir == data
