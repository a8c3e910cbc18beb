"""Prepares `joinery try`, which launches one test node (a *trial*) to show that a NodePool works.

Users run the command right after applying a NodePool or granting IAM permissions, when the daemon may not have noticed
either yet. A trial would then fail for no lasting reason. So the command first waits for the daemon
(``wait_until_ready``), then runs the preflight checks (``check_installation``), and finally reads the cluster and the
prices to choose an instance type from (``trial_snapshot``).
"""

import secrets
import time
from typing import Final

from msgspec.structs import replace

from agent.aws.session import AwsSession
from agent.cli.planning.input_and_result import show_notes
from agent.cli.planning.without_daemon import read_cluster
from agent.cli.preflight_output import run_checks, show_failures
from agent.cli.printing import print_messages, print_note
from agent.cli.progress import progress
from agent.cli.published_status import read_published_status
from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.clock import utc_now
from agent.kube.raw_objects import list_items, read_object
from agent.manifests import parse_node_class, parse_node_pool
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Condition, Meta, NodePool
from agent.model.messages.quoting import printable
from agent.model.reasons import pluralize
from agent.model.user_messages import UserMessage
from agent.report.problems.missing_leader import START_DAEMON_ADVICE
from agent.report.status.leader_status import LeaderStatus
from agent.settings import Settings
from agent.try_node.instance_choice import TrialSetupError

CATCH_UP_SECONDS: Final = 120.0
"""How long to wait for the daemon to notice a new NodePool or new permissions. It polls AWS every minute."""
_FIRST_STATUS_SECONDS: Final = 20.0
"""How long a daemon that has just started may take to publish its status. A daemon of an old release never does."""
_ANNOUNCE_WAIT_AFTER_SECONDS: Final = 3.0


def wait_until_ready(api: KubeApi, settings: Settings, pool_name: str) -> None:
    """Wait until the daemon has evaluated the NodePool and its EC2NodeClass, and has working access to AWS.

    The wait also ends if the NodePool turns out not to be ready, because the trial then reports the reason.

    Raises:
        TrialSetupError: there is no such NodePool, no daemon leads, or it has not evaluated the NodePool in time.
    """
    started_at = time.monotonic()
    has_announced_wait = False
    while True:
        pool = _read_pool(api, pool_name)
        leader = read_published_status(api, settings.namespace)
        if leader.no_leader_message:
            raise TrialSetupError(f"{leader.no_leader_message}; {START_DAEMON_ADVICE}")

        pending_evaluation = _pending_evaluation(api, pool)
        waited_seconds = time.monotonic() - started_at
        wait_reason = pending_evaluation or _pending_aws_access(leader.status, waited_seconds)
        if not wait_reason:
            return

        if waited_seconds > CATCH_UP_SECONDS:
            if pending_evaluation:
                raise TrialSetupError(f"{pending_evaluation}; see: `joinery status`")
            return  # go on to the preflight checks, which test the access to AWS
        if waited_seconds > _ANNOUNCE_WAIT_AFTER_SECONDS and not has_announced_wait:
            print_note(f"Waiting, because {wait_reason}. New permissions or NodePools take up to a minute.")
            has_announced_wait = True
        time.sleep(1)


def _read_pool(api: KubeApi, name: str) -> NodePool:
    manifests = {manifest["metadata"]["name"]: manifest for manifest in list_items(api, api_paths.node_pools())}
    if name not in manifests:
        hint = f"there are: {', '.join(sorted(manifests))}" if manifests else "create one with kubectl apply"
        raise TrialSetupError(f"there is no NodePool {name}; {hint}")
    return parse_node_pool(manifests[name])


