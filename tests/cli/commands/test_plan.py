"""`joinery plan` on manifest files: planned actions, exit codes, notes and errors for invalid input."""

import json
import os
import pty
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from agent.cli import main
from tests.manifests.cases import CLASS
from tests.report.example_plans import (
    T0,
    catalogue,
    claim,
    condition,
    examples,
    mistaken,
    node,
    planned,
    pod,
    pool,
    run,
    running,
    world,
)

WORKERS = examples("worker-scalable.yaml", "five-scan-workers.yaml")
Start = Callable[..., tuple[int, str, str]]


@pytest.fixture
def started(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Start:
    """`joinery` from its entry point, in this process: its exit code, and what it wrote."""

    def start(*arguments: str) -> tuple[int, str, str]:
        monkeypatch.setattr(sys, "argv", ["joinery", *arguments])
        with pytest.raises(SystemExit) as ended:
            main()
        return ended.value.code, *capsys.readouterr()

    return start


def launches(body: dict[str, Any]) -> list[dict[str, Any]]:
    return [a for a in body["actions"] if a["action"] == "launch"]


def faults(stderr: str) -> list[str]:
    return [line for line in stderr.splitlines() if not line.startswith("note: ")]


# The examples do what their comments say.


def test_five_scan_workers_get_the_cheapest_nodes_of_the_tainted_pool() -> None:
    body = planned(WORKERS)
    assert sorted(body["placements"]) == [f"default/scan-worker-{n}" for n in range(5)]
    assert {a["nodePool"] for a in launches(body)} == {"worker-scalable"}
    assert {a["instanceType"] for a in launches(body)} <= {"t3.medium", "t3.large", "t3.xlarge"}
    assert all(a["taints"] == [{"key": "workload", "value": "ai", "effect": "NoSchedule"}] for a in launches(body))
    assert body["pricePerHour"] == {"before": 0.0, "after": 0.208, "lowerBound": 0.208}


def test_pods_without_tolerations_are_unschedulable_in_tainted_pool() -> None:
    body = planned(examples("worker-scalable.yaml", "nginx-to-scaleout.yaml"))
    assert launches(body) == []
    assert len(body["unschedulable"]) == 15
    reasons = body["unschedulable"][0]["reasons"]
    assert [r["nodePool"] for r in reasons] == ["worker-scalable"]
    assert "workload=ai:NoSchedule" in reasons[0]["message"]


def test_pods_without_tolerations_are_placed_in_small_arm64_pool() -> None:
    body = planned(examples("worker-scalable.yaml", "side-project-spot.yaml", "nginx-to-scaleout.yaml"))
    assert len(body["placements"]) == 15
    assert body["unschedulable"] == []
    assert {a["nodePool"] for a in launches(body)} == {"spot"}
    assert all(a["instanceType"].startswith("t4g.") for a in launches(body))
    assert {"key": "kubernetes.io/arch", "operator": "In", "values": ["arm64"], "minValues": None} in launches(body)[0][
        "requirements"
    ]


def test_pool_without_pods_gives_empty_plan() -> None:
    done = run(*mistaken("business-hours-budgets.yaml"), "--detailed-exitcode")
    assert done.exit_code == 0
    assert done.stdout.startswith("Plan: 0 to launch, 0 to disrupt")


@pytest.mark.parametrize(("at", "goes"), [("2026-11-20T10:00:00Z", 0), ("2026-11-21T02:00:00Z", 1)])
def test_budgets_block_removal_of_empty_nodes_on_working_days(tmp_path: Path, at: str, goes: int) -> None:
    owned = claim("a", "aws:///eu-west-1a/i-1")
    owned["metadata"]["labels"]["karpenter.sh/nodepool"] = "business-hours"
    arguments = [
        *world(tmp_path, owned, node("i-1", "aws:///eu-west-1a/i-1")),
        *mistaken("business-hours-budgets.yaml"),
    ]
    body = planned([*arguments, "--now", at])
    assert len([a for a in body["actions"] if a["action"] == "disrupt"]) == goes
    assert [b["blocker"] for b in body["blocked"]] == ["NodePool business-hours"] * (1 - goes)


def test_misspelled_pool_field_gives_one_error_with_suggestion() -> None:
    done = run(*mistaken("side-project-as-posted.yaml"))
    assert (done.exit_code, done.stdout) == (1, "")
    assert len(faults(done.stderr)) == 1
    assert faults(done.stderr)[0].endswith(
        "NodePool/side-project: spec.limit: unknown field (did you mean spec.limits?)"
    )


def test_five_pool_errors_give_five_lines_even_if_another_file_is_valid() -> None:
    done = run(*mistaken("broken-nodepool.yaml"), *WORKERS)
    assert (done.exit_code, done.stdout) == (1, "")
    paths = [line.split(": ")[2] for line in faults(done.stderr)]
    assert paths == [
        "spec.disruption.budgets[0]",
        "spec.limit",
        "spec.template.spec.expireAfter",
        "spec.template.spec.requirements[0].operator",
        "spec.weight",
    ]


# Time, determinism, exit codes, settings.


def test_the_same_files_and_time_give_the_same_bytes() -> None:
    again = [run(*WORKERS, "-o", "json", "--now", T0).stdout for _ in range(2)]
    assert again[0] == again[1]
    command = [sys.executable, "-m", "agent", "plan", *WORKERS, "-o", "json", "--now", T0]
    for seed in ("1", "2"):
        done = subprocess.run(command, env=os.environ | {"PYTHONHASHSEED": seed}, capture_output=True, check=True)
        assert done.stdout.decode() == again[0]


def test_now_defaults_to_newest_timestamp_in_files(tmp_path: Path) -> None:
    future = {"annotations": {"example.com/expires": "2036-01-01T00:00:00Z"}}
    older = node("i-1", None)
    arguments = world(tmp_path, pool(), older, claim("a", None, creationTimestamp="2026-11-20T12:00:07Z", **future))
    assert planned(arguments)["now"] == "2026-11-20T12:00:07Z"
    assert planned(arguments, "--now", "2026-12-01T09:30:00+09:00")["now"] == "2026-12-01T00:30:00Z"


def test_plan_of_files_without_timestamps_is_same_with_default_or_given_now() -> None:
    bodies = [planned(WORKERS), planned(WORKERS, "--now", T0)]
    assert {k: v for k, v in bodies[0].items() if k != "now"} == {k: v for k, v in bodies[1].items() if k != "now"}


@pytest.mark.parametrize(
    ("arguments", "code"),
    [(WORKERS, 2), ([*WORKERS, "--what", "disrupt"], 0), (mistaken("broken-nodepool.yaml"), 1)],
)
def test_detailed_exit_code_distinguishes_no_changes_changes_and_error(arguments: list[str], code: int) -> None:
    assert run(*arguments, "--detailed-exitcode").exit_code == code
    assert run(*arguments).exit_code == (code if code == 1 else 0)


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["--set", "nonsense=1"], "--set: nonsense: unknown field"),
        (["--set", "maxNode=1"], "did you mean maxNodes?"),
        (["--set", "preferencePolicy=Perhaps"], "unknown preferencePolicy"),
        (["--set", "maxNodes"], "must be KEY=VALUE"),
        (["--now", "yesterday"], '"yesterday" is not a time'),
        (["--now", "2026-11-20T12:00:00"], "is not a time"),
        (["--what", "nothing"], "--what"),
        (["-o", "xml"], "-o"),
    ],
)
def test_usage_error_exits_64_with_explanation(started: Start, arguments: list[str], words: str) -> None:
    code, out, error = started("plan", *WORKERS, *arguments)
    assert (code, out) == (64, "")
    assert words in error


