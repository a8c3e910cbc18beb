"""A descheduler that would evict pods from nodes that Joinery taints is detected; the printed edit fixes it."""

import json
import re

import pytest
import yaml

from agent.daemon.descheduler_watch import DeschedulerWatch
from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.clock import utc_now
from agent.migration.descheduler import TAINT_PLUGIN, find_descheduler_conflicts
from agent.preflight import CheckContext
from agent.preflight.descheduler import check_descheduler
from agent.settings import defaults
from tests.kube.install_server import InstallServer
from tests.migration.descheduler_helpers import (
    OURS,
    cron_job,
    deployment,
    pod_template,
    profile_with,
    profiles,
    strategies,
)


class Cluster:
    def __init__(self, server, api):
        self.server, self.api = server, api

    def install(self, policy, workload=None, config_map="descheduler"):
        workload = workload or cron_job(pod_template(config_map))
        self.server.store(
            api_paths.path_of(workload["apiVersion"], f"{workload['kind'].lower()}s", "kube-system", "d"), workload
        )
        text = policy if isinstance(policy, str) else yaml.safe_dump(policy)
        stored = {"metadata": {"name": config_map, "namespace": "kube-system"}, "data": {"policy.yaml": text}}
        self.server.store(api_paths.config_maps("kube-system", config_map), stored)

    def findings(self):
        return list(check_descheduler(CheckContext(defaults(), self.api, "", None, utc_now)))


@pytest.fixture
def cluster(tmp_path):
    server = InstallServer()
    try:
        with KubeApi.from_kubeconfig(str(server.kubeconfig(tmp_path / "admin.conf")), throttle_retry_seconds=0) as api:
            yield Cluster(server, api)
    finally:
        server.close()


@pytest.mark.parametrize("version", [profiles, strategies])
@pytest.mark.parametrize(
    "arguments",
    [
        pytest.param({}, id="as in the chart"),
        pytest.param({"excludedTaints": None, "includedTaints": None}, id="nulls"),
        pytest.param({"excludedTaints": ["dedicated=db", OURS[0]]}, id="only the cordon is excluded"),
        pytest.param({"excludedTaints": [*OURS[:3], f"{OURS[3]}=Drifted"]}, id="only one value is excluded"),
        pytest.param({"excludedTaints": OURS, "includePreferNoSchedule": True}, id="soft taints"),
    ],
)
def test_a_harmful_policy_fails_the_check_until_the_printed_edit_is_made(cluster, version, arguments):
    cluster.install(version(**arguments))
    [finding] = cluster.findings()
    assert (finding.level, "kube-system/descheduler evicts pods" in finding.message) == ("fail", True)

    edit = yaml.safe_load(re.search(r"excludedTaints: \[.*?\]", finding.fix)[0])
    assert {*OURS, *(arguments.get("excludedTaints") or ())} <= set(edit["excludedTaints"])
    cluster.install(version(**arguments | edit))
    assert cluster.findings() == []


@pytest.mark.parametrize("plugin", ["LowNodeUtilization", "HighNodeUtilization"])
def test_a_utilization_plugin_fails_the_check_until_the_printed_edit_is_made(cluster, plugin):
    policy = profile_with(plugin)
    policy["profiles"][0]["pluginConfig"].append({"name": plugin, "args": {"thresholds": {"cpu": 20}}})
    cluster.install(policy)
    [finding] = cluster.findings()
    assert finding.level == "fail"
    assert f"in its profile default, remove {plugin} from plugins.balance.enabled" in finding.fix

    policy["profiles"][0]["plugins"]["balance"]["enabled"].remove(plugin)
    cluster.install(policy)
    assert cluster.findings() == []


@pytest.mark.parametrize("plugin", ["LowNodeUtilization", "HighNodeUtilization"])
def test_a_utilization_strategy_of_the_old_format_fails_the_check_until_it_is_disabled(cluster, plugin):
    cluster.install(strategies() | {"strategies": {plugin: {"enabled": True}}})
    [finding] = cluster.findings()
    assert finding.level == "fail"
    assert f"in its strategy {plugin}, set enabled: false" in finding.fix

    cluster.install(strategies() | {"strategies": {plugin: {"enabled": False}}})
    assert cluster.findings() == []


def test_policy_with_both_conflicts_gets_one_failure_with_both_edits(cluster):
    policy = profiles()
    policy["profiles"][0]["plugins"]["balance"]["enabled"].append("LowNodeUtilization")
    cluster.install(policy)
    [finding] = cluster.findings()
    assert "set excludedTaints" in finding.fix
    assert "remove LowNodeUtilization" in finding.fix


def test_the_daemon_reports_a_utilization_plugin_under_its_own_title(cluster):
    cluster.install(profile_with("LowNodeUtilization"))
    deschedulers = DeschedulerWatch(cluster.api, "joinery-system")
    deschedulers.read()
    [trouble] = deschedulers.problems()
    assert trouble.title == "the descheduler kube-system/descheduler evicts pods by node utilization"


