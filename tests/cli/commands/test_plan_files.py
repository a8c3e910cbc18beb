"""`joinery plan -f` treats workloads in files as a cluster would."""

import json
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from agent.cli.commands.check import check
from agent.core.decide import decide
from agent.manifests import CLUSTER, YamlDocument
from agent.report.plans import snapshot_file
from agent.report.plans.plan_notes import notes
from agent.snapshot.from_files.conversion import convert_documents
from tests.cli.commands.plan_files_helpers import deployment
from tests.core.exception_barrier_helpers import contradictory
from tests.manifests.cases import CLASS
from tests.report.example_plans import pod, pool, run


def test_pod_spec_that_kubernetes_would_reject_is_an_error_and_launches_nothing() -> None:
    done = run("-f", "-", stdin=json.dumps(deployment({"requests": {"cpu": 2}, "limits": {"cpu": 1}})))
    assert (done.exit_code, done.stdout) == (1, "")
    assert done.stderr.splitlines()[-1] == (
        "-: Deployment/web: spec.template.spec.containers[].resources.limits.cpu: "
        "1 is below the request of 2, which Kubernetes rejects"
    )


@pytest.mark.parametrize(
    "changes",
    [
        {"amiFamily": "Windows2022"},
        {"amiFamily": None, "amiSelectorTerms": [{"alias": "ubuntu@20.04"}]},
        {"userData": "#!/bin/bash\ncat <<EOF\n"},
        {"userData": "#!/bin/bash\n" + "\n".join(f"echo {n * 7919 % 10007}" for n in range(9000))},
        {"amiFamily": "Bottlerocket", "kubelet": {"podsPerCore": 4}},
        {"role": "arn:aws:iam::111122223333:role/nodes"},
        {"userData": "#!/bin/bash\necho\n"},
        {"amiFamily": "Bottlerocket", "userData": "[settings.kubernetes]\nmax-pods = 58\n"},
    ],
)
def test_plan_and_check_report_same_nodeclass_errors(changes: dict[str, Any], tmp_path: Path) -> None:
    """A plan of files reads no settings, so it counts no proof of identity in the size of userData."""
    (settings := tmp_path / "agent.yaml").write_text("clusterName: team\nregion: eu-west-1\nadmission: verified\n")
    text = json.dumps(CLASS | {"spec": CLASS["spec"] | changes})
    checked = CliRunner().invoke(check, ["-f", "-", "--settings", str(settings)], input=text)
    planned = run("-f", "-", stdin=text)
    assert planned.exit_code == checked.exit_code
    told = [[line for line in done.stderr.splitlines() if not line.startswith("note: ")] for done in (planned, checked)]
    assert told[0] == told[1]


def refused(*arguments: str, **spec: Any) -> list[str]:
    """The pods, all of them refused for want of a NodePool."""
    whole = deployment({})
    whole["spec"] |= spec
    done = run("-f", "-", "-o", "json", *arguments, stdin=json.dumps(whole))
    return [refusal["pod"] for refusal in json.loads(done.stdout)["unschedulable"]]


def test_replicas_option_sets_number_of_planned_pods() -> None:
    assert refused() == ["default/web-0", "default/web-1"]
    assert refused("--replicas", "web=3") == ["default/web-0", "default/web-1", "default/web-2"]
    assert refused("--replicas", "deployment/web=1") == ["default/web-0"]
    assert refused("--replicas", "web=0") == []


def test_replicas_option_with_kind_and_name_overrides_one_with_name_only() -> None:
    assert refused("--replicas", "deployment/web=1", "--replicas", "web=3") == ["default/web-0"]
    assert refused("--replicas", "web=3", "--replicas", "deployment/web=1") == ["default/web-0"]


@pytest.mark.parametrize(
    ("arguments", "why"),
    [
        (["-f", "-", "--replicas", "wbe=3"], "--replicas wbe: no workload in the files has that name"),
        (["-f", "-", "--replicas", "web=many"], '"web=many" is not NAME=N, such as web=5'),
        (["--replicas", "web=3"], "--replicas applies only to workloads in files: add -f"),
    ],
)
def test_invalid_replicas_option_is_usage_error(arguments: list[str], why: str) -> None:
    done = run(*arguments, stdin=json.dumps(deployment({})))
    assert done.exit_code != 0
    assert why in done.stderr


def test_storage_missing_from_files_is_assumed_to_be_ebs_and_noted() -> None:
    workload, claim = deployment({}), {"accessModes": ["ReadWriteOnce"], "storageClassName": "gp3"}
    workload["kind"] = "StatefulSet"
    workload["spec"]["volumeClaimTemplates"] = [{"metadata": {"name": "data"}, "spec": claim}]
    shared = {"name": "shared", "persistentVolumeClaim": {"claimName": "shared"}}
    workload["spec"]["template"]["spec"]["volumes"] = [shared]
    done = run("-f", "-", stdin=json.dumps({"kind": "List", "items": [pool(), workload]}))
    assert "2 pending pods: default/web-0 (+1)" in done.stdout
    assert done.stderr.splitlines()[:2] == [
        (
            "note: PersistentVolumeClaim/shared: not in the files; "
            "the plan assumes that each pod gets a new EBS volume in its own zone"
        ),
        (
            "note: StorageClass/gp3: not in the files; "
            "the plan assumes that each pod gets a new EBS volume in its own zone"
        ),
    ]


def test_note_is_printed_if_files_contain_no_daemonsets() -> None:
    agent = (
        {"kind": "DaemonSet"} | {k: v for k, v in deployment({}).items() if k != "kind"} | {"metadata": {"name": "a"}}
    )
    note = "note: the files contain no DaemonSets"
    for more, told in (([], True), ([agent], False)):
        done = run("-f", "-", stdin=json.dumps({"kind": "List", "items": [pool(), pod("web"), *more]}))
        assert "1 to launch" in done.stdout
        assert (note in done.stderr) == told


def test_default_storage_class_is_assumed_for_pvcs_without_one() -> None:
    workload = deployment({})
    workload["kind"] = "StatefulSet"
    workload["spec"]["volumeClaimTemplates"] = [{"metadata": {"name": "data"}, "spec": {}}]
    given = {"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "slow"}}
    done = run("-f", "-", stdin=json.dumps({"kind": "List", "items": [pool(), workload, given]}))
    assert "2 pending pods: default/web-0 (+1)" in done.stdout
    assert done.stderr.startswith(
        "note: StorageClass: none in the files is the default; the plan assumes that each pod gets a new EBS volume"
    )


def test_missing_pvcs_are_assumed_for_files_but_not_for_live_cluster() -> None:
    there = pod("web", volumes=[{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}])
    told = [
        convert_documents([YamlDocument(source, "Pod", "v1", "web", there)]).volume_claims
        for source in (CLUSTER, "file")
    ]
    assert list(map(len, told)) == [0, 1]


def test_inconsistent_plan_is_reported_as_bug_and_its_saved_snapshot_exits_1(tmp_path: Path) -> None:
    wrong = contradictory()
    told = [*notes(wrong, decide(wrong, tolerant=True), wrong.settings)]
    assert "which is a bug in Joinery; the plan is incomplete, because it omits the step that failed" in told[0]
    (tmp_path / "saved").write_bytes(snapshot_file.encode(wrong))
    again = run("--snapshot", str(tmp_path / "saved"))
    assert again.exit_code == 1
    assert "which is a bug in Joinery" in again.stderr
