"""The daemon and `joinery plan --kubeconfig` see one cluster in the same way."""

from collections.abc import Iterator
from datetime import datetime, timedelta

import msgspec
import pytest

from agent.cli.planning.input_and_result import PlanInput
from agent.cli.planning.snapshot_input import plan_from_files_or_cluster
from agent.core.decide import decide
from agent.daemon.capacity_buffers import CapacityBufferCache
from agent.daemon.instance_poller import InstancePoller
from agent.daemon.nodeclass_cache import NodeClassCache
from agent.daemon.observe import Observer, SnapshotNotReady
from agent.daemon.watches import CLASSES, daemon_watches, default_spread_watches
from agent.join.userdata import RenderOptions
from agent.kube import api_paths, state_configmap
from agent.kube.api import KubeApi
from agent.kube.watch_cache import WatchCache
from agent.manifests.scheduler_config import default_spread
from agent.model import names
from agent.model.inputs.in_process_state import InProcessState
from agent.model.inputs.stored_state import Backoff
from agent.model.reasons import Reason
from agent.settings import defaults, override
from agent.snapshot import watched_kinds as table
from tests.build import CLUSTER
from tests.device_objects import claiming, request, resource, resource_claim, selectors
from tests.kube.apiserver import ApiServer
from tests.real.cluster.processes import wait_until
from tests.report.example_plans import T0, claim, node, pod, pool, running
from tests.virtual.models.world import Market, Resolver

NOW = datetime.fromisoformat(T0)
SPREAD = (
    "defaultSpreadConstraints=[{maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: DoNotSchedule}]"
)
UNSCHEDULABLE = {"conditions": [{"type": "PodScheduled", "status": "False", "reason": "Unschedulable"}]}
TEMPLATE = {"spec": pod("p")["spec"]}
CLAIM, NODE = claim("a", "aws:///eu-west-1a/i-1"), node("i-1", "aws:///eu-west-1a/i-1")
SIZES = ("capacity", "allocatable")
FIELDS = [kind.field for kind in table.KINDS if kind.field and kind is not table.CLASSES]
"""The daemon's classes have what it has asked EC2."""


def thing(kind, name, **rest):
    return {"kind": kind, "metadata": {"name": name}, **rest}


def pending(obj, **metadata):
    return obj | {"metadata": obj["metadata"] | metadata, "status": UNSCHEDULABLE}


OBJECTS = (
    pool(),
    CLAIM | {"status": CLAIM["status"] | {"nodeName": "i-1"} | {key: NODE["status"][key] for key in SIZES}},
    NODE,
    running("busy", "i-1"),
    pending(pod("web"), uid="web", labels={"app": "web"}),
    pending(pod("member"), labels={"scheduling.x-k8s.io/pod-group": "train"}),
    pending(claiming("fpga", claim="fpga")),
    resource("DeviceClass", "fpga", {"selectors": selectors("device.driver == 'fpga.example.com'")}),
    resource_claim("fpga", request(of="fpga")),
    thing("PodGroup", "train", spec={"minMember": 2}),
    thing("Service", "web", spec={"selector": {"app": "web"}}),
    thing("Namespace", "default"),
    thing("NodeOverlay", "cheaper", spec={"requirements": [], "priceAdjustment": "-10%"}),
    thing("DaemonSet", "agent", spec={"template": TEMPLATE}),
    thing("PodDisruptionBudget", "web", spec={"minAvailable": 1}, status={"disruptionsAllowed": 1}),
    thing("Job", "once", spec={"backoffLimit": 2, "template": TEMPLATE}),
    thing("PersistentVolume", "disk", spec={"csi": {"driver": "driver.longhorn.io", "volumeHandle": "disk"}}),
    thing("Replica", "disk-r-1", spec={"volumeName": "disk", "nodeID": "i-1"}),
    thing("PersistentVolumeClaim", "data"),
    thing("StorageClass", "gp3", provisioner="ebs.csi.aws.com"),
    thing("CSINode", "i-1"),
    thing("VolumeAttachment", "attached", spec={"nodeName": "i-1"}),
    thing("PodTemplate", "worker", template=TEMPLATE),
    thing(
        "ProvisioningRequest",
        "job",
        spec={
            "provisioningClassName": "check-capacity.autoscaling.x-k8s.io",
            "podSets": [{"count": 1, "podTemplateRef": {"name": "worker"}}],
        },
    ),
)


@pytest.fixture
def server() -> Iterator[ApiServer]:
    there = ApiServer()
    by_name = {kind.name: kind for kind in (*table.KINDS, *table.SELECTING_KINDS)}
    for obj in OBJECTS:
        kind = by_name[obj["kind"]]
        about = obj["metadata"] | ({"namespace": "default"} if kind.is_namespaced else {})
        path = api_paths.path_of(kind.api_version, kind.plural, about.get("namespace"), about["name"])
        there.put(path, obj | {"apiVersion": kind.api_version, "metadata": about})
    failed = Backoff(6, NOW, NOW + timedelta(minutes=3), Reason("InstanceGone", "it was terminated"))
    data = {state_configmap.BACKOFFS_KEY: msgspec.json.encode({"web": failed}).decode()}
    about = {"name": state_configmap.CONFIG_MAP, "namespace": names.NAMESPACE}
    there.put(api_paths.config_maps(names.NAMESPACE, state_configmap.CONFIG_MAP), {"metadata": about, "data": data})
    yield there
    there.close()


def daemons_snapshot(kubeconfig):
    settings = override(defaults(), [SPREAD])
    spread, seen = default_spread(settings.default_spread_constraints), []
    with KubeApi.from_kubeconfig(kubeconfig) as api:
        cache, buffers = (
            WatchCache(api, (*daemon_watches(names.NAMESPACE), *default_spread_watches(spread)), wake=tuple),
            CapacityBufferCache(api),
        )
        classes = NodeClassCache(Resolver, lambda: cache.items(CLASSES), RenderOptions(), lambda: NOW)
        machines = InstancePoller(None, lambda: NOW, tuple)
        observer = Observer(
            cache,
            machines,
            Market(),
            classes,
            buffers,
            CLUSTER,
            settings.for_decisions,
            tuple,
            tuple,
            spread,
            dry_run=True,
        )

        def is_complete():
            was_current = all(cache.is_current(kind.key, 60) for kind in table.KINDS)
            try:
                seen.append(observer.snapshot(NOW, "", InProcessState()))
            except SnapshotNotReady:
                return False
            return was_current

        cache.start()
        buffers.refresh()
        try:
            wait_until("all kinds", is_complete)
        finally:
            cache.stop()
    return seen[-1]


def test_the_daemon_and_the_live_reader_have_the_same_objects_and_reasons(server, tmp_path):
    kubeconfig = server.kubeconfig(tmp_path)
    daemon = daemons_snapshot(kubeconfig)
    live = plan_from_files_or_cluster(PlanInput((), None, NOW, (SPREAD,), str(kubeconfig), None), disrupt=True).snapshot
    for field in (*FIELDS, "jobs", "longhorn_replicas", "min_counts", "namespaces", "configmap"):
        assert getattr(daemon, field), field
        assert getattr(live, field) == getattr(daemon, field), field
    assert (live.internal_errors, daemon.internal_errors) == ((), ())
    refused = {refusal.pod: refusal.reasons[0][1].code for refusal in decide(live).scheduling_failures}
    assert refused["default/web"] == "BackOff"
