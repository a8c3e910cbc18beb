"""`joinery check` reports what prevents scheduling on new nodes without Joinery noticing."""

import dataclasses
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from agent.aws.session import AwsSession
from agent.core.decide import decide
from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.state_configmap import BACKOFFS_KEY, CONFIG_MAP
from agent.model import names
from agent.preflight.check_context import CheckContext
from agent.preflight.nodepool_readiness import check_failed_joins
from agent.preflight.scheduling_pitfalls import check_default_spread, check_taints
from agent.settings import Settings
from tests.build import NOW, failed_claim, failed_instance, snapshot
from tests.core.provisioning.runaway_launches_helpers import world
from tests.kube.install_server import InstallServer
from tests.report.example_plans import pool

Looked = tuple[InstallServer, CheckContext]


@pytest.fixture
def looked(tmp_path: Path) -> Iterator[Looked]:
    cluster, session = InstallServer(), AwsSession("eu-west-1")
    settings = Settings.model_validate({"clusterName": "team", "region": "eu-west-1"})
    with KubeApi.from_kubeconfig(str(cluster.kubeconfig(tmp_path / "conf"))) as api:
        yield cluster, CheckContext(settings, api, "", session, lambda: NOW)
    cluster.close()
    session.close()


@pytest.mark.parametrize(("nodes", "level"), [(1, "ok"), (2, "warn")])
def test_a_taint_that_several_new_nodes_had_is_named(looked: Looked, nodes: int, level: str) -> None:
    cluster, site = looked
    cluster.store(api_paths.node_pools("workers"), pool() | {"metadata": {"name": "workers", "generation": 1}})
    data = {BACKOFFS_KEY: msgspec.json.encode(decide(world(nodes)).stored.backoffs).decode()}
    cluster.store(api_paths.config_maps(names.NAMESPACE, CONFIG_MAP), {"metadata": {"name": CONFIG_MAP}, "data": data})
    [found] = check_taints(site)
    assert found.level == level
    assert ("startupTaints" in found.message) == (level == "warn")


def test_a_pool_whose_nodes_fail_to_join_fails_the_check_except_before_joinery_try(looked: Looked) -> None:
    cluster, site = looked
    cluster.store(api_paths.node_pools("workers"), pool() | {"metadata": {"name": "workers", "generation": 1}})
    assert not list(check_failed_joins(site))

    failed = failed_instance()
    plan = decide(snapshot(claims=(failed_claim(failed),), instances=(failed,)))
    data = {BACKOFFS_KEY: msgspec.json.encode(plan.stored.backoffs).decode()}
    cluster.store(api_paths.config_maps(names.NAMESPACE, CONFIG_MAP), {"metadata": {"name": CONFIG_MAP}, "data": data})
    [finding] = check_failed_joins(site)
    assert finding.level == "fail"
    assert f"instance {failed.id} did not join" in finding.message
    assert "`joinery try workers`" in finding.fix
    assert not list(check_failed_joins(dataclasses.replace(site, only_pool="workers")))


@pytest.mark.parametrize(("flag", "level"), [("--v=2", "ok"), ("--config=/etc/kubernetes/own.yaml", "warn")])
def test_unread_custom_scheduler_configuration_causes_a_warning(looked: Looked, flag: str, level: str) -> None:
    cluster, site = looked
    about = {"name": "kube-scheduler-a", "namespace": "kube-system", "labels": {"component": "kube-scheduler"}}
    pod = {"metadata": about, "spec": {"containers": [{"command": ["kube-scheduler", flag]}]}}
    cluster.store(api_paths.pods("kube-system", "kube-scheduler-a"), pod)
    assert [found.level for found in check_default_spread(site)] == [level]
