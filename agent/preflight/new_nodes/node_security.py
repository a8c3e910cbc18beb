"""Checks what the security page relies on: NodeRestriction, node roles' trust policies, and the metadata hop limit."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, Any, Final

import msgspec

from agent import wire
from agent.aws.errors import AwsError, translate_errors
from agent.aws.tags import parse_tags
from agent.core.admission.client_certificates import INSTANCE_ID_PATTERN
from agent.kube import api_paths
from agent.kube.api_server_versions import parse_minor_version
from agent.model import names
from agent.model.commands import aws
from agent.preflight.account.iam_roles import class_exposure, exposure, role_users
from agent.preflight.check_context import CheckContext
from agent.preflight.finding import Finding
from agent.preflight.list_formatting import listing
from agent.preflight.new_nodes.ebs_driver import completing, incomplete_nodes
from agent.preflight.pod_inspection import RunningPod

if TYPE_CHECKING:
    from types_boto3_ec2.type_defs import FilterTypeDef, InstanceTypeDef

_KUBEADM_FLAGS: Final = {"enable-admission-plugins": "NodeRestriction", "authorization-mode": "Node,RBAC"}
"""The flags that kubeadm gives the API server, unless ``apiServer.extraArgs`` overrides them."""
_OWN_PODS_ONLY_FROM: Final = 32
_WITHOUT_AWS: Final = ("coredns", "kube-controllers", "metrics-server")
"""Images of pods that are on many machines and never call AWS."""
_EC2: Final = frozenset({"ec2.amazonaws.com", "ec2.amazonaws.com.cn"})
_ASSUMING: Final = ("sts:assumerole", "sts:assumerolewithsaml", "sts:assumerolewithwebidentity")


class _Argument(msgspec.Struct):
    name: str
    value: str = ""


class _ApiServer(msgspec.Struct, frozen=True, rename="camel"):
    extra_args: dict[str, str] | list[_Argument] | None = None
    """A mapping up to kubeadm's v1beta3, a list since."""


class _ClusterConfiguration(msgspec.Struct, rename="camel"):
    api_server: _ApiServer = _ApiServer()


def check_node_restriction(site: CheckContext) -> Iterator[Finding]:
    """Check that the API server has NodeRestriction and the Node authorizer enabled.

    They limit each kubelet to changing its own Node and reading the Secrets of its own pods. The flags are read from
    the API server's pods, or from kubeadm-config if there are no such pods.
    """
    check = "kubelets"
    pods = site.listed(api_paths.pods("kube-system"), "component=kube-apiserver")
    servers = {f"pod {pod['metadata']['name']}": _pod_flags(pod) for pod in pods}
    if not servers:
        try:
            servers = {"kubeadm-config": _configured_flags(site)}
        except msgspec.MsgspecError as error:
            yield Finding(check, "unknown", f"no API server runs as a pod, and kubeadm-config cannot be read: {error}")
            return
    is_open = parse_minor_version(site.facts.kubernetes_version) < _OWN_PODS_ONLY_FROM
    limits = f"; but below Kubernetes 1.{_OWN_PODS_ONLY_FROM}, any kubelet may list all pods and Nodes" * is_open
    for source, flags in servers.items():
        modes = flags.get("authorization-mode", "AlwaysAllow").split(",")
        if "NodeRestriction" not in flags.get("enable-admission-plugins", "").split(","):
            message = f"according to {source}, NodeRestriction is off: any kubelet can change every Node and pod"
            yield Finding(check, "warn", message, "add NodeRestriction to the API server's --enable-admission-plugins")
        elif "authorization-config" in flags:
            message = f"according to {source}, NodeRestriction is on, and a file lists the authorizers"
            yield Finding(check, "unknown", message, f"see that {flags['authorization-config']} has the type Node")
        elif "Node" not in modes or "AlwaysAllow" in modes:
            message = f"according to {source}, the Node authorizer does not limit what kubelets read"
            yield Finding(check, "warn", message, "start the API server with --authorization-mode=Node,RBAC")
        else:
            yield Finding(check, "ok", f"according to {source}, NodeRestriction and the Node authorizer are on{limits}")


def _pod_flags(pod: Mapping[str, Any]) -> dict[str, str]:
    """Return the command-line flags of a pod's first container by name, without the leading dashes."""
    container = pod["spec"]["containers"][0]
    words: list[str] = [*container.get("command", ()), *container.get("args", ())]
    pairs = []
    for word, following in zip(words, [*words[1:], ""], strict=False):
        name, equals, value = word.partition("=")
        if name.startswith("--"):
            pairs.append((name.removeprefix("--"), value if equals else following))
    return _merge_flags(pairs)


