"""Checks that the EBS driver can tell which instance it runs on.

It asks the metadata service, and where the hop limit prevents that, its Node. It exits if that lacks a provider ID or
one of three labels (github.com/kubernetes-sigs/aws-ebs-csi-driver, docs/install.md). Joinery's own nodes have them.
"""

from collections.abc import Iterator
from typing import Final

import msgspec

from agent.join.existing_workers import ExistingWorker
from agent.kube import api_paths
from agent.kube.installation.object_kinds import Manifest
from agent.model import names
from agent.model.commands import add_labels
from agent.model.user_messages import shell_quote
from agent.preflight.account.iam_roles import exposure
from agent.preflight.check_context import CheckContext
from agent.preflight.finding import Finding
from agent.preflight.list_formatting import listing

CHECK: Final = "ebs-driver"
_LACKS: Final = "a provider ID or the labels of instance type, zone and region"


def check_ebs_driver(site: CheckContext) -> Iterator[Finding]:
    """Warn about fixed nodes on which the driver cannot start, with the commands that complete their Nodes."""
    incomplete = incomplete_nodes(site)
    if closed := [w for w in incomplete if not exposure(w.http_endpoint, w.http_tokens, w.hop_limit)]:
        message = (
            f"the EBS driver cannot start on {listing(worker.node for worker in closed)}, so pods with volumes hang "
            f"there: it cannot reach the metadata service, and the Node lacks {_LACKS}"
        )
        yield Finding(CHECK, "warn", message, completing(site, closed))


def incomplete_nodes(site: CheckContext) -> list[ExistingWorker]:
    """Return the fixed nodes with a pod of the driver that cannot start without the metadata service."""
    hosts = {pod.model.node_name for pod in site.pods if pod.runs("aws-ebs-csi-driver") and not pod.has_host_network}
    workers = [worker for worker in site.workers if worker.node in hosts] if hosts else []
    commands = _commands(site, workers)
    return [worker for worker in workers if commands[worker.node]]


def completing(site: CheckContext, workers: list[ExistingWorker]) -> str:
    """Return the one command line that gives the Nodes of these workers what the driver reads."""
    return f"`{' && '.join(command for some in _commands(site, workers).values() for command in some)}`"


def _commands(site: CheckContext, workers: list[ExistingWorker]) -> dict[str, list[str]]:
    """Return the commands that add what each worker's Node lacks, by its name."""
    fixed = site.listed(api_paths.nodes(), f"!{names.NODEPOOL}") if workers else []
    nodes = {node["metadata"]["name"]: node for node in fixed}
    return {w.node: list(_missing(nodes[w.node], w, site.settings.region)) if w.node in nodes else [] for w in workers}


def _missing(node: Manifest, worker: ExistingWorker, region: str) -> Iterator[str]:
    """Yield a command for the labels that the Node lacks, and one for its provider ID."""
    wanted = {names.INSTANCE_TYPE: worker.instance_type, names.ZONE: worker.zone, names.REGION: region}
    present = node["metadata"].get("labels") or {}
    if labels := [f"{key}={value}" for key, value in wanted.items() if key not in present]:
        yield add_labels("node", worker.node, *labels).line
    if not (node.get("spec") or {}).get("providerID"):
        patch = msgspec.json.encode({"spec": {"providerID": f"aws:///{worker.zone}/{worker.instance}"}}).decode()
        yield f"kubectl patch node {shell_quote(worker.node)} -p {shell_quote(patch)}"
