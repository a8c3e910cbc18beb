"""Builds a single server and its Service from objects as the API server gives them."""

import json
from datetime import timedelta

from agent import wire
from agent.core.decide import decide
from agent.model.inputs.decision_settings import DecisionSettings
from agent.model.kubernetes import Workload
from agent.snapshot.services_and_controllers import make_selector_decoder
from tests.build import NOW, meta
from tests.core.disruption.rules_disruption_helpers import own, world

GOES = {"workers-1": "Underutilized"}
WORKLOADS = {
    "uid-web": Workload(meta("web", namespace="default"), "Deployment", ()),
    "uid-web-abc": Workload(meta("web-abc", namespace="default"), "ReplicaSet", (), owner_uid="uid-web"),
}
PROBE = {"tcpSocket": {"port": 80}}


def web(name="web", hours=2, annotations=None, owner="ReplicaSet", init=(), volume=None, **container):
    about = {
        "name": name,
        "namespace": "default",
        "labels": {"app": "web"},
        "annotations": annotations,
        "creationTimestamp": (NOW - timedelta(hours=hours)).isoformat(),
        "ownerReferences": [{"kind": owner, "name": "web-abc", "uid": "uid-web-abc", "controller": True}],
    }
    main = {"image": "shop:1", "resources": {"requests": {"cpu": "300m", "memory": "300Mi"}}, "readinessProbe": PROBE}
    volumes = [{"name": "files"} | (volume or {"emptyDir": {}})]
    spec = {"containers": [main | container], "initContainers": init, "volumes": volumes}
    status = {"conditions": [{"type": "Ready", "status": "True"}]}
    return wire.pod(json.dumps({"metadata": about, "spec": spec, "status": status}).encode())


def service(*ports, name="web", **spec):
    spec |= {"selector": {"app": "web"}, "ports": ports}
    raw = json.dumps({"metadata": {"name": name, "namespace": "default"}, "spec": spec}).encode()
    return make_selector_decoder("v1", "Service")(raw)


def plan_for(pod, **fields):
    usual = {"services": (service(),), "workloads": WORKLOADS, "settings": DecisionSettings(hand_over=True)}
    return decide(world(own(1, pod, kind="t3.xlarge"), **usual | fields))
