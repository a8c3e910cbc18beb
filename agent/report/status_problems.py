"""Derives from a status document the problems that need attention, the headline, and the lists of messages.

`joinery status`, the status page, the webhook and the metrics all use these functions, so that they agree. Start with
``problems_needing_attention``. A *fixed* node is one that Joinery did not launch.

This module must not import ``agent.core``, so that commands that only query the daemon start quickly.
"""

from collections.abc import Iterable, Iterator
from datetime import datetime, timedelta
from itertools import chain
from typing import Final

import msgspec

from agent.model.messages.quoting import shell_quote
from agent.model.reasons import pluralize
from agent.model.user_messages import UserMessage
from agent.report.status_document import DaemonStatus, PendingPod, Problem, StatusDocument

STUCK_SECONDS: Final = 60.0
"""The daemon counts as stuck after this long without a cycle. One is due every ten seconds."""
MAX_LISTED_PROBLEMS: Final = 3
"""The most problems that the headline lists, and the most messages that are shown for one code."""
LONG_WAIT: Final = timedelta(minutes=10)
"""A pod that has waited this long needs attention, even if the reason is a temporary one."""
DAEMON_DOWN: Final = "daemon"
"""The topic of all problems that mean that no daemon makes decisions."""
JOB_FAILING: Final = "JobFailing"
"""The problem code for a job or a watch of the daemon that fails. Such a problem stops the heartbeat."""
NO_POOL: Final = "NoNodePool"
"""The problem code for a cluster without a NodePool. It raises no alert, because every installation starts that way."""
DRAINED_WORKER_CODES: Final = frozenset({"MachinesEmptied", "MachinesKept", "MachinesOff"})
"""The problem codes for fixed nodes that `joinery replace` has drained."""
API_UNREADABLE: Final = "the API server cannot be read"
"""The title of the problem that the daemon cannot read from the Kubernetes API."""
_MISSING_PERMISSION_CODES: Final = frozenset({"Unreadable", "PricesUnreadable", "TokenNotRenewed"})
"""The codes of the problems that follow from a daemon's lack of permissions in AWS."""
DAEMON_PROBLEM_KINDS: Final = frozenset({"Daemon", "Lease"})
"""The kinds of problems that a daemon knows of even if it is not the leader, or cannot read the cluster."""


def problems_needing_attention(status: StatusDocument) -> tuple[Problem, ...]:
    """Return all problems that need the user's attention, most important first.

    This is the one list behind the headline, the page, the webhook and the metric ``trouble``. It adds a pause,
    unreadable sources and unschedulable pods to ``status.trouble``.
    """
    problems = [*_pause_problems(status), *_unreadable_source_problems(status)]
    listed_titles = {problem.title for problem in problems}
    problems += [problem for problem in status.trouble if not problem.handled and problem.title not in listed_titles]

    if _is_awaiting_permissions(status):
        # These are expected in a new installation. ``remaining_setup_steps`` reports them instead.
        problems = [problem for problem in problems if not _follows_from_missing_permissions(problem)]

    daemon_problem = find_stalled_daemon_problem(status.daemon) if status.daemon is not None else None
    if daemon_problem is not None:
        # This problem covers all that the daemon cannot read. The problems of its last decision remain, because
        # nothing has resolved them.
        remaining = [problem for problem in problems if problem.code not in {"Unreadable", JOB_FAILING}]
        problems = [daemon_problem, *remaining]

    return (*problems, *_unschedulable_pod_problems(status, problems), *_provisioning_request_problems(status))


def _follows_from_missing_permissions(problem: Problem) -> bool:
    return problem.code in _MISSING_PERMISSION_CODES and problem.title != API_UNREADABLE


def remaining_setup_steps(status: StatusDocument) -> list[Problem]:
    """Return what a new installation still lacks, in the order of setup: permissions in AWS, then a NodePool."""
    steps = [problem for problem in status.trouble if problem.code == NO_POOL]
    if not _is_awaiting_permissions(status):
        return steps
    denial = next(_unreadable_source_problems(status), None)
    if denial is None:
        return steps
    title = "the daemon has no AWS permissions yet"
    permissions_step = Problem("Daemon", "rights", denial.code, f"{title}: {denial.message}", title, handled=True)
    return [permissions_step, *steps]


def drained_worker_notes(status: StatusDocument) -> list[Problem]:
    """Return the notes about drained fixed nodes that need no action yet. They are shown next to the cost."""
    return [problem for problem in status.trouble if problem.handled and problem.code in DRAINED_WORKER_CODES]


def _is_awaiting_permissions(status: StatusDocument) -> bool:
    """Return whether AWS denies access to a daemon that has no NodePool and no NodeClaim, as in a new installation."""
    if status.daemon is None or not status.daemon.is_denied:
        return False
    has_no_pool = any(problem.code == NO_POOL for problem in status.trouble)
    return has_no_pool and not any(node.node_claim for node in status.nodes)