def test_max_nodes_setting_limits_launches_and_is_named() -> None:
    done = run(*WORKERS, "--set", "maxNodes=1")
    assert "Plan: 1 to launch" in done.stdout
    assert "maxNodes" in done.stdout
    assert "note: the setting maxNodes blocks launches" in done.stderr


def test_default_daemon_limits_are_reported_but_not_applied(tmp_path: Path) -> None:
    arguments = world(tmp_path, pool(), *(pod(f"p{n}") for n in range(150)))
    done = run(*arguments)
    assert "Plan: 150 to launch" in done.stdout
    assert "launchesPerMinute), so this plan would take 8 minutes" in done.stderr
    assert "stops launching at 100 nodes (maxNodes), but this plan needs 150" in done.stderr
    assert "Plan: 100 to launch" in run(*arguments, "--set", "maxNodes=100").stdout


# What is said beside the plan.


def test_price_source_is_noted_for_bundled_prices_but_not_for_given_catalog(tmp_path: Path) -> None:
    said = run(*WORKERS).stderr
    assert "prices of us-east-1 are used for ap-northeast-2" in said
    assert "2026-07; approximate" in said
    assert "exact for on-demand" in run(*mistaken("business-hours-budgets.yaml")).stderr
    assert "prices" not in run(*world(tmp_path, pool(), pod("a"))).stderr


