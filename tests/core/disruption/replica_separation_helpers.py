"""A cluster in which both replicas of the Deployment web share a node, while a second node runs the Service api."""

from datetime import timedelta

from msgspec.structs import replace

from agent.model import names
from agent.model.inputs.decision_settings import DecisionSettings
from agent.model.kubernetes import Service, Workload
from agent.model.scheduling_constraints import Requirement
from tests.build import NOW, meta
from tests.core.disruption.rules_disruption_helpers import ANY, OLD, own, running, world

MINUTE = timedelta(minutes=1)
HOME = own(1).node.name
OTHER = own(2).node.name
HAND_OVER = DecisionSettings(hand_over=True)
POOL = replace(ANY, consolidation_policy="WhenEmpty")


def replica(name, *, annotations=None, cpu="300m", **fields):
    """Return a pod that has long been ready. A name such as ``web-0`` says which Deployment it belongs to."""
    app = name.rpartition("-")[0]
    labels = {"app": app, names.POD_TEMPLATE_HASH: "v1"}
    about = meta(name, namespace="default", labels=labels, annotations=annotations or {}, created_at=OLD)
    defaults = {"meta": about, "owner_uid": f"{app}-v1", "ready_since": OLD}
    return running(name, cpu=cpu, memory="100Mi", **(defaults | fields))


def released(name, at=NOW):
    """Return a replica that has been taken out of its ReplicaSet."""
    pod = replica(name, annotations={names.HANDED_OVER: at.isoformat()})
    about = replace(pod.meta, labels={"app": pod.meta.labels["app"]})
    return replace(pod, meta=about, owner_kind="", owner_uid="", released_from=pod.owner_uid)


def with_deployments(snapshot, **replica_counts):
    """Return the snapshot with a Deployment, a ReplicaSet and a Service of each name."""
    workloads = dict(snapshot.workloads)
    services = list(snapshot.services)
    for app, count in replica_counts.items():
        workloads[app] = Workload(meta(app, namespace="default", uid=app), "Deployment", replicas=count)
        about = meta(f"{app}-v1", namespace="default", uid=f"{app}-v1")
        workloads[f"{app}-v1"] = Workload(about, "ReplicaSet", replicas=count, owner_uid=app)
        services.append(Service(meta(app, namespace="default"), "Service", (Requirement("app", "In", (app,)),)))
    return replace(snapshot, workloads=workloads, services=tuple(services))


def home(*pods, **fields):
    return own(1, *(pods or (replica("web-0"), replica("web-1"))), **fields)


def other(*pods, **fields):
    return own(2, replica("api-0"), *pods, **fields)


def full_other():
    return own(2, replica("api-0", cpu="1800m"))


def cluster(*nodes, **fields):
    snapshot = world(*(nodes or (home(), other())), **({"settings": HAND_OVER, "pools": (POOL,)} | fields))
    return with_deployments(snapshot, web=2, api=1)


def as_fixed(snapshot):
    """Return the snapshot with its first node as a fixed worker, which has no zone label."""
    first, *others = snapshot.nodes
    worker = replace(first, meta=replace(first.meta, labels={names.HOSTNAME: first.name}))
    return replace(snapshot, nodes=(worker, *others), claims=snapshot.claims[1:], instances=snapshot.instances[1:])
