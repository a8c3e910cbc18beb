"""Checks the three assumptions of Joinery's security model (docs/operate/security.md) that users configure.

A node's IAM role may read the bootstrap token, so whoever gets that role can try to join the cluster. The control
plane's role has the daemon's permissions, which include launching instances. Therefore:

1. The API server must limit what a kubelet can read and change (``check_node_restriction``).
2. Only EC2 may assume the nodes' roles (``check_trust_policies``).
3. Ordinary pods must not get a role from the instance metadata service, IMDS (``check_hop_limits``).

"Fixed" instances are those that Joinery did not launch. Joinery's Terraform modules give them the tag
``names.TAG_ROLE``, with the value ``control-plane``, or ``base`` for a worker.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from agent import wire
from agent.aws.errors import AwsError, translate_errors
from agent.aws.tags import parse_tags
from agent.core.admission.client_certificates import INSTANCE_ID_PATTERN
from agent.kube import api_paths
from agent.kube.api_server_versions import parse_minor_version
from agent.model import names
from agent.model.commands import aws
from agent.preflight.account.iam_roles import (
    describe_class_imds_exposure,
    describe_imds_exposure,
    find_pods_using_node_role,
)
from agent.preflight.check_context import CheckContext
from agent.preflight.finding import Finding
from agent.preflight.list_formatting import format_name_list
from agent.preflight.new_nodes.ebs_driver import find_workers_where_driver_needs_imds, format_node_patch_command
from agent.preflight.pod_inspection import RunningPod

if TYPE_CHECKING:
    from types_boto3_ec2.type_defs import FilterTypeDef, InstanceTypeDef

_KUBEADM_DEFAULT_FLAGS: Final = {"enable-admission-plugins": "NodeRestriction", "authorization-mode": "Node,RBAC"}
"""The flags that kubeadm gives the API server, unless ``apiServer.extraArgs`` overrides them."""
_FIRST_MINOR_WITH_RESTRICTED_LISTS: Final = 32
"""From Kubernetes 1.32 on, a kubelet may list only its own pods and Node."""
_IMAGES_THAT_NEVER_CALL_AWS: Final = ("coredns", "kube-controllers", "metrics-server")
"""These pods run on many nodes, and are no reason to leave IMDS open there."""
_EC2_PRINCIPALS: Final = frozenset({"ec2.amazonaws.com", "ec2.amazonaws.com.cn"})
_ASSUME_ROLE_ACTIONS: Final = ("sts:assumerole", "sts:assumerolewithsaml", "sts:assumerolewithwebidentity")
"""In lower case, because IAM ignores the case of actions."""


# The part of kubeadm's ClusterConfiguration that has the API server's flags.
class _Argument(msgspec.Struct):
    name: str
    value: str = ""


class _ApiServer(msgspec.Struct, frozen=True, rename="camel"):
    extra_args: dict[str, str] | list[_Argument] | None = None
    """A mapping up to kubeadm's v1beta3, a list since."""


class _ClusterConfiguration(msgspec.Struct, rename="camel"):
    api_server: _ApiServer = _ApiServer()


class _ImdsAccess(NamedTuple):
    """An instance's metadata options, and which role they guard."""

    endpoint: str | None
    tokens: str | None
    hop_limit: int
    has_daemon_role: bool


def check_node_restriction(context: CheckContext) -> Iterator[Finding]:
    """Check that each API server has NodeRestriction and the Node authorizer enabled.

    They limit each kubelet to changing its own Node and reading the Secrets of its own pods. The flags are read from
    the API server's pods, or from kubeadm-config if there are no such pods.
    """
    pods = context.list_objects(api_paths.pods("kube-system"), "component=kube-apiserver")
    flags_by_source = {f"pod {pod['metadata']['name']}": _flags_of_pod(pod) for pod in pods}
    if not flags_by_source:
        try:
            flags_by_source = {"kubeadm-config": _flags_in_kubeadm_config(context)}
        except msgspec.MsgspecError as error:
            message = f"no API server runs as a pod, and kubeadm-config cannot be read: {error}"
            yield Finding("kubelets", "unknown", message)
            return

    minor_version = parse_minor_version(context.facts.kubernetes_version)
    for source, flags in flags_by_source.items():
        yield _check_api_server_flags(source, flags, minor_version)