@pytest.mark.parametrize(
    ("named", "bought", "told"),
    [
        ([], "t3a.small", True),
        ([{"key": "karpenter.k8s.aws/instance-memory", "operator": "Gt", "values": ["0"]}], "t3a.micro", False),
    ],
)
def test_pods_without_requests_get_instance_with_at_least_2_gib_by_default(
    tmp_path: Path, named: list[Any], bought: str, *, told: bool
) -> None:
    amd64 = {"key": "kubernetes.io/arch", "operator": "In", "values": ["amd64"]}
    on_demand = {"key": "karpenter.sh/capacity-type", "operator": "In", "values": ["on-demand"]}
    zone = {"key": "topology.kubernetes.io/zone", "operator": "In", "values": ["us-east-1a"]}
    pods = [pod(f"web-{n}") for n in range(30)]
    for one in pods:
        one["spec"]["containers"] = [{"name": "nginx", "image": "nginx"}]
    wanted = pool()
    wanted["spec"]["template"]["spec"]["requirements"] = [amd64, on_demand, zone, *named]
    written = tmp_path / "objects.json"
    written.write_text(json.dumps({"kind": "List", "items": [wanted, *pods]}))
    done = run("-f", str(written), "-o", "json")
    assert [a["instanceType"] for a in launches(json.loads(done.stdout))] == [bought]
    assert ("less than 2 GiB are not used" in done.stderr) == told


def test_unknown_kinds_are_noted(tmp_path: Path) -> None:
    meta = {"name": "db"}
    maps = [{"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": n}} for n in ("a", "b")]
    named = {"apiVersion": "v1", "kind": "Namespace", "metadata": meta}
    done = run(*world(tmp_path, pool(), *maps, named))
    assert done.exit_code == 0
    lines = [line.rpartition("objects.json: ")[2] for line in done.stderr.splitlines()]
    assert lines == ["ConfigMap: 2 objects ignored: planning does not use this kind of object"]


def test_zone_of_a_volume_is_used_for_pools_that_name_no_zones(tmp_path: Path) -> None:
    zone = {"key": "topology.kubernetes.io/zone", "operator": "In", "values": ["ap-northeast-2c"]}
    there = {"required": {"nodeSelectorTerms": [{"matchExpressions": [zone]}]}}
    volume = {
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": {"name": "pv"},
        "spec": {"csi": {"driver": "ebs.csi.aws.com", "volumeHandle": "vol-1"}, "nodeAffinity": there},
    }
    bound = {
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {"name": "data", "namespace": "default"},
        "spec": {"volumeName": "pv"},
    }
    db = pod("db", volumes=[{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}])
    files = world(tmp_path, pool(), volume, bound, db)[:2]
    (bought,) = launches(planned(files))
    assert bought["zone"] == "ap-northeast-2c"
    note = (
        "note: NodePools without a zone requirement are assumed to use ap-northeast-2c, because your input names no "
        "other zone"
    )
    assert note in run(*files).stderr.splitlines()


