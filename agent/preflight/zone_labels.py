"""Checks that fixed nodes have the labels by which pods spread over zones."""

from collections.abc import Iterator
from typing import Final

from agent.kube import api_paths
from agent.model import names
from agent.model.commands import add_labels
from agent.preflight.check_context import CheckContext
from agent.preflight.finding import Finding
from agent.preflight.list_formatting import listing

CHECK: Final = "zone-labels"


def check_zone_labels(site: CheckContext) -> Iterator[Finding]:
    """Warn about fixed nodes that lack a zone or region label by which a pod spreads.

    kube-scheduler keeps such a pod off those nodes, so Joinery may buy nodes beside idle ones.
    """
    keys = {rule.topology_key for pod in site.pods for rule in pod.model.spread} & {names.ZONE, names.REGION}
    if not keys:
        return
    fixed = [node["metadata"] for node in site.listed(api_paths.nodes(), f"!{names.NODEPOOL}")]
    for key in sorted(keys):
        lacking = sorted(node["name"] for node in fixed if key not in (node.get("labels") or {}))
        if not lacking:
            yield Finding(CHECK, "ok", f"every fixed node has the label {key}, by which pods spread")
            continue
        pod = min(pod.model.key for pod in site.pods if any(rule.topology_key == key for rule in pod.model.spread))
        message = (
            f"pod {pod} spreads by the label {key}, which is missing on {listing(lacking)}; "
            "such pods avoid those nodes, and Joinery may buy others beside them"
        )
        yield Finding(CHECK, "warn", message, _advice(site, lacking))


def _advice(site: CheckContext, nodes: list[str]) -> str:
    """Return the commands that label the nodes, one for each zone. Nodes that EC2 does not know are only named."""
    zones = {worker.node: worker.zone for worker in site.workers if worker.node in nodes and worker.zone}
    clauses = []
    if unknown := [node for node in nodes if node not in zones]:
        clauses.append(f"label {listing(unknown)} by hand, because EC2 does not tell the zone")
    commands = []
    for zone in sorted(set(zones.values())):
        in_zone = (node for node in nodes if zones.get(node) == zone)
        labels = f"{names.ZONE}={zone}", f"{names.REGION}={site.settings.region}"
        commands.append(add_labels("node", *in_zone, *labels).line)
    if commands:
        clauses.append(f"run: `{' && '.join(commands)}`")
    return "; ".join(clauses)
