"""What `install` and `uninstall` do to a cluster, against an API server on loopback."""

from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, Final

import pytest

from agent.kube.api import KubeApi
from agent.kube.errors import Denied, KubeError
from agent.kube.installation import rbac
from agent.kube.installation.install import InstallError, describe_running_karpenter, install
from agent.kube.installation.object_kinds import MANAGED_BY, kind_of, path_of
from agent.kube.installation.uninstall import uninstall
from agent.model import names
from tests.kube.install_server import InstallServer
from tests.kube.installation.install_helpers import api, server

__all__ = ["api", "server"]

NOW = datetime(2026, 11, 25, 3, 0, tzinfo=UTC)
CRDS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
CLUSTER_ROLE = "/apis/rbac.authorization.k8s.io/v1/clusterroles/joinery"
CLAIMS = "/apis/karpenter.sh/v1/nodeclaims"
CLASSES = "/apis/karpenter.k8s.aws/v1/ec2nodeclasses"


def crd(plural: str = "nodeclaims", group: str = "karpenter.sh") -> dict[str, Any]:
    return {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": f"{plural}.{group}"},
        "spec": {"group": group, "names": {"plural": plural}, "versions": [{"name": "v1", "served": True}]},
    }


def all_objects() -> list[dict[str, Any]]:
    return [*rbac.objects(), crd(), crd("nodepools"), crd("ec2nodeclasses", "karpenter.k8s.aws")]


def lease(server: InstallServer, path: str, holder: str, renewed: datetime) -> None:
    namespace, name = path.split("/")
    server.store(
        f"/apis/coordination.k8s.io/v1/namespaces/{namespace}/leases/{name}",
        {
            "metadata": {"name": name, "namespace": namespace},
            "spec": {
                "holderIdentity": holder,
                "leaseDurationSeconds": 15,
                "renewTime": renewed.strftime("%Y-%m-%dT%H:%M:%S.%fZ"),
            },
        },
    )


def test_a_first_install_creates_everything_and_says_so(server: InstallServer, api: KubeApi) -> None:
    lines = install(api, all_objects())

    assert lines[:2] == [
        "namespace/joinery-system created",
        "customresourcedefinition.apiextensions.k8s.io/nodeclaims.karpenter.sh created",
    ]
    assert len(lines) == len(all_objects())
    assert all(line.endswith(" created") for line in lines)
    assert all(item["metadata"]["labels"][MANAGED_BY] == "joinery" for item in server.objects.values())


def test_admission_policy_for_secrets_is_created_before_the_permission_to_write_them(
    server: InstallServer, api: KubeApi
) -> None:
    install(api, all_objects())

    created = [path for _, path in server.writes()]
    guard = next(i for i, path in enumerate(created) if path.endswith("validatingadmissionpolicybindings"))
    right = next(i for i, path in enumerate(created) if path.endswith("kube-system/roles"))
    assert guard < right


def test_a_second_install_writes_nothing(server: InstallServer, api: KubeApi) -> None:
    install(api, all_objects())
    server.requests.clear()

    lines = install(api, all_objects())

    assert lines == [f"{len(all_objects())} objects unchanged"]
    assert server.writes() == []


def test_capacity_buffer_crd_of_another_autoscaler_is_left_unchanged(server: InstallServer, api: KubeApi) -> None:
    theirs = crd("capacitybuffers", "autoscaling.x-k8s.io")
    server.store(f"{CRDS}/{theirs['metadata']['name']}", theirs)

    lines = install(api, [crd(), theirs])

    assert "customresourcedefinition.apiextensions.k8s.io/capacitybuffers.autoscaling.x-k8s.io left as it is" in lines
    assert not any(path.endswith("capacitybuffers.autoscaling.x-k8s.io") for _, path in server.writes())


def test_rules_added_to_joinerys_role_are_reverted(server: InstallServer, api: KubeApi) -> None:
    install(api, all_objects())
    wanted = list(server.objects[CLUSTER_ROLE]["rules"])
    server.objects[CLUSTER_ROLE]["rules"].append({"apiGroups": ["*"], "resources": ["*"], "verbs": ["*"]})

    lines = install(api, all_objects())

    assert "clusterrole.rbac.authorization.k8s.io/joinery configured" in lines
    assert server.objects[CLUSTER_ROLE]["rules"] == wanted


