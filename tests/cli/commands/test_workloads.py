"""`joinery workloads` on files and on a cluster, and the other commands that show its results."""

import json
import re

import pytest
import yaml
from click.testing import CliRunner

from agent.cli import root
from agent.core.draining.workloads.suggested_edits import SuggestedEdit
from agent.kube.installation import rbac
from agent.model import names
from tests.cli.clusters import CLAIM, Shop, budget, service, workload
from tests.cli.commands.workloads_helpers import of_files

FILES = {"volumes": [{"name": "data", "emptyDir": {}}]}


def rows(result):
    assert result.exit_code == 0, result.output
    return {
        one["name"]: (one["saving"]["outcome"], one["upgrade"]["outcome"], one["saving"]["cause"], one["data"]["where"])
        for one in json.loads(result.stdout)["workloads"]
    }


CHART = [
    workload("api"),
    workload("plain", probe={}),
    workload("worker"),
    workload("queue", image="redis"),
    workload("dns", strategy={"type": "Recreate"}),
    workload("db", "StatefulSet", "postgres", pod=CLAIM),
    workload("tsdb", "StatefulSet", pod=FILES, replicas=2),
    workload("web", replicas=2),
    workload("guarded"),
    workload("migrate", "Job", pod={"restartPolicy": "Never"}, backoffLimit=0),
    workload("import", "Job", pod={"restartPolicy": "Never"}),
    *map(service, ("api", "plain", "queue", "dns", "db", "web")),
    *map(budget, ("web", "guarded")),
]


def test_each_workload_of_chart_is_assessed_and_those_at_risk_come_first():
    assert list(rows(of_files(CHART, "-o", "json")).items()) == [
        ("tsdb", ("stays", "stays", "emptyDir", "emptyDir")),
        ("queue", ("stays", "stays", "store", "memory")),
        ("worker", ("restarted", "restarted", "no-service", "unknown")),
        ("dns", ("stays", "restarted", "recreate", "unknown")),
        ("db", ("stays", "restarted", "single", "volume")),
        ("guarded", ("stays", "stays", "budget", "unknown")),
        ("plain", ("stays", "handed over", "no-probe", "unknown")),
        ("api", ("handed over", "handed over", "new-pod", "unknown")),
        ("web", ("in turn", "in turn", "", "unknown")),
        ("import", ("restarted", "restarted", "retries", "unknown")),
        ("migrate", ("finishes", "finishes", "runs-once", "unknown")),
    ]


def longest_line(text):
    """Commands do not count, because they are copied whole."""
    return max(len(line) for line in text.splitlines() if not line.strip().startswith("kubectl "))


def sections(text):
    """Return the names below each heading of the screen."""
    found = {}
    for line in text.splitlines():
        if heading := re.fullmatch(r"(\S.*) \(\d+\)", line):
            below = found[heading[1]] = []
        elif re.match(r"  \S", line):
            below += re.findall(r"default/([\w-]+)", line)
    return {heading: list(dict.fromkeys(below)) for heading, below in found.items()}


def test_verbose_output_groups_workloads_by_disruption_effect_worst_first():
    controller = workload("controller", pod=FILES)
    guarded_cache = [workload("cache", image="redis"), service("cache"), budget("cache")]
    text = of_files([*CHART, controller, *guarded_cache], "-v").stdout
    assert list(sections(text).items()) == [
        ("Has downtime under consolidation and drift", ["worker"]),
        ("Has downtime under drift, and blocks removal under consolidation", ["dns", "db"]),
        ("Blocks removal under consolidation and drift", ["controller", "tsdb", "cache", "queue", "guarded"]),
        ("Moves without downtime under drift, and blocks removal under consolidation", ["plain"]),
        ("Moves without downtime, but under consolidation only on its first day", ["api"]),
        ("Moves without downtime under consolidation and drift", ["web"]),
        ("Restarts under consolidation and drift", ["import"]),
        ("Runs to completion under consolidation and drift", ["migrate"]),
    ]
    words = " ".join(text.split())
    assert re.search(r"default/queue Why: [^/]* It has an image of redis", words)
    assert re.search(r"default/tsdb Why: [^/]* It has the emptyDir data", words)
    assert not re.search(r"unknown|hand(s it|ed) over|in turn", text)