def _check_api_server_flags(source: str, flags: Mapping[str, str], minor_version: int) -> Finding:
    """Return the finding for one API server. ``source`` says where its flags were read."""
    check = "kubelets"
    if "NodeRestriction" not in flags.get("enable-admission-plugins", "").split(","):
        message = f"according to {source}, NodeRestriction is off: any kubelet can change every Node and pod"
        return Finding(check, "warn", message, "add NodeRestriction to the API server's --enable-admission-plugins")
    if "authorization-config" in flags:
        message = f"according to {source}, NodeRestriction is on, and a file lists the authorizers"
        return Finding(check, "unknown", message, f"make sure that {flags['authorization-config']} lists the type Node")
    authorizers = flags.get("authorization-mode", "AlwaysAllow").split(",")  # the API server's own default
    if "Node" not in authorizers or "AlwaysAllow" in authorizers:
        message = f"according to {source}, the Node authorizer does not limit what kubelets read"
        return Finding(check, "warn", message, "start the API server with --authorization-mode=Node,RBAC")

    message = f"according to {source}, NodeRestriction and the Node authorizer are on"
    if minor_version < _FIRST_MINOR_WITH_RESTRICTED_LISTS:
        message += (
            f"; but below Kubernetes 1.{_FIRST_MINOR_WITH_RESTRICTED_LISTS}, any kubelet may list all pods and Nodes"
        )
    return Finding(check, "ok", message)


def _flags_of_pod(pod: Mapping[str, Any]) -> dict[str, str]:
    """Return the command-line flags of a pod's first container by name, without the leading dashes."""
    container = pod["spec"]["containers"][0]
    words: list[str] = [*container.get("command", ()), *container.get("args", ())]
    flags = []
    # A flag is written either as ``--name=value`` or as ``--name value``.
    for word, next_word in zip(words, [*words[1:], ""], strict=False):
        name, equals_sign, value = word.partition("=")
        if name.startswith("--"):
            flags.append((name.removeprefix("--"), value if equals_sign else next_word))
    return _merge_repeated_flags(flags)


def _flags_in_kubeadm_config(context: CheckContext) -> dict[str, str]:
    """Return the API server's flags according to the ConfigMap kubeadm-config, including kubeadm's defaults."""
    data = wire.config_map_data(context.api.get(api_paths.config_maps("kube-system", "kubeadm-config")))
    configuration = msgspec.yaml.decode(data.get("ClusterConfiguration", ""), type=_ClusterConfiguration)
    extra_args = configuration.api_server.extra_args
    if not isinstance(extra_args, dict):
        extra_args = _merge_repeated_flags([(argument.name, argument.value) for argument in extra_args or ()])
    return _KUBEADM_DEFAULT_FLAGS | extra_args


def _merge_repeated_flags(flags: list[tuple[str, str]]) -> dict[str, str]:
    """Return the flags by name. The values of a repeated flag are joined with commas, since they add up."""
    values_by_name: dict[str, list[str]] = {}
    for name, value in flags:
        values_by_name.setdefault(name, []).append(value)
    return {name: ",".join(values) for name, values in values_by_name.items()}


