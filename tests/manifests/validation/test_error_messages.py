import pytest

from tests.manifests.cases import CASES, CLAIM, CLASS, POOL, Case
from tests.manifests.validation.faults_helpers import lines


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.name)
def test_each_fault_is_answered_with_one_line(case: Case) -> None:
    assert lines(case.obj) == [case.line]


@pytest.mark.parametrize("obj", [POOL, CLASS, CLAIM], ids=lambda obj: obj["kind"])
def test_the_manifests_that_the_cases_are_made_from_have_no_fault(obj: object) -> None:
    assert lines(obj) == []


@pytest.mark.parametrize(
    "changes",
    [
        {"role": "/team/nodes"},
        {"subnetSelectorTerms": [{"tags": {"aws:cloudformation:stack-name": "net", "Name": "*-private-*"}}]},
        {"securityGroupSelectorTerms": [{"name": "nodes (eu) #1"}]},
        {"amiSelectorTerms": [{"name": "my-ami-?-*", "owner": "123456789012"}]},
        {"tags": {"Contact": "Ann <ann@example.com>", "Cost": "$5"}},
    ],
)
def test_names_that_can_exist_are_let_pass(changes: dict[str, object]) -> None:
    assert lines(CLASS | {"spec": CLASS["spec"] | changes}) == []
