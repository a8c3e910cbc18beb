"""`joinery notify`: posts to the webhook that the daemon is down, which the daemon cannot do itself.

systemd runs this command in two ways. A timer runs it to check whether any daemon still renews the leader's Lease. And
the daemon's unit runs it with --stopped whenever the process ends, with the cause in $SERVICE_RESULT and $EXIT_STATUS.

``Webhook`` keeps its state in a file between the runs. So it posts a problem only once, after it has lasted for a
while, and posts again when the problem is over.
"""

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
from agent.report.problems.daemon_problems import failing_daemon_problem, lease_unreadable_problem, no_leader_problem
from agent.report.records.history_record import history_path
from agent.report.serving.webhook import STATE_FILE, Webhook
from agent.report.status_document import Problem
from agent.report.status_problems import DAEMON_DOWN
from agent.settings import Settings, SettingsError, load, load_valid_lines


@click.command(name="notify")
@settings_option
@click.option("--stopped", is_flag=True, help="The daemon has just stopped, for the reason in $SERVICE_RESULT.")
def notify(settings: str, stopped: bool) -> None:
    """Post to the webhook if no daemon is the leader, or if this host's daemon keeps failing.

    systemd runs this every five minutes, and whenever the daemon stops. Like the daemon, it posts once, after three
    minutes. To send a test message: joinery check --send-test

    Exit codes: 0 nothing was due or the message was posted, 1 posting failed, 64 usage error.
    """
    service_result = os.environ.get("SERVICE_RESULT", "success")
    if stopped and service_result == "success":
        return
    loaded_settings, settings_error = _read_settings(settings)
    if loaded_settings.webhook_url is None:
        click.echo("no notification is sent, because webhookUrl is not set")
        return
    # The webhook's HTTP client takes its proxy from the environment.
    os.environ.update(render_options(loaded_settings).proxies.environment(None))

    now = utc_now()
    if stopped:
        exit_cause = _describe_exit(service_result, os.environ.get("EXIT_STATUS", ""))
        problems = [failing_daemon_problem(socket.gethostname(), settings_error or exit_cause)]
        problem_began_at = None
    else:
        problems, problem_began_at = _leader_problems(loaded_settings, now)

    webhook = Webhook(loaded_settings.webhook_url, history_path(loaded_settings).with_name(STATE_FILE))
    # This command checks only whether the daemon is down, so it must not declare other problems to be over.
    webhook.update(
        loaded_settings.cluster_name,
        problems,
        now,
        is_checked=lambda problem: problem.topic == DAEMON_DOWN,
        since=problem_began_at,
    )
    for problem in problems:
        click.echo(problem.message)
    if webhook.failure:
        raise click.ClickException(f"posting to webhookUrl failed: {webhook.failure}")


def _describe_exit(service_result: str, exit_status: str) -> str:
    """Return how the daemon ended, from systemd's $SERVICE_RESULT and $EXIT_STATUS. The latter may be empty."""
    if exit_status and service_result in {"signal", "core-dump"}:
        return f"it was killed by the signal {exit_status}"
    if exit_status and service_result == "exit-code":
        return f"it exited with code {exit_status}"
    return f'it stopped with the systemd result "{service_result}"'


def _read_settings(path: str) -> tuple[Settings, str]:
    """Return the settings, and an error message that is "" if the file is valid.

    An invalid file may be why the daemon is down, so its valid settings are still returned. Raises ``ClickException``
    if there is no such file.
    """
    try:
        return load(path), ""
    except SettingsError as error:
        if not Path(path).is_file():
            raise click.ClickException(str(error)) from error
        # The validation errors are not quoted, because they can contain a secret URL.
        return load_valid_lines(path), f"{path} is not valid"


def _leader_problems(settings: Settings, now: datetime) -> tuple[list[Problem], datetime | None]:
    """Return a problem if no daemon is the leader or the Lease cannot be read, and the Lease's last renewal, if any."""
    try:
        with KubeApi.from_kubeconfig(settings.kubeconfig, throttle_retry_seconds=0) as api:
            lease = read_lease(api, settings.namespace, missing_leader.LEASE_NAME)
    except KubeError as error:
        return [lease_unreadable_problem(socket.gethostname(), str(error))], None

    no_leader_message = missing_leader.describe_missing_leader(lease, now)
    # A cluster that has never had a leader is still being set up, or has only a daemon with --dry-run.
    has_had_leader = lease.renew_time is not None
    problems = [no_leader_problem(no_leader_message)] if no_leader_message and has_had_leader else []
    return problems, lease.renew_time
