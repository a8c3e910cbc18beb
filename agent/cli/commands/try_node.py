"""`joinery try`: tests a NodePool by launching one node, running pods on it, and terminating it.

A mistake in IAM, the network or the AMI shows only when an instance tries to join. This command finds it before real
pods depend on the pool. Such a test launch is called a *trial*. ``agent.try_node`` runs its ``STEPS``; this module asks
for confirmation, prints each step's outcome, and writes a bug report if one fails.

The instance must never be left running. So signals only set a flag, errors in writing to the terminal are ignored, and
the NodeClaim carries a deadline after which the daemon deletes it, even if this process has been killed.
"""

import os
import signal
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from copy import copy
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Final

import click
import msgspec

from agent import __version__
from agent.aws.ec2 import Ec2
from agent.aws.errors import AwsError
from agent.cli.admin_kubeconfig import find_admin_kubeconfig, kubeconfig_option
from agent.cli.aws_session import aws_session
from agent.cli.before_trial import check_installation, trial_snapshot, wait_until_ready
from agent.cli.daemon_settings import load_settings
from agent.cli.kubeconfig_options import echo
from agent.cli.options import settings_option
from agent.cli.printing import terminal_width
from agent.core.provisioning.launch_drafts.edits import as_test_node
from agent.kube.api import KubeApi
from agent.kube.clock import utc_now
from agent.kube.errors import KubeError
from agent.kube.raw_objects import Manifest, uid_of_cluster
from agent.migration.existing_nodepools import workers_of
from agent.migration.system_differences import (
    NodeSoftware,
    describe_software_difference,
    read_worker_software,
    remember_trial,
)
from agent.model.actions import Launch
from agent.model.durations import parse_duration_or_none
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import NodePool
from agent.model.messages.instructions import wrap_message
from agent.model.messages.quoting import printable
from agent.model.reasons import describe_os_error, format_duration
from agent.model.user_messages import UserMessage
from agent.report import join_progress
from agent.report.formatting.json_output import API_VERSION, encode_indented_json
from agent.report.join_progress import redact_bootstrap_tokens
from agent.report.plans import snapshot_file
from agent.settings import Settings, SettingsError
from agent.try_node.cleanup import CleanupResult
from agent.try_node.instance_choice import TrialSetupError, cheapest_launch
from agent.try_node.next_command import suggest_next_command
from agent.try_node.peer_and_image_choice import select_probe_targets
from agent.try_node.probe_pods import PROBE_IMAGE
from agent.try_node.runner import NodeTrial, StepOutcome
from agent.try_node.step_failures import StepFailure
from agent.try_node.step_verdicts import STEPS, ObservedState

_DEFAULT_TIMEOUTS: Final = {
    "request": 120,
    "ready": 300,
    "pod": 180,
    "daemonsets": 180,
    "service": 60,
    "dns": 60,
    "peer": 120,
    "pull": 180,
}
"""In seconds, by step. A new step needs an entry here, or it counts as one of the ``_JOIN_STEPS``."""
_JOIN_STEPS: Final = tuple(step for step in STEPS if step not in _DEFAULT_TIMEOUTS)
"""The steps "boot", "packages" and "join". Each defaults to the daemon's setting registrationTimeoutSeconds."""
_MAX_TIMEOUT_SECONDS: Final = 7200
_LIFETIME_MARGIN_SECONDS: Final = 60
"""How much longer than all its steps' timeouts the test node may live."""
_CONSOLE_LINES: Final = 20
"""How many lines of the instance's console are shown after a failure."""
_EXIT_CODE_INTERRUPTED: Final = 130
_NANO_USD_PER_USD: Final = 1e9


def _parse_timeouts(_context: click.Context, _parameter: click.Parameter, values: tuple[str, ...]) -> dict[str, int]:
    """Parse the --timeout values into seconds by step. A value without a step name applies to all steps."""
    timeouts: dict[str, int] = {}
    # Sorting puts the values without a step name first, so that those for a single step override them.
    for step, _, text in sorted(value.rpartition("=") for value in values):
        if step and step not in STEPS:
            raise click.BadParameter(f"there is no step {step}; there are: {', '.join(STEPS)}")
        seconds = parse_duration_or_none(text) or 0
        if not 0 < seconds <= _MAX_TIMEOUT_SECONDS:
            raise click.BadParameter(f'"{text}" is not a duration between 1s and 2h, such as 5m')
        affected_steps = (step,) if step else STEPS
        timeouts |= dict.fromkeys(affected_steps, seconds)
    return timeouts


