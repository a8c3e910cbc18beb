"""Instance profiles that have the same role are merged into one entry."""

from agent.migration.iam_policies import RolePolicies, _merge_by_arn

ARN = "arn:aws:iam::111122223333:role/control-plane"


def test_a_role_with_several_profiles_keeps_the_instances_of_all() -> None:
    first = RolePolicies("control-plane", ARN, "own-profile", instances=["i-1"])
    second = RolePolicies("control-plane", ARN, "joinery-team-control-plane", instances=["i-2"])

    [role] = _merge_by_arn([first, second])

    assert role.instances == ["i-1", "i-2"]
