"""Checks what limits the EC2 bill.

The settings ``maxNodes`` and ``maxPricePerHour`` cap all of Joinery's nodes together. The price cap is only as accurate
as the prices that the daemon can read. And neither cap counts the instances that are left over from an earlier cluster
of the same name.
"""

from collections.abc import Iterator

from agent.aws.bundled_instance_types import load_bundled_catalog
from agent.aws.ec2 import Ec2
from agent.aws.errors import AwsError, Denied, NoCredentials, translate_errors
from agent.aws.orphaned_instance_prices import price_instances_of_earlier_clusters
from agent.aws.price_table import bundled_price_table
from agent.kube.raw_objects import uid_of_cluster
from agent.model.inputs.snapshot import ClusterIdentity, Snapshot
from agent.preflight.account.suggested_iam_statements import fix_for
from agent.preflight.check_context import CheckContext
from agent.preflight.finding import Finding
from agent.report.formatting.money_and_units import usd


def check_cap(context: CheckContext) -> Iterator[Finding]:
    """Report how many nodes Joinery may have, and how much they may cost. The finding is always "ok"."""
    max_price = context.settings.max_price_per_hour
    if max_price is None:
        price_limit = "at any price, since maxPricePerHour is unset"
    else:
        price_limit = f"for at most {usd(max_price)}/h in total, excluding disks, traffic and CPU credits"
    yield Finding("cap", "ok", f"Joinery may run up to {context.settings.max_nodes} nodes, {price_limit}")


def check_prices(context: CheckContext) -> Iterator[Finding]:
    """Check that the region's on-demand prices can be read from AWS's Price List API."""
    region = context.settings.region
    try:
        with translate_errors("pricing:GetProducts"):
            context.session.client("pricing").get_products(
                ServiceCode="AmazonEC2",
                Filters=[{"Type": "TERM_MATCH", "Field": "regionCode", "Value": region}],
                MaxResults=1,
            )
    except NoCredentials:
        raise  # this error is not about prices
    except AwsError as error:
        yield _unreadable_prices_finding(context, error)
    else:
        yield Finding("prices", "ok", f"the prices of {region} can be read")


def _unreadable_prices_finding(context: CheckContext, error: AwsError) -> Finding:
    # The daemon falls back on the prices that ship with Joinery: older ones of this region (``exact``), or else those
    # of another region.
    table = bundled_price_table(context.settings.region)
    origin = f"from {table.date}" if table.exact else f"for {load_bundled_catalog().region}"
    if isinstance(error, Denied):
        cause, fix = str(error), fix_for(error, context)
    else:
        cause, _, advice = str(error).partition("; ")
        fix = advice or "check that the control plane can reach the Price List API"
    if not context.is_daemon:
        return Finding("prices", "unknown", f"with your credentials, not the daemon's: {error}")
    message = (
        f"the AWS Price List API cannot be read, so costs and maxPricePerHour use Joinery's bundled prices {origin}; "
        f"the error was {cause}"
    )
    return Finding("prices", "warn", message, fix)


def check_earlier_clusters(context: CheckContext) -> Iterator[Finding]:
    """Warn about instances that Joinery launched for a cluster with the same name but another UID."""
    settings = context.settings
    cluster = ClusterIdentity(settings.cluster_name, uid_of_cluster(context.api), settings.region)
    instances = Ec2(context.session, cluster.name, cluster.uid).list_instances()
    snapshot = Snapshot(context.clock(), cluster, settings.for_decisions, instances=instances)
    leftovers = price_instances_of_earlier_clusters(context.session, snapshot)
    for message, fix in leftovers:
        yield Finding("leftovers", "warn", message, fix)
    if not leftovers:
        yield Finding("leftovers", "ok", "no instances remain from an earlier cluster with this name")
