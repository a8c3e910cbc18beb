"""Checks that the fixed nodes, which Joinery did not launch, have the zone and region labels that pods spread by.

kubeadm does not set these labels. kube-scheduler keeps a pod with a topology spread constraint off the nodes that lack
its topology key, so Joinery may launch nodes while fixed ones are idle. The warning comes with the `kubectl label`
commands that fix this.
"""

from collections.abc import Iterator
from typing import Final

from agent.kube import api_paths
from agent.model import names
from agent.model.commands import add_labels
from agent.model.kubernetes import Pod
from agent.preflight.check_context import CheckContext
from agent.preflight.finding import Finding
from agent.preflight.list_formatting import format_name_list

CHECK: Final = "zone-labels"


def check_zone_labels(context: CheckContext) -> Iterator[Finding]:
    """Yield a finding for the zone label and one for the region label, but only if some pod spreads by that label."""
    topology_keys: set[str] = set()
    for pod in context.pods:
        topology_keys.update(constraint.topology_key for constraint in pod.model.spread)
    used_labels = topology_keys & {names.ZONE, names.REGION}
    if not used_labels:
        return

    fixed_nodes = [node["metadata"] for node in context.list_objects(api_paths.nodes(), f"!{names.NODEPOOL}")]
    for label in sorted(used_labels):
        unlabeled_nodes = sorted(node["name"] for node in fixed_nodes if label not in (node.get("labels") or {}))
        if not unlabeled_nodes:
            yield Finding(
                CHECK,
                "ok",
                (
                    f"every node that Joinery did not launch has the label {label}, which pods use in "
                    "topologySpreadConstraints"
                ),
            )
            continue
        example_pod = min(pod.model.key for pod in context.pods if _spreads_by(pod.model, label))
        message = (
            f"pod {example_pod} has topologySpreadConstraints on the label {label}, which is missing on "
            f"{format_name_list(unlabeled_nodes)}; such pods avoid those nodes, so Joinery may launch additional nodes"
        )
        yield Finding(CHECK, "warn", message, _labeling_advice(context, unlabeled_nodes))


def _spreads_by(pod: Pod, label: str) -> bool:
    return any(constraint.topology_key == label for constraint in pod.spread)


def _labeling_advice(context: CheckContext, nodes: list[str]) -> str:
    """Return advice with the commands that give these nodes both labels, one command for each zone."""
    zone_by_node = {worker.node: worker.zone for worker in context.workers if worker.node in nodes and worker.zone}
    steps = []
    if nodes_without_zone := [node for node in nodes if node not in zone_by_node]:
        steps.append(f"label {format_name_list(nodes_without_zone)} manually, because EC2 does not report the zone")

    commands = []
    for zone in sorted(set(zone_by_node.values())):
        nodes_in_zone = [node for node in nodes if zone_by_node.get(node) == zone]
        labels = (f"{names.ZONE}={zone}", f"{names.REGION}={context.settings.region}")
        commands.append(add_labels("node", *nodes_in_zone, *labels).line)
    if commands:
        steps.append(f"run: `{' && '.join(commands)}`")
    return "; ".join(steps)