@pytest.mark.parametrize(
    ("of_pool", "of_pod"),
    [
        (("topology.kubernetes.io/zone", "us-east-1a"), ("topology.k8s.aws/zone-id", "use1-az4")),
        (("topology.k8s.aws/zone-id", "use1-az4"), ("topology.kubernetes.io/zone", "us-east-1a")),
    ],
)
def test_zone_name_matches_zone_id_only_if_nodeclass_status_maps_them(
    of_pool: tuple[str, str], of_pod: tuple[str, str]
) -> None:
    limited, web = pool(), pod("web", nodeSelector=dict([of_pod]))
    limited["spec"]["template"]["spec"]["requirements"] = [
        {"key": of_pool[0], "operator": "In", "values": [of_pool[1]]}
    ]
    named = CLASS | {"metadata": {"name": "default"}}
    asked = [limited, web, named]
    refused = run("-f", "-", stdin=json.dumps({"kind": "List", "items": asked})).stdout
    assert (
        "which the pod requires, because the status of EC2NodeClass default is missing. Use only zone names" in refused
    )
    assert "or add the EC2NodeClass with its status to your input files:\n" in refused
    subnets = [{"id": "subnet-1", "zone": "us-east-1a", "zoneID": "use1-az4"}]
    asked[2] = named | {"status": {"subnets": subnets}}
    assert "1 to launch" in run("-f", "-", stdin=json.dumps({"kind": "List", "items": asked})).stdout


def test_empty_catalog_is_not_reported_as_missing_nodeclass(tmp_path: Path) -> None:
    empty = catalogue() | {"instanceTypes": []}
    (refused,) = planned(world(tmp_path, pool(), pod("a"), types=empty))["unschedulable"]
    assert [r["message"] for r in refused["reasons"]] == [
        "NodePool default has no instance types to choose from: none is offered in the zones of its EC2NodeClass"
    ]


@pytest.mark.parametrize(
    ("version", "kind", "why"),
    [
        ("v1", "pod", "there is no such kind (did you mean Pod?)"),
        ("v1", "Pods", "there is no such kind (did you mean Pod?)"),
        ("apps/v1", "Deploymnet", "there is no such kind (did you mean Deployment?)"),
        ("v1", "Deployment", "the apiVersion of kind Deployment must be apps/v1, not v1"),
        (
            "extensions/v1beta1",
            "Deployment",
            "the apiVersion of kind Deployment must be apps/v1, not extensions/v1beta1",
        ),
        ("apps/v1", "Pod", "the apiVersion of kind Pod must be v1, not apps/v1"),
        ("apps/v1", "ControllerRevision", "planning does not use this kind of object"),
        ("longhorn.io/v1beta2", "Node", "planning does not use this kind of object"),
    ],
)
def test_misspelled_kind_or_wrong_api_group_gets_specific_note(version: str, kind: str, why: str) -> None:
    done = run("-f", "-", stdin=f"apiVersion: {version}\nkind: {kind}\nmetadata: {{name: a}}")
    assert (done.exit_code, done.stderr.splitlines()[0]) == (
        0,
        f"note: ignored 1 object of kind {kind} in standard input: {why}",
    )


def test_misspelled_kubernetes_field_is_noted_once_for_all_pods() -> None:
    term: dict[str, Any] = {"requiredDuringSchedulingIgnoredDuringExecuton": {}}
    slipped = [pod(name, nodeSelecter={"a": "b"}, affinity={"nodeAffinity": term}) for name in ("a", "b", "c")]
    template = {"spec": {"containers": [{"name": "c", "resources": {"request": {"cpu": "1"}}, "imge": "x"}]}}
    made = {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "d"}}
    objects = [*slipped, made | {"spec": {"replica": 2, "template": template}}]
    done = run("-f", "-", stdin="\n---\n".join(map(json.dumps, objects)))
    terms = "spec.affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuring"
    resources = "spec.template.spec.containers[].resources.request"
    assert done.exit_code == 0
    assert [line for line in done.stderr.splitlines() if "unknown field" in line] == [
        (
            "note: Pod/a in standard input: spec.nodeSelecter: unknown field (did you mean spec.nodeSelector?); "
            "the same mistake is in 2 other objects"
        ),
        (
            f"note: Pod/a in standard input: {terms}Executon: unknown field (did you mean {terms}Execution?); "
            "the same mistake is in 2 other objects"
        ),
        "note: Deployment/d in standard input: spec.replica: unknown field (did you mean spec.replicas?)",
        f"note: Deployment/d in standard input: {resources}: unknown field (did you mean {resources}s?)",
        (
            "note: Deployment/d in standard input: spec.template.spec.containers[].imge: unknown field "
            "(did you mean spec.template.spec.containers[].image?)"
        ),
    ]


