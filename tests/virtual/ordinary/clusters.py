"""Three clusters and their day. Replicas, requests and budgets are the charts' defaults; start times are guesses."""

from collections.abc import Iterator
from contextlib import contextmanager

from tests.virtual.ordinary.site import MINUTE, App, Site, site

ONE_AT_A_TIME = {"maxUnavailable": 1}
NODE_PORT = {"type": "NodePort", "ports": [{"port": 80, "nodePort": 30080}]}
LOCAL = NODE_PORT | {"type": "LoadBalancer", "externalTrafficPolicy": "Local"}
WEB_REPLICAS = (8, 16, 8, 3, 3)
"""What the autoscaler of the website wants, hour by hour."""


def database(name: str, cpu_milli: int = 100, memory_mib: int = 128, replicas: int = 1) -> App:
    about = {"start_seconds": 40, "storage": "ebs", "budget": ONE_AT_A_TIME, "prefers_apart": True}
    return App(name, replicas, cpu_milli, memory_mib, "StatefulSet", **about)


SYSTEM = (
    App("kube-proxy", kind="DaemonSet", service=None),
    App("pod-network", 1, 100, 50, "DaemonSet", service=None),
    App("coredns", 2, 100, 70, prefers_apart=True, is_critical=True),
    App("metrics-server", 1, 100, 200, is_critical=True, start_seconds=30),
    App("ebs-controller", 2, 50, 200, service=None, budget=ONE_AT_A_TIME, prefers_apart=True, is_critical=True),
    App("cert-manager"),
    App("cert-webhook"),
)
MONITORING = (App("prometheus", kind="StatefulSet", storage="ebs", start_seconds=60), App("grafana"), App("kube-state"))
ARGO = (App("argo-controller", kind="StatefulSet", service=None), App("argo-server"), App("argo-repo"))
OWN = (
    App("web", 3, 500, 768, start_seconds=30),
    App("api", 2, 500, 1024, start_seconds=45),
    App("admin", 1, 250, 512, start_seconds=45),
    App("worker", 1, 500, 1024, service=None),
    App("staging", 2, 100, 256),
)
UNTIDY = (App("cron", 1, 100, 128, "CronJob", service=None), App("no-image", 1, 100, 128, is_broken=True))


def _install(cluster: Site, *waves: tuple[App, ...]) -> None:
    """Install the waves some minutes apart, and then deploy a tag that does not exist."""
    for wave in (*waves, UNTIDY):
        cluster.install(*wave)
        cluster.run(5 * MINUTE)
    cluster.deploy("staging", is_broken=True)
    cluster.run(15 * MINUTE)


@contextmanager
def shop(**more) -> Iterator[Site]:
    """Every worker is Joinery's, behind a target group."""
    with site("m5", **more) as cluster:
        cluster.use_target_group()
        ingress = App("ingress", 1, 100, 90, service=NODE_PORT)
        data = (database("postgres", 500, 2048), database("redis"), database("redis-replica", replicas=3))
        _install(cluster, (*SYSTEM, ingress), (*data, database("rabbitmq", 250, 256)), OWN, MONITORING + ARGO)
        yield cluster


@contextmanager
def mesh(**more) -> Iterator[Site]:
    """One fixed worker, small instance types, Istio, and a volume on a node's disk."""
    with site("t3", **more) as cluster:
        cluster.add_fixed_worker("t3.large")
        istio = (
            App("istiod", 1, 500, 2048, budget={"minAvailable": 1}),
            App("ingress", 1, 100, 128, service=NODE_PORT),
        )
        loki = App("loki", kind="StatefulSet", storage="local-path", start_seconds=60, selects_pool=True)
        _install(cluster, (*SYSTEM, database("postgres", 500, 2048)), istio, OWN, (*MONITORING, loki))
        yield cluster


@contextmanager
def spot(**more) -> Iterator[Site]:
    """Spot workers, with two ingress pods that keep the client's address."""
    with site("m5", "spot", interruptionQueue="notices", **more) as cluster:
        ingress = App("ingress", 2, 100, 90, service=LOCAL, budget={"minAvailable": 1})
        _install(cluster, (*SYSTEM, ingress), (database("postgres", 500, 2048), database("redis")), OWN, ARGO)
        yield cluster


CLUSTERS = {"shop": shop, "mesh": mesh, "spot": spot}


def play_hours(cluster: Site, web_replicas: tuple[int, ...] = WEB_REPLICAS, deploys: int = 10) -> None:
    """Play an hour for each size of the website, with a deploy every twenty minutes until all are done."""
    due = [("api", "admin", "worker", "api", "web")[number % 5] for number in range(deploys)]
    for replicas in web_replicas:
        cluster.scale("web", replicas)
        for _ in range(3):
            cluster.run(10 * MINUTE)
            if due:
                cluster.deploy(due.pop(0))
            cluster.run(10 * MINUTE)
