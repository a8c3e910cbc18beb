"""Helpers that test_volume_drivers.py shares with other tests."""

import json
from datetime import timedelta

from agent import wire
from agent.model.volumes import PersistentVolume, PersistentVolumeClaim
from tests.build import NOW, meta, pod
from tests.core.disruption.rules_disruption_helpers import small, world

EBS, EFS, SECRETS = "ebs.csi.aws.com", "efs.csi.aws.com", "secrets-store.csi.k8s.io"
DB = small("db-0", owner_kind="StatefulSet", owner_uid="db", claims=("data",))


def ago(seconds):
    return NOW - timedelta(seconds=seconds)


def read(decode, name, spec):
    return decode(json.dumps({"metadata": {"name": name, "namespace": "default"}, "spec": spec}).encode())


def csi_node(one, *drivers):
    listed = [{"name": name} | ({"allocatable": {"count": 25}} if name == EBS else {}) for name in drivers]
    return read(wire.attach_limits, one.node.name, {"drivers": listed or None})


def controller(name="controller", **fields):
    about = meta(name, namespace="kube-system", labels={"app": "ebs-csi-controller"}, created_at=ago(3600))
    usual = {"ready": True, "owner_uid": "controller", "priority_class": "system-cluster-critical"}
    return pod(cpu="10m", memory="40Mi", meta=about, **(usual | fields))


def cluster(*nodes, driver=EBS, lacking=(), **fields):
    """Return a cluster in which all nodes but the ``lacking`` ones have the driver of the claim ``data``."""
    storage = {
        "volumes": (PersistentVolume(meta("pv"), driver, "vol-1", claim="default/data"),),
        "volume_claims": (PersistentVolumeClaim(meta("data", namespace="default"), "pv", phase="Bound"),),
        "attach_limits": tuple(csi_node(one) if one in lacking else csi_node(one, driver) for one in nodes),
    }
    return world(*nodes, **(storage | fields))