def test_upgrade_removes_fields_dropped_from_the_manifest_and_keeps_foreign_labels(
    server: InstallServer, api: KubeApi
) -> None:
    old = crd()
    old["spec"]["preserveUnknownFields"] = True
    install(api, [old])
    path = f"{CRDS}/nodeclaims.karpenter.sh"
    server.objects[path]["metadata"]["labels"]["team"] = "platform"

    lines = install(api, [crd()])

    assert lines == ["customresourcedefinition.apiextensions.k8s.io/nodeclaims.karpenter.sh configured"]
    assert "preserveUnknownFields" not in server.objects[path]["spec"]
    assert server.objects[path]["metadata"]["labels"]["team"] == "platform"


def test_binding_to_another_role_is_recreated(server: InstallServer, api: KubeApi) -> None:
    install(api, rbac.objects())
    path = CLUSTER_ROLE.replace("clusterroles", "clusterrolebindings")
    server.objects[path]["roleRef"]["name"] = "cluster-admin"

    assert "clusterrolebinding.rbac.authorization.k8s.io/joinery replaced" in install(api, rbac.objects())
    assert server.objects[path]["roleRef"]["name"] == "joinery"


def test_existing_karpenter_crds_fail_the_install_before_anything_is_written(
    server: InstallServer, api: KubeApi
) -> None:
    server.store(f"{CRDS}/nodepools.karpenter.sh", crd("nodepools"))

    with pytest.raises(InstallError, match=r"already exist .* nodepools\.karpenter\.sh.* --adopt-crds"):
        install(api, all_objects())

    assert server.writes() == []


def test_karpenter_crds_are_adopted_with_adopt_crds(server: InstallServer, api: KubeApi) -> None:
    server.store(f"{CRDS}/nodepools.karpenter.sh", crd("nodepools"))

    lines = install(api, all_objects(), adopt_crds=True)

    assert "customresourcedefinition.apiextensions.k8s.io/nodepools.karpenter.sh configured" in lines
    assert server.objects[f"{CRDS}/nodepools.karpenter.sh"]["metadata"]["labels"][MANAGED_BY] == "joinery"


def test_crds_are_not_adopted_while_karpenter_runs(server: InstallServer, api: KubeApi) -> None:
    server.store(f"{CRDS}/nodepools.karpenter.sh", crd("nodepools"))
    lease(server, "karpenter/karpenter-leader-election", "karpenter-7f", datetime.now(UTC))

    with pytest.raises(InstallError, match="Karpenter is running: karpenter-7f"):
        install(api, all_objects(), adopt_crds=True)

    assert server.writes() == []


def test_foreign_role_with_joinerys_name_fails_the_install(server: InstallServer, api: KubeApi) -> None:
    role = {"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRole", "metadata": {"name": "joinery"}}
    server.store(CLUSTER_ROLE, role)

    with pytest.raises(InstallError, match=r"already exist .* clusterrole\.rbac\.authorization\.k8s\.io/joinery"):
        install(api, all_objects())

    assert server.writes() == []


def test_a_namespace_that_somebody_made_beforehand_is_left_as_it_is(server: InstallServer, api: KubeApi) -> None:
    made = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "joinery-system", "labels": {"quota": "s"}}}
    server.store("/api/v1/namespaces/joinery-system", made)

    assert install(api, all_objects())[0] == "namespace/joinery-system left as it is"
    assert server.objects["/api/v1/namespaces/joinery-system"]["metadata"]["labels"] == {"quota": "s"}


def test_terminating_namespace_fails_the_install_with_advice_to_wait(server: InstallServer, api: KubeApi) -> None:
    install(api, all_objects())
    server.objects["/api/v1/namespaces/joinery-system"]["metadata"]["deletionTimestamp"] = "2026-11-25T03:00:00Z"
    server.requests.clear()

    with pytest.raises(InstallError, match="namespace/joinery-system is still being deleted; wait until it is gone"):
        install(api, all_objects())

    assert server.writes() == []


def test_lost_response_does_not_create_an_object_twice(server: InstallServer, api: KubeApi) -> None:
    server.fail("POST", "clusterroles", 504, "Timeout", after=True)

    lines = install(api, all_objects())

    assert lines[-1] == "1 object unchanged"
    assert CLUSTER_ROLE in server.objects


