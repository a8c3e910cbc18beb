"""`joinery cost --step workloads` prints edits that are safe for their workloads, and that free the nodes."""

import json
import shlex

import pytest
from msgspec.structs import replace

from agent.model import names
from agent.report.costs.workload_edits import NeededEdits, find_needed_edits, script
from tests.virtual.ordinary.edits import apply_printed_edits, printed_script, without_probe
from tests.virtual.ordinary.site import HOUR, MINUTE, App, site

WEB = without_probe(App("web", 1, 100, 128))
CACHE = App("cache", 1, 100, 128, service={"ports": [{"port": 6379}]})
CONTAINERS = [
    {"name": "exporter", "ports": [{"name": "metrics", "containerPort": 9100}]},
    {"name": "app", "ports": [{"name": "http", "containerPort": 3000}]},
]


@pytest.fixture(scope="module")
def snapshot():
    with site() as cluster:
        cluster.install(WEB)
        cluster.run(5 * MINUTE)
        return cluster.world.processes[-1].cycle_logger.last()[0]


def printed(snapshot, ports, containers=CONTAINERS, *, metadata=None, needs=None, **spec):
    named = {"metadata": {"namespace": "default", "name": "web"} | (metadata or {})}
    deployment = named | {"spec": {"template": {"spec": {"containers": containers}}} | spec}
    return script(
        snapshot, needs or find_needed_edits(snapshot, ()), [deployment], [named | {"spec": {"ports": ports}}]
    )


def comments(lines):
    return " ".join(word for line in lines if line.startswith("#") for word in line.split()[1:])


def patches(lines):
    commands = (shlex.split(line) for line in lines if line.startswith("edit "))
    return {words[2]: json.loads(words[3])["spec"]["template"] for words in commands}


@pytest.mark.parametrize(
    ("ports", "container", "port"),
    [
        ([{"port": 80, "targetPort": "http"}], "app", 3000),
        ([{"name": "metrics", "port": 9100}, {"port": 3000}], "app", 3000),
        ([{"port": 443}, {"port": 80, "targetPort": 3000}], "app", 3000),
        ([{"port": 53, "protocol": "UDP"}, {"port": 80, "targetPort": 8000}], "exporter", 8000),
    ],
)
def test_probe_uses_the_port_that_clients_connect_to(snapshot, ports, container, port):
    lines = printed(snapshot, ports)
    probed = {"name": container, "readinessProbe": {"tcpSocket": {"port": port}}}
    assert patches(lines) == {"web": {"spec": {"containers": [probed]}}}


@pytest.mark.parametrize("ports", [[], [{"port": 53, "protocol": "UDP"}], [{"port": 80, "targetPort": "injected"}]])
def test_no_port_is_guessed(snapshot, ports):
    lines = printed(snapshot, ports)
    assert "Skipped default/web: Joinery cannot tell which port to probe" in comments(lines)
    assert not patches(lines)


def test_operator_owned_deployment_and_newly_added_probe_are_not_edited(snapshot):
    owned = {uid: replace(one, owner_uid=one.owner_uid or "operator") for uid, one in snapshot.workloads.items()}
    assert "is managed by an operator" in comments(printed(replace(snapshot, workloads=owned), [{"port": 80}]))
    probed = [{"name": "app", "readinessProbe": {"httpGet": {"port": 80}}}]
    assert patches(printed(snapshot, [{"port": 80}], probed)) == {}


@pytest.mark.parametrize(
    ("tool", "metadata"),
    [
        ("Helm", {"annotations": {"meta.helm.sh/release-name": "shop"}}),
        ("Helm", {"labels": {"app.kubernetes.io/managed-by": "Helm"}}),
        ("Argo CD", {"annotations": {"argocd.argoproj.io/tracking-id": "shop:apps/Deployment:default/web"}}),
        ("Argo CD", {"labels": {"app.kubernetes.io/managed-by": "Helm", "argocd.argoproj.io/instance": "shop"}}),
        ("Argo CD", {"managedFields": [{"manager": "kube-controller-manager"}, {"manager": "argocd-controller"}]}),
        ("Flux", {"labels": {"kustomize.toolkit.fluxcd.io/name": "apps"}}),
        (
            "Flux",
            {"labels": {"helm.toolkit.fluxcd.io/name": "shop"}, "annotations": {"meta.helm.sh/release-name": "a"}},
        ),
    ],
)
def test_workload_deployed_by_a_tool_is_not_patched_and_gets_lines_for_its_source(snapshot, tool, metadata):
    [web] = find_needed_edits(snapshot, ()).probe
    lines = printed(snapshot, [{"port": 3000}], metadata=metadata, needs=NeededEdits([web], [web]))
    assert all(line.startswith("#") for line in lines if line)
    said, lead = comments(lines), f"default/web is managed by {tool}. In its source, add to"
    assert f"{lead} its container app: readinessProbe: {{tcpSocket: {{port: 3000}}}}" in said
    assert f'{lead} the annotations of its pod template: {names.HAND_OVER}: "true"' in said


@pytest.mark.parametrize(("allowed", "is_safe"), [(0, True), ("25%", True), ("99%", True), (1, False), ("100%", False)])
def test_no_rollout_is_started_that_stops_the_only_pod_first(snapshot, allowed, is_safe):
    [web] = find_needed_edits(snapshot, ()).probe
    for needs in (NeededEdits([web], []), NeededEdits([], [web])):
        lines = printed(snapshot, [{"port": 80}], needs=needs, strategy={"rollingUpdate": {"maxUnavailable": allowed}})
        assert (bool(patches(lines)), "set maxUnavailable to 0" not in comments(lines)) == (is_safe, is_safe)


def test_a_server_behind_an_injected_proxy_gets_no_tcp_probe(snapshot):
    [web] = find_needed_edits(snapshot, ()).probe
    meshed = replace(web, pods=(replace(web.pods[0], lacks_probe=False),))
    lines = printed(snapshot, [{"port": 80}], needs=NeededEdits([meshed], []))
    assert "Add an HTTP readinessProbe yourself" in comments(lines)
    assert not patches(lines)


def test_script_says_when_hand_over_is_off(snapshot):
    assert "handOver is off" in " ".join(printed(snapshot, [{"port": 80}]))


@pytest.mark.parametrize(("stores", "last_type"), [((), "m5.large"), ((CACHE,), "m5.2xlarge")])
@pytest.mark.slow
def test_edits_free_a_node_without_an_outage_unless_a_data_store_blocks_it(stores, last_type):
    with site(handOver=True) as cluster:
        cluster.world.idle_seconds = cluster.world.chore_seconds = 30 * MINUTE
        cluster.install(WEB, App("api", 1, 100, 128), App("big", 1, 6000, 128, service=None), *stores)
        cluster.run(25 * HOUR)
        assert list(patches(printed_script(cluster))) == ["web"], "api is old, but its node is needed anyway"

        cluster.scale("big", 0)
        cluster.run(HOUR)
        edits = patches(printed_script(cluster))
        assert (list(edits), list(cluster.nodes().values())) == (["web", "api"], ["m5.2xlarge"])
        assert edits["api"] == {"metadata": {"annotations": {names.HAND_OVER: "true"}}}

        apply_printed_edits(cluster)
        cluster.run(HOUR)
        assert (list(cluster.nodes().values()), cluster.outages(0)) == ([last_type], {})
