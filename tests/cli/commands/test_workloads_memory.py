"""`joinery workloads` names the workloads that use more memory than they request, and says what it cannot measure."""

import json
import re
from datetime import timedelta

import pytest

from agent.kube.clock import utc_now
from tests.cli.clusters import Shop, workload
from tests.cli.commands.workloads_helpers import of_files

METRICS = "/apis/metrics.k8s.io/v1beta1"


@pytest.fixture
def shop(tmp_path):
    cluster = Shop(tmp_path)
    room = {"memory": "4Gi"}
    cluster.objects["/api/v1/nodes/i-1"]["status"] |= {"capacity": room, "allocatable": room}
    yield cluster
    cluster.close()


def run(shop, name, used=None, **resources):
    app = workload(name)
    app["spec"]["template"]["spec"]["containers"][0]["resources"] = {k: {"memory": v} for k, v in resources.items()}
    shop.deploy(app, "a")
    if used:
        about = {"name": f"{name}-a-0", "namespace": "shop"}
        measured = {"metadata": about, "containers": [{"usage": {"memory": used}}]}
        shop.store(f"{METRICS}/namespaces/shop/pods/{name}-a-0", measured)


def advice(shop, *arguments):
    result = shop.joinery("workloads", "-o", "json", *arguments)
    assert result.exit_code == 0, result.output
    listed = json.loads(result.stdout)["lowMemoryRequests"]
    return listed and [(one["name"], one["advisedRequest"]) for one in listed]


def test_only_requests_below_usage_get_advice_capped_by_limit_and_node_size(shop):
    run(shop, "unrequested", "500Mi")
    run(shop, "generous", "100Mi", requests="1Gi")
    run(shop, "limited", "230Mi", requests="64Mi", limits="256Mi")
    run(shop, "cache", "3500Mi", requests="1Gi")
    [cache, *others] = advice(shop)
    assert others == [("unrequested", "640Mi"), ("limited", "256Mi")]
    assert 3500 <= int(cache[1].removesuffix("Mi")) < 4096
    result = shop.joinery("workloads")
    assert re.search(r"shop/unrequested +500Mi +none +640Mi\n +shop/limited +230Mi +64Mi +256Mi\n", result.stdout)
    # A command stays on one line, so that it can be pasted.
    too_long = [line.strip() for line in result.stdout.splitlines() if len(line) > 80]
    assert too_long == ["kubectl annotate deployment -n shop queue joinery.sh/disposable=true --field-manager=joinery"]
    assert "at peak load" in " ".join(result.stderr.split())
    assert shop.writes() == []


def test_a_user_who_may_not_list_nodes_gets_the_advice_too(shop):
    run(shop, "unrequested", "500Mi")
    shop.fail("GET", "v1/nodes", 403, "Forbidden")
    assert advice(shop, "-n", "shop") == [("unrequested", "640Mi")]


def test_peak_recorded_by_daemon_is_used_until_request_covers_it(shop):
    run(shop, "quiet-now", "100Mi", requests="128Mi")
    run(shop, "mended", "100Mi", requests="1280Mi")
    peak = [[(utc_now() - timedelta(days=2)).date().isoformat(), 1000, 1280]]
    peaks = {f"Deployment shop/{name}": peak for name in ("quiet-now", "mended", "deleted")}
    data = {"peakMemory": json.dumps(peaks)}
    shop.store("/api/v1/namespaces/joinery-system/configmaps/joinery-approvals", {"data": data})
    assert advice(shop) == [("quiet-now", "1280Mi")]


def test_workload_with_memory_leak_gets_no_suggested_request(shop):
    run(shop, "leaky", "3000Mi")
    run(shop, "unrequested", "500Mi")
    times = {"ended_at": utc_now().isoformat(), "until": (utc_now() + timedelta(days=7)).isoformat()}
    record = {"tries": 1, "reason": {"code": "MemoryLeak", "message": ""}, **times}
    data = {"backoffs": json.dumps({"leak/Deployment shop/leaky": record})}
    shop.store("/api/v1/namespaces/joinery-system/configmaps/joinery-approvals", {"data": data})
    assert advice(shop) == [("unrequested", "640Mi")]
    assert "shop/leaky keeps using up the memory of its nodes" in " ".join(shop.joinery("workloads").stderr.split())


def test_unmeasured_memory_usage_is_reported_as_unknown_not_zero(shop):
    run(shop, "unrequested")
    assert advice(shop) is None
    assert "the pods' memory usage is not known" in shop.joinery("workloads").stderr
    assert json.loads(of_files([workload("api")], "-o", "json").stdout)["lowMemoryRequests"] is None
    run(shop, "generous", "100Mi", requests="1Gi")
    assert advice(shop) == []