def test_write_conflict_is_retried(server: InstallServer, api: KubeApi) -> None:
    install(api, all_objects())
    server.objects[CLUSTER_ROLE]["rules"] = []
    server.fail("PATCH", "clusterroles", 409, "Conflict")

    assert "clusterrole.rbac.authorization.k8s.io/joinery configured" in install(api, all_objects())
    assert server.objects[CLUSTER_ROLE]["rules"]


def test_repeated_write_conflicts_fail_with_a_clear_message(server: InstallServer, api: KubeApi) -> None:
    install(api, all_objects())
    server.objects[CLUSTER_ROLE]["rules"] = []
    for _ in range(5):
        server.fail("PATCH", "clusterroles", 409, "Conflict")

    with pytest.raises(InstallError, match=r"clusterrole.* kept changing"):
        install(api, all_objects())


def test_throttled_install_retries_and_completes(server: InstallServer, api: KubeApi) -> None:
    server.fail("POST", "serviceaccounts", 429, "TooManyRequests")
    assert "serviceaccount/joinery created" in install(api, all_objects())


def test_an_install_that_stopped_halfway_may_be_repeated(server: InstallServer, api: KubeApi) -> None:
    server.fail("POST", "serviceaccounts", 403, "Forbidden")
    with pytest.raises(Denied):
        install(api, all_objects())

    assert "serviceaccount/joinery created" in install(api, all_objects())


def test_unauthorized_user_gets_the_servers_reason(server: InstallServer, tmp_path: Path) -> None:
    kubeconfig = server.kubeconfig(tmp_path / "nobody.conf", token="nobody")
    with (
        KubeApi.from_kubeconfig(str(kubeconfig)) as api,
        pytest.raises(KubeError, match="the server says Unauthorized"),
    ):
        install(api, all_objects())


def test_karpenter_counts_as_running_while_it_renews_its_lease(server: InstallServer, api: KubeApi) -> None:
    assert describe_running_karpenter(api, NOW) is None

    lease(server, "kube-system/karpenter-leader-election", "karpenter-7f", NOW - timedelta(seconds=14))

    said = "Karpenter is running: karpenter-7f renews the Lease kube-system/karpenter-leader-election"
    assert describe_running_karpenter(api, NOW) == said
    assert describe_running_karpenter(api, NOW + timedelta(seconds=2)) is None


def test_released_or_unrelated_lease_does_not_count_as_a_running_karpenter(server: InstallServer, api: KubeApi) -> None:
    lease(server, "kube-system/karpenter-leader-election", "", NOW)
    lease(server, "kube-system/kube-scheduler", "cp0", NOW)

    assert describe_running_karpenter(api, NOW) is None


def test_uninstall_removes_what_install_made_and_keeps_the_crds(server: InstallServer, api: KubeApi) -> None:
    install(api, all_objects())

    lines = uninstall(api)

    assert set(server.objects) == {
        f"{CRDS}/nodeclaims.karpenter.sh",
        f"{CRDS}/nodepools.karpenter.sh",
        f"{CRDS}/ec2nodeclasses.karpenter.k8s.aws",
    }
    assert f"{len(all_objects()) - len(server.objects)} objects of Joinery's deleted" in lines
    assert lines[-1].startswith("CRDs are kept with their objects, unless --delete-crd names them: ec2nodeclasses.")
    assert uninstall(api) == lines[-1:]


def test_uninstall_deletes_permissions_before_the_admission_policy_and_the_namespace_last(
    server: InstallServer, api: KubeApi
) -> None:
    install(api, all_objects())
    server.requests.clear()

    uninstall(api)

    deleted = [path for _, path in server.writes()]
    assert "rolebindings" in deleted[0]
    assert deleted[-1] == "/api/v1/namespaces/joinery-system"


def test_crd_is_deleted_when_named_in_delete_crds(server: InstallServer, api: KubeApi) -> None:
    install(api, all_objects())

    lines = uninstall(api, delete_crds=("nodepools.karpenter.sh",))

    assert f"{CRDS}/nodepools.karpenter.sh" not in server.objects
    assert f"{CRDS}/nodeclaims.karpenter.sh" in server.objects
    assert any(line.endswith("nodepools.karpenter.sh deleted, with all of its objects") for line in lines)


