"""The fallback for when no daemon answers: reads the cluster and computes the plan in this process."""

from contextlib import suppress
from pathlib import Path

import click
import msgspec

from agent.aws.bundled_instance_types import price_table, shipped_catalog
from agent.cli.admin_kubeconfig import admin_kubeconfig
from agent.cli.planning import plan_options
from agent.cli.planning.snapshot_input import ClusterUnreadable, plan_sources
from agent.kube.api import KubeApi
from agent.kube.errors import KubeError
from agent.kube.metrics_api import read_used_memory
from agent.model import names
from agent.model.plan import Cluster, Plan, Snapshot
from agent.report.problems import missing_leader
from agent.report.problems.detection import no_leader
from agent.report.status.document_builder import summary
from agent.report.status_document import Fleet
from agent.settings import Settings, SettingsError, load


def snapshot_and_plan(
    why: str, settings: str, kubeconfig: str | None, *, heed_pause: bool = True
) -> tuple[Snapshot, Plan]:
    """Read the cluster and compute a snapshot and a plan in this process, using the prices that ship with Joinery.

    ``why`` is the reason that the daemon could not be asked; it is printed as a note. Without ``heed_pause``, a pause
    counts as ended.
    """
    answer = read_cluster(settings, kubeconfig, heed_pause=heed_pause, why=why)
    say_without_daemon(why)
    return answer.snapshot, answer.plan


def read_cluster(
    settings: str, kubeconfig: str | None, *, heed_pause: bool = True, why: str = ""
) -> plan_options.Answer:
    """Read the cluster and plan for it. If that fails, the error begins with ``why``."""
    known = _cluster_overrides(settings)
    try:
        question = plan_options.Question((), None, None, known, kubeconfig, None)
        answer = plan_sources(question, disrupt=True, heed_pause=heed_pause)
    except ClusterUnreadable as error:
        # Unlike `joinery plan`, these commands take no files.
        raise click.ClickException(
            f"{why}, and the cluster cannot be read: {error.why}" if why else error.why
        ) from error
    if known:
        return answer
    # Without settings the cluster's name is unknown, but the nodes' labels give the region.
    region = next((r for n in answer.snapshot.nodes if (r := n.meta.labels.get(names.REGION))), "")
    snapshot = msgspec.structs.replace(answer.snapshot, cluster=Cluster("", "", region))
    return msgspec.structs.replace(answer, snapshot=snapshot)


def say_without_daemon(why: str) -> None:
    """Print the notes that the cluster was read instead of the daemon's snapshot, and which prices that has."""
    shipped = shipped_catalog()
    prices = f"prices are list prices of {shipped.region} of {shipped.date}, and spot counts at the on-demand price"
    plan_options.say([f"{why}; reading the cluster instead", prices])


def fleet_from_cluster(why: str, settings: str, kubeconfig: str | None) -> Fleet:
    """Compute the cluster's status from the API server, without a daemon.

    If no daemon is the leader, the status lists that as a problem. ``why`` is the reason that the daemon could not be
    asked; it is printed as a note.
    """
    snapshot, plan = snapshot_and_plan(why, settings, kubeconfig)
    loaded = _load_settings_if_valid(settings)
    namespace = loaded.namespace if loaded is not None else names.NAMESPACE
    try:
        with KubeApi.from_kubeconfig(admin_kubeconfig(kubeconfig)) as api:
            unled = missing_leader.no_leader_since(api, namespace, snapshot.now)
            with suppress(KubeError):  # the status then says that the use is not known
                snapshot = msgspec.structs.replace(snapshot, used_memory=read_used_memory(api))
    except KubeError as error:
        raise click.ClickException(str(error)) from error
    fleet = summary(snapshot, plan, price_table(snapshot.cluster.region), unled)
    return msgspec.structs.replace(fleet, trouble=(no_leader(unled), *fleet.trouble)) if unled else fleet


def _cluster_overrides(settings: str) -> tuple[str, ...]:
    """Return the cluster's name, region and namespace as KEY=VALUE overrides; empty without valid settings."""
    loaded = _load_settings_if_valid(settings)
    if loaded is None:
        return ()
    return f"clusterName={loaded.cluster_name}", f"region={loaded.region}", f"namespace={loaded.namespace}"


def _load_settings_if_valid(settings: str) -> Settings | None:
    """Load the settings, or return None if they are missing or invalid. Other commands report what is wrong."""
    try:
        return load(settings) if Path(settings).is_file() else None
    except SettingsError:
        return None
