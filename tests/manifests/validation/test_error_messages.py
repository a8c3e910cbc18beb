"""Each validation error in a manifest produces exactly one line, and valid manifests produce none."""

import pytest

from tests.manifests.cases import CASES, CLAIM, CLASS, POOL, Case
from tests.manifests.validation.faults_helpers import lines


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.name)
def test_each_validation_error_is_reported_in_one_line(case: Case) -> None:
    assert lines(case.obj) == [case.line]


@pytest.mark.parametrize("obj", [POOL, CLASS, CLAIM], ids=lambda obj: obj["kind"])
def test_base_manifests_of_the_error_cases_are_valid(obj: object) -> None:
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
def test_valid_aws_names_are_accepted(changes: dict[str, object]) -> None:
    assert lines(CLASS | {"spec": CLASS["spec"] | changes}) == []