def test_valid_fields_and_unknown_fields_without_close_match_are_not_noted() -> None:
    known = pod("a", priorityClassName="high", volumes=[{"nam": "x"}], someNewThing={"a": "b"}, hostUsers=False)
    assert "unknown field" not in run("-f", "-", stdin=json.dumps(known)).stderr


def test_a_deployment_that_is_being_deleted_makes_no_pods() -> None:
    made: dict[str, Any] = {"apiVersion": "apps/v1", "kind": "Deployment"}
    made["metadata"] = {"name": "d", "deletionTimestamp": T0}
    assert planned_text(json.dumps(made | {"spec": {"replicas": 2}})) == []
    del made["metadata"]["deletionTimestamp"]
    assert planned_text(json.dumps(made | {"spec": {"replicas": 2}})) == ["default/d-0", "default/d-1"]


def planned_text(text: str) -> list[str]:
    """The pods that are refused, all of them for want of a NodePool."""
    done = run("-f", "-", "-o", "json", stdin=text)
    return [refusal["pod"] for refusal in json.loads(done.stdout)["unschedulable"]]


def test_nodeclass_ref_to_foreign_kind_is_noted(tmp_path: Path) -> None:
    other = pool()
    other["spec"]["template"]["spec"]["nodeClassRef"] = {"group": "a.example", "kind": "OtherClass", "name": "x"}
    assert (
        "NodePool/default: spec.template.spec.nodeClassRef names the unsupported kind OtherClass (group a.example), "
        "so Joinery uses EC2NodeClass x instead; set kind to EC2NodeClass and group to karpenter.k8s.aws"
    ) in run(*world(tmp_path, other)).stderr


def test_kind_from_karpenter_before_0_32_error_names_its_replacement() -> None:
    done = run("-f", "-", stdin="apiVersion: karpenter.sh/v1alpha5\nkind: Provisioner\nmetadata: {name: a}")
    assert (done.exit_code, done.stderr) == (
        1,
        (
            '-: Provisioner/a: kind: unknown kind "Provisioner" '
            "(of Karpenter before 0.32; NodePool of karpenter.sh/v1 replaces it)\n"
        ),
    )


def test_saved_snapshot_can_be_replanned_for_provisioning_or_disruption_only(tmp_path: Path) -> None:
    saved = str(tmp_path / "saved")
    there = [claim("a", "aws:///eu-west-1a/i-1"), node("i-1", "aws:///eu-west-1a/i-1")]
    wanting = pod("p", nodeSelector={"karpenter.sh/capacity-type": "spot"})
    whole = planned(world(tmp_path, pool(), *there, wanting), "--save", saved)
    assert [a["action"] for a in whole["actions"]] == ["launch", "disrupt"]
    for what in ("provision", "disrupt"):
        part = planned(["--snapshot", saved], "--what", what)
        assert [a["action"] for a in part["actions"]] == [{"provision": "launch", "disrupt": "disrupt"}[what]]
    assert planned(["--snapshot", saved], "--what", "all") == whole


# Bad input is a line, never a traceback.