def find_stalled_daemon_problem(daemon: DaemonStatus) -> Problem | None:
    """Return the problem that the daemon is stuck or lacks the data for a decision; None if it is making decisions."""
    consequence = "Joinery launches and removes no nodes meanwhile"
    if daemon.stuck:
        code = "LoopStuck"
        title = f"the daemon is stuck: {daemon.stuck}"
        cause = "that is one of the daemon's own background tasks, so " if daemon.stuck.startswith("the job ") else ""
        consequence = f"{cause}the daemon is about to exit, and systemd restarts it if it runs as a service"
    elif daemon.cycle_age_seconds > STUCK_SECONDS:
        code = "LoopStuck"
        title = f"the daemon has not finished a cycle for {daemon.cycle_age_seconds:.0f} s"
    elif daemon.waiting:
        code = "CannotDecide"
        title = f"the daemon cannot make decisions: {daemon.waiting}"
    else:
        return None
    on_host = f" on {daemon.host}" if daemon.host else ""
    message = "; ".join((title, *daemon.faults, f"{consequence}; see{on_host}: `journalctl -u joinery`"))
    return Problem("Daemon", "cycle", code, message, title=title, topic=DAEMON_DOWN)


def status_and_headline(status: StatusDocument) -> tuple[bool, str]:
    """Return whether all is well, and the status headline, which names up to ``MAX_LISTED_PROBLEMS`` problems."""
    problem_groups = group_problems_by_code(problems_needing_attention(status))
    titles = list(dict.fromkeys(shared_title(group) for group in problem_groups))
    if not titles:
        steps = remaining_setup_steps(status)
        if steps:
            return True, _capitalize(steps[0].title)
        return True, "All is well"

    if len(titles) > MAX_LISTED_PROBLEMS:
        shown = titles[: MAX_LISTED_PROBLEMS - 1]
        titles = [*shown, f"{len(titles) - len(shown)} more problems need attention"]
    headline = "; ".join(titles)

    # Users copy names such as i-0123 and maxNodes, so their case must not change.
    first_word = headline.partition(" ")[0]
    starts_with_name = "-" in first_word or not first_word.islower()
    return False, headline if starts_with_name else _capitalize(headline)


def _capitalize(text: str) -> str:
    """Return the text with an uppercase first letter. Unlike ``str.capitalize``, this keeps the other letters' case."""
    return text[0].upper() + text[1:]


def group_problems_by_code(problems: Iterable[Problem]) -> list[list[Problem]]:
    """Group the problems by their code, keeping their order."""
    groups: dict[str, list[Problem]] = {}
    for problem in problems:
        groups.setdefault(problem.code, []).append(problem)
    return list(groups.values())


def shared_title(problems: Iterable[Problem]) -> str:
    """Return one title for problems with the same code: the first title, and the number of other distinct titles."""
    titles = (problem.title or f"{problem.kind} {problem.name} needs attention" for problem in problems)
    first, *others = dict.fromkeys(titles)
    return f"{first} (+{len(others)})" if others else first


def list_problem_messages(problems: Iterable[Problem], max_per_code: int = MAX_LISTED_PROBLEMS) -> list[str]:
    """Return the problems' distinct messages, up to ``max_per_code`` for each code, and count those left out."""
    return [_message_with_object(problem) + suffix for problem, suffix in _limit_per_code(problems, max_per_code)]


def list_problem_user_messages(
    problems: Iterable[Problem], max_per_code: int = MAX_LISTED_PROBLEMS
) -> list[UserMessage]:
    """Return the selection of ``list_problem_messages``, but with each message split into its parts for display."""
    user_messages = []
    for problem, suffix in _limit_per_code(problems, max_per_code):
        message = _to_user_message(problem)
        user_messages.append(msgspec.structs.replace(message, title=message.title + suffix))
    return user_messages


def _limit_per_code(problems: Iterable[Problem], limit: int) -> Iterator[tuple[Problem, str]]:
    """Yield up to ``limit`` problems with distinct messages for each code, each with a suffix for its message.

    The suffix is empty, except on the last problem of a code if more were left out: " (and 2 more like it)".
    """
    for group in group_problems_by_code(problems):
        by_message = {_message_with_object(problem): problem for problem in group}
        distinct = list(by_message.values())
        *leading, last = distinct[:limit]
        omitted = distinct[limit:]

        for problem in leading:
            yield problem, ""
        if not omitted:
            yield last, ""
        elif last.code == "PodsRefused":
            # Unschedulable pods share this code whatever their reasons are, so "more like it" would be wrong.
            workloads = {problem.name for problem in omitted}
            title = f"pods of {pluralize(len(workloads), 'more workload')} cannot get a node"
            yield last, ""
            yield Problem("Workload", "", "MorePodsRefused", f"{title}; see: `joinery pending`", title), ""
        else:
            yield last, f" (and {len(omitted)} more like it)"


