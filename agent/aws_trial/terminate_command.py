"""Terminates Joinery's instances of a cluster whose control plane is gone, as after a `terraform destroy` too early."""

from functools import cache, partial

import click

from agent.aws.left_disks import list_retained_volumes
from agent.aws.session import AwsSession
from agent.aws_trial.account_checks import identify
from agent.aws_trial.errors import TrialError
from agent.aws_trial.instances import TrialInstance, list_instances, terminate_all
from agent.aws_trial.leftover_resources import BAKED_KINDS, delete_resource, list_resources
from agent.core.lifecycle.retained_volumes import describe
from agent.model import names
from agent.model.commands import delete_node_command, kubectl
from agent.model.user_messages import wrap_message


def terminate_abandoned(session: AwsSession, cluster: str) -> None:
    """List the instances, ask, and terminate them. Clusters that share the name are asked about one by one."""
    account, _ = identify(session)
    place = f"cluster {cluster} in {session.region} of account {account}"
    control_plane = list_instances(session, {names.TAG_CLUSTER: cluster, names.TAG_ROLE: "control-plane"})
    if running := [one.id for one in control_plane if one.state in {"pending", "running"}]:
        pools = kubectl("delete", "nodepools.karpenter.sh", "--all", destroys="the pools")
        raise TrialError(
            f"{place} still has a control plane, which would launch new nodes. "
            f"To remove them, run on {running[0]}: {pools}, and then: "
            f"{delete_node_command('nodes', '-l', names.NODEPOOL)}"
        )
    tags = {names.TAG_CLUSTER: cluster, names.TAG_MANAGED: "true"}
    say_once = cache(lambda what: click.echo(f"Waiting for {what}"))
    for uid in sorted({one.tags[names.TAG_CLUSTER_UID] for one in _list_nodes(session, tags)}):
        find = partial(_list_nodes, session, tags | {names.TAG_CLUSTER_UID: uid})
        click.echo(f"Joinery's instances of {place}, with the cluster UID {uid}:")
        for one in find():
            click.echo(f"  {one.id}  {one.state}  {one.vpc}  {one.tags.get(names.TAG_NAME, '')}")
        click.echo("Answer no if the cluster still exists. A stopped or hand-made control plane is not detected.")
        if click.confirm("Terminate them without a drain, and lose the data on all disks that Joinery has not kept?"):
            terminate_all(session, find, say_once)
    _delete_baked_images(session, cluster)
    for disk in list_retained_volumes(session, cluster):
        click.echo("\n".join(wrap_message("; ".join(describe(disk, session.region)), None)))
    if left := _list_nodes(session, tags):
        raise TrialError(f"these instances still cost money: {', '.join(one.id for one in left)}")
    click.echo(f"Joinery has no instance of {place}.")


def _delete_baked_images(session: AwsSession, cluster: str) -> None:
    """List the baked images and their snapshots, ask, and delete them. A cluster that still exists bakes anew."""
    baked = {names.TAG_BAKE: "*"}
    found = [(kind, one) for kind in BAKED_KINDS for one in list_resources(session, kind, cluster, **baked)]
    if not found:
        return
    click.echo(f"Baked images and their snapshots: {', '.join(one for _, one in found)}")
    if click.confirm("They cost some cents a month. Delete them?"):
        for kind, one in found:
            delete_resource(session, kind, one)


def _list_nodes(session: AwsSession, tags: dict[str, str]) -> list[TrialInstance]:
    """Return the instances with these tags that Joinery has launched."""
    found = list_instances(session, tags)
    return [one for one in found if names.TAG_CLUSTER_UID in one.tags and names.TAG_ROLE not in one.tags]