def duplicates(**params):
    return strategies(enabled=False) | {"strategies": {"RemoveDuplicates": {"enabled": True, "params": params}}}


@pytest.mark.parametrize(
    ("before", "place", "after"),
    [
        (profiles(node_fit=None, excludedTaints=OURS), "args of DefaultEvictor", profiles(excludedTaints=OURS)),
        (duplicates(), "params of its strategy RemoveDuplicates", duplicates(nodeFit=True)),
    ],
)
def test_policy_that_undoes_bin_packing_gets_a_non_blocking_warning_until_edited(cluster, before, place, after):
    cluster.install(before)
    [finding] = cluster.findings()
    assert (finding.level, "undoes Joinery's bin packing" in finding.message) == ("warn", True)
    assert re.search(f"{place}[^;]*, set nodeFit: true", finding.fix)
    assert find_descheduler_conflicts(cluster.api) == []
    cluster.install(after)
    assert cluster.findings() == []


def test_the_charts_default_policy_gets_both_edits_at_once(cluster):
    cluster.install(profiles(node_fit=None))
    assert [finding.level for finding in cluster.findings()] == ["fail", "warn"]


def test_policy_with_included_taints_is_advised_to_shorten_them_not_to_add_excluded_taints(cluster):
    cluster.install(profiles(includedTaints=["dedicated", OURS[1]]))
    [finding] = cluster.findings()
    assert f"remove {OURS[1]} from includedTaints" in finding.fix
    assert "excludedTaints" not in finding.fix


@pytest.mark.parametrize(
    ("policy", "workload"),
    [
        pytest.param(json.dumps(profiles()), None, id="JSON"),
        pytest.param(f"---\n{yaml.safe_dump(profiles())}---\n".replace("\n", "\r\n"), None, id="from Windows"),
        pytest.param(profiles(), deployment(pod_template()), id="a Deployment"),
        pytest.param(profiles(), deployment(pod_template(image="mirror.example/k8s:1")), id="a renamed image"),
        pytest.param(profiles(), deployment(pod_template(flags=["--dry-run=false"])), id="no dry run"),
        pytest.param(
            profiles() | {"profiles": profiles(excludedTaints=OURS)["profiles"] + profiles()["profiles"]},
            None,
            id="a second profile",
        ),
    ],
)
def test_descheduler_is_detected_in_other_policy_and_workload_forms(cluster, policy, workload):
    cluster.install(policy, workload)
    assert [one.is_known for one in find_descheduler_conflicts(cluster.api)] == [True]


@pytest.mark.parametrize(
    ("policy", "workload"),
    [
        pytest.param(profiles(enabled=False), None, id="configured but not enabled"),
        pytest.param(strategies(enabled=False), None, id="a strategy that is off"),
        pytest.param(profiles(includedTaints=["dedicated"]), None, id="only other taints"),
        pytest.param(profiles(), cron_job(pod_template(), suspend=True), id="suspended"),
        pytest.param(profiles(), deployment(pod_template(), replicas=0), id="scaled to zero"),
        pytest.param(profiles(), deployment(pod_template(flags=["--dry-run"])), id="a dry run"),
        pytest.param(
            profiles(), deployment({"spec": {"containers": [{"image": "descheduler-operator"}]}}), id="another program"
        ),
    ],
)
def test_harmless_descheduler_produces_no_finding(cluster, policy, workload):
    cluster.install(policy, workload)
    assert find_descheduler_conflicts(cluster.api) == []


@pytest.mark.parametrize("text", ["kind: DeschedulerPolicy\nprofiles: [", "kind: DeschedulerPolicy\nprofiles: 3", ""])
def test_a_policy_that_is_not_understood_is_a_warning_with_the_edit(cluster, text):
    cluster.install(text)
    [finding] = cluster.findings()
    assert (finding.level, TAINT_PLUGIN in finding.fix, OURS[3] in finding.fix) == ("warn", True, True)


def test_unreadable_policy_fails_the_check_and_names_the_missing_permission(cluster):
    cluster.install(profiles(excludedTaints=OURS), config_map="tools-descheduler")
    cluster.server.fail("GET", "configmaps/tools-descheduler", 403, "Forbidden")
    [finding] = cluster.findings()
    assert (finding.level, "--resource-name tools-descheduler`" in finding.fix) == ("fail", True)


def test_the_daemon_names_a_descheduler_that_evicts_too_early(cluster):
    cluster.install(profiles())
    watch = DeschedulerWatch(cluster.api, "joinery-system")
    assert watch.read()
    assert [(one.name, one.handled) for one in watch.problems()] == [("kube-system/descheduler", False)]
