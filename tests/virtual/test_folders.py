"""An ambiguously named hostPath blocks node removal. Scratch space, finished scans and mount pods do not."""

from contextlib import contextmanager

import pytest

from agent.model import names
from tests.virtual.data_helpers import folder, install
from tests.virtual.models.api_server import NODES
from tests.virtual.models.controllers import IN_DEFAULT, label
from tests.virtual.ordinary.site import MINUTE, App, site

WEB = App("web", 2, 250, 256)


def test_drift_replaces_nodes_with_scratch_host_paths_but_not_ambiguously_named_ones():
    data = {"site": folder("/home/ubuntu/temp/wordpress", "/var/www/html"), "shop": folder("/srv/tmp", "/app/uploads")}
    scratch = {"billing": folder("/data/logs/billing", "/app/logs"), "builder": folder("/mnt/cache")}
    with site(sizes=["large"]) as team:
        team.world.cycle_seconds = 15.0
        team.world.pool(disruption={"budgets": [{"nodes": "100%"}], "consolidateAfter": "Never"})
        for name, pod in (data | scratch).items():
            install(team, App(name), pod)
        team.run(4 * MINUTE)
        with_data = {node for name in data for node in team.nodes_of(name)}
        assert (team.upgrade(12 * MINUTE), len(with_data)) == (with_data, 2)


@pytest.mark.parametrize(
    ("creator", "is_read_only", "is_emptied"),
    [(None, True, True), ("CronJob", True, False), (None, False, False)],
    ids=["a scan", "a nightly scan", "a backup"],
)
def test_finished_job_blocks_fixed_worker_drain_only_if_it_wrote_data_or_will_run_again(
    creator, is_read_only, is_emptied
):
    with site(sizes=["large"]) as team:
        team.world.cycle_seconds = 15.0
        worker = team.add_fixed_worker("m5.large")
        team.install(WEB)
        owners = [{"kind": creator, "name": "nightly", "uid": "1", "controller": True}] if creator else []
        job = {"metadata": {"ownerReferences": owners}, "spec": {}}
        uid = team.cluster.put("/apis/batch/v1/namespaces/default/jobs/scan", job)["metadata"]["uid"]
        spec = folder("/var/lib/etcd") | {"nodeName": worker, "restartPolicy": "Never"}
        spec["containers"][0]["volumeMounts"][0]["readOnly"] = is_read_only
        about = {"labels": {}, "ownerReferences": [{"kind": "Job", "name": "scan", "uid": uid, "controller": True}]}
        team.cluster.put(
            f"{IN_DEFAULT}/pods/scan-1", {"metadata": about, "spec": spec, "status": {"phase": "Succeeded"}}
        )
        team.run(MINUTE)
        team.begin_replace(worker)
        team.run(10 * MINUTE)
        assert (
            label(team.cluster.get(f"/{NODES}/{worker}"), names.REPLACE_LABEL) == names.REPLACE_DRAINED
        ) == is_emptied


MOUNT_POD = f"{IN_DEFAULT}/pods/juicefs-1"


@contextmanager
def beside_a_mount_pod(propagation="Bidirectional"):
    with site(sizes=["large"]) as team:
        team.world.cycle_seconds = 15.0
        team.install(WEB)
        team.run(4 * MINUTE)
        [node] = team.nodes()
        spec = folder("/var/lib/juicefs/volume", "/jfs") | {"nodeName": node, "restartPolicy": "OnFailure"}
        spec["containers"][0]["volumeMounts"][0]["mountPropagation"] = propagation
        about = {"labels": {"app.kubernetes.io/name": "juicefs-mount"}}
        team.cluster.put(MOUNT_POD, {"metadata": about, "spec": spec, "status": {"phase": "Running"}})
        yield team, node


def test_drifted_node_is_removed_only_after_csi_driver_deletes_its_mount_pod():
    with beside_a_mount_pod() as (team, node):
        assert team.upgrade(7 * MINUTE) == {node}
        assert node not in team.nodes_of("web")
        assert team.cluster.get(MOUNT_POD)
        team.cluster.remove(MOUNT_POD)
        team.run(2 * MINUTE)
        assert node not in team.nodes()


@pytest.mark.parametrize(("propagation", "is_replaced"), [("Bidirectional", True), ("HostToContainer", False)])
def test_leftover_mount_pod_is_evicted_last_but_other_bare_pods_are_not_evicted(propagation, is_replaced):
    with beside_a_mount_pod(propagation) as (team, node):
        began = team.now
        assert team.upgrade(16 * MINUTE) == (set() if is_replaced else {node})
        is_mount_pod = ["juicefs" in one.pod for one in team.evictions(began)]
        assert is_mount_pod == [False, False, True] * is_replaced