@click.command(name="try")
@click.argument("name", metavar="NODEPOOL")
@click.option("-y", "--yes", is_flag=True, help="Launch the instance without asking.")
@click.option(
    "--timeout",
    "given",
    multiple=True,
    metavar="[STEP=]DURATION",
    callback=_parse_timeouts,
    help="Timeout for one step of the test, such as ready=10m, or for every step, such as 10m. May be repeated.",
)
@click.option(
    "--image",
    default=PROBE_IMAGE,
    metavar="IMAGE",
    help="A busybox image for the test pod.  [default: Kubernetes' own]",
)
@click.option(
    "--pull",
    metavar="IMAGE",
    help="A container image to test pulling on the new node.  [default: one that your pods use]",
)
@settings_option
@kubeconfig_option
def try_(
    *, name: str, yes: bool, given: dict[str, int], image: str, pull: str | None, settings: str, kubeconfig: str | None
) -> None:
    """Test a NodePool: launch its cheapest instance, verify that it joins and runs a pod, and terminate it.

    The command waits until the NodePool is ready, and checks the installation. It then shows each step with its
    duration, and the cost of the test. If a step fails, it shows the cause and the fix, and writes a file for a bug
    report.

    Exit codes: 0 all steps passed, 1 a step failed or no instance can be launched, 64 usage error, 130 interrupted.
    """
    pool_name = name.rpartition("/")[2]  # also accept nodepool/NAME
    try:
        loaded_settings = load_settings(settings, kubeconfig)
        with (
            KubeApi.from_kubeconfig(find_admin_kubeconfig(kubeconfig)) as api,
            closing(aws_session(loaded_settings)) as session,
        ):
            ec2 = Ec2(session, loaded_settings.cluster_name, uid_of_cluster(api))
            wait_until_ready(api, loaded_settings, pool_name)
            # Fail now if the user may not list instances, and so could not verify that the test instance is terminated.
            ec2.list_instances()
            # A failed check does not stop the trial. It only changes the command that is suggested at the end.
            checks_passed = check_installation(
                settings, loaded_settings, find_admin_kubeconfig(kubeconfig), session, pool_name
            )

            snapshot, pool = trial_snapshot(settings, kubeconfig, pool_name)
            launch = cheapest_launch(snapshot, pool)
            timeouts, max_lifetime = _resolve_timeouts(loaded_settings, overrides=given)
            _announce(launch, max_lifetime)
            if not yes:
                _confirm()
                # The pool or the prices may have changed while the prompt was waiting.
                wait_until_ready(api, loaded_settings, pool_name)
                snapshot, pool = trial_snapshot(settings, kubeconfig, pool_name)
                launch = _require_same_offering(launch, cheapest_launch(snapshot, pool))

            # The daemon launches the instance for this NodeClaim, and deletes the NodeClaim at this deadline.
            claim_draft = as_test_node(launch.draft, utc_now() + max_lifetime)
            choose_probe_targets = partial(select_probe_targets, api, session, pool, pull or "")
            trial = NodeTrial(api, ec2, claim_draft, loaded_settings.namespace, image, choose_probe_targets)
            report_node_software = partial(_report_node_software, api, loaded_settings, snapshot, pool)
            exit_code = _run_trial(trial, timeouts, launch, snapshot, pool, report_node_software)
    except (AwsError, KubeError, SettingsError, TrialSetupError) as error:
        lines = f"{error}. Nothing was launched".split("\n")
        raise click.ClickException("\n".join(printable(line) for line in lines)) from error

    if exit_code == 0:
        _print_line(suggest_next_command(snapshot, pool, checks_passed=checks_passed))
    raise click.exceptions.Exit(exit_code)


def _resolve_timeouts(settings: Settings, overrides: Mapping[str, int]) -> tuple[dict[str, int], timedelta]:
    """Return each step's timeout in seconds, and the maximum lifetime of the test instance.

    ``overrides`` are the user's --timeout values.
    """
    registration_seconds = settings.registration_timeout_seconds
    timeouts: dict[str, int] = dict.fromkeys(STEPS, registration_seconds)
    timeouts.update(_DEFAULT_TIMEOUTS)
    timeouts.update(overrides)

    # The daemon's registration timeout limits the steps from boot to join together.
    join_seconds = min(registration_seconds, sum(timeouts[step] for step in _JOIN_STEPS))
    other_seconds = sum(timeouts[step] for step in _DEFAULT_TIMEOUTS)
    return timeouts, timedelta(seconds=join_seconds + other_seconds + _LIFETIME_MARGIN_SECONDS)


def _announce(launch: Launch, max_lifetime: timedelta) -> None:
    """Print which instance the trial would launch, and the most that it can cost."""
    _print_wrapped(
        f"The test launches one {_describe_offering(launch)} for a few minutes. That costs at most "
        f"{_format_cost(launch, max_lifetime.total_seconds())}, plus disk and traffic."
    )


