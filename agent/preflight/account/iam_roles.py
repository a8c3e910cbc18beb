"""Checks that pods which need their node's IAM role keep it, and that workers do not get the daemon's permissions.

A pod gets its node's role from the instance metadata service (IMDS). An EC2NodeClass blocks that by default, with
IMDSv2 and a hop limit of 1. So a pod that relies on the role of a fixed worker (a node that Joinery did not launch) can
break when it moves to one of Joinery's nodes.

The daemon's permissions are attached to the control plane's role. If workers have the same role, the daemon's policy
must be limited to the control plane's instances.
"""

from collections.abc import Iterator
from typing import Final

from agent.aws.errors import AwsError
from agent.join.existing_workers import ExistingWorker
from agent.kube import api_paths
from agent.kube.errors import Denied
from agent.kube.raw_objects import read_object
from agent.manifests import EC2NodeClassSpec
from agent.manifests.userdata_checks.cloud_init import whole_text
from agent.preflight.account.iam_simulation import ANY_INSTANCE, PRINT_POLICY_ADVICE, may_write_token
from agent.preflight.check_context import CheckContext, SharedRole
from agent.preflight.finding import Finding
from agent.preflight.list_formatting import format_name_list, format_node_classes
from agent.preflight.pod_inspection import RunningPod

_IMDS_URL: Final = "169.254.169.254/latest/"
_HOP_LIMIT_FOR_PODS: Final = 2
"""The hop limit with which IMDSv2 responses reach a pod, in most pod networks."""


def describe_imds_exposure(endpoint: str | None, tokens: str | None, hop_limit: int) -> str:
    """Return a phrase for the metadata option that lets all pods use the instance's role, or "" if they cannot.

    The arguments are EC2's HttpEndpoint, HttpTokens and HttpPutResponseHopLimit.
    """
    if endpoint == "disabled":
        return ""
    if tokens == "optional":
        return "IMDSv1, to which no hop limit applies"
    return f"the hop limit {hop_limit}" if hop_limit > 1 else ""


def describe_class_imds_exposure(spec: EC2NodeClassSpec) -> str:
    """Return ``describe_imds_exposure`` for a class's instances: "" if pods cannot use their role."""
    options = spec.metadata_options
    return describe_imds_exposure(options.http_endpoint, options.http_tokens, options.http_put_response_hop_limit)


def find_pods_using_node_role(context: CheckContext) -> list[RunningPod]:
    """Return the pods that seem to call AWS with their node's role."""
    # A pod on a node that already blocks the role evidently does not need it.
    nodes_without_access = {worker.node for worker in context.workers if not _lets_pods_use_role(worker)}
    pods = (pod for pod in context.pods if pod.needs_node_role and pod.model.node_name not in nodes_without_access)
    return [pod for pod in pods if not _has_credentials_in_secret(context, pod)]


def _lets_pods_use_role(worker: ExistingWorker) -> bool:
    if not worker.instance_profile:
        return False
    return bool(describe_imds_exposure(worker.http_endpoint, worker.http_tokens, worker.hop_limit))


def _has_credentials_in_secret(context: CheckContext, pod: RunningPod) -> bool:
    """Return whether the optional Secret with the pod's AWS credentials exists. False if it may not be read."""
    if pod.credentials_secret is None:
        return False
    secret_name, key = pod.credentials_secret
    try:
        secret = read_object(context.api, api_paths.secrets(pod.model.meta.namespace, secret_name))
    except Denied:
        return False
    return secret is not None and key in (secret.get("data") or {})


def check_pod_roles(context: CheckContext) -> Iterator[Finding]:
    """Warn about pods and userData scripts that would not get what they need from IMDS on Joinery's nodes."""
    yield from _check_pods_keep_role(context)

    if class_names := [name for name, spec in context.class_specs.items() if _user_data_needs_imdsv1(spec)]:
        classes = format_node_classes(class_names)
        message = (
            f"the userData of {classes} calls the metadata service without a token (IMDSv1), but the EC2NodeClass "
            "requires IMDSv2"
        )
        fix = "use IMDSv2 in the script, or set spec.metadataOptions.httpTokens: optional"
        yield Finding("pod-role", "warn", message, fix)


