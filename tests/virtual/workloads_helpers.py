"""Usual kinds of workloads, on a node that is far too large for them."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import timedelta

from agent.model import names
from tests.virtual.histories.pods import IN_BUDGETS
from tests.virtual.models.api_server import PODS, POOLS, Json, path_of, stamp
from tests.virtual.models.controllers import EBS, IN_DEFAULT, VOLUMES
from tests.virtual.models.postgres import Postgres
from tests.virtual.models.websites import APPS
from tests.virtual.models.world import POOL
from tests.virtual.ordinary.site import MINUTE, App, Site, site

HTTP, METRICS = {"name": "http", "port": 80}, {"name": "metrics", "port": 9100}


@dataclass(frozen=True)
class Chart:
    """A workload, by the facts that Joinery reads."""

    kind: str = "Deployment"
    """Or StatefulSet, or Cluster for an operator's database."""
    replicas: int = 1
    port: Json | None = field(default_factory=HTTP.copy)
    """That of its Service. None: it has no Service."""
    image: str = "shop"
    has_probe: bool = True
    empty_dir: str = ""
    """Where one is mounted."""
    storage: str = ""
    """The StorageClass of its claim."""
    strategy: str = "RollingUpdate"
    budget: Json | None = None
    owns_budget: bool = True
    """Whether an operator names itself as the owner of its budget. Not all do."""
    annotations: dict[str, str] = field(default_factory=dict)
    name: str = "app"

    def install(self, team: Site) -> None:
        app = App(self.name, self.replicas, kind=self.kind, service=None, storage=self.storage, budget=self.budget)
        if self.kind == "Cluster":
            team.apps[self.name] = app
            template = Postgres(team.world, team.controllers, app.template(), smart_shutdown_seconds=10).template
            owners = [{"kind": self.kind, "name": self.name, "uid": self.name}] if self.owns_budget else []
            team.cluster.change(f"{IN_BUDGETS}/{self.name}-primary", {"metadata": {"ownerReferences": owners}})
        elif self.kind == "StatefulSet":
            team.install(app)
            template, _ = team.controllers.stateful[self.name]
        else:
            team.install(app)
            team.cluster.change(f"{APPS}/deployments/{self.name}", {"spec": {"strategy": {"type": self.strategy}}})
            template = team.websites[self.name].template
        template.extra |= self._pod_spec(team)
        template.annotations |= self.annotations
        if self.port is not None:
            spec = {"selector": {"app": self.name}, "ports": [self.port]}
            team.cluster.put(f"{IN_DEFAULT}/services/{self.name}", {"metadata": {}, "spec": spec})

    def _pod_spec(self, team: Site) -> Json:
        main: Json = {"name": "main", "image": self.image, "resources": {"requests": {"cpu": "200m", "memory": "1Gi"}}}
        volumes = [bound_claim(team)] if self.storage and self.kind == "Deployment" else []
        if self.has_probe:
            main["readinessProbe"] = {"httpGet": {"port": 80}}
        if self.empty_dir:
            main["volumeMounts"] = [{"name": "files", "mountPath": self.empty_dir}]
            volumes.append({"name": "files", "emptyDir": {}})
        return {"containers": [main], "volumes": volumes}


def bound_claim(team: Site) -> Json:
    """Create an EBS volume with its claim, and return the entry for a pod's volumes."""
    shared = {"accessModes": ["ReadWriteOnce"]}
    for path, spec in (
        (f"/{VOLUMES}/disk", {"csi": {"driver": EBS, "volumeHandle": "vol-1"}}),
        (f"{IN_DEFAULT}/persistentvolumeclaims/disk", {"volumeName": "disk"}),
    ):
        meta = {"annotations": {"pv.kubernetes.io/bind-completed": "yes"}}
        team.cluster.put(path, {"metadata": meta, "spec": shared | spec, "status": {"phase": "Bound"}})
    return {"name": "disk", "persistentVolumeClaim": {"claimName": "disk"}}


@contextmanager
def oversized(*installs: Callable[[Site], None], hand_over: bool = True) -> Iterator[Site]:
    """Yield a cluster whose workloads run on one node that is far too large, before any saving has begun."""
    with site(sizes=["large", "2xlarge"], handOver=hand_over) as team:
        team.world.cycle_seconds, team.world.chore_seconds = 10.0, 10 * MINUTE
        team.cluster.change(f"/{POOLS}/{POOL}", {"spec": {"disruption": {"consolidateAfter": "2m"}}})
        team.install(App("rush", 1, 5000, 512, service=None))
        for install in installs:
            install(team)
        team.run(4 * MINUTE)
        team.scale("rush", 0)
        assert list(team.nodes().values()) == ["m5.2xlarge"]
        yield team
        assert not team.failures()


def make_old(team: Site) -> None:
    """Date all pods back by a week, which would take long to play."""
    last_week = stamp(team.cluster.now() - timedelta(days=7))
    for pod in list(team.cluster.objects[PODS].values()):
        pod["metadata"]["creationTimestamp"] = last_week
        team.cluster.change(path_of(PODS, pod), {"status": {"startTime": last_week}})


DISPOSABLE, OPTED_IN = {names.DISPOSABLE: "true"}, {names.HAND_OVER: "true"}