def _confirm() -> None:
    """Ask the user whether to launch the instance, and exit with code 1 on "no".

    Raises ``TrialSetupError`` if there is no terminal to ask at.
    """
    if not sys.stdin.isatty():
        raise TrialSetupError(
            "cannot ask you to confirm the launch, because standard input is not a terminal; to launch the test "
            "instance without confirmation, add --yes"
        )
    if not click.confirm("Launch it?"):
        echo("Nothing was launched.")
        raise click.exceptions.Exit(1)


def _require_same_offering(agreed: Launch, launch: Launch) -> Launch:
    """Return ``launch`` if it has the same offering and price as ``agreed``. Otherwise raise ``TrialSetupError``."""
    # This compares the text that the user has agreed to, so a field that is not in that text may differ.
    if _describe_offering(launch) != _describe_offering(agreed):
        raise TrialSetupError(
            f"the cheapest instance has changed to {_describe_offering(launch)} since the price was shown; run the "
            "command again to test with that instance"
        )
    return launch


def _run_trial(
    trial: NodeTrial,
    timeouts: Mapping[str, int],
    launch: Launch,
    snapshot: Snapshot,
    pool: NodePool,
    report_node: Callable[[Manifest], None],
) -> int:
    """Run the trial, print each step's outcome, and return the exit code.

    The instance is terminated afterwards, whatever happens. If a step fails, a file for a bug report is written.
    At the end, ``report_node`` is called with the Node, or with an empty dict if none has appeared.
    """
    outcomes: list[StepOutcome] = []
    started_at = time.monotonic()
    with _catch_signals() as interrupted:
        try:
            _print_line("")
            for outcome in trial.run(timeouts, interrupted.is_set):
                outcomes.append(outcome)
                _print_outcome(outcome)
            was_interrupted = len(outcomes) < len(STEPS) and not any(outcome.failure for outcome in outcomes)
            if was_interrupted:
                _print_line("\ninterrupted; terminating the instance first")
        finally:
            observed = copy(trial.observed)  # the bug report needs the state before the cleanup
            finished_at = time.monotonic()
            cleanup = trial.clean_up()
        cleanup_outcome = StepOutcome("give back", time.monotonic() - finished_at, cleanup.message, cleanup.failure)
        outcomes.append(cleanup_outcome)
        _print_outcome(cleanup_outcome)

    failures = {outcome.step: outcome.failure for outcome in outcomes if outcome.failure is not None}
    if failures:
        _print_failures(failures, observed.console)
        report = bug_report(snapshot, pool, outcomes, observed)
        _print_wrapped(_write_bug_report(report, f"joinery-try-{launch.draft.name}.json"))
    elif not was_interrupted:
        elapsed = format_duration(finished_at - started_at)
        _print_line(f"\nNodePool {pool.name} works: from the request to a working pod in {elapsed}.")
    report_node(observed.node)
    _print_cost(launch, cleanup)

    if failures:
        return 1
    return _EXIT_CODE_INTERRUPTED if was_interrupted else 0


def _report_node_software(api: KubeApi, settings: Settings, snapshot: Snapshot, pool: NodePool, node: Manifest) -> None:
    """Print how the test node's kernel and containerd differ from those of the workers that the pool was imported from.

    The versions are also stored in the cluster, for `joinery cost`.
    """
    software = NodeSoftware.of(node)
    if software == NodeSoftware():  # no Node has appeared, or it reported no versions
        return
    try:
        worker_software = read_worker_software(api, workers_of(pool.meta.annotations))
        if message := describe_software_difference(software, worker_software):
            _print_wrapped(f"Note: {message}.")
        node_class = next(candidate for candidate in snapshot.classes if candidate.name == pool.node_class)
        remember_trial(api, settings.namespace, node_class, software)
    except KubeError as error:
        _print_wrapped(
            "Note: Joinery could not finish comparing the test node's kernel and containerd versions with your "
            f"workers' and saving them for later checks. This does not affect the test's result. Cause: {error}"
        )


def _print_failures(failures: Mapping[str, StepFailure], console: str) -> None:
    """Print the last lines of the instance's console, then advice for each failed step.

    If there were console lines, each step's cause is printed again with its advice.
    """
    width = _width()
    console_lines = join_progress.parse_console_output(console).excerpt(width, _CONSOLE_LINES)
    if console_lines:
        _print_line("\n".join(["", "From the instance's console:", *console_lines]))
    for step, failure in failures.items():
        _print_line("")
        if console_lines:
            _print_wrapped(f"Step {step} has failed: {failure.cause.rstrip('.')}.")
        advice = UserMessage.of("", title="What to do:", advice=failure.advice)
        _print_line("\n".join(advice.lines(width, "")))
    _print_line("")


