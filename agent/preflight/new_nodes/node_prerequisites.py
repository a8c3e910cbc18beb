"""Checks three small things that would surprise the user on a new node, although it joins and becomes Ready.

* It has no SSH key pair, unlike the fixed workers (the nodes that Joinery did not launch).
* Its kubelet ignores a field of ``spec.kubelet``, because the field is newer than the cluster.
* Its serving certificate is denied by another CSR approver, so that `kubectl logs` and `kubectl exec` fail.
"""

from collections.abc import Iterator

from agent.kube import api_paths
from agent.manifests.kinds.kubelet_config import fields_too_new
from agent.model import names
from agent.model.reasons import pluralize
from agent.preflight.check_context import CheckContext
from agent.preflight.finding import Finding
from agent.preflight.list_formatting import format_name_list, format_node_classes
from agent.preflight.pod_inspection import RunningPod, find_env_or_flag


def check_workers(context: CheckContext) -> Iterator[Finding]:
    """Report how many fixed nodes the other checks compare the classes with, and warn if only those have an SSH key."""
    fixed_node_count = len(context.list_objects(api_paths.nodes(), f"!{names.NODEPOOL}"))  # those without this label
    # ``context.workers`` has only those fixed nodes whose instance was found in EC2.
    if fixed_node_count and not context.workers:
        message = (
            f"Joinery found no EC2 instance for the cluster's {pluralize(fixed_node_count, 'node')}, so it cannot "
            "compare EC2NodeClasses with your existing instances"
        )
        yield Finding(
            "workers", "unknown", message, "make sure that the region setting matches the region of your instances"
        )
    elif context.workers:
        nodes = pluralize(len(context.workers), "node")
        message = f"other checks compare your EC2NodeClasses with the {nodes} that Joinery did not launch"
        yield Finding("workers", "ok", message)
    else:
        message = (
            "the cluster has no nodes outside Joinery's NodePools, so there are none to compare EC2NodeClasses with"
        )
        yield Finding("workers", "ok", message)
    yield from _check_ssh_keys(context)


def _check_ssh_keys(context: CheckContext) -> Iterator[Finding]:
    key_names = [worker.key_name for worker in context.workers if worker.key_name and not worker.is_control_plane]
    if not key_names:
        return
    classes_without_key = [name for name, spec in context.class_specs.items() if not spec.key_name]
    if classes_without_key:
        classes = format_node_classes(classes_without_key)
        message = (
            f"your workers have the SSH key pair {format_name_list(key_names)}, but nodes of {classes} are launched "
            "without a key pair"
        )
        most_common_key = max(key_names, key=key_names.count)
        yield Finding("ssh-key", "warn", message, f"to log in to its nodes, set spec.keyName: {most_common_key}")


def check_kubelet_fields(context: CheckContext) -> Iterator[Finding]:
    """Warn about each class that sets kubelet fields which the cluster's Kubernetes version does not have yet."""
    for name, spec in context.class_specs.items():
        first_minor_by_field = fields_too_new(spec.kubelet, context.facts.minor_number)
        if first_minor_by_field:
            fields = ", ".join(f"{field} (from 1.{minor})" for field, minor in first_minor_by_field.items())
            message = f"{format_node_classes([name])}: a kubelet of {context.facts.minor} ignores {fields}"
            yield Finding("kubelet-fields", "warn", message, "remove that from spec.kubelet, or upgrade Kubernetes")


def check_other_approver(context: CheckContext) -> Iterator[Finding]:
    """Warn if kubelet-csr-approver may deny the serving certificates of new nodes, whose names it does not expect."""
    # Only a kubelet with serverTLSBootstrap requests a serving certificate.
    cluster_default = context.facts.kubelet.get("serverTLSBootstrap")
    class_names = [
        name for name, spec in context.class_specs.items() if spec.kubelet.get("serverTLSBootstrap", cluster_default)
    ]
    approvers = [pod.workload for pod in context.pods if _is_approver_that_denies(pod)]
    if class_names and approvers:
        message = (
            f"{format_name_list(approvers)} denies the kubelet serving certificate of any node with an unexpected or "
            f"unresolvable name; if that happens to nodes of {format_node_classes(class_names)}, kubectl logs and "
            "exec fail for their pods"
        )
        yield Finding(
            "approver",
            "warn",
            message,
            "set the approver's environment variable SKIP_DENY_STEP=true, so that it only approves",
        )


def _is_approver_that_denies(pod: RunningPod) -> bool:
    if not pod.runs("kubelet-csr-approver"):
        return False
    variable = find_env_or_flag(pod.spec, "SKIP_DENY_STEP")
    flag = find_env_or_flag(pod.spec, "skip-deny-step")
    return "true" not in {variable, flag}