def test_default_output_lists_only_workloads_at_risk_and_counts_the_rest():
    unsaved = [workload("passwords", "StatefulSet"), service("passwords")]
    result = of_files([*CHART, workload("controller", pod=FILES), *unsaved])
    assert list(sections(result.stdout).items()) == [
        ("May have data, which blocks node updates and removal", ["controller", "tsdb", "queue"]),
        ("Has downtime under consolidation and drift", ["worker"]),
        ("Has downtime under drift", ["db", "dns", "passwords"]),
    ]
    text = " ".join(result.stdout.split())
    assert "default/passwords Why: It is a StatefulSet without a volume" in text
    assert "Of the others, 2 move without downtime, 2 block consolidation, 2 are Jobs." in text
    assert not re.search(r"unblock its node|probe|hand-over|allow-downtime", text)
    assert f"kubectl annotate statefulset -n default tsdb {names.DISPOSABLE}=true --field-manager=joinery" in map(
        str.strip, result.stdout.splitlines()
    )
    assert len(result.output.splitlines()) <= 40
    assert longest_line(result.output) <= 80, "notes are wrapped as the rest is"


def test_workloads_that_move_without_downtime_are_only_counted():
    text = of_files([workload("web", replicas=2), service("web")]).stdout
    assert not sections(text)
    assert text.startswith("1 moves without downtime.")


def test_unreachable_deployment_is_not_a_data_store_by_image_alone():
    sidecar = workload("worker", image="redis")
    sidecar["spec"]["template"]["spec"]["containers"][0]["ports"] = [{"containerPort": 6379}]
    measured = service("measured") | {
        "spec": {"selector": {"app": "measured"}, "ports": [{"name": "metrics", "port": 9121}]}
    }
    objects = [workload("toolbox", image="natsio/nats-box"), workload("member", "StatefulSet", "redis"), sidecar]
    found = rows(of_files([*objects, workload("measured", image="redis"), measured], "-o", "json"))
    assert {name: (row[0], row[3]) for name, row in found.items()} == {
        "toolbox": ("restarted", "unknown"),
        "worker": ("stays", "memory"),
        "member": ("stays", "memory"),
        "measured": ("stays", "memory"),
    }


def saving_remedy(*objects):
    [one] = json.loads(of_files(objects, "-o", "json").stdout)["workloads"]
    return one["saving"]["remedy"]


def test_advice_to_allow_downtime_says_what_consolidation_then_erases():
    remedy = saving_remedy(workload("passwords", "StatefulSet"), service("passwords"))
    assert re.search(f"the loss of data outside persistent volumes.*{names.ALLOW_DOWNTIME}", remedy)


def test_data_store_needs_only_disposable_annotation_unless_it_lacks_probe():
    assert saving_remedy(workload("cache", image="redis"), service("cache")).startswith(
        f"{SuggestedEdit.MARK_DISPOSABLE}; or "
    )
    assert SuggestedEdit.ADD_PROBE in saving_remedy(workload("cache", image="redis", probe={}), service("cache"))


@pytest.mark.parametrize("kind", ["Deployment", "StatefulSet", "Namespace"])
def test_disposable_annotation_in_file_is_honored(kind):
    cache = workload("cache", kind if kind != "Namespace" else "Deployment", "redis")
    namespace = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "default"}}
    (namespace if kind == "Namespace" else cache)["metadata"]["annotations"] = {names.DISPOSABLE: "true"}
    assert rows(of_files([cache, namespace], "-o", "json"))["cache"][3] == "given up"


def with_folders(name, kind, volumes):
    paths = {"logs": "/app/log", "scratch": "/tmp", "store": "/app/data"}
    main = {"name": "main", "volumeMounts": [{"name": one["name"], "mountPath": paths[one["name"]]} for one in volumes]}
    return workload(name, kind, pod={"containers": [main], "volumes": volumes})


@pytest.mark.parametrize("kind", ["StatefulSet", "Deployment"])
@pytest.mark.parametrize("options", [(), ("-v",), ("-o", "wide")])
def test_every_empty_dir_that_may_hold_data_is_named_before_disposable_is_offered(kind, options):
    volumes = [{"name": name, "emptyDir": {}} for name in ("logs", "scratch", "store")]
    chart = [with_folders("broker", kind, volumes), workload("tsdb", "StatefulSet", pod=FILES), service("broker")]
    text = " ".join(of_files(chart, *options).stdout.split())
    broker, tsdb = (
        re.search(rf"destroys ((?:(?!destroys).)*) of \w+ default/{name},[^:]*: kubectl [^=]* {name} ", text)[1]
        for name in ("broker", "tsdb")
    )
    assert re.fullmatch(r"(logs|/app/log), (store|/app/data)", broker)
    assert re.fullmatch(r"/?data", tsdb)


