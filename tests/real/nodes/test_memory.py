"""Pods that really use memory and request none, on fixed workers and on Joinery's nodes.

metrics-server is the real one. The machines need about 10 GiB together.
"""

import json
import re
import time

import pytest

from agent.model import names
from agent.model.quantity import parse_amount
from agent.sim.controllers.input_and_output import is_condition_true
from tests.real.nodes import aws, metrics_api
from tests.real.nodes.cluster import Cluster, Json, start
from tests.real.nodes.commands import say
from tests.real.nodes.holders import answers, counting_outages, holder, size, wait_for_peaks
from tests.real.nodes.manifests import service

WORKERS = ("worker-1", "worker-2", "worker-3")
APPS = ("argocd", "grafana", "keycloak", "loki", "prometheus", "shop")
HELD_MIB = 700
"""Three such pods fit on a t3.medium, and six need a t3.large. By their requests, all would fit on a t3.small."""
FULL_WORKER, ROOMY_WORKER = WORKERS[:2]
UNEVEN = {FULL_WORKER: {"prometheus": 1290, "keycloak": 900, "grafana": 340}, ROOMY_WORKER: {"api": 500, "tsdb": 1500}}
"""The MiB that each worker's pods hold. Those of the second fit on a t3.medium, but not on the first worker."""
PORTS = {name: 31000 + number for number, name in enumerate(name for held in UNEVEN.values() for name in held)}
GROWN_MIB = 3200
"""More than a t3.medium has left beside any of the other pods."""


@pytest.mark.timeout(2400)
def test_pods_that_request_no_memory_get_what_they_use():
    """At first there is no metrics API, so the commands ask the kubelets."""
    with start(workers=len(WORKERS)) as cluster:
        aws.EC2.delays(shutting_down=5)
        record_pods(cluster)
        for name in APPS:
            cluster.apply(size(name, HELD_MIB), holder(name))
        cluster.install(moveAgainAfterSeconds=0, handOver=True)
        cluster.import_workers()
        cluster.wait_for_pods()
        for step in (refuse_blind_move, follow_cost, metrics_api.install, lose_requests, drift_by_use, save):
            step(cluster)
            assert_none_ran_out(cluster)
        assert "PlanFault" not in cluster.run("journalctl -u joinery")


@pytest.mark.timeout(2400)
def test_pods_avoid_a_full_worker_and_one_that_outgrows_its_node_gets_another():
    with start() as cluster:
        cluster.add_workers({FULL_WORKER: "t3.medium", ROOMY_WORKER: "t3.large"})
        aws.EC2.delays(shutting_down=5)
        record_pods(cluster)
        fill_unevenly(cluster)
        cluster.install()
        metrics_api.install(cluster)
        cluster.import_workers()
        wait_for_peaks(cluster, [name for held in UNEVEN.values() for name in held])
        for step in (follow_cost_beside_full_worker, drift):
            step(cluster)
            assert_none_ran_out(cluster)
            assert cluster.nodes_of("api") == cluster.nodes_of("tsdb") == cluster.bought()
        outgrow(cluster)
        assert "PlanFault" not in cluster.run("journalctl -u joinery")


def record_pods(cluster: Cluster):
    """Note every state of every pod from now on, because a pod that is deleted takes its restarts with it."""
    watch = r"""kubectl get pods -A --watch -o jsonpath='{@}{"\n"}'"""
    cluster.run(f"systemd-run -E KUBECONFIG -p Restart=always -p StandardOutput=append:/shared/pods {watch}")


def recorded_pods(cluster: Cluster) -> list[Json]:
    *whole, _ = (cluster.folder / "shared/pods").read_text().split("\n")
    return list(map(json.loads, whole))


def was_killed(pod: Json) -> bool:
    states = [one[key] for one in pod["status"].get("containerStatuses", ()) for key in ("state", "lastState")]
    return any(state.get("terminated", {}).get("reason") == "OOMKilled" for state in states)