def _to_user_message(problem: Problem) -> UserMessage:
    if problem.handled:
        return UserMessage.of(_message_with_object(problem))
    title = problem.title
    if problem.code == "PodsRefused":
        # That title counts the pods of all workloads, while the start of the message names only this workload's.
        # This relies on the message's format in ``_unschedulable_pod_problems``.
        title = problem.message.partition(": ")[0]
    text = problem.message if title else _message_with_object(problem)
    return UserMessage.of(text, title=title, level="fail")


def _message_with_object(problem: Problem) -> str:
    """Return the problem's message, prefixed with its Kubernetes object unless the message already names it."""
    is_about_object = problem.kind in {"Pod", "Node", "NodePool", "EC2NodeClass", "NodeOverlay"}
    if is_about_object and problem.name not in problem.message:
        return f"{problem.kind} {problem.name}: {problem.message}"
    return problem.message


def group_pending_pods(pods: Iterable[PendingPod]) -> list[list[PendingPod]]:
    """Group each workload's pending pods with the same requests and reason: unschedulable first, then oldest first."""
    groups: dict[tuple[str, str, str, str, float, float], list[PendingPod]] = {}
    for pod in sorted(pods, key=_unschedulable_then_oldest):
        key = (pod.workload_kind, pod.workload, pod.state, pod.message, pod.cpu, pod.memory)
        groups.setdefault(key, []).append(pod)
    return list(groups.values())


def _unschedulable_then_oldest(pod: PendingPod) -> tuple[bool, float]:
    return pod.state != "Refused", pod.created_at.timestamp() if pod.created_at else 0


def group_name(pods: list[PendingPod]) -> str:
    """Return the name of the first pod and the number of the others, such as ``default/web-1 (+11)``."""
    return f"{pods[0].name} (+{len(pods) - 1})" if len(pods) > 1 else pods[0].name


def _pause_problems(status: StatusDocument) -> Iterator[Problem]:
    if status.paused:
        title = "paused: no more nodes are launched or disrupted until joinery resume"
        message = "Joinery is paused, so it launches and disrupts no more nodes; to continue: `joinery resume`"
        yield Problem("Cluster", status.cluster, "Paused", message, title=title)


def _unreadable_source_problems(status: StatusDocument) -> Iterator[Problem]:
    if status.daemon is None:
        return
    for error in status.daemon.faults:
        title = error.partition(":")[0]
        message = f"{error}; to test the daemon's access: `joinery check`"
        yield Problem("Daemon", title, "Unreadable", message, title=title, topic=title)


def _unschedulable_pod_problems(status: StatusDocument, reported: Iterable[Problem]) -> Iterator[Problem]:
    """Yield a problem for each workload and reason for which pods get no node.

    A pod is skipped if its code is that of a ``reported`` problem, which is then the cause. The title still counts
    such pods, so that it agrees with the list of pending pods.
    """
    reported_codes = {problem.code for problem in reported}
    stuck_pods = [pod for pod in status.pending_pods if _pod_needs_attention(pod, status.at)]
    subject = f"pod {stuck_pods[0].name}" if len(stuck_pods) == 1 else f"{len(stuck_pods)} pods"
    title = f"{subject} cannot get a node"

    # The order is that of ``group_pending_pods``, so that the list of pending pods names a group by the same pod.
    groups: dict[tuple[str, str, str], list[PendingPod]] = {}
    for pod in chain.from_iterable(group_pending_pods(stuck_pods)):
        if pod.code not in reported_codes:
            key = (pod.workload or pod.name, pod.workload_kind, pod.message)
            groups.setdefault(key, []).append(pod)

    for (workload, _, _), pods in groups.items():
        first = pods[0]
        others = f" and {pluralize(len(pods) - 1, 'other pod')}" if len(pods) > 1 else ""
        message = (
            f"pod {first.name}{others} cannot get a node: {first.message}; "
            f"see: `joinery explain pod/{shell_quote(first.name)}`"
        )
        yield Problem("Workload", workload, "PodsRefused", message, title=title)


def _pod_needs_attention(pod: PendingPod, now: datetime) -> bool:
    """Return whether the pod gets no node at all, or has waited too long for a temporary reason."""
    if pod.is_meant_to_wait:
        return False
    if pod.state == "Refused":
        return True
    return bool(pod.code) and pod.waited(now) >= LONG_WAIT


def _provisioning_request_problems(status: StatusDocument) -> Iterator[Problem]:
    for request in status.provisioning_requests:
        if request.state == "Refused":
            title = f"ProvisioningRequest {request.name} cannot get nodes"
            message = f"{title}: {request.message}"
            yield Problem("ProvisioningRequest", request.name, "RequestRefused", message, title=title)