def check_trust_policies(context: CheckContext) -> Iterator[Finding]:
    """Check that only the EC2 service may assume the IAM roles of the worker nodes.

    Anyone else who can assume such a role could pose as any instance, by using its ID as the session name.
    """
    check = "node-trust"
    profiles = _worker_instance_profiles(context)
    if not profiles:
        yield Finding(check, "unknown", "no EC2NodeClass has an instance profile; see nodeclass")
    for profile in sorted(profiles):
        try:
            with translate_errors("iam:GetInstanceProfile"):
                response = context.session.client("iam").get_instance_profile(InstanceProfileName=profile)
        except AwsError as error:
            yield Finding(check, "unknown", f"the role of instance profile {profile} could not be checked: {error}")
            continue

        for role in response["InstanceProfile"]["Roles"]:
            policy = role.get("AssumeRolePolicyDocument")
            if not isinstance(policy, dict):
                yield Finding(check, "unknown", f"IAM does not show the trust policy of role {role['RoleName']}")
            elif principals := other_principals(policy):
                message = (
                    f"role {role['RoleName']} can also be assumed by {', '.join(principals)}, who can then read the "
                    "join token and join as any instance that has this role and no Node yet"
                )
                yield Finding(check, "warn", message, "restrict its trust policy to the service ec2.amazonaws.com")
            else:
                yield Finding(check, "ok", f"only EC2 may assume role {role['RoleName']}")


def _worker_instance_profiles(context: CheckContext) -> set[str]:
    """Return the names of the instance profiles of Terraform's fixed workers and of the EC2NodeClasses."""
    profiles = set()
    for instance in _list_tagged_fixed_instances(context):
        if _role_tag(instance) == "base":
            profile_arn = instance.get("IamInstanceProfile", {}).get("Arn", "")
            profiles.add(profile_arn.rpartition("/")[2])
    profiles.update(resolved.instance_profile for _, resolved in context.resolved_classes)
    return profiles - {""}


def other_principals(policy: Mapping[str, Any]) -> list[str]:
    """Return everyone except EC2 who may assume a role under this trust policy, sorted.

    Conditions and Deny statements are ignored.
    """
    principals: set[str] = set()
    for statement in _as_list(policy.get("Statement", [])):
        if not _allows_assuming_role(statement):
            continue
        principal = statement.get("Principal", "*")  # "*", or a mapping such as {"AWS": [...], "Service": "..."}
        entries = principal.values() if isinstance(principal, dict) else [principal]
        for entry in entries:
            principals.update(_as_list(entry))
    return sorted("everyone" if name == "*" else name for name in principals - _EC2_PRINCIPALS)


def _allows_assuming_role(statement: Mapping[str, Any]) -> bool:
    patterns = [action.lower() for action in _as_list(statement.get("Action", "*"))]  # these may have wildcards
    if statement.get("Effect") != "Allow":
        return False
    for action in _ASSUME_ROLE_ACTIONS:
        if any(fnmatchcase(action, pattern) for pattern in patterns):
            return True
    return False


def _as_list(value: Any) -> list[Any]:  # noqa: ANN401 - a policy's field is one value or a list of them
    return value if isinstance(value, list) else [value]


def check_hop_limits(context: CheckContext) -> Iterator[Finding]:
    """Check that only pods with hostNetwork can get an instance's credentials from IMDS.

    Covers the EC2NodeClasses, and the fixed instances whose role has any of Joinery's permissions. Blocking IMDS is not
    advised while a pod may depend on it.
    """
    pods_using_role = find_pods_using_node_role(context)
    problems = list(_class_exposure_warnings(context, pods_using_role))

    own_instance_id = _own_instance_id(context)
    instances = _list_tagged_fixed_instances(context, extra_instance_id=own_instance_id)
    if unknown_ids := [instance["InstanceId"] for instance in instances if "MetadataOptions" not in instance]:
        message = f"EC2 does not show the metadata options of {format_name_list(unknown_ids)}"
        problems.append(Finding("hop-limit", "unknown", message))
    # Fixed instances are found in two ways: through their Nodes, and by Terraform's tag, for which they need no Node.
    access_by_instance = _imds_access_of_fixed_nodes(context)
    for instance in instances:
        if instance["InstanceId"] not in access_by_instance:
            access_by_instance[instance["InstanceId"]] = _imds_access_of_instance(instance, own_instance_id)
    problems += _instance_exposure_warnings(context, access_by_instance, pods_using_role)

    checked_count = len(context.class_specs) + len(access_by_instance)
    if problems:
        yield from problems
    elif checked_count:
        message = (
            "only pods with hostNetwork can use an instance's role (EC2NodeClasses and fixed instances checked: "
            f"{checked_count})"
        )
        yield Finding("hop-limit", "ok", message)
    else:
        yield Finding("hop-limit", "ok", "nothing to check yet")