def has_suffered(pod: Json) -> bool:
    """On a busy host, the control plane's own pods may restart for other reasons than memory."""
    restarts = sum(one["restartCount"] for one in pod["status"].get("containerStatuses", ()))
    has_restarted = restarts > 0 and pod["metadata"]["namespace"] == "default"
    reasons = {one.get("reason") for one in (pod["status"], *pod["status"].get("conditions", ()))}
    return has_restarted or was_killed(pod) or bool(reasons & {"Evicted", "TerminationByKubelet"})


def assert_none_ran_out(cluster: Cluster):
    """Check that no pod has been killed or evicted so far, and that all are ready."""

    def check():
        pods = recorded_pods(cluster)
        assert pods
        assert not {pod["metadata"]["name"] for pod in pods if has_suffered(pod)}

    cluster.wait(
        "ready pods", lambda: check() or all(is_condition_true(pod, "Ready") for pod in cluster.get("pods").values())
    )
    cluster.wait_for_pods()
    cluster.show("kubectl get pods -o wide")
    check()
    reasons = {event["reason"] for event in cluster.get("events -A --field-selector source=kubelet").values()}
    assert "Started" in reasons
    assert not reasons & {"Evicted", "EvictionThresholdMet", "SystemOOM"}


def bought_gib(cluster: Cluster) -> int:
    nodes = cluster.get(f"nodes -l {names.NODEPOOL}").values()
    return sum(int(node["metadata"]["labels"][names.INSTANCE_MEMORY]) for node in nodes) // 1024


def refuse_blind_move(cluster: Cluster):
    """The daemon would buy one t3.medium for all pods."""
    command = f"joinery replace {' '.join(WORKERS)}"

    def are_all_measured() -> bool:
        """A kubelet's figure may be from the seconds in which a pod still filled its memory."""
        asked = (f"kubectl get --raw /api/v1/nodes/{name}/proxy/metrics/resource" for name in WORKERS)
        figures = r'^pod_memory_working_set_bytes{namespace="default",.*} (\S+)'
        used = re.findall(figures, cluster.run("; ".join(asked)), re.MULTILINE)
        return sum(float(amount) >= HELD_MIB << 20 for amount in used) == len(APPS)

    cluster.wait("the kubelets' figures", are_all_measured, seconds=120, pause=5)
    assert "based on its measured usage, but it requests none" in " ".join(cluster.show(f"! {command} 2>&1").split())
    assert not cluster.get(f"nodes -l {names.REPLACE_LABEL}")


def follow_cost(cluster: Cluster):
    cluster.show("joinery cost 2>&1")
    script = cluster.show("joinery cost --step first")
    requests = [parse_amount(amount) >> 20 for amount in re.findall(r"--requests=memory=(\w+)", script)]
    assert requests
    assert all(HELD_MIB < request < 1.5 * HELD_MIB for request in requests)

    cluster.run("cat >/run/first.sh", script)
    said = cluster.show("sh /run/first.sh 2>&1")
    assert all(f"node {name} is drained" in said for name in WORKERS)
    assert bought_gib(cluster) == 8


def lose_requests(cluster: Cluster):
    """Deploy the charts again, which undoes the edits."""
    cluster.run("kubectl replace -f -", "\n".join(json.dumps(holder(name)) for name in APPS))
    cluster.wait_for_pods()
    wait_for_peaks(cluster, APPS)


def drift(cluster: Cluster):
    old = cluster.bought()
    cluster.patch("nodepool workers", {"spec": {"template": {"metadata": {"labels": {"image": "new"}}}}})
    for node in old:
        cluster.wait_until_gone(node)


def drift_by_use(cluster: Cluster):
    """Savings may begin at once from now on, but must find none."""
    cluster.patch("nodepool workers", {"spec": {"disruption": {"consolidateAfter": "0s"}}})
    drift(cluster)
    assert bought_gib(cluster) == 8


