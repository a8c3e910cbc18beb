"""Checks that there are NodePools, and that each can launch nodes."""

from collections.abc import Iterator

from agent.model import names
from agent.model.kubernetes import NodePool
from agent.preflight.finding import Finding
from agent.preflight.site import Site


def check_node_pools(site: Site) -> Iterator[Finding]:
    """Check each NodePool, and warn if there is none."""
    if not site.pools:
        yield Finding(
            "nodepool", "warn", "there is no NodePool, so nothing is bought", "kubectl apply -f nodepool.yaml"
        )
    known = {manifest.meta.name for manifest in site.classes}
    for pool in site.pools:
        yield from _check_pool(pool, known)


def _check_pool(pool: NodePool, classes: set[str]) -> Iterator[Finding]:
    """Yield one finding for a pool: it has faults, lacks its class, is in protected mode, has no limits, or is fine."""
    if pool.faults:
        yield Finding("nodepool", "fail", f"{pool.name}: {'; '.join(pool.faults)}", "joinery check -f nodepool.yaml")
        return
    if pool.node_class not in classes:
        yield Finding("nodepool", "fail", f"{pool.name}: there is no EC2NodeClass {pool.node_class}", "create it")
        return
    if names.PROTECTED in pool.meta.annotations:
        message = f"{pool.name}: in protected mode after failed joins"
        yield Finding("nodepool", "warn", message, f"joinery resume {pool.name}, once joins work again")
    elif not pool.limits:
        message = f"{pool.name}: has no limits; only maxNodes and launchesPerMinute restrict what it buys"
        yield Finding("nodepool", "warn", message, "set spec.limits")
    else:
        yield Finding("nodepool", "ok", f"{pool.name}: may buy within its limits")
