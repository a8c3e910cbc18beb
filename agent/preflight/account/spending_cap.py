"""Checks the bill: the cap, the prices by which it is kept, and instances that it does not count."""

from collections.abc import Iterator

from agent.aws.bundled_instance_types import bundled_price_table, load_bundled_catalog
from agent.aws.ec2 import Ec2
from agent.aws.errors import AwsError, Denied, NoCredentials, translate_errors
from agent.aws.orphaned_instance_prices import price_instances_of_earlier_clusters
from agent.kube.installation.object_kinds import uid_of_cluster
from agent.model.plan import ClusterIdentity, Snapshot
from agent.preflight.account.suggested_iam_statements import fix_for
from agent.preflight.check_context import CheckContext
from agent.preflight.finding import Finding
from agent.report.formatting.money_and_units import usd


def check_cap(site: CheckContext) -> Iterator[Finding]:
    """Report how much Joinery's nodes may cost."""
    cap = site.settings.max_price_per_hour
    nodes = site.settings.max_nodes
    dollars = "at any price, since maxPricePerHour is unset"
    if cap is not None:
        dollars = f"for at most {usd(cap)}/h together, without disks, traffic and CPU credits"
    yield Finding("cap", "ok", f"Joinery may have {nodes} nodes, {dollars}")


def check_prices(site: CheckContext) -> Iterator[Finding]:
    """Check that the region's on-demand prices can be read."""
    region = site.settings.region
    try:
        with translate_errors("pricing:GetProducts"):
            site.session.client("pricing").get_products(
                ServiceCode="AmazonEC2",
                Filters=[{"Type": "TERM_MATCH", "Field": "regionCode", "Value": region}],
                MaxResults=1,
            )
    except NoCredentials:
        raise
    except AwsError as error:
        table = bundled_price_table(region)
        instead = table.date if table.exact else load_bundled_catalog().region
        fix = fix_for(error, site) if isinstance(error, Denied) else "let the control plane reach the Price List API"
        if site.is_daemon:
            yield Finding("prices", "warn", f"costs and maxPricePerHour go by prices of {instead}: {error}", fix)
        else:
            yield Finding("prices", "unknown", f"with your credentials, not the daemon's: {error}")
    else:
        yield Finding("prices", "ok", f"the prices of {region} can be read")


def check_earlier_clusters(site: CheckContext) -> Iterator[Finding]:
    """Warn of instances that Joinery launched for an earlier cluster of this name."""
    settings = site.settings
    cluster = ClusterIdentity(settings.cluster_name, uid_of_cluster(site.api), settings.region)
    machines = Ec2(site.session, cluster.name, cluster.uid).machines()
    found = price_instances_of_earlier_clusters(
        site.session, Snapshot(site.clock(), cluster, settings.for_decisions, instances=machines)
    )
    for problem, remedy in found:
        yield Finding("leftovers", "warn", problem, remedy)
    if not found:
        yield Finding("leftovers", "ok", "no instance is left of an earlier cluster of this name")
