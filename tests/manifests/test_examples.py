"""The example manifests and settings are valid, and the deliberately broken ones report the expected errors."""

from pathlib import Path

import pytest

from agent import settings
from agent.manifests import check_documents, load_documents, parse_node_class
from agent.manifests.kinds.ec2nodeclass_disks import root_volume_bytes
from tests.manifests.cases import MISTAKEN

EXAMPLES = Path(__file__).parents[2] / "examples"
MANIFESTS = sorted(p.name for p in EXAMPLES.glob("*.yaml") if p.name != "agent.yaml")


def faults_of(name: str, folder: Path = MISTAKEN) -> list[str]:
    found = load_documents((folder / name).read_text("utf-8"), name)
    return [str(f) for f in (*found.errors, *check_documents(found.documents).errors)]


@pytest.mark.parametrize("name", MANIFESTS)
def test_valid_example_has_no_errors(name: str) -> None:
    assert faults_of(name, EXAMPLES) == []


def test_broken_nodepool_reports_all_five_errors_at_once() -> None:
    assert faults_of("broken-nodepool.yaml") == [
        "broken-nodepool.yaml: NodePool/broken: spec.disruption.budgets[0]: schedule and duration must be set together",
        "broken-nodepool.yaml: NodePool/broken: spec.limit: unknown field (did you mean spec.limits?)",
        'broken-nodepool.yaml: NodePool/broken: spec.template.spec.expireAfter: "30 days" is not a duration',
        'broken-nodepool.yaml: NodePool/broken: spec.template.spec.requirements[0].operator: unknown operator "Within"',
        "broken-nodepool.yaml: NodePool/broken: spec.weight: must be 1..100",
    ]


def test_broken_nodepool_lists_each_of_its_errors_in_its_comment() -> None:
    comment = [
        line[4:] for line in (MISTAKEN / "broken-nodepool.yaml").read_text("utf-8").splitlines() if line[:4] == "#   "
    ]
    assert sorted(comment) == sorted(
        line.partition("NodePool/broken: ")[2] for line in faults_of("broken-nodepool.yaml")
    )


def test_misspelled_limits_is_an_error_but_an_empty_weight_is_not() -> None:
    assert faults_of("side-project-as-posted.yaml") == [
        "side-project-as-posted.yaml: NodePool/side-project: spec.limit: unknown field (did you mean spec.limits?)"
    ]


def test_general_example_has_a_root_volume_of_at_least_32_gib() -> None:
    documents = load_documents((EXAMPLES / "general.yaml").read_text("utf-8"), "general.yaml").documents
    [found] = [parse_node_class(d.obj) for d in documents if d.obj["kind"] == "EC2NodeClass"]
    assert found.spec is not None
    assert root_volume_bytes(found.spec) >= 32 << 30


def test_the_example_settings_load_and_are_the_defaults_of_a_new_cluster() -> None:
    loaded = settings.load(str(EXAMPLES / "agent.yaml"))
    own = {"clusterName": "my-cluster", "region": "ap-northeast-2", "admission": "attested", "bakeImages": True}
    assert loaded == settings.Settings.model_validate(own)