def _class_exposure_warnings(context: CheckContext, pods_using_role: Sequence[RunningPod]) -> Iterator[Finding]:
    """Yield a warning for each EC2NodeClass that lets all pods use its role."""
    for name, spec in context.class_specs.items():
        exposure = describe_class_imds_exposure(spec)
        if not exposure:
            continue
        message = f"EC2NodeClass {name} has {exposure}: every pod can read the join token and act as its node"
        fix = "set spec.metadataOptions to httpTokens: required and httpPutResponseHopLimit: 1"
        if dependent_pods := [pod for pod in pods_using_role if context.may_run_on(pod, name)]:
            fix = _credentials_first_advice(dependent_pods)
        elif workloads := _list_possible_aws_callers(pod for pod in context.pods if context.may_run_on(pod, name)):
            fix = f"if no pod that can run there needs the node's IAM role (check {workloads}), {fix}"
        yield Finding("hop-limit", "warn", message, fix)


def _imds_access_of_fixed_nodes(context: CheckContext) -> dict[str, _ImdsAccess]:
    """Return the access on each fixed node that has the profile of the control plane or of a class, by instance ID."""
    daemon_profiles = {node.instance_profile for node in context.workers if node.is_control_plane}
    class_profiles = {resolved.instance_profile for _, resolved in context.resolved_classes}
    profiles = (daemon_profiles | class_profiles) - {""}
    return {
        node.instance: _ImdsAccess(
            node.http_endpoint,
            node.http_tokens,
            node.hop_limit,
            has_daemon_role=node.instance_profile in daemon_profiles,
        )
        for node in context.workers
        if node.instance_profile in profiles
    }


def _imds_access_of_instance(instance: InstanceTypeDef, own_instance_id: str) -> _ImdsAccess:
    options = instance.get("MetadataOptions", {})
    return _ImdsAccess(
        options.get("HttpEndpoint"),
        options.get("HttpTokens"),
        options.get("HttpPutResponseHopLimit", 1),
        has_daemon_role=instance["InstanceId"] == own_instance_id or _role_tag(instance) == "control-plane",
    )


def _instance_exposure_warnings(
    context: CheckContext, access_by_instance: Mapping[str, _ImdsAccess], pods_using_role: Sequence[RunningPod]
) -> Iterator[Finding]:
    """Yield one warning for each group of instances that are exposed in the same way."""
    ids_by_exposure: dict[str, list[str]] = {}
    for instance_id, access in sorted(access_by_instance.items()):
        if unsafe_option := describe_imds_exposure(access.endpoint, access.tokens, access.hop_limit):
            gain = "has the daemon's AWS permissions" if access.has_daemon_role else "can read the join token"
            ids_by_exposure.setdefault(f"{unsafe_option}: every pod there {gain}", []).append(instance_id)

    for exposure, ids in ids_by_exposure.items():
        subject = f"instance {ids[0]} has" if len(ids) == 1 else f"instances {format_name_list(ids)} have"
        yield Finding("hop-limit", "warn", f"{subject} {exposure}", _instance_advice(context, ids, pods_using_role))


