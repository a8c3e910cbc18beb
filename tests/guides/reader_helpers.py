"""Somebody who may only read, in the sandbox's cluster and in its AWS."""

import json
from contextlib import suppress

from agent.kube.errors import AlreadyExists
from agent.sim.apiserver.http_messages import AuthenticatedUser
from agent.sim.sandbox import Sandbox

READER = "reader"
"""The user in the cluster, and the access key in AWS."""
_RBAC = "/apis/rbac.authorization.k8s.io/v1"
_ACTIONS = ["ec2:Describe*", "elasticloadbalancing:Describe*", "pricing:GetProducts"]


def reader(sandbox: Sandbox, name: str = READER, resources: tuple[str, ...] = ("*",)) -> str:
    """Create the user and the role unless they exist, and return the path of the user's kubeconfig."""
    rule = {"apiGroups": ["*"], "resources": resources, "verbs": ["get", "list"]}
    role = {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": name}
    about = {"metadata": {"name": name}}
    with suppress(AlreadyExists):
        sandbox.api.create(f"{_RBAC}/clusterroles", about | {"rules": [rule]})
        binding = {"roleRef": role, "subjects": [{"kind": "User", "name": name}]}
        sandbox.api.create(f"{_RBAC}/clusterrolebindings", about | binding)
        policy = {"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Action": _ACTIONS, "Resource": "*"}]}
        with sandbox.aws_client("iam") as iam:
            iam.create_role(RoleName=name, AssumeRolePolicyDocument="{}")
            iam.put_role_policy(RoleName=name, PolicyName="read", PolicyDocument=json.dumps(policy))
    return str(sandbox.server.write_kubeconfig(sandbox.folder / f"{name}.conf", user=AuthenticatedUser(name)))