@pytest.mark.parametrize(
    ("source", "sign"),
    [({}, "the emptyDir store"), ({"emptyDir": None}, "the emptyDir store"), ({"configMap": {}}, "")],
)
def test_a_volume_without_a_source_is_an_empty_dir(source, sign):
    result = of_files([with_folders("broker", "StatefulSet", [{"name": "store"} | source])], "-o", "json")
    assert json.loads(result.stdout)["workloads"][0]["data"]["guessedFrom"] == sign


def test_edit_that_unblocks_node_removal_comes_with_data_loss_warning():
    guarded = [workload("db", "StatefulSet", pod=FILES), workload("api"), *map(budget, ("db", "api"))]
    text = " ".join(of_files(guarded, "-v").stdout.split())
    assert re.search(r"default/db Why: [^/]* It has the emptyDir data", text)
    assert text.count("losing its data is acceptable") == 2, "for drift, and for consolidation"


@pytest.mark.parametrize(("output", "width"), [("text", 80), ("wide", 100)])
def test_sixty_workloads_fit_terminal_width_and_each_fix_is_printed_once(output, width, monkeypatch):
    monkeypatch.setattr("agent.cli.workloads_report.terminal_width", lambda: width)
    named = [f"service-with-a-long-name-{number}" for number in range(49)]
    store = workload("a-store-with-no-room-for-a-column-too", image="redis")
    objects = [*CHART, store, *(workload(name, probe={}) for name in named), *map(service, named)]
    text = of_files(objects, "-v", "-o", output).stdout
    assert longest_line(text) <= width
    assert {f"default/{name}" for name in (*named, store["metadata"]["name"])} <= set(text.split())
    assert " ".join(text.lower().split()).count("give it a readiness probe") == 1


def test_second_replica_is_advised_only_for_workloads_that_can_run_twice(tmp_path):
    (tmp_path / "agent.yaml").write_text("{clusterName: team, region: us-east-1}")
    cache = workload("cache", image="redis")
    cache["spec"]["template"]["metadata"]["annotations"] = {names.HAND_OVER: "true"}
    result = of_files([*CHART, cache, service("cache")], "-o", "json", "--settings", str(tmp_path / "agent.yaml"))
    listed = json.loads(result.stdout)["workloads"]
    assert {one["name"] for one in listed if "two replicas" in json.dumps(one)} == {"api", "plain"}


def test_unknown_operator_pods_and_missing_namespace_are_noted():
    database = {"apiVersion": "db.example/v1", "kind": "Cluster", "metadata": {"name": "pg"}, "spec": {"instances": 3}}
    objects = [database, workload("api"), service("api", namespace="shop")]
    notes = " ".join(of_files(objects).stderr.split())
    assert "the pods of Cluster pg are not known" in notes
    assert "set their namespace with -n" in notes
    assert rows(of_files(objects, "-n", "shop", "-o", "json"))["api"][0] == "handed over"


def test_many_skipped_objects_are_counted_by_kind():
    def custom(kind, number):
        metadata = {"name": f"object-{number}"}
        return {"apiVersion": "example.com/v1", "kind": kind, "metadata": metadata, "spec": {"replicas": 3}}

    topics = [custom("KafkaTopic", number) for number in range(300)]
    notes = " ".join(of_files([workload("api"), *topics, custom("Cluster", 0)]).stderr.split())
    assert "the pods of Cluster (1), KafkaTopic (300) are not known" in notes
    assert "object-" not in notes


def test_helm_test_hook_needs_no_namespace():
    test = workload("test", "Job") | {"metadata": {"name": "test", "annotations": {"helm.sh/hook": "test"}}}
    assert "with -n" not in of_files([test, service("api", namespace="shop")]).stderr


def test_helm_pull_output_is_skipped_but_other_object_without_kind_is_rejected():
    pulled = {"Pulled": "registry.example/charts/bot:1.2.3", "Digest": "sha256:4657"}
    assert list(rows(of_files([pulled, workload("bot")], "-o", "json"))) == ["bot"]
    assert "apiVersion: is required" in of_files([pulled | {"spec": {}}, workload("bot")]).stderr


