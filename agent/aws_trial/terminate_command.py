"""Implements `make aws-terminate`, which cleans up after a cluster whose control plane is gone.

Terraform does not know the instances that Joinery launches. If a user runs `terraform destroy` before removing them,
they keep running, and no daemon is left to terminate them. This command finds them by their tags.

It cannot drain the nodes, and cannot be sure that the cluster is gone. So it asks before every deletion.
"""

from functools import cache, partial

import click

from agent.aws.left_disks import list_retained_volumes
from agent.aws.session import AwsSession
from agent.aws_trial.account_checks import get_caller_identity
from agent.aws_trial.errors import TrialError
from agent.aws_trial.instances import TrialInstance, list_instances, terminate_all
from agent.aws_trial.leftover_resources import BAKED_IMAGE_KINDS, delete_resource, list_resources
from agent.core.lifecycle.retained_volumes import describe
from agent.model import names
from agent.model.commands import delete_node_command, kubectl
from agent.model.messages.instructions import wrap_message


def terminate_abandoned(session: AwsSession, cluster: str) -> None:
    """List the cluster's instances and baked images, and remove those that the user confirms.

    Raises ``TrialError`` if the cluster still has a control plane, or if any of its instances is left at the end.
    """
    account, _ = get_caller_identity(session)
    cluster_description = f"cluster {cluster} in {session.region} of account {account}"
    _require_no_control_plane(session, cluster, cluster_description)

    tags = {names.TAG_CLUSTER: cluster, names.TAG_MANAGED: "true"}
    _confirm_and_terminate(session, tags, cluster_description)
    _delete_baked_images(session, cluster)

    # Joinery lets volumes with data outlive their instances. They are only listed, for the user to decide.
    for volume in list_retained_volumes(session, cluster):
        message = "; ".join(describe(volume, session.region))
        click.echo("\n".join(wrap_message(message, None)))

    if remaining := _list_joinery_instances(session, tags):
        raise TrialError(f"these instances still cost money: {', '.join(instance.id for instance in remaining)}")
    click.echo(f"Joinery has no instance of {cluster_description}.")


def _require_no_control_plane(session: AwsSession, cluster: str, cluster_description: str) -> None:
    """Raise ``TrialError``, with the commands for an orderly removal, if a control plane from Terraform is running."""
    control_plane = list_instances(session, {names.TAG_CLUSTER: cluster, names.TAG_ROLE: "control-plane"})
    running_ids = [instance.id for instance in control_plane if instance.state in {"pending", "running"}]
    if not running_ids:
        return
    delete_pools = kubectl("delete", "nodepools.karpenter.sh", "--all", destroys="the NodePools")
    raise TrialError(
        f"nothing was terminated, because {cluster_description} still has a control plane, where Joinery would launch "
        f"replacements. To remove Joinery's nodes, log in to the control plane instance {running_ids[0]} and run: "
        f"{delete_pools}. Then terminate the worker instances that Joinery launched: "
        f"{delete_node_command('nodes', '-l', names.NODEPOOL)}"
    )


def _confirm_and_terminate(session: AwsSession, tags: dict[str, str], cluster_description: str) -> None:
    """List Joinery's instances with these tags, and terminate them if the user confirms."""

    @cache  # so that each message is printed only once
    def report_waiting(awaited: str) -> None:
        click.echo(f"Waiting for {awaited}")

    # Several clusters can have the same name, and one of them may still be in use. So each UID is confirmed separately.
    cluster_uids = {instance.tags[names.TAG_CLUSTER_UID] for instance in _list_joinery_instances(session, tags)}
    for uid in sorted(cluster_uids):
        find_instances = partial(_list_joinery_instances, session, tags | {names.TAG_CLUSTER_UID: uid})
        click.echo(f"Joinery's instances of {cluster_description}, with the cluster UID {uid}:")
        for instance in find_instances():
            click.echo(f"  {instance.id}  {instance.state}  {instance.vpc}  {instance.tags.get(names.TAG_NAME, '')}")
        click.echo(
            "Answer no if the cluster still exists. This command cannot detect a control plane that is stopped or "
            "was set up by hand."
        )
        if click.confirm(
            "Terminate these instances without draining them? The data on their disks will be lost, except on EBS "
            "volumes that Joinery has retained."
        ):
            terminate_all(session, find_instances, report_waiting)


def _delete_baked_images(session: AwsSession, cluster: str) -> None:
    """List the AMIs that Joinery has baked (prebuilt) and their snapshots, and delete them if the user confirms.

    They are not told apart by cluster UID. If a cluster of the same name still exists, it just bakes its image again.
    """
    any_bake_tag = {names.TAG_BAKE: "*"}
    resources = []
    for kind in BAKED_IMAGE_KINDS:
        resources += [(kind, resource_id) for resource_id in list_resources(session, kind, cluster, **any_bake_tag)]
    if not resources:
        return

    click.echo(f"Baked images and their snapshots: {', '.join(resource_id for _, resource_id in resources)}")
    if click.confirm("They cost a few cents a month. Delete them?"):
        for kind, resource_id in resources:
            delete_resource(session, kind, resource_id)


def _list_joinery_instances(session: AwsSession, tags: dict[str, str]) -> list[TrialInstance]:
    """Return the instances with these tags that Joinery has launched, which all have a cluster UID.

    Those from Terraform have a role tag. Keep this rule in line with ``Instance.is_ours``.
    """
    return [
        instance
        for instance in list_instances(session, tags)
        if names.TAG_CLUSTER_UID in instance.tags and names.TAG_ROLE not in instance.tags
    ]