@pytest.mark.parametrize(
    ("text", "line"),
    [
        ("", "-: contains no objects"),
        ("a: [\n", "-: YAML: line 2, column 1: did not find expected node content"),
        ("kind: Pod\napiVersion: v1\nmetadata: []", "-: Pod: metadata: must be a mapping of fields"),
        ("kind: Pod\napiVersion: v1\nmetadata: {}", "-: Pod: metadata.name: is required"),
        (
            "kind: Pod\napiVersion: v1\nmetadata: {name: a}\nspec: {containers: [{resources: {requests: {cpu: x}}}]}",
            (
                "-: Pod/a: spec.containers[0].resources.requests.cpu: "
                "'x' is not a quantity: expected a number such as 2, 500m, 1.5 or 4Gi"
            ),
        ),
        (
            "kind: Pod\napiVersion: v1\nmetadata: {name: a, creationTimestamp: 2026-11-20T00:00:00}",
            "-: Pod/a: the time 2026-11-20T00:00:00 has no time zone; write 2026-11-20T00:00:00Z",
        ),
        (
            "kind: Pod\napiVersion: v1\nmetadata: {name: a, creationTimestamp: '9999-12-31 23:59:59Z'}",
            "-: Pod/a: the time 9999-12-31T23:59:59+00:00 is too late",
        ),
        (
            "kind: Deployment\napiVersion: apps/v1\nmetadata: {name: a}\nspec: {replicas: 1000000000}",
            "-: Deployment/a: spec.replicas: must be between 0 and 100000, the most that Joinery simulates",
        ),
        (
            "kind: Deployment\napiVersion: apps/v1\nmetadata: {name: a}\nspec: {template: {spec: {containers: 3}}}",
            "-: Deployment/a: spec.template.spec.containers: must be a list",
        ),
        ("kind: Deployment\napiVersion: apps/v1\nmetadata: {}", "-: Deployment: metadata.name: is required"),
    ],
)
def test_invalid_input_gives_one_line_error(text: str, line: str) -> None:
    done = run("-f", "-", stdin=text)
    assert (done.exit_code, done.stdout, done.stderr) == (1, "", line + "\n")


def test_nodeclaim_with_invalid_status_is_an_error_and_is_not_skipped(tmp_path: Path) -> None:
    broken = claim("a", "aws:///eu-west-1a/i-1")
    broken["status"]["capacity"] = {"cpu": "much"}
    done = run(*world(tmp_path, pool(), broken))
    assert done.exit_code == 1
    assert "NodeClaim/a: status.capacity.cpu: 'much' is not a quantity" in done.stderr


def test_duplicate_object_is_an_error(tmp_path: Path) -> None:
    done = run(*world(tmp_path, pod("a")), "-f", "-", stdin="kind: Pod\napiVersion: v1\nmetadata: {name: a}")
    assert done.exit_code == 1
    assert "-: Pod/a: pod default/a occurs twice, first in " in done.stderr


def test_unreadable_files_are_reported_together(tmp_path: Path) -> None:
    done = run("-f", str(tmp_path), "-f", str(tmp_path / "none"), "--catalog", str(tmp_path / "neither"))
    assert done.exit_code == 1
    assert [line.rpartition(": ")[2] for line in done.stderr.splitlines()] == [
        "is a directory without manifests (.yaml, .yml, .json)",
        "no such file or directory",
        "no such file or directory",
    ]


def test_directory_expands_to_its_top_level_manifests(tmp_path: Path) -> None:
    for name, made in (("b.yaml", pod("b")), ("a.json", pod("a")), ("c.yml", pod("c")), ("d.txt", pod("d"))):
        (tmp_path / name).write_text(json.dumps(made))
    (tmp_path / "inner").mkdir()
    (tmp_path / "inner" / "e.yaml").write_text(json.dumps(pod("e")))
    refused = planned(["-f", str(tmp_path)])["unschedulable"]
    assert [r["pod"] for r in refused] == ["default/a", "default/b", "default/c"]


@pytest.mark.parametrize(
    ("arguments", "line"),
    [
        (
            ["-f", "-", "-f", "-"],
            "standard input (-) can be read only once, but - was given more than once; pass the other input as a file",
        ),
        (
            ["-f", "-", "--catalog", "-"],
            "standard input (-) can be read only once, but - was given more than once; pass the other input as a file",
        ),
        (["-f", ""], "a file name is empty"),
        (["-f", "-", "--catalog", ""], "a file name is empty"),
    ],
)
def test_empty_file_name_or_repeated_stdin_is_usage_error(started: Start, arguments: list[str], line: str) -> None:
    code, _, error = started("plan", *arguments)
    assert (code, error.splitlines()[-1]) == (64, f"Error: {line}")