def _write_bug_report(report: bytes, file_name: str) -> str:
    """Write the bug report to a new file, and return a message for the user with its path or the error.

    The file is written to the current directory, or to the temporary directory if that fails.
    """
    for path in (Path(file_name), Path(tempfile.gettempdir(), file_name)):
        try:
            # Only the user may read the file, and an existing one is never overwritten.
            descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
            with os.fdopen(descriptor, "wb") as file:
                file.write(report)
        except OSError as error:
            last_error = describe_os_error(error)
        else:
            return f"For a bug report, read and attach {path.absolute()}"
    return f"The file for a bug report cannot be written: {last_error}"


def _print_cost(launch: Launch, cleanup: CleanupResult) -> None:
    if seconds := cleanup.billed_seconds:
        _print_wrapped(
            f"It cost about {_format_cost(launch, seconds)}: "
            f"{format_duration(seconds)} of {_describe_offering(launch)}."
        )


def _describe_offering(launch: Launch) -> str:
    usd_per_hour = launch.price_nano_usd / _NANO_USD_PER_USD
    return f"{launch.instance_type} {launch.capacity_type} in {launch.zone} at ${usd_per_hour:.4f}/h"


def _format_cost(launch: Launch, seconds: float) -> str:
    usd_per_hour = launch.price_nano_usd / _NANO_USD_PER_USD
    return f"${usd_per_hour * seconds / 3600:.4f}"


def _print_outcome(outcome: StepOutcome) -> None:
    """Print one row of the table of steps: the verdict, the step, its duration and its message."""
    succeeded = outcome.failure is None
    verdict = "ok  " if succeeded else "fail"
    if not os.environ.get("NO_COLOR"):
        verdict = click.style(verdict, fg="green" if succeeded else "red")
    seconds = "-" if outcome.seconds is None else f"{outcome.seconds:.0f} s"
    _print_wrapped(outcome.sentence, prefix=f"{verdict}  {outcome.step:10}  {seconds:>5}  ")


def _print_wrapped(text: str, prefix: str = "") -> None:
    """Print the text to the right of ``prefix``, wrapped to the terminal."""
    # The prefix may have color codes, which take no space. So wrap with a plain indent, and swap the prefix in after.
    indent = " " * len(click.unstyle(prefix))
    indented_text = "\n".join(wrap_message(text, _width(), indent, indent))
    _print_line(prefix + indented_text.removeprefix(indent))


def _width() -> int | None:
    """Return the terminal's width; None for a pipe, or for a terminal that has closed."""
    try:
        return terminal_width()
    except OSError:
        return None


def _print_line(line: str) -> None:
    """Print a line and ignore write errors, so that the instance is terminated even if the terminal has closed."""
    with suppress(OSError):
        echo(line)


@contextmanager
def _catch_signals() -> Iterator[threading.Event]:
    """Yield an event that is set on Ctrl-C, SIGTERM or SIGHUP. Inside the block, these do not end the process."""
    interrupted = threading.Event()
    signals = [signal.SIGINT, signal.SIGTERM]
    if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:  # under nohup, the trial goes on without its terminal
        signals.append(signal.SIGHUP)
    previous_handlers = [signal.signal(number, lambda *_: interrupted.set()) for number in signals]
    try:
        yield interrupted
    finally:
        for number, handler in zip(signals, previous_handlers, strict=True):
            signal.signal(number, handler)


def bug_report(snapshot: Snapshot, pool: NodePool, outcomes: Sequence[StepOutcome], observed: ObservedState) -> bytes:
    """Return the report of a failed test launch as JSON.

    It contains no tokens and no userData. The cluster's other pods and nodes are left out too.
    """
    reduced_snapshot = Snapshot(
        now=snapshot.now,
        cluster=snapshot.cluster,
        settings=snapshot.settings,
        pools=(pool,),
        classes=tuple(node_class for node_class in snapshot.classes if node_class.name == pool.node_class),
        claims=(observed.claim,) if observed.claim is not None else (),
    )
    body = {
        "apiVersion": API_VERSION,
        "kind": "Trial",
        "version": __version__,
        "steps": outcomes,
        "console": redact_bootstrap_tokens(observed.console).splitlines(),
        "events": [_pick_keys(event, "lastTimestamp", "reason", "message") for event in observed.events],
        "node": _pick_keys(observed.node, "spec", "status"),
        "pod": observed.pod.get("status"),
        "objects": msgspec.json.decode(snapshot_file.encode(reduced_snapshot))["snapshot"],
    }
    return encode_indented_json(body) + b"\n"


def _pick_keys(manifest: Manifest, *keys: str) -> Manifest:
    return {key: manifest.get(key) for key in keys}
