"""Checks that the daemon may retain EBS volumes with data, and reports those that have outlived their instances.

Joinery does not remove a node that has data, but EC2 can still terminate the instance. So the daemon turns off
DeleteOnTermination for such a node's volumes, and afterwards lists the volumes that remain, because they cost money.
Each step needs one IAM permission. Everything else works without them, so a missing one is only a warning.
"""

from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from agent.aws.ec2 import Ec2
from agent.aws.errors import Denied
from agent.aws.left_disks import list_retained_volumes
from agent.core.lifecycle import retained_volumes
from agent.kube.raw_objects import uid_of_cluster
from agent.model import names
from agent.preflight.account.iam_simulation import ANY_INSTANCE, PRINT_POLICY_ADVICE, caller_role_arn, is_allowed
from agent.preflight.check_context import CheckContext
from agent.preflight.finding import Finding, FindingSummary, UntestedFinding

CHECK: Final = "disks"
_RETAIN_ACTION: Final = "ec2:ModifyInstanceAttribute"
_LIST_ACTION: Final = "ec2:DescribeVolumes"
_CONSEQUENCE_IF_DENIED: Final = {
    _RETAIN_ACTION: "a disk with data is deleted when its instance is terminated, for example by a spot interruption",
    _LIST_ACTION: "leftover disks cost money and are not reported",
}

type _Permissions = dict[str, bool]
"""Whether each IAM action is allowed. An action that could not be checked has no entry."""


def check_disk_permissions(context: CheckContext) -> Iterator[Finding]:
    """Yield a finding for each of the two permissions that is missing or unknown, or else a single "ok"."""
    permissions = _try_permissions(context) if context.is_daemon else _simulate_permissions(context)
    fix = f"apply the current Terraform modules, or apply the daemon's policy again; {PRINT_POLICY_ADVICE}"
    # Both warnings get the same summary, so that only one line is printed without `-v`.
    consequences = ", and ".join(
        consequence for action, consequence in _CONSEQUENCE_IF_DENIED.items() if permissions.get(action) is False
    )
    summary = FindingSummary(
        f"the daemon's policy lacks permissions, so {consequences}", "`joinery import node --iam shell`"
    )

    for action, consequence in _CONSEQUENCE_IF_DENIED.items():
        if action not in permissions:
            yield UntestedFinding(CHECK, "unknown", f"could not check whether the daemon is allowed to call {action}")
        elif not permissions[action]:
            yield Finding(CHECK, "warn", f"the daemon is not allowed to call {action}, so {consequence}", fix, summary)
    if permissions.get(_RETAIN_ACTION) and permissions.get(_LIST_ACTION):
        yield Finding(
            CHECK,
            "ok",
            (
                "the daemon is allowed to retain EBS volumes with data when their instance is terminated, and to list "
                "those volumes"
            ),
        )


def check_retained_disks(context: CheckContext) -> Iterator[Finding]:
    """Warn about each retained volume that has outlived its instance."""
    # ``check_disk_permissions`` reports it if the daemon may not list volumes. A user's own denial is raised below.
    if context.is_daemon and not _may_list_volumes(context):
        return
    settings = context.settings
    volumes = list_retained_volumes(context.session, settings.cluster_name)
    for volume in retained_volumes.exclude_other_clusters(volumes, settings.other_clusters):
        message, fix = retained_volumes.describe(volume, settings.region)
        yield Finding(CHECK, "warn", message, fix)


def _try_permissions(context: CheckContext) -> _Permissions:
    """Test the permissions with real calls and a dry run. This is for a caller with the daemon's own role."""
    cluster_name = context.settings.cluster_name
    cluster_uid = uid_of_cluster(context.api)
    ec2 = Ec2(context.session, cluster_name, cluster_uid)
    running_ids = [
        instance.id
        for instance in ec2.list_instances()
        if instance.state == "running" and instance.is_ours(cluster_name, cluster_uid)
    ]
    permissions = {_LIST_ACTION: _may_list_volumes(context)}

    if not running_ids:
        # The dry run needs one of Joinery's instances, so simulate the call instead, if the caller may.
        with suppress(Denied):
            permissions[_RETAIN_ACTION] = _is_allowed_in_simulation(context, caller_role_arn(context), _RETAIN_ACTION)
        return permissions
    try:
        ec2.check_can_retain_disks(running_ids[0])
    except Denied:
        permissions[_RETAIN_ACTION] = False
    else:
        permissions[_RETAIN_ACTION] = True
    return permissions


def _may_list_volumes(context: CheckContext) -> bool:
    try:
        list_retained_volumes(context.session, context.settings.cluster_name)
    except Denied as error:
        if error.denial is None:
            raise  # not caused by an IAM policy, but for example by missing credentials
        return False
    return True


def _simulate_permissions(context: CheckContext) -> _Permissions:
    """Simulate the calls for the control plane's roles, all of which must be allowed. Empty if that is not possible."""
    try:
        roles = context.daemon_roles
        if not roles:
            return {}
        permissions: _Permissions = {}
        for action in _CONSEQUENCE_IF_DENIED:
            permissions[action] = all(_is_allowed_in_simulation(context, role, action) for role in roles)
    except Denied:
        return {}
    return permissions


def _is_allowed_in_simulation(context: CheckContext, role: str, action: str) -> bool:
    """Return whether IAM's policy simulator allows the action for an instance that has Joinery's tags."""
    condition_values = {
        f"aws:ResourceTag/{names.TAG_CLUSTER}": context.settings.cluster_name,
        f"aws:ResourceTag/{names.TAG_MANAGED}": "true",
    }
    instance_arn = f"arn:{context.partition}:ec2:{context.settings.region}:{context.account}:instance/{ANY_INSTANCE}"
    resource = instance_arn if action == _RETAIN_ACTION else "*"  # Describe actions take no resource
    return is_allowed(context, role, action, resource, condition_values)