def test_a_crd_that_is_not_ours_is_never_deleted(server: InstallServer, api: KubeApi) -> None:
    server.store(f"{CRDS}/nodepools.karpenter.sh", crd("nodepools"))

    with pytest.raises(InstallError, match=r"nodepools\.karpenter\.sh cannot be deleted"):
        uninstall(api, delete_crds=("nodepools.karpenter.sh",))

    assert uninstall(api) == []
    assert f"{CRDS}/nodepools.karpenter.sh" in server.objects


def claim(server: InstallServer) -> str:
    path = f"{CLAIMS}/default-abc"
    metadata = {"name": "default-abc", "finalizers": ["karpenter.sh/termination", "example.com/other"]}
    server.store(path, {"metadata": metadata, "status": {"providerID": "aws:///a/i-0123"}})
    return path


def test_uninstall_fails_while_nodeclaims_exist_and_says_what_to_do_first(server: InstallServer, api: KubeApi) -> None:
    install(api, all_objects())
    claim(server)
    server.requests.clear()

    with pytest.raises(
        InstallError, match=r"still has 1 node .*default-abc.*`kubectl delete nodepools\.karpenter\.sh --all"
    ):
        uninstall(api)

    assert server.writes() == []


def test_uninstall_says_how_to_use_a_drained_node_again(server: InstallServer, api: KubeApi) -> None:
    install(api, all_objects())
    path = claim(server)
    server.store(
        "/api/v1/nodes/old", {"metadata": {"name": "old", "labels": {names.REPLACE_LABEL: names.REPLACE_DRAINED}}}
    )
    server.store("/api/v1/nodes/other", {"metadata": {"name": "other"}})

    with pytest.raises(
        InstallError, match=r"have capacity .*`joinery replace --undo old`\. .*`kubectl delete nodepools"
    ):
        uninstall(api)

    del server.objects[path]
    assert uninstall(api)[-1].endswith("joinery replace --undo old`")


def test_uninstall_refuses_while_a_daemon_runs_in_another_namespace(server: InstallServer, api: KubeApi) -> None:
    install(api, rbac.objects("platform"))
    lease(server, "platform/other-controller", "other", datetime.now(UTC))
    lease(server, "platform/joinery", "cp0", datetime.now(UTC))

    with pytest.raises(InstallError, match="a Joinery daemon is running: cp0 renews the Lease platform/joinery"):
        uninstall(api)


def test_uninstall_fails_while_a_daemon_runs(server: InstallServer, api: KubeApi) -> None:
    install(api, all_objects())
    lease(server, "joinery-system/joinery", "cp0", datetime.now(UTC))

    with pytest.raises(InstallError, match=r"a Joinery daemon is running: cp0 .*`systemctl disable --now joinery"):
        uninstall(api)


def test_force_leaves_instances_running_but_no_finalizer_of_ours(server: InstallServer, api: KubeApi) -> None:
    install(api, all_objects())
    path = claim(server)
    server.store(
        f"{CLASSES}/default", {"metadata": {"name": "default", "finalizers": ["karpenter.k8s.aws/termination"]}}
    )

    lines = uninstall(api, force=True)

    assert lines[0] == "nodeclaim.karpenter.sh/default-abc released; its instance keeps running (aws:///a/i-0123)"
    assert lines[1] == "ec2nodeclass.karpenter.k8s.aws/default released"
    assert server.objects[path]["metadata"]["finalizers"] == ["example.com/other"]
    assert server.objects[f"{CLASSES}/default"]["metadata"]["finalizers"] == []


def test_force_removes_the_finalizer_of_a_nodeclaim_that_changes_meanwhile(server: InstallServer, api: KubeApi) -> None:
    install(api, all_objects())
    path = claim(server)
    server.fail("PATCH", "nodeclaims", 409, "Conflict")

    uninstall(api, force=True)

    assert server.objects[path]["metadata"]["finalizers"] == ["example.com/other"]


