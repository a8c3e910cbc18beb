"""`joinery adopt` and `joinery sweep`: keep or terminate Joinery's instances that have lost their NodeClaims.

These commands let the user decide what happens to such *orphans*. Neither changes an instance itself. Each lists the
orphans, and writes a deadline to Joinery's ConfigMap until which the daemon may rebuild their NodeClaims
(``adoptUntil``) or terminate them (``sweepUntil``). Each also removes the other's deadline, so the later command wins.
"""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from datetime import UTC, timedelta

import click

from agent import wire
from agent.aws.ec2 import Ec2
from agent.aws.errors import AwsError
from agent.aws.orphaned_instance_prices import price_instances_of_earlier_clusters
from agent.cli.admin_kubeconfig import find_admin_kubeconfig, kubeconfig_option
from agent.cli.aws_session import aws_session
from agent.cli.kubeconfig_options import echo
from agent.cli.leader_check import note_if_no_leader
from agent.cli.options import settings_option
from agent.core.lifecycle.orphaned_instances import find_orphans
from agent.core.state.cluster import ClusterState
from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.clock import utc_now
from agent.kube.errors import KubeError
from agent.kube.raw_objects import uid_of_cluster
from agent.kube.state_configmap import update_state_configmap
from agent.model.commands import SWEEP_COMMAND
from agent.model.ec2 import Instance
from agent.model.inputs.snapshot import ClusterIdentity, Snapshot
from agent.model.kubernetes import NodeClaim
from agent.settings import Settings, SettingsError, load

_PERMISSION_DURATION = timedelta(minutes=10)
"""The help texts and messages below repeat this value."""


@click.command(name="adopt")
@settings_option
@kubeconfig_option
def adopt(settings: str, kubeconfig: str | None) -> None:
    """Keep orphaned instances (launched by Joinery, but without a NodeClaim).

    The daemon recreates the NodeClaims from the instances' tags within the next ten minutes.
    """
    with _connect(settings, kubeconfig) as (loaded_settings, api):
        orphans = _find_orphans(api, loaded_settings)
        _print_orphans(orphans, "to be adopted")
        if orphans:
            update_state_configmap(
                api, {"adoptUntil": _permission_expiry(), "sweepUntil": None}, loaded_settings.namespace
            )
            echo("the daemon now has ten minutes to adopt these instances by recreating their NodeClaims")
            echo(
                "if one of these instances has no Node object, Joinery keeps the instance; reboot it so that it "
                "joins the cluster again"
            )
            note_if_no_leader(api, loaded_settings.namespace)


@click.command(name="sweep")
@click.option("--yes", is_flag=True, help="Terminate the orphaned instances, instead of only listing them.")
@settings_option
@kubeconfig_option
def sweep(yes: bool, settings: str, kubeconfig: str | None) -> None:
    """List or terminate orphaned instances (launched by Joinery, but without a NodeClaim).

    With --yes, the daemon terminates them within the next ten minutes.
    """
    with _connect(settings, kubeconfig) as (loaded_settings, api):
        orphans = _find_orphans(api, loaded_settings)
        _print_orphans(orphans, "to be terminated" if yes else "without a NodeClaim")
        if orphans and yes:
            update_state_configmap(
                api, {"sweepUntil": _permission_expiry(), "adoptUntil": None}, loaded_settings.namespace
            )
            echo(
                "the daemon now has ten minutes to terminate these instances; if any are left after that, run this "
                "command again"
            )
            note_if_no_leader(api, loaded_settings.namespace)
        elif orphans:
            echo(f"to terminate them: {SWEEP_COMMAND}; to keep them: `joinery adopt`")


@contextmanager
def _connect(settings_path: str, kubeconfig: str | None) -> Iterator[tuple[Settings, KubeApi]]:
    """Yield the settings and an administrator's API client, and turn errors into a ``ClickException``."""
    try:
        settings = load(settings_path)
        with KubeApi.from_kubeconfig(find_admin_kubeconfig(kubeconfig)) as api:
            yield settings, api
    except (SettingsError, KubeError, AwsError) as error:
        raise click.ClickException(str(error)) from error


def _find_orphans(api: KubeApi, settings: Settings) -> tuple[Instance, ...]:
    """Return Joinery's live instances that have no NodeClaim, by the same rule that the daemon uses.

    Also prints the instances that are left from earlier clusters of the same name, which neither command touches.
    """
    cluster = ClusterIdentity(settings.cluster_name, uid_of_cluster(api), settings.region)
    claims: list[NodeClaim] = []
    for page in api.pages(api_paths.node_claims()):
        claims += wire.node_claims(page)
    with closing(aws_session(settings)) as session:
        instances = Ec2(session, cluster.name, cluster.uid).list_instances()
        snapshot = Snapshot(utc_now(), cluster, settings.for_decisions, claims=tuple(claims), instances=instances)
        for problem, advice in price_instances_of_earlier_clusters(session, snapshot):
            echo(f"{problem}; this command does not change them\n{advice}\n\nin this cluster:")
    return find_orphans(ClusterState.of(snapshot))


def _print_orphans(orphans: tuple[Instance, ...], total_suffix: str) -> None:
    """Print a line for each instance, and then their number with the suffix, as in "3 to be adopted"."""
    if not orphans:
        echo("every instance that Joinery launched has a NodeClaim")
        return
    for instance in orphans:
        launched_at = instance.launched_at.astimezone(UTC)
        pool = instance.pool or "-"
        echo(f"{instance.id}  {instance.instance_type}  {instance.zone}  {pool}  since {launched_at:%F %T} UTC")
    echo(f"{len(orphans)} {total_suffix}")


def _permission_expiry() -> str:
    return (utc_now() + _PERMISSION_DURATION).replace(microsecond=0).isoformat()
