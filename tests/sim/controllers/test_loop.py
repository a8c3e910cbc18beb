"""The sandbox's controllers run against the embedded API server and reconcile it to the desired state."""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.errors import AlreadyExists
from agent.kube.raw_objects import list_items
from agent.sim.apiserver import ApiServer, AuthenticatedUser
from agent.sim.controllers.input_and_output import DEPLOYMENTS, REPLICA_SETS, collection_path
from agent.sim.controllers.loop import ControllerLoop
from tests.real.cluster.processes import wait_until
from tests.sim.manifests import Manifest, workload

DEPLOYED = collection_path(DEPLOYMENTS, "default")
SETS = collection_path(REPLICA_SETS, "default")
BUDGETS = api_paths.pdbs("default")


@pytest.fixture
def server(tmp_path: Path) -> Iterator[ApiServer]:
    with ApiServer(tmp_path) as running:
        yield running


@pytest.fixture
def api(server: ApiServer, tmp_path: Path) -> Iterator[KubeApi]:
    with KubeApi.from_kubeconfig(str(server.write_kubeconfig(tmp_path / "admin.conf"))) as admin:
        yield admin


def deployment(replicas: int) -> Manifest:
    made = workload("web", replicas)
    return made | {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web", "namespace": "default"}}


def add_node(api: KubeApi, name: str, cpu: str) -> None:
    api.create(api_paths.nodes(), {"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}})
    amounts = {"cpu": cpu, "memory": "16Gi", "pods": "110"}
    ready = [{"type": "Ready", "status": "True"}]
    status = {"capacity": amounts, "allocatable": amounts, "conditions": ready}
    api.merge_patch(api_paths.status(api_paths.nodes(name)), {"status": status})


def bound(api: KubeApi) -> list[str]:
    return sorted(p["spec"].get("nodeName", "") for p in list_items(api, api_paths.pods("default")))


def status(api: KubeApi) -> dict[str, Any]:
    [found] = list_items(api, DEPLOYED)
    return found.get("status") or {}


def run_all(api: KubeApi) -> None:
    """Say of every bound pod that it runs, as its kubelet would."""
    for pod in list_items(api, api_paths.pods("default")):
        conditions = [{"type": "Ready", "status": "True"}]
        path = api_paths.status(api_paths.pods("default", pod["metadata"]["name"]))
        api.merge_patch(path, {"status": {"phase": "Running", "conditions": conditions}})


def test_deployment_gets_scheduled_pods_and_its_deletion_leaves_none(api: KubeApi) -> None:
    add_node(api, "a", "2")
    with ControllerLoop(api) as controllers:
        api.create(DEPLOYED, deployment(3))
        wait_until("two bound pods and one that waits", lambda: bound(api) == ["", "a", "a"])
        add_node(api, "b", "1")
        wait_until("three bound pods", lambda: bound(api) == ["a", "a", "b"])
        run_all(api)
        wait_until("its status", lambda: status(api).get("readyReplicas") == 3)
        api.merge_patch(f"{DEPLOYED}/web", {"spec": {"replicas": 0}})
        wait_until("pods being deleted", lambda: all("deletionTimestamp" in p["metadata"] for p in pods(api)))
        api.delete(f"{DEPLOYED}/web")
        for pod in pods(api):
            api.delete(api_paths.pods("default", pod["metadata"]["name"]), grace_seconds=0)
        wait_until("an empty namespace", lambda: not pods(api))
    assert controllers.failed is None


def test_deleting_a_deployment_deletes_its_pods_and_it_can_be_recreated(api: KubeApi) -> None:
    with ControllerLoop(api) as controllers:
        api.create(DEPLOYED, deployment(3))
        wait_until("its pods", lambda: len(pods(api)) == 3)
        [owned] = list_items(api, SETS)
        late = [as_made(owned), as_made(pods(api)[0])]
        api.delete(f"{DEPLOYED}/web")
        # A controller that has not yet seen the deletion makes both anew, for an owner that is no more.
        wait_until("an empty namespace", lambda: not (pods(api) or list_items(api, SETS)))
        for collected, found in zip((SETS, api_paths.pods("default")), late, strict=True):
            with suppress(AlreadyExists):  # The running controller was that late itself.
                api.create(collected, found)
        wait_until("an empty namespace again", lambda: not (pods(api) or list_items(api, SETS)))
        api.create(DEPLOYED, deployment(2))
        wait_until("the pods of the new one", lambda: len(pods(api)) == 2)
    assert controllers.failed is None


def as_made(found: Manifest) -> Manifest:
    """What was sent when an object was created."""
    kept = {k: v for k, v in found["metadata"].items() if k in {"name", "namespace", "labels", "ownerReferences"}}
    return {k: found[k] for k in ("apiVersion", "kind", "spec") if k in found} | {"metadata": kept}


def pods(api: KubeApi) -> list[Manifest]:
    return list_items(api, api_paths.pods("default"))


def test_pdb_status_allows_no_disruption_of_the_only_replica(api: KubeApi) -> None:
    add_node(api, "a", "2")
    with ControllerLoop(api):
        api.create(DEPLOYED, deployment(1))
        spec = {"minAvailable": 1, "selector": {"matchLabels": {"app": "web"}}}
        meta = {"name": "web", "namespace": "default"}
        api.create(BUDGETS, {"apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": meta, "spec": spec})
        wait_until("a bound pod", lambda: bound(api) == ["a"])
        run_all(api)
        wait_until("a count", lambda: list_items(api, BUDGETS)[0].get("status", {}).get("currentHealthy") == 1)
        [budget] = list_items(api, BUDGETS)
        assert (budget["status"]["disruptionsAllowed"], budget["status"]["observedGeneration"]) == (0, 1)


def test_denied_write_crashes_no_controller_and_succeeds_once_permitted(
    server: ApiServer, api: KubeApi, tmp_path: Path
) -> None:
    """Somebody who may read everything and write nothing, until a role says otherwise."""
    rbac = "rbac.authorization.k8s.io"
    for name, verbs in (("reader", ["get", "list", "watch"]), ("writer", ["*"])):
        rule = {"apiGroups": ["*"], "resources": ["*"], "verbs": verbs}
        role = {"apiVersion": f"{rbac}/v1", "kind": "ClusterRole", "metadata": {"name": name}, "rules": [rule]}
        api.create(f"/apis/{rbac}/v1/clusterroles", role)
    bind(api, "reader")
    kubeconfig = server.write_kubeconfig(tmp_path / "reader.conf", user=AuthenticatedUser("controllers"))
    with KubeApi.from_kubeconfig(str(kubeconfig)) as reader, ControllerLoop(reader) as controllers:
        api.create(DEPLOYED, deployment(1))
        wait_until("a view", controllers.cache.synced)
        wait_until("the Deployment is seen", lambda: bool(controllers.cache.items(DEPLOYMENTS)))
        assert pods(api) == []
        bind(api, "writer")
        wait_until("a pod", lambda: bool(pods(api)))
        assert controllers.failed is None


def bind(api: KubeApi, role: str) -> None:
    group = "rbac.authorization.k8s.io"
    binding = {
        "apiVersion": f"{group}/v1",
        "kind": "ClusterRoleBinding",
        "metadata": {"name": role},
        "roleRef": {"apiGroup": group, "kind": "ClusterRole", "name": role},
        "subjects": [{"apiGroup": group, "kind": "User", "name": "controllers"}],
    }
    api.create(f"/apis/{group}/v1/clusterrolebindings", binding)