def test_force_uncordons_only_nodes_that_joinery_cordoned(server: InstallServer, api: KubeApi) -> None:
    install(api, all_objects())
    booked = server.objects[claim(server)]
    booked["metadata"]["annotations"] = {"joinery.sh/booked-for": "default/train"}
    booked["status"]["nodeName"] = "booked"
    for name, annotations in (("booked", {}), ("starting", {"joinery.sh/starting": "true"}), ("by-hand", {})):
        node = {"metadata": {"name": name, "annotations": annotations}, "spec": {"unschedulable": True}}
        server.store(f"/api/v1/nodes/{name}", node)

    assert uninstall(api, force=True)[:2] == ["node/booked uncordoned", "node/starting uncordoned"]
    nodes = (server.objects[f"/api/v1/nodes/{name}"] for name in ("booked", "starting", "by-hand"))
    assert [node["spec"].get("unschedulable") for node in nodes] == [None, None, True]


@pytest.mark.parametrize("key", ["joinery.sh/memory-full", "joinery.sh/moving-replica"])
def test_uninstall_removes_joinerys_soft_taints_from_fixed_workers(
    server: InstallServer, api: KubeApi, key: str
) -> None:
    install(api, all_objects())
    own = {"key": "domain", "effect": "NoSchedule"}
    taints = [own, {"key": key, "effect": "PreferNoSchedule"}]
    server.store("/api/v1/nodes/worker", {"metadata": {"name": "worker"}, "spec": {"taints": taints}})

    assert uninstall(api)[0] == "node/worker untainted"
    assert server.objects["/api/v1/nodes/worker"]["spec"]["taints"] == [own]


def test_uninstall_does_not_touch_karpenters_own_nodeclaims(server: InstallServer, api: KubeApi) -> None:
    server.store(f"{CRDS}/nodeclaims.karpenter.sh", crd())
    path = claim(server)

    uninstall(api, force=True)

    assert server.objects[path]["metadata"]["finalizers"] == ["karpenter.sh/termination", "example.com/other"]


def test_every_rbac_rule_has_a_reason_and_no_wildcard() -> None:
    rules = [rule for grant in rbac.grants() for rule in grant.rules]

    assert all(rule.reason and rule.verbs and rule.resources for rule in rules)
    assert not any("*" in part for rule in rules for part in (*rule.verbs, *rule.resources, rule.group))


def test_rbac_allows_writing_the_status_of_nodeoverlays_but_not_their_spec() -> None:
    verbs = {what: rule.verbs for rule in rbac.cluster_rules() for what in rule.resources}

    assert verbs["nodeoverlays/status"] == ("get", "update", "patch")
    assert verbs["nodeoverlays"] == ("get", "list", "watch")


def test_every_object_of_the_installation_has_a_path() -> None:
    assert [path_of(m) for m in rbac.objects() if m["kind"] == "Role"] == [
        f"/apis/rbac.authorization.k8s.io/v1/namespaces/{namespace}/roles/joinery"
        for namespace in ("joinery-system", "kube-system", "kube-public")
    ]
    with pytest.raises(ValueError, match="v1 Pod is not a kind"):
        kind_of({"apiVersion": "v1", "kind": "Pod"})


class ConcurrentTaintServer(InstallServer):
    """Adds a taint to a node just before the first patch of that node arrives."""

    TAINT: Final = {"key": "added-meanwhile", "effect": "NoSchedule"}

    def answer(self, method: str, url: str, body: Any, token: str) -> tuple[int, dict[str, Any]]:
        path = url.partition("?")[0]
        if method == "PATCH" and "/nodes/" in path and (method, path) not in self.requests:
            self.objects[path]["spec"]["taints"].append(self.TAINT)
            self.store(path, self.objects[path])
        return super().answer(method, url, body, token)


@pytest.mark.parametrize("key", ["joinery.sh/memory-full", names.DISRUPTED_TAINT])
def test_uninstall_keeps_a_taint_that_is_added_meanwhile(tmp_path: Path, key: str) -> None:
    with (
        closing(ConcurrentTaintServer()) as server,
        KubeApi.from_kubeconfig(str(server.kubeconfig(tmp_path / "admin.conf"))) as api,
    ):
        install(api, all_objects())
        server.store(f"{CLAIMS}/default-1", {"metadata": {"name": "default-1"}, "spec": {}})
        taints = [{"key": key, "effect": "PreferNoSchedule"}]
        server.store("/api/v1/nodes/worker", {"metadata": {"name": "worker"}, "spec": {"taints": taints}})

        uninstall(api, force=True)

        assert server.objects["/api/v1/nodes/worker"]["spec"]["taints"] == [server.TAINT]