def _pending_evaluation(api: KubeApi, pool: NodePool) -> str:
    """Return what the daemon has yet to report as ready or not ready, or "" if there is nothing to wait for.

    The wait is over when the EC2NodeClass's Ready is False, or when it is True and the NodePool's is True or False.
    """
    # Waiting does not fix an invalid or missing manifest.
    if pool.faults:
        return ""
    class_manifest = read_object(api, api_paths.node_classes(pool.node_class))
    if class_manifest is None:
        return ""
    node_class = parse_node_class(class_manifest)
    if node_class.faults:
        return ""

    class_ready = _current_ready_condition(node_class.conditions, node_class.meta)
    pool_ready = _current_ready_condition(pool.conditions, pool.meta)
    if class_ready is not None:
        if class_ready.status == "Unknown":
            return f"EC2NodeClass {pool.node_class} is not ready yet: {printable(class_ready.message)}"
        is_pool_evaluated = pool_ready is not None and pool_ready.status != "Unknown"
        if class_ready.status == "False" or is_pool_evaluated:
            return ""
    return f"NodePool {pool.name} is not ready yet"


def _current_ready_condition(conditions: tuple[Condition, ...], meta: Meta) -> Condition | None:
    """Return the condition Ready, or None if it is missing or refers to an earlier generation of the object."""
    for condition in conditions:
        if condition.type == "Ready" and condition.observed_generation == meta.generation:
            return condition
    return None


def _pending_aws_access(status: LeaderStatus | None, waited_seconds: float) -> str:
    """Return why the daemon may not be able to do in AWS what a new node needs, or "" if there is no need to wait."""
    if status is None:
        return "the daemon has not published its status" if waited_seconds < _FIRST_STATUS_SECONDS else ""

    daemon = status.fleet.daemon
    has_read_errors = daemon is not None and bool(daemon.faults)
    if not status.reads_ec2 or has_read_errors:
        return "the daemon cannot read everything that it needs"
    if any(problem.code == "TokenNotRenewed" for problem in status.fleet.trouble):
        return "the daemon has not stored the bootstrap token for new nodes"
    return ""


def check_installation(
    settings_path: str, settings: Settings, kubeconfig: str, session: AwsSession, pool_name: str
) -> bool:
    """Run the preflight checks, leaving out other NodePools. Print the result, and return whether all have passed.

    Warnings count as passed. Even a failure does not stop the trial, which then shows its effect on a real instance.
    """
    with progress() as show_progress:
        show_progress("checking the installation")
        findings = list(run_checks(settings_path, settings, kubeconfig, session, only_pool=pool_name))
    show_failures(findings)

    failure_count = sum(finding.level == "fail" for finding in findings)
    warning_count = sum(finding.level == "warn" for finding in findings)
    failed_checks = pluralize(failure_count, "installation check") if failure_count else "no installation check"
    summary = f"{failed_checks} failed"
    if warning_count:
        summary += f", and there {'is' if warning_count == 1 else 'are'} {pluralize(warning_count, 'warning')}"
    print_messages([UserMessage.of("", title=summary, advice="`joinery check`" if warning_count else "")])
    return failure_count == 0


def trial_snapshot(settings_path: str, kubeconfig: str | None, pool_name: str) -> tuple[Snapshot, NodePool]:
    """Return a snapshot (the cluster's objects and the region's prices), and the named NodePool from it.

    Raises ``TrialSetupError`` if the region's instance types cannot be read, or if the NodePool has been deleted.
    """
    loaded = read_cluster(settings_path, kubeconfig)
    # If AWS cannot be read, ``read_cluster`` falls back to the instance types that ship with Joinery. Those are good
    # enough for an estimate, but not for a launch.
    if loaded.bundled_types is not None:
        raise TrialSetupError("; ".join(loaded.notes))
    show_notes([*loaded.notes, *loaded.published.version_note()])

    # The NodeClaim's name is derived from the seed, so each trial needs a new one.
    snapshot = replace(loaded.with_daemon_restrictions, now=utc_now(), seed=secrets.token_hex())
    for pool in snapshot.pools:
        if pool.name == pool_name:
            return snapshot, pool
    raise TrialSetupError(f"NodePool {pool_name} no longer exists")
