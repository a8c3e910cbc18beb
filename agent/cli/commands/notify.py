"""`joinery notify`: posts to the webhook when the daemon is down and cannot do that itself. systemd runs it."""

import os
import socket
from datetime import datetime
from pathlib import Path

import click

from agent.cli.options import settings_option
from agent.join.userdata import render_options
from agent.kube.api import KubeApi
from agent.kube.clock import utc_now
from agent.kube.errors import KubeError
from agent.kube.running_controllers import read_lease
from agent.report.problems import missing_leader
from agent.report.problems.detection import daemon_fails, lease_unreadable, no_leader
from agent.report.records.cost_history import history_path
from agent.report.serving.webhook import STATE_FILE, Webhook
from agent.report.status_document import DAEMON_DOWN, Trouble
from agent.settings import Settings, SettingsError, load, salvage


@click.command(name="notify")
@settings_option
@click.option("--stopped", is_flag=True, help="The daemon has just ended, for the reason in $SERVICE_RESULT.")
def notify(settings: str, stopped: bool) -> None:
    """Post to the webhook if no daemon leads, or if this machine's daemon keeps failing.

    systemd runs this every five minutes, and whenever the daemon ends. Like the daemon, it posts once, after three
    minutes. To send a test message: joinery check --send-test

    Exit codes: 0 nothing was due or it was posted, 1 it could not be posted, 64 wrong usage.
    """
    result = os.environ.get("SERVICE_RESULT", "success")
    if stopped and result == "success":
        return
    loaded, faults = _read_settings(settings)
    if loaded.webhook_url is None:
        click.echo("nobody is notified, because the settings have no webhookUrl")
        return
    os.environ.update(render_options(loaded).proxies.environment(None))
    now, since = utc_now(), None
    if stopped:
        status = os.environ.get("EXIT_STATUS")
        troubles = [daemon_fails(socket.gethostname(), faults or f"{result}{f' {status}' if status else ''}")]
    else:
        troubles, since = _leader_troubles(loaded, now)
    webhook = Webhook(loaded.webhook_url, history_path(loaded).with_name(STATE_FILE))
    webhook.update(loaded.cluster_name, troubles, now, is_looked_for=lambda t: t.topic == DAEMON_DOWN, since=since)
    for trouble in troubles:
        click.echo(trouble.message)
    if webhook.failure:
        raise click.ClickException(f"nothing could be posted to webhookUrl: {webhook.failure}")


def _read_settings(path: str) -> tuple[Settings, str]:
    """Return the settings, and a clause that is empty unless they are invalid, in which case the valid ones are used.

    Raises ``ClickException`` if there is no such file.
    """
    try:
        return load(path), ""
    except SettingsError as error:
        if not Path(path).is_file():
            raise click.ClickException(str(error)) from error
        # The faults are not quoted, because they can contain a secret URL.
        return salvage(path), f"{path} is not valid"


def _leader_troubles(settings: Settings, now: datetime) -> tuple[list[Trouble], datetime | None]:
    """Return the trouble that no daemon leads or that this cannot be found out, if any, and since when, if known.

    A cluster that no daemon has ever led is being set up or only observed, which is no trouble.
    """
    try:
        with KubeApi.from_kubeconfig(settings.kubeconfig, patience_seconds=0) as api:
            lease = read_lease(api, settings.namespace, missing_leader.LEASE)
    except KubeError as error:
        return [lease_unreadable(socket.gethostname(), str(error))], None
    unled = missing_leader.no_leader_clause(lease, now)
    return ([no_leader(unled)] if unled and lease.renew_time is not None else []), lease.renew_time