def _instance_advice(context: CheckContext, instance_ids: Sequence[str], pods_using_role: Sequence[RunningPod]) -> str:
    """Return the command that blocks IMDS for pods on these instances, or what to do first if a pod may need it.

    ``pods_using_role`` are those of the whole cluster. Any one of them withholds the command, wherever it runs now.
    """
    if pods_using_role:
        return _credentials_first_advice(pods_using_role)

    ebs_workers = [node for node in find_workers_where_driver_needs_imds(context) if node.instance in instance_ids]
    if ebs_workers:
        patch_command = format_node_patch_command(context, ebs_workers)
        return (
            f"do not restrict the metadata service until the EBS driver no longer needs that service: {patch_command}"
        )

    node_by_instance = {node.instance: node.node for node in context.workers}
    node_names = {node_by_instance.get(instance_id) for instance_id in instance_ids}
    has_unknown_node = None in node_names  # then any pod may be running there
    pods = (pod for pod in context.pods if has_unknown_node or pod.model.node_name in node_names)
    if workloads := _list_possible_aws_callers(pods):
        return f"if no pod there needs the instance's IAM role (check {workloads}), require IMDSv2 with the hop limit 1"

    options = ("--http-tokens", "required", "--http-put-response-hop-limit", "1")
    region = context.settings.region
    commands = [
        aws("ec2", "modify-instance-metadata-options", region, "--instance-id", instance_id, *options).line
        for instance_id in instance_ids
    ]
    return f"`{' && '.join(commands)}`"


def _credentials_first_advice(pods_using_role: Sequence[RunningPod]) -> str:
    workloads = format_name_list(pod.workload for pod in pods_using_role)
    return (
        f"do not restrict the metadata service until the pods of {workloads} have hostNetwork or AWS credentials of "
        "their own"
    )


def _list_possible_aws_callers(pods: Iterable[RunningPod]) -> str:
    """Return the names of the workloads that might notice if IMDS were blocked, for a message; "" if there are none."""
    return format_name_list(
        pod.workload for pod in pods if not pod.has_host_network and not pod.runs(*_IMAGES_THAT_NEVER_CALL_AWS)
    )


def _own_instance_id(context: CheckContext) -> str:
    """Return the ID of the EC2 instance whose role supplies this command's AWS credentials.

    Returns "" if the credentials are of another kind, or if STS fails.
    """
    try:
        session_name = context.caller["Arn"].rpartition("/")[2]
    except AwsError:
        return ""
    return session_name if INSTANCE_ID_PATTERN.fullmatch(session_name) else ""


def _role_tag(instance: InstanceTypeDef) -> str | None:
    return parse_tags(instance.get("Tags", ())).get(names.TAG_ROLE)


def _list_tagged_fixed_instances(context: CheckContext, extra_instance_id: str = "") -> list[InstanceTypeDef]:
    """Return the cluster's pending or running instances that have Terraform's role tag, sorted by ID.

    The instance with ``extra_instance_id`` is included whatever its tags.
    """
    state_filter: FilterTypeDef = {"Name": "instance-state-name", "Values": ["pending", "running"]}
    tag_filters: list[FilterTypeDef] = [
        {"Name": f"tag:{names.TAG_CLUSTER}", "Values": [context.settings.cluster_name]},
        {"Name": f"tag:{names.TAG_ROLE}", "Values": ["base", "control-plane"]},
    ]
    queries = [tag_filters]
    if extra_instance_id:
        # EC2 combines filters with AND, so this needs a query of its own.
        queries.append([{"Name": "instance-id", "Values": [extra_instance_id]}])

    instance_by_id: dict[str, InstanceTypeDef] = {}
    with translate_errors("ec2:DescribeInstances"):
        for filters in queries:
            paginator = context.session.client("ec2").get_paginator("describe_instances")
            for page in paginator.paginate(Filters=[state_filter, *filters]):
                for reservation in page["Reservations"]:
                    for instance in reservation.get("Instances", ()):
                        instance_by_id[instance["InstanceId"]] = instance
    return [instance_by_id[instance_id] for instance_id in sorted(instance_by_id)]
