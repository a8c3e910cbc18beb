"""Checks that the daemon learns of spot interruptions and scheduled events in time to drain the node.

Notices arrive fastest through the SQS queue in the setting ``interruptionQueue``. The daemon can also poll EC2, but
that delay comes out of the two minutes that a spot node has left. Both ways are tested here with real calls.
"""

from collections.abc import Iterator
from typing import Final

import msgspec

from agent.aws.errors import AwsError, Denied, Gone, NoCredentials, Retryable, Throttled
from agent.aws.interruptions import InterruptionQueue, QueueMessage, fetch_scheduled_events, fetch_spot_interruptions
from agent.preflight.account.suggested_iam_statements import format_allow_statement
from agent.preflight.account.vcpu_quotas import allows_capacity_type
from agent.preflight.check_context import CheckContext
from agent.preflight.finding import CallerFinding, Finding

CHECK: Final = "interruptions"
_QUEUE_ACTIONS: Final = ("sqs:DeleteMessage", "sqs:GetQueueUrl", "sqs:ReceiveMessage")


def check_interruptions(context: CheckContext) -> Iterator[Finding]:
    """Check that the daemon may read the interruption queue and poll EC2 for interruptions.

    Having no queue gives a warning if a pool allows spot instances, and is fine otherwise.
    """
    queue_name = context.settings.interruption_queue
    if queue_name is not None:
        yield _check_queue(context, queue_name)
    elif any(allows_capacity_type(pool, "spot") for pool in context.pools):
        message = (
            "the setting interruptionQueue is not set, so Joinery polls EC2 for spot interruptions every 30 s, which "
            "leaves spot nodes less time to drain"
        )
        yield Finding(
            CHECK,
            "warn",
            message,
            "set interruptionQueue to the SQS queue that Terraform creates (interruption_queue = true)",
        )
    else:
        yield Finding(CHECK, "ok", "interruptionQueue is not set, so Joinery polls EC2 for scheduled events")

    for poll in (fetch_scheduled_events, fetch_spot_interruptions):
        try:
            poll(context.session, context.clock())  # only tests the permission
        except Denied as error:
            fix = f"add to this host's role: `{format_allow_statement(error.operation, ['*'])}`"
            yield CallerFinding(CHECK, "warn", str(error), fix)


def _check_queue(context: CheckContext, name_or_url: str) -> Finding:
    """Return a finding on whether the queue's messages can be received and deleted."""
    queue = InterruptionQueue(context.session, name_or_url)
    try:
        # The daemon must not miss a real notice. So received messages stay visible to it (a timeout of 0), and the
        # receipt handle to delete is made up.
        queue.receive(wait_seconds=0, visibility_timeout_seconds=0)
        queue.delete([QueueMessage("", "joinery-check")])
    except NoCredentials, Retryable, Throttled:
        raise  # not about the queue, so ``run_checks`` reports them as "unknown"
    except AwsError as error:
        message = f"the queue {name_or_url} cannot be read: {error}"
        if isinstance(error, Denied):
            fix = f"add to this host's role: `{_queue_statement(context, name_or_url)}`"
            return CallerFinding(CHECK, "fail", message, fix)
        if isinstance(error, Gone):
            fix = "correct interruptionQueue, or create the queue: interruption_queue = true in Terraform"
        else:
            fix = "the setting interruptionQueue must be the name or URL of an SQS queue in the cluster's region"
        return Finding(CHECK, "fail", message, fix)
    return Finding(CHECK, "ok", f"interruption notices are read from the queue {name_or_url}")


def _queue_statement(context: CheckContext, name_or_url: str) -> str:
    """Return the IAM statement, as a JSON array, that allows the daemon to use the queue."""
    name = name_or_url.rpartition("/")[2]
    arn = f"arn:{context.partition}:sqs:{context.settings.region}:{context.account or 'ACCOUNT'}:{name}"
    return msgspec.json.encode([{"Effect": "Allow", "Action": _QUEUE_ACTIONS, "Resource": arn}]).decode()
