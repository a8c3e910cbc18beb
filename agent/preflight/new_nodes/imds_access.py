"""Checks that ordinary pods cannot get an instance's IAM role from the instance metadata service, IMDS.

A node's role may read the bootstrap token, so whoever gets that role can try to join the cluster. The control plane's
role has the daemon's permissions, which include launching instances. Joinery's security model
(docs/operate/security.md) therefore depends on metadata options that users configure.

"Fixed" instances are those that Joinery did not launch.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from agent.aws.errors import AwsError
from agent.core.admission.client_certificates import INSTANCE_ID_PATTERN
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
from agent.preflight.new_nodes.tagged_instances import list_tagged_fixed_instances, role_tag
from agent.preflight.pod_inspection import RunningPod

if TYPE_CHECKING:
    from types_boto3_ec2.type_defs import InstanceTypeDef

_IMAGES_THAT_NEVER_CALL_AWS: Final = ("coredns", "kube-controllers", "metrics-server")
"""These pods run on many nodes, and are no reason to leave IMDS open there."""


class _ImdsAccess(NamedTuple):
    """An instance's metadata options, and which role they guard."""

    endpoint: str | None
    tokens: str | None
    hop_limit: int
    has_daemon_role: bool


def check_hop_limits(context: CheckContext) -> Iterator[Finding]:
    """Check that only pods with hostNetwork can get an instance's credentials from IMDS.

    Covers the EC2NodeClasses, and the fixed instances whose role has any of Joinery's permissions. Blocking IMDS is not
    advised while a pod may depend on it.
    """
    pods_using_role = find_pods_using_node_role(context)
    problems = list(_class_exposure_warnings(context, pods_using_role))

    own_instance_id = _own_instance_id(context)
    instances = list_tagged_fixed_instances(context, extra_instance_id=own_instance_id)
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
            "only pods with hostNetwork can use their node's IAM role (EC2NodeClasses and existing instances checked: "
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
        message = (
            f"EC2NodeClass {name} has {exposure}: every pod can use its node's IAM role, and so read the join token "
            "and impersonate the node"
        )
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
        has_daemon_role=instance["InstanceId"] == own_instance_id or role_tag(instance) == "control-plane",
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
            "do not restrict the metadata service yet, because the EBS driver needs it to identify the node; first "
            f"add that information to the Node: {patch_command}"
        )

    node_by_instance = {node.instance: node.node for node in context.workers}
    node_names = {node_by_instance.get(instance_id) for instance_id in instance_ids}
    has_unknown_node = None in node_names  # then any pod may be running there
    pods = (pod for pod in context.pods if has_unknown_node or pod.model.node_name in node_names)
    if workloads := _list_possible_aws_callers(pods):
        return (
            f"if no pod there needs the instance's IAM role (check {workloads}), require IMDSv2 with the hop limit 1 "
            "in the instance's metadata options"
        )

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
