"""Checks that the EBS CSI driver can find out which instance it runs on.

The driver asks the instance metadata service (IMDS). Where the hop limit prevents that, it reads its Node object, and
exits if that lacks a provider ID or one of three labels (github.com/kubernetes-sigs/aws-ebs-csi-driver,
install.md). Joinery's own Nodes have all of them. Fixed nodes, which Joinery did not launch, may not, so the
warning comes with the kubectl commands that add them.
"""

from collections.abc import Iterator
from typing import Final

import msgspec

from agent.join.existing_workers import ExistingWorker
from agent.kube import api_paths
from agent.kube.raw_objects import Manifest
from agent.model import names
from agent.model.commands import add_labels
from agent.model.messages.quoting import shell_quote
from agent.preflight.account.iam_roles import describe_imds_exposure
from agent.preflight.check_context import CheckContext
from agent.preflight.finding import Finding
from agent.preflight.list_formatting import format_name_list

CHECK: Final = "ebs-driver"
_REQUIRED_ON_NODE: Final = "a provider ID or the labels of instance type, zone and region"


def check_ebs_driver(context: CheckContext) -> Iterator[Finding]:
    """Warn about the fixed nodes on which the driver cannot start. Yields nothing if there are none."""
    broken_workers = [worker for worker in find_workers_where_driver_needs_imds(context) if _blocks_imds(worker)]
    if not broken_workers:
        return
    node_names = format_name_list(worker.node for worker in broken_workers)
    message = (
        f"the EBS CSI driver cannot start on {node_names}, so pods with EBS volumes cannot start there: the driver "
        f"cannot reach the metadata service, and the Node lacks {_REQUIRED_ON_NODE}"
    )
    yield Finding(CHECK, "warn", message, format_node_patch_command(context, broken_workers))


def _blocks_imds(worker: ExistingWorker) -> bool:
    """Return whether pods without hostNetwork cannot reach IMDS on this worker."""
    return not describe_imds_exposure(worker.http_endpoint, worker.http_tokens, worker.hop_limit)


def find_workers_where_driver_needs_imds(context: CheckContext) -> list[ExistingWorker]:
    """Return the fixed nodes that run the driver without hostNetwork, and whose Node lacks something that it reads.

    The driver may still work there through IMDS. ``imds_access`` asks this before it advises blocking IMDS.
    """
    driver_pods = (pod for pod in context.pods if pod.runs("aws-ebs-csi-driver") and not pod.has_host_network)
    node_names = {pod.model.node_name for pod in driver_pods}
    if not node_names:
        return []  # ``context.workers`` would call EC2 for nothing
    workers = [worker for worker in context.workers if worker.node in node_names]
    commands_by_node = _patch_commands_by_node(context, workers)
    return [worker for worker in workers if commands_by_node.get(worker.node)]


def format_node_patch_command(context: CheckContext, workers: list[ExistingWorker]) -> str:
    """Return one command line, in backticks, that gives the Nodes of these workers what the driver reads."""
    commands = []
    for node_commands in _patch_commands_by_node(context, workers).values():
        commands += node_commands
    return f"`{' && '.join(commands)}`"


def _patch_commands_by_node(context: CheckContext, workers: list[ExistingWorker]) -> dict[str, list[str]]:
    """Return the commands that each worker's Node needs, if any. A Node that no longer exists is left out."""
    if not workers:
        return {}
    fixed_nodes = context.list_objects(api_paths.nodes(), f"!{names.NODEPOOL}")
    node_by_name = {node["metadata"]["name"]: node for node in fixed_nodes}
    commands_by_node = {}
    for worker in workers:
        if worker.node in node_by_name:
            node = node_by_name[worker.node]
            commands_by_node[worker.node] = list(_patch_commands(node, worker, context.settings.region))
    return commands_by_node


def _patch_commands(node: Manifest, worker: ExistingWorker, region: str) -> Iterator[str]:
    """Yield a command for the labels that the Node lacks, and one if it lacks its provider ID."""
    required_labels = {names.INSTANCE_TYPE: worker.instance_type, names.ZONE: worker.zone, names.REGION: region}
    present_labels = node["metadata"].get("labels") or {}
    missing_labels = [f"{key}={value}" for key, value in required_labels.items() if key not in present_labels]
    if missing_labels:
        yield add_labels("node", worker.node, *missing_labels).line

    spec = node.get("spec") or {}
    if not spec.get("providerID"):
        patch = msgspec.json.encode({"spec": {"providerID": f"aws:///{worker.zone}/{worker.instance}"}}).decode()
        yield f"kubectl patch node {shell_quote(worker.node)} -p {shell_quote(patch)}"