def _configured_flags(site: CheckContext) -> dict[str, str]:
    """Return the API server's flags according to the ConfigMap kubeadm-config, including kubeadm's defaults."""
    data = wire.config_map_data(site.api.get(api_paths.config_maps("kube-system", "kubeadm-config")))
    extra = msgspec.yaml.decode(data.get("ClusterConfiguration", ""), type=_ClusterConfiguration).api_server.extra_args
    return _KUBEADM_FLAGS | (
        extra if isinstance(extra, dict) else _merge_flags([(a.name, a.value) for a in extra or ()])
    )


def _merge_flags(pairs: list[tuple[str, str]]) -> dict[str, str]:
    """Return the flags by name. The values of a repeated flag are joined with commas, since they add up."""
    return {name: ",".join(value for other, value in pairs if other == name) for name, _ in pairs}


def check_trust_policies(site: CheckContext) -> Iterator[Finding]:
    """Check that only the EC2 service may assume the IAM roles of the worker nodes.

    Anyone else who can assume such a role could pose as any instance, by using its ID as the session name.
    """
    check = "node-trust"
    base = (one for one in _fixed_instances(site) if parse_tags(one.get("Tags", ())).get(names.TAG_ROLE) == "base")
    profiles = {instance.get("IamInstanceProfile", {}).get("Arn", "").rpartition("/")[2] for instance in base}
    profiles = (profiles | {resolved.instance_profile for _, resolved in site.resolved}) - {""}
    if not profiles:
        yield Finding(check, "unknown", "no EC2NodeClass has an instance profile; see nodeclass")
    for profile in sorted(profiles):
        try:
            with translate_errors("iam:GetInstanceProfile"):
                answer = site.session.client("iam").get_instance_profile(InstanceProfileName=profile)
        except AwsError as error:
            yield Finding(check, "unknown", f"the role of instance profile {profile} could not be checked: {error}")
            continue
        for role in answer["InstanceProfile"]["Roles"]:
            policy = role.get("AssumeRolePolicyDocument")
            if not isinstance(policy, dict):
                yield Finding(check, "unknown", f"IAM does not show the trust policy of role {role['RoleName']}")
            elif others := other_principals(policy):
                message = (
                    f"role {role['RoleName']} can also be assumed by {', '.join(others)}, who can then read the token "
                    "and join as any instance that has this role and no Node yet"
                )
                yield Finding(check, "warn", message, "let its trust policy name only the service ec2.amazonaws.com")
            else:
                yield Finding(check, "ok", f"only EC2 may assume role {role['RoleName']}")


def other_principals(policy: Mapping[str, Any]) -> list[str]:
    """Return everyone except EC2 who may assume a role under this trust policy, sorted.

    Conditions and Deny statements are ignored.
    """
    found: set[str] = set()
    for statement in _as_list(policy.get("Statement", [])):
        patterns = [action.lower() for action in _as_list(statement.get("Action", "*"))]
        if statement.get("Effect") == "Allow" and any(fnmatchcase(a, p) for a in _ASSUMING for p in patterns):
            principal = statement.get("Principal", "*")
            for some in principal.values() if isinstance(principal, dict) else [principal]:
                found.update(_as_list(some))
    return sorted("everyone" if name == "*" else name for name in found - _EC2)


def _as_list(value: Any) -> list[Any]:  # noqa: ANN401 - a policy has one value or a list of them
    return value if isinstance(value, list) else [value]


def check_hop_limits(site: CheckContext) -> Iterator[Finding]:
    """Check that only pods with hostNetwork can get an instance's credentials from the metadata service.

    Covers the node classes and the cluster's other machines whose role has rights of Joinery's. Closing the service is
    not advised while a pod may depend on it.
    """
    check, warnings, users = "hop-limit", [], role_users(site)
    for name, spec in site.specs.items():
        if why := class_exposure(spec):
            message = f"EC2NodeClass {name} has {why}: every pod can read the token and act as its node"
            coming = [pod for pod in site.pods if site.may_run_on(pod, name)]
            fix = "set spec.metadataOptions to httpTokens: required and httpPutResponseHopLimit: 1"
            if unsure := _may_call_aws(coming):
                fix = f"if no pod that may run there uses the role ({unsure}), {fix}"
            fix = _first_give_credentials([pod for pod in users if site.may_run_on(pod, name)]) or fix
            warnings.append(Finding(check, "warn", message, fix))
    own = _own_instance_id(site)
    instances = _fixed_instances(site, own)
    if hidden := [one["InstanceId"] for one in instances if "MetadataOptions" not in one]:
        warnings.append(Finding(check, "unknown", f"EC2 does not show the metadata options of {listing(hidden)}"))
    causes = dict(_exposures(site, instances, own))
    exposed: dict[str, list[str]] = {}
    for name in filter(causes.get, sorted(causes)):
        exposed.setdefault(causes[name], []).append(name)
    for cause, ids in exposed.items():
        who = f"instance {ids[0]} has" if len(ids) == 1 else f"instances {listing(ids)} have"
        fix = _first_give_credentials(users) or _first_complete_nodes(site, ids) or _closing_advice(site, ids)
        warnings.append(Finding(check, "warn", f"{who} {cause}", fix))
    looked_at = len(site.specs) + len(causes)
    message = f"only pods with hostNetwork can use an instance's role (classes and fixed machines checked: {looked_at})"
    yield from warnings or [Finding(check, "ok", message if looked_at else "nothing to check yet")]