@pytest.mark.parametrize(
    "text",
    [
        '{"apiVersion": "v1", "kind": "List", "items": []}',
        "apiVersion: v1\nitems: []\nkind: List\nmetadata: {resourceVersion: ''}\n",
        '{"apiVersion": "v1", "kind": "PodList", "items": null}',
    ],
)
def test_empty_list_gives_empty_plan(text: str) -> None:
    done = run("-f", "-", stdin=text)
    assert (done.exit_code, done.stdout.partition(",")[0]) == (0, "Plan: 0 to launch")


def test_every_catalog_error_is_one_line(tmp_path: Path) -> None:
    wrong = catalogue(capacity={"cpu": "two"}, offerings=[{"zone": "a", "capacityType": "spott", "price": -1}])
    wrong["instanceTypes"][0]["colour"] = "red"
    done = run(*world(tmp_path, pool(), types=wrong))
    assert done.exit_code == 1
    offering, meant = "instanceTypes[0].offerings[0]", 'unknown capacityType "spott" (did you mean spot?)'
    assert [line.partition("catalog.json: ")[2] for line in done.stderr.splitlines()] == [
        'InstanceTypeCatalog: instanceTypes[0].capacity.cpu: "two" is not a quantity',
        "InstanceTypeCatalog: instanceTypes[0].colour: unknown field",
        f"InstanceTypeCatalog: {offering}.capacityType: {meant}",
        f"InstanceTypeCatalog: {offering}.price: must be 0..1000000",
    ]


def test_reserved_catalog_offering_must_name_exactly_one_reservation_id(tmp_path: Path) -> None:
    named = {"key": "karpenter.k8s.aws/capacity-reservation-id", "operator": "In", "values": ["cr-1"]}
    offering = {"zone": "a", "capacityType": "reserved", "price": 0, "reservationCapacity": 1, "requirements": [named]}
    sound = catalogue(offerings=[offering])
    assert run(*world(tmp_path, pool(), types=sound)).exit_code == 0
    for wrong, said in (
        ({"requirements": []}, ".reservationCapacity: reservationCapacity needs a requirement that names"),
        ({"capacityType": "spot"}, ".requirements: an offering in a capacity reservation"),
        (
            {"requirements": [named | {"values": ["cr-1", "cr-2"]}]},
            ".requirements: an offering in a capacity reservation",
        ),
        ({"reservationCapacity": -1}, ".reservationCapacity: must be 0..1000000"),
    ):
        done = run(*world(tmp_path, pool(), types=catalogue(offerings=[offering | wrong])))
        assert (done.exit_code, said in done.stderr) == (1, True), done.stderr


def test_file_of_another_kind_is_rejected_as_catalog() -> None:
    done = run(*WORKERS, "--catalog", str(examples("five-scan-workers.yaml")[1]))
    assert done.exit_code == 1
    assert 'InstanceTypeCatalog: kind: unknown kind "Deployment" (only InstanceTypeCatalog)' in done.stderr


# Colour.


def test_output_is_colored_only_on_terminal_without_no_color() -> None:
    assert "\033[" not in run(*WORKERS).stdout
    command = [sys.executable, "-m", "agent", "plan", *WORKERS]
    plain = {k: v for k, v in os.environ.items() if k != "NO_COLOR"}
    for environment, coloured in ((plain, True), (plain | {"NO_COLOR": "1"}, False)):
        controller, terminal = pty.openpty()
        subprocess.run(command, stdout=terminal, stderr=subprocess.DEVNULL, env=environment, check=True)
        os.close(terminal)
        shown = os.read(controller, 65536)
        os.close(controller)
        assert b"to launch" in shown
        assert (b"\033[" in shown) is coloured


def test_pods_wait_without_a_launch_when_only_disruption_is_asked_for(tmp_path: Path) -> None:
    body = planned(world(tmp_path, pool(), pod("a")), "--what", "disrupt")
    assert (body["actions"], body["placements"], body["unschedulable"]) == ([], {}, [])


