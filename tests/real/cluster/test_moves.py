"""A real ReplicaSet replaces a pod that is handed over, and the daemon can do no more to pods than that needs."""

from pathlib import Path

from agent.kube.api import KubeApi
from agent.kube.errors import KubeError
from agent.model import names
from agent.sim.controllers.input_and_output import is_condition_true
from tests.real.karpenter.cluster import cluster
from tests.real.nodes.manifests import nginx, node_class, node_pool, service, workload


def test_pod_is_handed_over_and_the_permission_to_patch_pods_is_narrow(tmp_path: Path) -> None:
    with cluster(tmp_path / "cluster", handOver=True) as stack:

        def serving() -> list[dict]:
            ready = (pod["metadata"] for pod in stack.listed("pods") if is_condition_true(pod, "Ready"))
            return [pod for pod in ready if pod["name"].startswith("web-") and "deletionTimestamp" not in pod]

        stack.apply(node_class(), node_pool(["t3.small"]), workload("web", 1, nginx()), service("web"))
        stack.wait("the pod serves", serving)
        [old] = serving()
        stack.apply(node_pool(["t3.medium"]))
        stack.wait("its successor serves beside it", lambda: len(serving()) == 2)
        stack.wait("it has left", lambda: len(serving()) == 1)
        [pod] = serving()
        assert pod["name"] != old["name"]
        assert "PlanFault" not in stack.daemon.log

        stack.daemon.stop()
        path = f"/api/v1/namespaces/default/pods/{pod['name']}"
        other = {"apiVersion": "apps/v1", "kind": "Deployment", "name": "other", "uid": pod["uid"]}
        forbidden = [
            (path, {"metadata": {"labels": {"app": "other"}}}),
            (f"{path}/status", {"metadata": {"labels": {"app": "other"}}}),
            (f"{path}/status", {"status": {"message": "other"}}),
            (path, {"metadata": {"labels": {names.POD_TEMPLATE_HASH: "other"}}}),
            (path, {"metadata": {"annotations": {"other": "other"}}}),
            (path, {"metadata": {"finalizers": ["example.com/other"]}}),
            (path, {"metadata": {"ownerReferences": [other]}}),
            (path, {"metadata": {"ownerReferences": None}}),
            (path, {"spec": {"activeDeadlineSeconds": 1}}),
        ]
        with KubeApi.from_kubeconfig(str(stack.kubeconfig)) as api:
            for where, body in forbidden:
                assert "joinery-pods" in refusal(api, where, body), body
            for value in (None, pod["labels"][names.POD_TEMPLATE_HASH]):
                assert refusal(api, path, {"metadata": {"labels": {names.POD_TEMPLATE_HASH: value}}}) == ""

            stack.joinery("install", "--settings", str(tmp_path / "none"), kubeconfig=stack.control_plane.kubeconfig)
            assert "joinery-pods" in refusal(api, *forbidden[0])
            (stack.folder / "agent.yaml").write_text("clusterName: team\nregion: ap-northeast-2\nlistenAddress: none\n")
            stack.operator("install")
            stack.wait("the right is gone", lambda: 'cannot patch resource "pods"' in refusal(api, *forbidden[0]))


def refusal(api: KubeApi, path: str, body: object) -> str:
    try:
        api.merge_patch(path, body)
    except KubeError as error:
        return str(error)
    return ""