def _check_pods_keep_role(context: CheckContext) -> Iterator[Finding]:
    """Yield a warning where pods would lose their node's role, and "unknown" where they would get a different one."""
    pods = find_pods_using_node_role(context)
    node_names = {pod.model.node_name for pod in pods}
    current_workers = [worker for worker in context.workers if worker.node in node_names]
    current_profiles = {worker.instance_profile for worker in current_workers}

    # Classes that would cut off the same workloads share one warning.
    blocking_classes_by_workload_list: dict[str, list[str]] = {}
    for manifest, resolved in context.resolved_classes:
        if manifest.spec is None:
            continue
        name = manifest.meta.name
        workloads = format_name_list(pod.workload for pod in pods if context.may_run_on(pod, name))
        if not workloads:
            continue
        if not describe_class_imds_exposure(manifest.spec):
            blocking_classes_by_workload_list.setdefault(workloads, []).append(name)
        elif current_profiles and resolved.instance_profile not in current_profiles:
            message = (
                f"{workloads} can move from nodes with instance profile {format_name_list(current_profiles)} to nodes "
                f"of {format_node_classes([name])}, which have instance profile {resolved.instance_profile}"
            )
            yield Finding(
                "pod-role",
                "unknown",
                message,
                (
                    "make sure that the IAM role of the EC2NodeClass's instance profile has the permissions that "
                    "these pods use"
                ),
            )

    # Some pod networks need more hops, so never advise fewer than the pods have now.
    hop_limit = max([_HOP_LIMIT_FOR_PODS, *(worker.hop_limit for worker in current_workers)])
    on_workers = ", which they get on your workers" if current_workers else ""
    for workloads, class_names in blocking_classes_by_workload_list.items():
        classes = format_node_classes(class_names)
        message = (
            f"pods of {workloads} seem to need their node's IAM role{on_workers}, but {classes} blocks pods' access "
            "to the metadata service"
        )
        fix = (
            "give these pods AWS credentials of their own; or keep the pods off Joinery's nodes with a nodeSelector; "
            f"or set spec.metadataOptions.httpPutResponseHopLimit: {hop_limit} and grant their permissions to the "
            "EC2NodeClass's role"
        )
        yield Finding("pod-role", "warn", message, fix)


def _user_data_needs_imdsv1(spec: EC2NodeClassSpec) -> bool:
    """Return whether the class's userData calls IMDS without a session token, although the class requires one."""
    script = whole_text(spec.user_data or "").lower()
    requires_token = spec.metadata_options.http_tokens == "required"
    return requires_token and _IMDS_URL in script and "x-aws-ec2-metadata-token" not in script


def check_shared_role(context: CheckContext) -> Iterator[Finding]:
    """Warn if workers or classes have the control plane's role, and get the daemon's permissions with it."""
    for shared in context.shared_roles:
        sharing = _describe_sharing(shared)
        fix = f"restrict the daemon's policy to the control plane's instances; {PRINT_POLICY_ADVICE}"
        try:
            applies_to_any_instance = may_write_token(context, shared.role, ANY_INSTANCE)
        except AwsError:
            # Where the daemon's policy is limited to named instances, it also lets them run simulations. So this
            # error suggests that the policy is not limited, and gets a warning rather than "unknown".
            this_instance = f", including this one, {context.caller_instance_id}" if context.caller_instance_id else ""
            doubt = (
                "Joinery could not verify that the daemon's IAM policy applies only to the control plane's "
                f"instances{this_instance}"
            )
            yield Finding("shared-role", "warn", f"{sharing}, and {doubt}", fix)
            continue
        if applies_to_any_instance:
            danger = (
                "anyone who can use the role on those nodes has the daemon's permissions to launch instances and "
                "replace the join token"
            )
            yield Finding("shared-role", "warn", f"{sharing}: {danger}", f"{fix}; no other policy may allow these")


def _describe_sharing(shared: SharedRole) -> str:
    """Return a text such as "the control plane's role k8s is also that of worker-1 and of EC2NodeClass default"."""
    other_users = []
    if workers := format_name_list(worker.node for worker in shared.workers):
        other_users.append(workers)
    if shared.classes:
        other_users.append(format_node_classes(shared.classes))
    role_name = shared.role.rpartition("/")[2]
    return f"the control plane's role {role_name} is also used by {' and by '.join(other_users)}"