def test_consolidation_effect_depends_on_pool_that_pod_would_get():
    template = {
        "spec": {"nodeClassRef": {"group": names.AWS_GROUP, "kind": "EC2NodeClass", "name": "a"}, "requirements": []}
    }
    spec = {"template": template, "disruption": {"consolidationPolicy": "WhenEmpty", "consolidateAfter": "1m"}}
    pool = {"apiVersion": "karpenter.sh/v1", "kind": "NodePool", "metadata": {"name": "a"}, "spec": spec}
    assert rows(of_files([pool, workload("bot")], "-o", "json")) == {"bot": ("stays", "restarted", "pool", "unknown")}


def test_workloads_of_different_kinds_may_share_a_name():
    job = workload("api", "Job", pod={"restartPolicy": "Never"})
    listed = json.loads(of_files([workload("api"), service("api"), job], "-o", "json").stdout)["workloads"]
    assert [(one["kind"], one["name"], one["saving"]["cause"]) for one in listed] == [
        ("Deployment", "api", "new-pod"),
        ("Job", "api", "retries"),
    ]
    assert {"deployment/default/api", "job/default/api"} <= set(of_files([workload("api"), job], "-v").stdout.split())


def test_a_job_with_a_generated_name_has_its_retries():
    job = workload("hook", "Job", pod={"restartPolicy": "Never"}) | {"metadata": {"generateName": "hook-"}}
    assert rows(of_files([job], "-o", "json")) == {"hook-00001": ("restarted", "restarted", "retries", "unknown")}


def test_invalid_manifest_fails_without_output():
    result = of_files([workload("api", replicas="two")])
    assert (result.exit_code, result.stdout) == (1, "")
    assert "spec.replicas" in result.stderr


@pytest.mark.parametrize(
    ("change", "fault"),
    [
        ({"spec": {"selector": {"app": "api"}, "ports": [{"port": "${PORT}"}]}}, "spec.ports[0].port: must be an int"),
        ({"spec": {"selector": {"matchLabels": {"app": "api"}}}}, "spec.selector"),
        ({"spec": {"selecter": {"app": "api"}}}, "did you mean selector?"),
        ({"metadata": {"name": "api", "annotations": {"prometheus.io/scrape": True}}}, "metadata.annotations"),
        ({"apiVersion": "apps/v1"}, "a Service has apiVersion: v1"),
    ],
)
def test_invalid_service_is_an_error(change, fault):
    result = of_files([workload("api"), service("api") | change])
    assert (result.exit_code, result.stdout) == (1, "")
    assert "Service/api" in result.stderr
    assert fault in result.stderr


@pytest.mark.parametrize(
    ("other", "hint"),
    [
        (workload("old") | {"apiVersion": "extensions/v1beta1"}, "must be apps/v1, not extensions/v1beta1"),
        (service("api") | {"kind": "Servce"}, "did you mean Service?"),
        ({"apiVersion": "kustomize.config.k8s.io/v1beta1", "kind": "Kustomization"}, "FOLDER | joinery workloads -f -"),
        (workload("api", replicas=3), "left out: a different copy comes later"),
    ],
)
def test_skipped_object_in_files_gets_hint(other, hint):
    result = of_files([other, workload("api")])
    assert result.exit_code == 0
    assert hint in " ".join(result.stderr.split())


def test_helm_install_output_gets_hint_to_use_helm_template():
    assert "use helm template" in of_files([{"NAME": "shop", "STATUS": "pending-install"}, workload("api")]).stderr
    assert "helm" not in of_files([workload("api", replicas="two")]).stderr


ON_ONE_NODE = {"matchExpressions": [{"key": names.HOSTNAME, "operator": "In", "values": ["a"]}]}


@pytest.mark.parametrize(
    ("source", "data"),
    [
        ({"hostPath": {"path": "/mnt/rows"}}, "node"),
        ({"local": {"path": "/mnt/rows"}, "nodeAffinity": {"required": {"nodeSelectorTerms": [ON_ONE_NODE]}}}, "node"),
        ({"hostPath": {"path": "/mnt/rows"}, "storageClassName": "other"}, "volume"),
        ({"nfs": {"server": "files", "path": "/rows"}}, "volume"),
    ],
)
def test_pvc_is_matched_to_local_volume_of_its_storage_class_in_files(source, data):
    claim = {"apiVersion": "v1", "metadata": {"name": "rows"}, "spec": {"storageClassName": "manual"}}
    volume = claim | {"kind": "PersistentVolume", "spec": claim["spec"] | source}
    objects = [workload("db", pod=CLAIM), claim | {"kind": "PersistentVolumeClaim"}, volume]
    assert rows(of_files(objects, "-o", "json"))["db"][3] == data