def test_disrupt_only_plan_matches_full_plans_disruptions_and_replacements(tmp_path: Path) -> None:
    there = [claim("a", "aws:///eu-west-1a/i-1"), node("i-1", "aws:///eu-west-1a/i-1"), running("p", "i-1")]
    there[2]["metadata"]["ownerReferences"] = [{"kind": "ReplicaSet", "name": "p", "uid": "u", "controller": True}]
    drifted = condition("Drifted") | {"message": "another image"}
    there[0]["status"]["conditions"].append(drifted)
    arguments = world(tmp_path, pool(), *there, pod("new"))
    whole, part = planned(arguments), planned(arguments, "--what", "disrupt")
    assert [a["reason"] for a in whole["actions"]] == ["Provisioned", "Drifted", "Drifted"]
    assert part["actions"] == whole["actions"][1:]
    assert part["placements"] == {"default/p": {"launch": part["actions"][0]["id"]}}


def test_empty_node_is_not_removed_if_pending_pod_fits_on_it(tmp_path: Path) -> None:
    there = [claim("a", "aws:///eu-west-1a/i-1"), node("i-1", "aws:///eu-west-1a/i-1")]
    body = planned(world(tmp_path, pool(), *there, pod("p")), "--what", "disrupt")
    assert (body["actions"], body["placements"]) == ([], {"default/p": {"node": "i-1"}})


def test_deployment_adds_no_pods_if_its_pods_are_in_the_files(tmp_path: Path) -> None:
    template = {"metadata": {"labels": {"app": "a"}}, "spec": pod("x")["spec"]}
    spec = {"replicas": 3, "selector": {"matchLabels": {"app": "a"}}, "template": template}
    deployment = {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "a"}, "spec": spec}
    assert len(planned(world(tmp_path, pool(), deployment))["placements"]) == 3
    assert len(planned(world(tmp_path, pool(), deployment, pod("a")))["placements"]) == 1


def test_a_pod_that_the_scheduler_has_placed_or_gated_is_not_pending(tmp_path: Path) -> None:
    gated = pod("gated") | {"status": {"conditions": [condition("PodScheduled", "False")]}}
    body = planned(world(tmp_path, pool(), gated, running("there", "i-1"), node("i-1", None)))
    assert (body["actions"], body["placements"]) == ([], {})


def test_overlay_in_files_overrides_prices_and_conflict_is_noted(tmp_path: Path) -> None:
    def overlay(name: str, price: str) -> dict[str, Any]:
        return {
            "apiVersion": "karpenter.sh/v1alpha1",
            "kind": "NodeOverlay",
            "metadata": {"name": name},
            "spec": {"requirements": [], "price": price},
        }

    alone = world(tmp_path, pool(), pod("web"), overlay("flat", "0.001"))
    assert [a["price"] for a in launches(planned(alone))] == [0.001]
    done = run(*world(tmp_path, pool(), pod("web"), overlay("flat", "0.001"), overlay("other", "0.002")))
    assert done.exit_code == 0
    assert "note: NodeOverlay flat: it conflicts with NodeOverlay other: both set the " in done.stderr
    assert "both have the same weight" in " ".join(done.stderr.split())


def test_capacity_buffer_with_missing_pod_template_is_noted(tmp_path: Path) -> None:
    buffer = {
        "apiVersion": "autoscaling.x-k8s.io/v1beta1",
        "kind": "CapacityBuffer",
        "metadata": {"name": "spare"},
        "spec": {"podTemplateRef": {"name": "small"}, "replicas": 2},
    }
    done = run(*world(tmp_path, pool(), buffer))
    assert done.exit_code == 0
    assert (
        "note: CapacityBuffer default/spare reserves no capacity: there is no PodTemplate default/small" in done.stderr
    )


def test_plan_from_files_imports_no_aws_or_http_client() -> None:
    arguments = examples("worker-scalable.yaml", "scan-workers.yaml")
    run = f"from agent.cli.commands.plan import plan; plan({arguments}, standalone_mode=False)"
    code = f"import sys; {run}; print(sorted({{'botocore', 'boto3', 'awscrt', 'urllib3'}} & sys.modules.keys()))"
    printed = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout
    assert printed.splitlines()[-1] == "[]"