def _exposures(site: CheckContext, instances: Iterable[InstanceTypeDef], own: str) -> Iterator[tuple[str, str]]:
    """Yield each instance's ID with what all of its pods gain from its role, and by which option; "" if nothing.

    Besides ``instances``, this covers the nodes that have the profile of the control plane or of a class.
    """

    def cause(why: str, *, is_daemons: bool) -> str:
        gain = "has the daemon's AWS rights" if is_daemons else "can read the token"
        return why and f"{why}: every pod there {gain}"

    for instance in instances:
        name, held = instance["InstanceId"], instance.get("MetadataOptions", {})
        why = exposure(held.get("HttpEndpoint"), held.get("HttpTokens"), held.get("HttpPutResponseHopLimit", 1))
        role = parse_tags(instance.get("Tags", ())).get(names.TAG_ROLE)
        yield name, cause(why, is_daemons=name == own or role == "control-plane")
    daemons = {worker.instance_profile for worker in site.workers if worker.is_control_plane}
    profiles = (daemons | {resolved.instance_profile for _, resolved in site.resolved}) - {""}
    for worker in site.workers:
        if worker.instance_profile in profiles:
            why = exposure(worker.http_endpoint, worker.http_tokens, worker.hop_limit)
            yield worker.instance, cause(why, is_daemons=worker.instance_profile in daemons)


def _first_give_credentials(users: Sequence[RunningPod]) -> str:
    """Return the advice for a metadata service that these pods depend on, or "" if there are none."""
    named = listing(pod.workload for pod in users)
    return named and f"leave it until the pods of {named} have hostNetwork or AWS credentials of their own"


def _first_complete_nodes(site: CheckContext, instances: Sequence[str]) -> str:
    """Return the advice for instances on which the EBS driver depends on the metadata service; "" if on none."""
    if workers := [worker for worker in incomplete_nodes(site) if worker.instance in instances]:
        return f"leave it until the EBS driver can do without the metadata service: {completing(site, workers)}"
    return ""


def _may_call_aws(pods: Iterable[RunningPod]) -> str:
    """Return the workloads of those pods that a closed metadata service might cut off from a role; "" if none."""
    return listing(pod.workload for pod in pods if not pod.has_host_network and not pod.runs(*_WITHOUT_AWS))


def _closing_advice(site: CheckContext, instances: Sequence[str]) -> str:
    """Return the command that keeps pods from the role of these instances, but only if no pod there can be using it."""
    node_of = {worker.instance: worker.node for worker in site.workers}
    nodes = {node_of.get(instance) for instance in instances}
    # An instance whose node is not known may be that of any pod.
    there = (pod for pod in site.pods if nodes & {pod.model.node_name, None})
    if unsure := _may_call_aws(there):
        return f"if no pod there uses the role ({unsure}), require IMDSv2 with the hop limit 1"
    options = ("--http-tokens", "required", "--http-put-response-hop-limit", "1")
    region = site.settings.region
    commands = (
        aws("ec2", "modify-instance-metadata-options", region, "--instance-id", one, *options) for one in instances
    )
    return f"`{' && '.join(command.line for command in commands)}`"


def _own_instance_id(site: CheckContext) -> str:
    """Return the ID of the EC2 instance whose role supplies this command's AWS credentials.

    Returns "" if the credentials are of another kind, or if AWS does not answer.
    """
    try:
        session = site.caller["Arn"].rpartition("/")[2]
    except AwsError:
        return ""
    return session if INSTANCE_ID_PATTERN.fullmatch(session) else ""


def _fixed_instances(site: CheckContext, also: str = "") -> list[InstanceTypeDef]:
    """Return the cluster's base workers and control-plane instances that are pending or running, sorted by ID.

    ``also`` is the ID of one more instance to include, whatever its tags.
    """
    running: FilterTypeDef = {"Name": "instance-state-name", "Values": ["pending", "running"]}
    fixed: list[FilterTypeDef] = [
        {"Name": f"tag:{names.TAG_CLUSTER}", "Values": [site.settings.cluster_name]},
        {"Name": f"tag:{names.TAG_ROLE}", "Values": ["base", "control-plane"]},
    ]
    queries: list[list[FilterTypeDef]] = [fixed, [{"Name": "instance-id", "Values": [also]}]] if also else [fixed]
    found: dict[str, InstanceTypeDef] = {}
    with translate_errors("ec2:DescribeInstances"):
        for filters in queries:
            for page in (
                site.session.client("ec2").get_paginator("describe_instances").paginate(Filters=[running, *filters])
            ):
                found |= {
                    one["InstanceId"]: one for group in page["Reservations"] for one in group.get("Instances", ())
                }
    return [found[name] for name in sorted(found)]
