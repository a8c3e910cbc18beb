"""The statements that `joinery check` prints are cut out of the policy: they allow what is missing, and no more."""

import json
from collections.abc import Iterator
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler
from urllib.parse import parse_qs

import pytest
import urllib3

from agent.aws.errors import Denied, NoCredentials, error_from_code
from agent.aws.nodeclass_resolution import ResolvedClass
from agent.aws.session import AwsSession
from agent.kube.api import KubeApi
from agent.kube.kubeconfigs.connection import ApiConnection, ClientCredentials
from agent.manifests import parse_node_class
from agent.preflight.account import iam_simulation
from agent.preflight.account.suggested_iam_statements import READ_QUOTA_ACTION, SIMULATE_ACTION, fix_for, statements_for
from agent.preflight.check_context import CheckContext
from agent.settings import Settings
from agent.sim.aws.iam_policy_evaluation import PermissionCheck, allows, as_list
from tests.aws.iam.policies_helpers import ACCOUNT, AGENT, FORBIDDEN, NODE, NODE_ROLE, VALUES
from tests.aws.iam.policy import MODULES, ROOT, rendered
from tests.loopback import Loopback
from tests.sim.aws.server import CLUSTER, REGION, class_spec

XML = '<{action}Response xmlns="{space}"><{action}Result>{result}</{action}Result></{action}Response>'
SPACES = {"sts": "https://sts.amazonaws.com/doc/2011-06-15/", "iam": "https://iam.amazonaws.com/doc/2010-05-08/"}
FACTS = f"/joinery/{CLUSTER}/join-facts"
NODE_CLASS = {
    "apiVersion": "karpenter.k8s.aws/v1",
    "kind": "EC2NodeClass",
    "metadata": {"name": "default", "uid": "1"},
}


class Iam:
    """IAM and STS: says who asks, and simulates by the module's own documents."""

    def __init__(self) -> None:
        self.documents = {"node": NODE, "control-plane": AGENT}
        self.denies = False
        self.asked: list[dict[str, str]] = []
        iam = self

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                body = self.rfile.read(int(self.headers["Content-Length"])).decode()
                form = {key: values[0] for key, values in parse_qs(body).items()}
                iam.asked.append(form)
                status, text = iam.answer(form)
                self.send_response(status)
                self.send_header("Content-Type", "text/xml")
                self.end_headers()
                self.wfile.write(text.encode())

            def log_message(self, format: str, *arguments: object) -> None:  # noqa: A002 - as it is overridden
                pass

        self.loopback = Loopback(Handler)

    def answer(self, form: dict[str, str]) -> tuple[int, str]:
        action = form["Action"]
        if action == "GetCallerIdentity":
            arn = f"<Arn>arn:aws:sts::{ACCOUNT}:assumed-role/control-plane/i-1</Arn><Account>{ACCOUNT}</Account>"
            return 200, XML.format(action=action, space=SPACES["sts"], result=arn)
        if self.denies:
            error = "<Error><Code>AccessDenied</Code><Message>no</Message></Error>"
            return 403, f'<ErrorResponse xmlns="{SPACES["iam"]}">{error}</ErrorResponse>'
        return 200, XML.format(action=action, space=SPACES["iam"], result=self._simulated(form))

    def _simulated(self, form: dict[str, str]) -> str:
        role = form["PolicySourceArn"].rpartition("/")[2].removeprefix("joinery-")
        action, resource = form["ActionNames.member.1"], form["ResourceArns.member.1"]
        decision = "allowed" if allows(self.documents[role], PermissionCheck(action, resource)) else "implicitDeny"
        one = f"<EvalActionName>{action}</EvalActionName><EvalDecision>{decision}</EvalDecision>"
        return f"<EvaluationResults><member>{one}</member></EvaluationResults>"


@pytest.fixture
def iam(monkeypatch: pytest.MonkeyPatch) -> Iterator[Iam]:
    made = Iam()
    url = made.loopback.url
    for name, value in (("AWS_ENDPOINT_URL", url), ("AWS_ACCESS_KEY_ID", "t"), ("AWS_SECRET_ACCESS_KEY", "t")):
        monkeypatch.setenv(name, value)
    yield made
    made.loopback.close()


@pytest.fixture
def site(iam: Iam) -> Iterator[CheckContext]:
    """A cluster of one class, whose machines have the role of the policy."""
    session = AwsSession(REGION)
    settings = Settings.model_validate({"clusterName": CLUSTER, "region": REGION})
    access = ApiConnection(
        iam.loopback.url, lambda _: urllib3.PoolManager(), None, ClientCredentials(lambda: "Bearer agent")
    )
    with KubeApi(access) as api:
        made = CheckContext(settings, api, "", session, lambda: datetime(2026, 3, 2, tzinfo=UTC))
        manifest = parse_node_class({**NODE_CLASS, "spec": class_spec().model_dump(by_alias=True)})
        vars(made).update(
            classes=(manifest,), resolved_classes=((manifest, ResolvedClass()),), node_roles={"default": NODE_ROLE}
        )
        yield made
    session.close()


