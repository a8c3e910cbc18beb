"""A plan from the rendered manifests of a real repository is right, or says what it lacks."""

import json
from pathlib import Path
from typing import Any

import pytest

from tests.cli.commands.plan_files_helpers import deployment
from tests.report.example_plans import pool, run, world, written

Json = dict[str, Any]
WEB = deployment({"requests": {"cpu": "250m", "memory": "256Mi"}})


def made(version: str, kind: str, name: str = "a", **fields: Any) -> Json:
    return {"apiVersion": version, "kind": kind, "metadata": {"name": name}} | fields


def hpa(**spec: Any) -> Json:
    target = {"kind": "Deployment", "name": "web"}
    return made("autoscaling/v2", "HorizontalPodAutoscaler", spec={"scaleTargetRef": target} | spec)


def scaled_object(**spec: Any) -> Json:
    return made("keda.sh/v1alpha1", "ScaledObject", spec={"scaleTargetRef": {"name": "web"}} | spec)


def namespace(**labels: str) -> Json:
    return made("v1", "Namespace") | {"metadata": {"name": "default", "labels": labels}}


def web(spec: Json | None = None, **metadata: Json) -> Json:
    template = WEB["spec"]["template"]
    about = metadata | {"labels": template["metadata"]["labels"] | metadata.get("labels", {})}
    return WEB | {"spec": WEB["spec"] | {"template": {"metadata": about, "spec": template["spec"] | (spec or {})}}}


def planned(folder: Path, objects: list[Json], *options: str) -> tuple[Json, list[str]]:
    """Return the plan and its notes, without the one about DaemonSets."""
    done = run(*world(folder, pool(), *objects), *options, "-o", "json")
    assert done.exit_code == 0, done.stderr
    return json.loads(done.stdout), [line for line in done.stderr.splitlines() if "DaemonSets" not in line]


@pytest.mark.parametrize(
    ("autoscaler", "options", "pods"),
    [
        (hpa(maxReplicas=9), (), 2),
        (hpa(minReplicas=3, maxReplicas=9), (), 3),
        (hpa(maxReplicas=1), (), 1),
        (hpa(maxReplicas=9), ("--peak",), 9),
        (hpa(maxReplicas=9), ("--peak", "--replicas", "web=4"), 4),
        (scaled_object(maxReplicaCount=5), ("--peak",), 5),
        (scaled_object(), ("--peak",), 100),
    ],
)
def test_an_autoscaler_bounds_the_replicas_and_the_peak_is_its_maximum(
    tmp_path: Path, autoscaler: Json, options: tuple[str, ...], pods: int
) -> None:
    plan, [note] = planned(tmp_path, [WEB, autoscaler], *options, "--set", "launchesPerMinute=100")
    assert len(plan["placements"]) == pods
    assert ("at its maximum" if options else "--peak shows the cost at maximum replicas") in note


@pytest.mark.parametrize(
    ("objects", "said"),
    [
        ([hpa(maxReplicas=9) | {"metadata": {"name": "a", "namespace": "other"}}], "the files have no Deployment web"),
        ([hpa(maxReplicas="many")], "minReplicas and maxReplicas must be whole numbers"),
        ([made("keda.sh/v1alpha1", "ScaledObject", spec=[])], "ScaledObject/a: ignored"),
        ([], "--peak changes nothing"),
    ],
)
def test_peak_that_cannot_be_determined_is_noted(tmp_path: Path, objects: list[Json], said: str) -> None:
    plan, [note] = planned(tmp_path, [WEB, *objects], "--peak")
    assert (len(plan["placements"]), said in note) == (2, True)


ON, OFF = {"sidecar.istio.io/inject": "true"}, {"sidecar.istio.io/inject": "false"}
MESHED = namespace(**{"istio-injection": "enabled"})


@pytest.mark.parametrize(
    ("objects", "cpu"),
    [
        ([WEB, MESHED], "700m"),
        ([WEB, namespace(**{"istio.io/rev": "canary"})], "700m"),
        ([web(labels=ON)], "700m"),
        ([web(annotations={"sidecar.istio.io/proxyCPU": "10m"}), MESHED], "520m"),
        ([WEB, namespace()], "500m"),
        ([web(labels=OFF), MESHED], "500m"),
        ([web(annotations=OFF), MESHED], "500m"),
        ([web({"hostNetwork": True}), MESHED], "500m"),
        ([web(labels=ON), namespace(**{"istio-injection": "disabled"})], "500m"),
    ],
)
def test_istios_sidecar_counts_where_it_is_injected(tmp_path: Path, objects: list[Json], cpu: str) -> None:
    plan, notes = planned(tmp_path, objects)
    assert [launch["requests"]["cpu"] for launch in plan["actions"]] == [cpu]
    assert ["Istio adds sidecars to the pods of 1 workload" in note for note in notes] == [True] * (cpu != "500m")


def test_a_sidecar_of_unknown_size_is_named(tmp_path: Path) -> None:
    _, notes = planned(tmp_path, [web(annotations={"linkerd.io/inject": "enabled"})])
    assert notes == ["note: Linkerd adds sidecars to the pods of 1 workload; the plan omits their requests"]


def test_last_copy_of_object_in_two_overlays_wins(tmp_path: Path) -> None:
    same = [part for n, one in enumerate((WEB, namespace())) for part in ("-f", written(tmp_path, f"{n}.json", one))]
    plan, notes = planned(tmp_path, [WEB, namespace()], *same)
    assert (len(plan["placements"]), notes) == (2, [])

    other = written(tmp_path, "other.json", WEB | {"spec": WEB["spec"] | {"replicas": 3}})
    plan, [note] = planned(tmp_path, [WEB], "-f", other)
    assert len(plan["placements"]) == 3
    assert note.endswith(f"objects.json: Deployment/web: left out: a different copy comes later, in {other}")


def test_ignored_kinds_share_one_note_and_those_that_make_pods_another(tmp_path: Path) -> None:
    ignored = [
        made("v1", "ConfigMap", "a"),
        made("v1", "ConfigMap", "b"),
        made("networking.k8s.io/v1", "NetworkPolicy", spec={"podSelector": {}}),
        made("databases.spotahome.com/v1", "RedisFailover", spec={"redis": {"replicas": 3}}),
        made("elasticsearch.k8s.elastic.co/v1", "Elasticsearch", spec={"nodeSets": [{"count": 1}]}),
    ]
    files = [part for n, one in enumerate(ignored) for part in ("-f", written(tmp_path, f"{n}.json", one))]
    _, (plain, with_pods) = planned(tmp_path, [], *files)
    assert (
        plain
        == "note: ConfigMap (2), NetworkPolicy (1): 3 objects ignored: planning does not use these kinds of object"
    )
    assert with_pods.startswith(
        "note: Elasticsearch (1), RedisFailover (1): 2 objects ignored: the plan omits the pods"
    )


def test_argos_applications_get_the_hint_to_render_them(tmp_path: Path) -> None:
    _, [note] = planned(tmp_path, [made("argoproj.io/v1alpha1", "Application", name) for name in "ab"])
    assert "Application: 2 objects ignored" in note
    assert "argocd app manifests NAME | joinery plan -f -" in note
