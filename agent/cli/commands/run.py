"""`joinery run`: the entry point of the daemon, which systemd starts on each control-plane node.

It loads the settings, sets up logging, creates the ``Daemon`` and connects it to the reporting (status page, metrics
and webhook). The control loop itself is in ``agent.daemon``.
"""

import logging
import os
import socket
import sys

import click
import structlog

from agent import __version__
from agent.aws.errors import AwsError
from agent.cli.aws_session import aws_session
from agent.cli.kubeconfig_options import daemon_kubeconfig_option
from agent.cli.options import settings_option
from agent.daemon.startup_and_shutdown import Daemon, RunOptions, StartupError, ensure_karpenter_is_stopped
from agent.daemon.status_publisher import PUBLISH_INTERVAL_SECONDS, StatusPublisher
from agent.kube.api import KubeApi
from agent.kube.errors import KubeError
from agent.model import names
from agent.model.kubernetes import Namespace
from agent.report.serving.reporter import Reporter
from agent.report.status_document import DaemonStatus
from agent.settings import Settings, SettingsError, keys_without_value, load


@click.command(name="run")
@settings_option
@daemon_kubeconfig_option
@click.option("--dry-run", is_flag=True, help="Log what would be done, and change nothing.")
@click.option("--once", is_flag=True, help="Decide and act once, then exit.")
def run(settings: str, kubeconfig: str | None, dry_run: bool, once: bool) -> None:
    """Run the autoscaler until SIGTERM or Ctrl-C.

    Exit codes: 0 stopped by a signal, 1 it could not start or a part of it failed, 64 usage error.
    """
    try:
        loaded_settings = load(settings)
        empty_setting_names = keys_without_value(settings)
    except SettingsError as error:
        raise click.ClickException(f"the settings are not valid:\n{error}") from error
    log_to_stdout(loaded_settings)
    for name in empty_setting_names:
        structlog.get_logger(__name__).warning("settings.empty", setting=name, means="unset")

    daemon = _create_daemon(loaded_settings, kubeconfig, RunOptions(dry_run=dry_run, once=once))
    # This writes the log and Events. `kubectl describe` finds a namespace's Events only by its UID.
    daemon.cycle_logger.namespace_uid = lambda name: _namespace_uid(daemon.cache.get("namespaces", name))
    if not once:
        reporter = Reporter(
            loaded_settings,
            daemon.cycle_logger,
            daemon.api,
            lambda: _daemon_state(daemon),
            daemon.problems,
            daemon.pricing.catalog,
        )
        reporter.start(daemon.job_scheduler.every)
        if not dry_run:
            _start_status_publisher(daemon, reporter)
    daemon.run()


def _start_status_publisher(daemon: Daemon, reporter: Reporter) -> None:
    """Have the daemon write its status to a ConfigMap while it is the leader, for commands on other computers."""
    reporter.load_previous_status()
    publisher = StatusPublisher(daemon.api, daemon.settings, daemon.leadership.leading, reporter.published)
    # Readers trust the ConfigMap only while this annotation on the Lease says that it is up to date.
    daemon.lease.holder_annotations = lambda: {
        names.STATUS_PUBLISHED_BY: daemon.identity if publisher.is_current() else ""
    }
    daemon.job_scheduler.every(PUBLISH_INTERVAL_SECONDS, "status", publisher.publish)


def _namespace_uid(namespace: Namespace | None) -> str:
    return namespace.meta.uid if namespace is not None else ""


def _daemon_state(daemon: Daemon) -> DaemonStatus:
    """Return the daemon's own state for the status page: version, host, leadership and any read failures."""
    error_by_source = {
        "EC2": daemon.instance_poller.read_error,
        "the catalogue": daemon.pricing.catalog_error,
        "the API server": daemon.cache.required_kind_error,
    }
    return DaemonStatus(
        version=__version__,
        host=socket.gethostname(),
        leading=daemon.options.dry_run or daemon.leadership.leading(),
        leader=daemon.leadership.holder(),
        dry_run=daemon.options.dry_run,
        faults=tuple(f"{source} cannot be read: {error}" for source, error in error_by_source.items() if error),
        is_denied=daemon.instance_poller.is_denied,
        stuck=daemon.health.why_stuck(),
    )


def _create_daemon(settings: Settings, kubeconfig: str | None, options: RunOptions) -> Daemon:
    """Create the daemon with its Kubernetes and AWS clients.

    Raises ``ClickException`` if that fails or if Karpenter is running; systemd then restarts the process.
    """
    try:
        # The client need not retry failed requests, because the next cycle does.
        api = KubeApi.from_kubeconfig(kubeconfig or settings.kubeconfig, throttle_retry_seconds=0)
        ensure_karpenter_is_stopped(api)
        return Daemon(settings, api, aws_session(settings), options)
    except (KubeError, AwsError, StartupError) as error:
        raise click.ClickException(str(error)) from error


def create_log_renderer(settings: Settings) -> structlog.types.Processor:
    """Return the log renderer that the settings choose. "auto" means readable text on a terminal, otherwise JSON."""
    is_terminal = sys.stdout.isatty()
    if settings.log_format == "console" or (settings.log_format == "auto" and is_terminal):
        return structlog.dev.ConsoleRenderer(colors=is_terminal and not os.environ.get("NO_COLOR"))
    return structlog.processors.JSONRenderer()


def log_to_stdout(settings: Settings) -> None:
    """Configure logging to write one line for each event, with its fields, to standard output."""
    level = logging.getLevelNamesMapping()[settings.log_level.upper()]
    shared_processors: list[structlog.types.Processor] = [
        structlog.contextvars.merge_contextvars,
        structlog.processors.add_log_level,
        structlog.processors.TimeStamper(fmt="iso", utc=True, key="time"),
        structlog.processors.format_exc_info,
    ]
    structlog.configure(
        processors=[*shared_processors, create_log_renderer(settings)],
        wrapper_class=structlog.make_filtering_bound_logger(level),
        # This logger writes each line in one call, so the lines of several threads do not mix.
        logger_factory=structlog.WriteLoggerFactory(sys.stdout),
        cache_logger_on_first_use=True,
    )

    # Give the messages of the standard `logging` module, which libraries use, the same format.
    stdlib_processors: list[structlog.types.Processor] = [
        structlog.stdlib.add_logger_name,
        structlog.stdlib.ExtraAdder(),
        *shared_processors,
    ]
    handler = logging.StreamHandler(sys.stdout)
    handler.setFormatter(
        structlog.stdlib.ProcessorFormatter(create_log_renderer(settings), foreign_pre_chain=stdlib_processors)
    )
    # Libraries log nothing below WARNING, whatever the setting, because their debug lines contain keys and tokens.
    logging.basicConfig(level=max(level, logging.WARNING), handlers=[handler])
    logging.getLogger("agent").setLevel(level)
