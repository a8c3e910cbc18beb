"""The account checks that the trial runs and reports before it creates anything."""

import pytest
from click.testing import CliRunner

from agent.aws_trial.__main__ import DEFAULT_KUBERNETES_VERSION, main
from agent.aws_trial.account_checks import estimate_trial
from agent.aws_trial.errors import TrialError
from agent.aws_trial.state_file import CLONE
from tests.sim.aws.server import REGION


def test_running_instances_count_against_the_quota(world):
    world.server.ask("/_account", {"vcpus": 6})
    assert estimate_trial(world.session).instance_type == "t3.medium"
    world.launch()

    with pytest.raises(TrialError, match=r"6 on-demand vCPUs, of which 2 are in use.*--desired-value 32`$"):
        estimate_trial(world.session)


def test_free_plan_trial_fails_if_region_lacks_required_instance_type(world):
    world.server.ask("/_account", {"plan": "FREE"})

    with pytest.raises(TrialError, match=r"no zone of \S+ offers m7i-flex\.large"):
        estimate_trial(world.session)


def test_unreadable_account_plan_and_quota_are_reported_as_unknown(world):
    for action in ("GetAccountPlanState", "GetServiceQuota"):
        world.server.fault(action, code="AccessDeniedException")

    offer = estimate_trial(world.session)

    assert (offer.instance_type, offer.text.count("not known")) == ("t3.medium", 2)


@pytest.mark.parametrize(
    ("region", "answer", "refusal", "sentence"),
    [
        (REGION, "n\n", "", "Nothing was created"),
        (REGION, "", "", "Aborted"),
        ("us-east-1a", "y\n", "", "not an AWS region"),
        (REGION, "y\n", "ExpiredToken", "no valid AWS credentials (ExpiredToken); log in"),
    ],
)
def test_no_trial_begins_without_consent_a_region_and_a_login(world, tmp_path, region, answer, refusal, sentence):
    (tmp_path / "terraform").touch(0o755)
    if refusal:
        world.server.fault("GetCallerIdentity", code=refusal, times=-1)
    words = ["trial", region, "--wheel", __file__, "--into", str(tmp_path / "trials")]

    done = CliRunner().invoke(main, words, input=answer, env={"PATH": str(tmp_path)})

    assert (done.exit_code, (tmp_path / "trials").exists()) == (1, False)
    assert sentence in done.output


def test_trial_is_not_offered_if_iam_rejects_credentials(world):
    world.server.fault("ListRoles", code="InvalidClientTokenId")

    with pytest.raises(TrialError, match="IAM rejects your AWS credentials"):
        estimate_trial(world.session)


@pytest.mark.parametrize(
    ("process", "sentence"),
    [
        ("/bin/sh -c 'echo unlock the keyring >&2; exit 1'", "unlock the keyring"),
        ("/bin/echo A new release is available", "credential_process: its output is not plain JSON"),
        ("/no/such/vault", "No such file or directory: '/no/such/vault'"),
    ],
)
def test_a_credential_process_that_fails_is_reported_with_its_cause(world, tmp_path, process, sentence):
    (tmp_path / "terraform").touch(0o755)
    (tmp_path / "config").write_text(f"[default]\ncredential_process = {process}\n")
    environment = {"PATH": str(tmp_path), "AWS_CONFIG_FILE": str(tmp_path / "config")}
    environment |= dict.fromkeys(("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"))
    words = ["trial", world.session.region, "--wheel", __file__, "--into", str(tmp_path / "trials")]

    assert sentence in CliRunner().invoke(main, words, input="n\n", env=environment).output


def test_the_trial_has_the_versions_and_the_worker_of_the_minimal_example():
    example, trial = ((CLONE / f"terraform/{name}/main.tf").read_text() for name in ("examples/minimal", "trial"))
    shared = [line for line in trial.splitlines() if 'version = "' in line or "base_workers" in line]

    assert [line in example for line in shared] == [True] * 3
    assert f'kubernetes_version = "{DEFAULT_KUBERNETES_VERSION}"' in example
