"""Checks that interruption notices can arrive, both from the SQS queue and by polling EC2."""

from collections.abc import Iterator
from typing import Final

import msgspec

from agent.aws.errors import AwsError, Denied, Gone, NoCredentials, Retryable, Throttled
from agent.aws.interruptions import InterruptionQueue, QueueMessage, fetch_scheduled_events, fetch_spot_interruptions
from agent.model import names
from agent.preflight.account.suggested_iam_statements import allowing
from agent.preflight.check_context import CheckContext
from agent.preflight.finding import Finding

CHECK: Final = "interruptions"
ACTIONS: Final = ("sqs:DeleteMessage", "sqs:GetQueueUrl", "sqs:ReceiveMessage")


def check_interruptions(site: CheckContext) -> Iterator[Finding]:
    """Check that the daemon may read the interruption queue and poll EC2 for interruptions.

    A missing queue gives a warning if any pool allows spot instances, and is fine otherwise.
    """
    name = site.settings.interruption_queue
    if name is not None:
        yield _check_queue(site, name)
    elif _buys_spot(site):
        message = "interruptionQueue is not set, so EC2 is polled every 30 s; spot nodes have less time to drain"
        yield Finding(CHECK, "warn", message, "set it to the queue that Terraform creates (interruption_queue = true)")
    else:
        yield Finding(CHECK, "ok", "interruptionQueue is not set, so scheduled events are polled")
    for ask in (fetch_scheduled_events, fetch_spot_interruptions):
        try:
            ask(site.session, site.clock())
        except Denied as error:
            fix = f"add to this machine's role: `{allowing(error.operation, ['*'])}`"
            yield Finding(CHECK, "warn", str(error), fix)


def _check_queue(site: CheckContext, name: str) -> Finding:
    """Check that the queue's messages can be received and deleted, without hiding or deleting any real message."""
    queue = InterruptionQueue(site.session, name)
    try:
        queue.receive(wait_seconds=0, hidden_seconds=0)
        queue.delete([QueueMessage("", "joinery-check")])
    except NoCredentials, Retryable, Throttled:
        raise  # These errors are not about the queue.
    except AwsError as error:
        fix = "correct interruptionQueue, or create the queue: interruption_queue = true in Terraform"
        if isinstance(error, Denied):
            fix = f"add to this machine's role: `{_queue_statement(site, name)}`"
        elif not isinstance(error, Gone):
            fix = "interruptionQueue must be the name or URL of a queue in the cluster's region"
        return Finding(CHECK, "fail", f"the queue {name} cannot be read: {error}", fix)
    return Finding(CHECK, "ok", f"notices are read from the queue {name}")


def _queue_statement(site: CheckContext, name: str) -> str:
    """Return the IAM statement, as a JSON array, that allows the daemon to use the named queue."""
    resource = f"arn:{site.partition}:sqs:{site.settings.region}:{site.account or 'ACCOUNT'}:{name.rpartition('/')[2]}"
    return msgspec.json.encode([{"Effect": "Allow", "Action": ACTIONS, "Resource": resource}]).decode()


def _buys_spot(site: CheckContext) -> bool:
    asked = (r for pool in site.pools for r in pool.requirements if r.key == names.CAPACITY_TYPE)
    return any(r.operator == "In" and "spot" in r.values for r in asked)