def save(cluster: Cluster):
    cluster.run(f"kubectl delete deployments {' '.join(APPS[3:])}")
    cluster.wait("a saving", lambda: len(cluster.bought()) == 1 and bought_gib(cluster) == 4)


def fill_unevenly(cluster: Cluster):
    """Only a selector of Prometheus keeps its worker. The other pods may run anywhere."""
    for worker, held in UNEVEN.items():
        cluster.run(f"kubectl cordon {' '.join(UNEVEN)}; kubectl uncordon {worker}")
        for name, mib in held.items():
            kind = "StatefulSet" if name in {"prometheus", "tsdb"} else "Deployment"
            selector = {names.HOSTNAME: worker} if name == "prometheus" else {}
            cluster.apply(size(name, mib), holder(name, kind, nodeSelector=selector), service(name))
        cluster.wait(f"the pods of {worker}", lambda held=held: all(map(cluster.nodes_of, held)), pause=0.5)
    cluster.run(f"kubectl uncordon {' '.join(UNEVEN)}")


def follow_cost_beside_full_worker(cluster: Cluster):
    """By requests, the full worker is empty. kube-scheduler even prefers it, because it has no zone label."""
    cluster.show("joinery cost 2>&1")
    script = cluster.show("joinery cost --step first")
    assert "--requests=memory" not in script
    cluster.run("cat >/run/first.sh", script)
    said = cluster.show("sh /run/first.sh 2>&1")
    assert f"node {ROOMY_WORKER} is drained" in said
    [taint] = cluster.get("nodes")[FULL_WORKER]["spec"]["taints"]
    assert (taint["key"], taint["effect"]) == (names.MEMORY_FULL_TAINT, "PreferNoSchedule")


def outgrow(cluster: Cluster):
    """Let tsdb grow beyond its node, and then only watch. The kubelets evict, and the kernel kills if it is faster."""

    def all_run_again() -> bool:
        lines = cluster.run("kubectl top pods -l app=tsdb --no-headers || true").split()
        has_grown = any(word.endswith("Mi") and parse_amount(word) >> 20 >= GROWN_MIB for word in lines)
        return has_grown and all(map(answers, PORTS.values()))

    old, cluster.boot_seconds = cluster.bought(), 45
    for node in (*old, FULL_WORKER):
        config = json.loads(cluster.run(f"kubectl get --raw /api/v1/nodes/{node}/proxy/configz"))["kubeletconfig"]
        assert config["evictionHard"]["memory.available"] == "100Mi"
    # Earlier node ports would have let each drain wait for load balancers.
    cluster.apply(*(service(name, node_port=port) for name, port in PORTS.items()))
    cluster.wait("the node ports", lambda: all(map(answers, PORTS.values())))
    with counting_outages(PORTS) as down:
        cluster.apply(size("tsdb", UNEVEN[ROOMY_WORKER]["tsdb"], grows_to=GROWN_MIB))
        began = time.monotonic()
        cluster.run("kubectl annotate pod tsdb-0 grows=now")  # so that the kubelet reads the ConfigMap at once
        try:
            cluster.wait("a tsdb of its full size, and answers of all pods", all_run_again, seconds=600, pause=5)
            say(f"all pods run again after {time.monotonic() - began:.0f} s")
            before = dict(down)
            time.sleep(30)
        finally:
            say(f"seconds without an answer: {', '.join(f'{name} {seconds:.0f}' for name, seconds in down.items())}")
            cluster.show("kubectl get events --field-selector reason=Evicted; joinery status || true; joinery history")
    assert all(down[name] < before[name] + 10 for name in down)
    assert any(has_suffered(pod) for pod in recorded_pods(cluster) if pod["metadata"]["name"] == "tsdb-0")
    assert cluster.nodes_of("tsdb") <= cluster.bought() - old