def test_shipped_policy_equals_that_of_the_terraform_module() -> None:
    shipped = (ROOT / "agent/preflight/account/policy.json").read_bytes()
    assert shipped == (MODULES / "iam/policies/agent.json.tftpl").read_bytes()


def test_for_every_action_of_the_policy_its_own_statements_are_printed_and_allow_nothing_else(
    site: CheckContext,
) -> None:
    whole = rendered("iam/policies/agent.json.tftpl", VALUES | {"discovery": "DISCOVERY-TAG"})["Statement"]
    for action in {a for s in whole for a in as_list(s["Action"])}:
        printed = json.loads(statements_for(action, site))
        assert printed == [{**s, "Action": action} for s in whole if action in as_list(s["Action"])]


def test_all_suggested_statements_together_allow_no_forbidden_request(site: CheckContext) -> None:
    actions = {a for s in AGENT[0]["Statement"] for a in as_list(s["Action"])} | {READ_QUOTA_ACTION, SIMULATE_ACTION}
    printed = [{"Statement": json.loads(statements_for(action, site))} for action in actions]
    assert [what for what, request in FORBIDDEN.items() if allows(printed, request)] == []


def denied(message: str, operation: str = "ec2:RunInstances") -> Denied:
    error = error_from_code("UnauthorizedOperation", message, operation, 403)
    assert isinstance(error, Denied)
    return error


def test_a_denial_that_names_a_resource_gets_the_statement_for_it_alone(site: CheckContext) -> None:
    where = f"arn:aws:ec2:{REGION}:{ACCOUNT}:subnet/subnet-1"
    message = f"User: x is not authorized to perform: ec2:RunInstances on resource: {where} because no policy allows it"
    [statement] = json.loads(fix_for(denied(message), site).split("`")[1])
    assert (statement["Sid"], statement["Action"]) == ("LaunchInto", "ec2:RunInstances")


def test_denial_of_a_dependent_action_suggests_the_statement_for_that_action(site: CheckContext) -> None:
    message = f"You are not authorized to perform: iam:PassRole on resource: {NODE_ROLE}"
    [statement] = json.loads(fix_for(denied(message), site).split("`")[1])
    assert (statement["Action"], statement["Resource"]) == ("iam:PassRole", NODE_ROLE)


def test_no_statement_is_suggested_for_an_explicit_deny_or_missing_credentials(site: CheckContext) -> None:
    message = "User: x is not authorized to perform: ec2:RunInstances with an explicit deny in a service control policy"
    assert "ask your AWS organization's administrator" in fix_for(denied(message), site)
    assert fix_for(NoCredentials("none", operation="ec2:RunInstances"), site) == ""


def test_roles_that_have_the_modules_policies_may_read_and_write_what_they_must(site: CheckContext, iam: Iam) -> None:
    found = [*iam_simulation.check_token_permissions(site), *iam_simulation.check_node_roles(site)]
    assert [(f.check, f.level) for f in found] == [("token-rights", "ok"), ("node-role", "ok")]
    asked = {(f["PolicySourceArn"], f["ActionNames.member.1"]) for f in iam.asked if "PolicySourceArn" in f}
    assert asked == {
        (NODE_ROLE, "ssm:GetParameter"),
        (f"arn:aws:iam::{ACCOUNT}:role/control-plane", "ssm:PutParameter"),
    }


def test_node_role_that_can_read_only_the_token_is_reported_with_the_missing_statement(
    site: CheckContext, iam: Iam
) -> None:
    [statement] = NODE[0]["Statement"]
    iam.documents["node"] = [{"Statement": [{**statement, "Resource": statement["Resource"][0]}]}]
    [found] = iam_simulation.check_node_roles(site)
    assert found.level == "fail"
    assert found.message.endswith(f"is not allowed to call ssm:GetParameter on {FACTS}")
    [missing] = json.loads(found.fix.split("`")[1])
    assert missing["Resource"] == [f"arn:aws:ssm:{REGION}:{ACCOUNT}:parameter{FACTS}"]


def test_result_is_unknown_without_permission_to_simulate_iam_policies(site: CheckContext, iam: Iam) -> None:
    iam.denies = True
    for found in (*iam_simulation.check_token_permissions(site), *iam_simulation.check_node_roles(site)):
        assert found.level == "unknown"
        assert "could not be checked" in found.message
        assert SIMULATE_ACTION in found.fix


def test_nodeclass_with_an_unknown_role_is_reported(site: CheckContext) -> None:
    vars(site)["node_roles"] = {}
    [found] = iam_simulation.check_node_roles(site)
    assert (found.level, found.check) == ("unknown", "node-role")