def test_running_pods_whose_volumes_are_not_in_the_files_are_named():
    template = workload("db", pod=CLAIM | {"nodeName": "a"})["spec"]["template"]
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "db-0"}, "spec": template["spec"]}
    assert "the files lack the PersistentVolumes of default/db-0" in of_files([pod]).stderr


@pytest.fixture
def shop(tmp_path):
    cluster = Shop(tmp_path)
    yield cluster
    cluster.close()


def test_before_installation_command_only_reads_and_rollout_does_not_change_result(shop):
    assert rows(shop.joinery("workloads", "-o", "json")) == {
        "queue": ("stays", "stays", "store", "memory"),
        "pg": ("stays", "stays", "operator", "volume"),
        "plain": ("stays", "handed over", "no-probe", "unknown"),
    }
    assert "a new installation's settings, with hand-overs" in " ".join(shop.joinery("workloads").stderr.split())
    assert rows(shop.joinery("workloads", "-n", "other", "-o", "json")) == {}
    assert shop.writes() == []


@pytest.mark.parametrize(("rules", "upgrade"), [([], "restarted"), ([rbac.HAND_OVER.manifest()], "handed over")])
def test_on_laptop_hand_over_is_inferred_from_daemon_rbac_permissions(shop, rules, upgrade):
    shop.store(f"/apis/rbac.authorization.k8s.io/v1/clusterroles/{rbac.SERVICE_ACCOUNT}", {"rules": rules})
    assert rows(shop.joinery("workloads", "-o", "json"))["plain"][1] == upgrade


def test_forbidden_volume_list_is_noted_but_forbidden_service_list_fails(shop):
    shop.fail("GET", "persistentvolumes", 403, "Forbidden")
    assert "you have no permission to list persistentvolumes" in shop.joinery("workloads").stderr
    shop.fail("GET", "services", 403, "Forbidden")
    refused = shop.joinery("workloads")
    assert refused.exit_code == 1
    assert "use -n" in refused.stderr


def test_deployment_is_explained_by_its_most_affected_pod(shop):
    assert "pod shop/queue-a-0" in shop.joinery("explain", "deploy/queue", "-n", "shop").stdout
    del shop.objects["/api/v1/namespaces/shop/pods/plain-b-0"]["spec"]["nodeName"]
    text = shop.joinery("explain", "deployment/shop/plain").stdout
    assert text.startswith("Deployment shop/plain has 2 pods, 1 without a node.\npod shop/plain-b-0")
    assert "no readiness probe" in text
    assert "did you mean shop/queue?" in shop.joinery("explain", "deployment/queue").stderr
    assert "there is no StatefulSet shop/queue" in shop.joinery("explain", "sts/shop/queue").stderr
    shop.deploy(workload("idle", replicas=0))
    assert "Deployment shop/idle has no pods" in shop.joinery("explain", "deployment/shop/idle").stderr


@pytest.mark.parametrize("target", ["deployment.apps/web", "sts/tsdb"])
def test_a_workload_in_files_is_explained(target):
    result = CliRunner().invoke(root, ["explain", target, "-f", "-"], input=yaml.safe_dump_all(CHART))
    assert "has 2 pods, 2 without a node" in result.stdout


def test_explain_and_upgrade_dry_run_agree_with_workloads_command(shop):
    first = json.loads(shop.joinery("workloads", "-o", "json").stdout)["workloads"][0]
    assert json.loads(shop.joinery("explain", "pod/shop/queue-a-0", "-o", "json").stdout)["workload"] == first
    assert (
        f"kubectl annotate deployment -n shop queue {names.DISPOSABLE}=true --field-manager=joinery"
        in shop.joinery("explain", "pod/shop/queue-a-0").stdout
    )
    warnings = shop.joinery("upgrade-nodes", "--dry-run").stderr
    assert "node removal is blocked by Deployment shop/queue" in warnings
    assert f"kubectl annotate deployment -n shop queue {names.DISPOSABLE}=true" in warnings
    assert "node removal is blocked by Cluster shop/pg" in warnings
    assert "maxUnavailable" not in warnings
