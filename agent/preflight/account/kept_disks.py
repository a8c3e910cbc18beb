"""Checks that the daemon may keep the disks that hold data, and names those that have outlived their instances."""

from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from agent.aws.ec2 import Ec2
from agent.aws.errors import Denied
from agent.aws.left_disks import list_retained_volumes
from agent.core.lifecycle import retained_volumes
from agent.kube.installation.object_kinds import uid_of_cluster
from agent.model import names
from agent.preflight.account.iam_simulation import ANY_INSTANCE, GRANT, is_allowed, own_role
from agent.preflight.check_context import CheckContext
from agent.preflight.finding import Finding, FindingSummary, UntestedFinding

CHECK: Final = "disks"
_KEEP: Final = "ec2:ModifyInstanceAttribute"
_LIST: Final = "ec2:DescribeVolumes"
_WITHOUT: Final = {
    _KEEP: "a disk with data ends with its instance, as after a spot interruption",
    _LIST: "nobody is told of a disk that is left and costs money",
}


def check_disk_rights(site: CheckContext) -> Iterator[Finding]:
    """Check the two rights. Everything else works without them."""
    rights = _tried_rights(site) if site.is_daemon else _simulated_rights(site)
    fix = f"apply today's Terraform modules, or apply the daemon's policy again; {GRANT}"
    harms = ", and ".join(harm for action, harm in _WITHOUT.items() if rights.get(action) is False)
    brief = FindingSummary(f"the daemon's policy lacks rights, so {harms}", "`joinery import node --iam shell`")
    for action, consequence in _WITHOUT.items():
        if action not in rights:
            yield UntestedFinding(CHECK, "unknown", f"whether the daemon may call {action} could not be checked")
        elif not rights[action]:
            yield Finding(CHECK, "warn", f"the daemon may not call {action}, so {consequence}", fix, brief)
    if all(map(rights.get, _WITHOUT)):
        yield Finding(CHECK, "ok", "the daemon may keep disks with data, and list those that are left")


def check_left_disks(site: CheckContext) -> Iterator[Finding]:
    """Warn of each disk that has outlived its instance."""
    if site.is_daemon and not _may_list(site):
        return  # the other check says so
    for disk in retained_volumes.exclude_other_clusters(
        list_retained_volumes(site.session, site.settings.cluster_name), site.settings.other_clusters
    ):
        yield Finding(CHECK, "warn", *retained_volumes.describe(disk, site.settings.region))


def _tried_rights(site: CheckContext) -> dict[str, bool]:
    """Return whether the caller has each right. A dry run needs one of Joinery's instances; else IAM simulates."""
    cluster = site.settings.cluster_name, uid_of_cluster(site.api)
    ec2 = Ec2(site.session, *cluster)
    running = next((m for m in ec2.machines() if m.state == "running" and m.is_ours(*cluster)), None)
    rights = {_LIST: _may_list(site)}
    if running is None:
        with suppress(Denied):
            rights[_KEEP] = _would_allow(site, own_role(site), _KEEP)
        return rights
    try:
        ec2.try_keeping_disks(running.id)
    except Denied:
        return rights | {_KEEP: False}
    return rights | {_KEEP: True}


def _may_list(site: CheckContext) -> bool:
    try:
        list_retained_volumes(site.session, site.settings.cluster_name)
    except Denied as error:
        if error.denial is None:
            raise
        return False
    return True


def _simulated_rights(site: CheckContext) -> dict[str, bool]:
    """Return whether the control plane's roles have each right; empty if IAM does not tell."""
    with suppress(Denied):
        if roles := site.daemon_roles:
            return {action: all(_would_allow(site, role, action) for role in roles) for action in _WITHOUT}
    return {}


def _would_allow(site: CheckContext, role: str, action: str) -> bool:
    tags = {names.TAG_CLUSTER: site.settings.cluster_name, names.TAG_MANAGED: "true"}
    instance = f"arn:{site.partition}:ec2:{site.settings.region}:{site.account}:instance/{ANY_INSTANCE}"
    context = {f"aws:ResourceTag/{key}": value for key, value in tags.items()}
    return is_allowed(site, role, action, instance if action == _KEEP else "*", context)
