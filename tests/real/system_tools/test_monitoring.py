"""Dashboard and alert rules, asked of a real Prometheus that scrapes a running daemon."""

import json
import re
import shutil
import subprocess
import time
import urllib.parse
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from agent.sim.example_manifests import load_example
from agent.sim.sandbox import Sandbox, create_objects
from tests.real.cluster.controlplane import own_address

MONITORING = Path(__file__).resolve().parents[3] / "monitoring"
DASHBOARD = json.loads((MONITORING / "dashboard.json").read_text())
RULES = [
    rule for group in yaml.safe_load((MONITORING / "alerts.yaml").read_text())["groups"] for rule in group["rules"]
]
PANELS = {
    f"{panel['title']} {target['refId']}": target["expr"].replace("$nodepool", ".*")
    for panel in DASHBOARD["panels"]
    for target in panel.get("targets", ())
}
SECONDS = 200
pytestmark = pytest.mark.timeout(2 * SECONDS)
_DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def tool(name: str) -> str:
    found = shutil.which(name)
    if found is None:
        pytest.fail(f"{name} is missing; it comes with the Debian package prometheus")
    return found


def get(url: str) -> bytes:
    with _DIRECT.open(url, timeout=20) as answer:
        body: bytes = answer.read()
        return body


def wait(what: str, holds: Callable[[], object]) -> None:
    end = time.monotonic() + SECONDS
    while time.monotonic() < end:
        try:
            if holds():
                return
        except OSError:
            pass
        time.sleep(0.5)
    pytest.fail(f"{what} did not happen within {SECONDS} s")


@pytest.fixture(scope="module")
def daemon(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Address of a daemon that has bought a node for a pod."""
    with Sandbox(tmp_path_factory.mktemp("sandbox"), fixed=()) as sandbox:
        sandbox.start_daemon()
        create_objects(sandbox.api, [*load_example("worker-scalable.yaml"), *load_example("scan-workers.yaml")])
        wait("a node that is ready", lambda: b'step="ready"' in get(f"http://{sandbox.status_address}/metrics"))
        yield sandbox.status_address


@pytest.fixture(scope="module")
def prometheus(daemon: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """URL of a Prometheus that has scraped it."""
    folder, address = tmp_path_factory.mktemp("prometheus"), f"{own_address()}:9090"
    job = {"job_name": "joinery", "scrape_interval": "1s", "static_configs": [{"targets": [daemon]}]}
    config = {"scrape_configs": [job], "rule_files": [str(MONITORING / "alerts.yaml")]}
    (folder / "prometheus.yml").write_text(yaml.safe_dump(config))
    command = [
        tool("prometheus"),
        f"--config.file={folder / 'prometheus.yml'}",
        f"--storage.tsdb.path={folder / 'data'}",
    ]
    with (folder / "log").open("wb") as log:
        process = subprocess.Popen([*command, f"--web.listen-address={address}"], stdout=log, stderr=log)
    try:
        wait("a scrape", lambda: ask(f"http://{address}", "joinery_leader == 1"))
        yield f"http://{address}"
    finally:
        process.terminate()
        process.wait(20)


def ask(url: str, expression: str) -> list[dict[str, Any]]:
    found = json.loads(get(f"{url}/api/v1/query?{urllib.parse.urlencode({'query': expression})}"))
    assert found["status"] == "success"
    listed: list[dict[str, Any]] = found["data"]["result"]
    return listed


def test_promtool_finds_nothing_wrong_with_metrics_and_rules(daemon: str) -> None:
    metrics = subprocess.run(
        [tool("promtool"), "check", "metrics"], input=get(f"http://{daemon}/metrics"), capture_output=True, check=False
    )
    assert (metrics.returncode, metrics.stderr) == (0, b"")
    rules = subprocess.run(
        [tool("promtool"), "check", "rules", str(MONITORING / "alerts.yaml")], capture_output=True, check=False
    )
    assert rules.returncode == 0, rules.stderr


def test_each_alert_fires_when_it_should_and_not_before() -> None:
    told = Path(__file__).with_name("alerts_test.yaml")
    done = subprocess.run([tool("promtool"), "test", "rules", str(told)], capture_output=True, check=False, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    tested = {
        case["alertname"] for test in yaml.safe_load(told.read_text())["tests"] for case in test["alert_rule_test"]
    }
    assert tested == {rule["alert"] for rule in RULES}


@pytest.mark.parametrize(
    "expression", [*PANELS.values(), *(r["expr"] for r in RULES)], ids=[*PANELS, *(r["alert"] for r in RULES)]
)
def test_every_panel_and_every_rule_asks_for_what_the_daemon_serves(
    daemon: str, prometheus: str, expression: str
) -> None:
    ask(prometheus, expression)
    served = set(re.findall(r"^# TYPE (\S+)", get(f"http://{daemon}/metrics").decode(), re.MULTILINE))
    asked = {re.sub("_(bucket|sum|count)$", "", name) for name in re.findall(r"\bjoinery_\w+", expression)}
    assert asked
    assert asked <= served


def test_the_scrape_of_kube_prometheus_stack_finds_the_control_plane_nodes_only(tmp_path: Path) -> None:
    """The labels are those of https://prometheus.io/docs/prometheus/latest/configuration/configuration/#node."""
    scrape = next(yaml.safe_load_all((MONITORING / "kube-prometheus-stack.yaml").read_text()))
    snake_case = {"sourceLabels": "source_labels", "targetLabel": "target_label"}
    steps = [{snake_case.get(key, key): value for key, value in one.items()} for one in scrape["spec"]["relabelings"]]
    address = "__meta_kubernetes_node_address_InternalIP"
    role = "__meta_kubernetes_node_labelpresent_node_role_kubernetes_io_control_plane"
    nodes = [{address: "127.0.0.2", role: "true"}, {address: "127.0.0.3"}]
    found = [{"targets": [f"{labels[address]}:10250"], "labels": labels} for labels in nodes]
    job = {"job_name": "generated", "static_configs": found, "relabel_configs": steps}
    (tmp_path / "config").write_text(yaml.safe_dump({"scrape_configs": [job]}))
    command = [tool("promtool"), "check", "service-discovery", "--timeout=2s", str(tmp_path / "config"), "generated"]
    targets = [one["labels"] for one in json.loads(subprocess.check_output(command)) if one["labels"]]
    assert [(one["__address__"], one["job"]) for one in targets] == [("127.0.0.2:9845", "joinery")]


def test_new_dashboard_shows_data_in_its_main_panels(prometheus: str) -> None:
    shown = [title for title, expression in PANELS.items() if ask(prometheus, expression)]
    assert {"Cost per hour A", "Idle A", "Nodes A", "Cost by NodePool A", "Requested of allocatable A"} <= set(shown)
