"""Prints the warnings of `joinery replace`: the risks of a drain that are too small to block it.

They concern pods that request too little memory, capacity that the daemon would not replace, downtime, traffic to a
node's own address, and commitments that would go unused. ``drain_assessment`` has the risks that do block a drain.
"""

from collections.abc import Collection, Iterator

from agent.cli.fixed_workers.cluster_and_aws_clients import read_removal_warnings
from agent.cli.fixed_workers.drain_assessment import DrainAssessment, names_of
from agent.cli.fixed_workers.instances_and_usage import list_idle_workloads
from agent.cli.fixed_workers.read_commitments import invoice_warnings
from agent.cli.printing import print_messages
from agent.core.forecast.effects_on_workloads import assess_workloads
from agent.core.forecast.fixed_workers.cpu_check import describe_cpu_shortage
from agent.core.forecast.fixed_workers.measured_usage import MeasuredUsage, find_pods_with_unknown_excess
from agent.core.forecast.fixed_workers.replacement_forecast import ReplacementForecast
from agent.core.forecast.jobs_without_requests import warn_of_unsized_jobs
from agent.core.forecast.missing_requests import (
    describe_low_requests,
    describe_missing_requests,
    pods_without_memory_request,
)
from agent.core.forecast.scaled_to_zero_workloads import warn_of_stranded_workloads
from agent.core.memory_usage.effective_requests import with_used_memory
from agent.core.scheduling.pod_classification import is_reschedulable
from agent.core.state.cluster import ClusterState
from agent.kube.api import KubeApi
from agent.model.inputs.snapshot import Snapshot
from agent.model.user_messages import UserMessage
from agent.report.plans import workloads_table


def print_drain_warnings(api: KubeApi, assessment: DrainAssessment, settings_path: str, kubeconfig: str | None) -> None:
    """Print to standard error all risks of draining the nodes that are not blocked."""
    snapshot = assessment.snapshot
    nodes = assessment.drainable_nodes
    prediction = assessment.prediction
    usage = assessment.usage
    node_names = {node.name for node in nodes}
    warnings = list(_memory_request_warnings(snapshot, node_names, usage))
    # ``unschedulable`` are the pods that would get no node. With any, the prediction does not cover the whole drain.
    if nodes and not prediction.unschedulable:
        warnings += read_removal_warnings(
            snapshot, names_of(nodes), prediction.pods_losing_spread, settings_path, kubeconfig
        )
        warnings += invoice_warnings(snapshot, nodes, prediction, usage.pod_millicores, settings_path, kubeconfig)
    warnings += [f"{name}: {warning}" for name, warning in assessment.traffic_warnings.items() if name in node_names]
    warnings += _capacity_warnings(api, snapshot, prediction, node_names, usage)
    warnings += _workload_warnings(snapshot, prediction, node_names)
    print_messages((UserMessage.of(warning, level="warn") for warning in warnings), err=True)


def _memory_request_warnings(snapshot: Snapshot, node_names: Collection[str], usage: MeasuredUsage) -> Iterator[str]:
    """Yield a warning for each group of pods on these nodes that may get too little memory when they are moved.

    A pod's *excess* is the memory that it uses beyond its request. The daemon sizes new nodes for the excess that it
    knows of, but kube-scheduler ignores all excess.
    """
    all_pods = with_used_memory(snapshot).pods
    pods = [pod for pod in all_pods if pod.node_name in node_names and is_reschedulable(pod)]
    unknown_to_daemon = find_pods_with_unknown_excess(snapshot, usage)

    without_request = [pod.key for pod in pods_without_memory_request(pods) if pod.key not in unknown_to_daemon]
    if without_request:
        yield (
            f"{describe_missing_requests(without_request)}, so new nodes are not sized for that memory use; set "
            "memory requests first"
        )

    advice = "set the requests that this command recommends: `joinery workloads`"
    with_unknown_excess = [pod.key for pod in pods if pod.key in unknown_to_daemon]
    if with_unknown_excess:
        problem = (
            f"{describe_low_requests(with_unknown_excess)}, but the Joinery daemon cannot see that usage, so new "
            "nodes could be too small"
        )
        yield f"{problem}; let metrics-server measure them, or {advice}"

    with_known_excess = [pod.key for pod in pods if pod.unrequested_memory_bytes and pod.key not in unknown_to_daemon]
    if with_known_excess:
        yield (
            f"{describe_low_requests(with_known_excess)}, so kube-scheduler, which counts only requests, could put "
            f"too many of these pods on one node; {advice}"
        )


def _capacity_warnings(
    api: KubeApi, snapshot: Snapshot, prediction: ReplacementForecast, node_names: Collection[str], usage: MeasuredUsage
) -> Iterator[str]:
    """Yield a warning for each kind of capacity that is lost with these nodes, and that the daemon would not replace.

    That is capacity for workloads that are scaled to zero, for Jobs without requests, and for CPU use above requests.
    """
    cluster = ClusterState.of(snapshot)
    workloads_without_pods = list_idle_workloads(api)
    yield from warn_of_stranded_workloads(cluster, node_names, workloads_without_pods)
    if node_names:
        yield from warn_of_unsized_jobs(cluster, workloads_without_pods, node_names)
    if not prediction.unschedulable and (cpu_warning := describe_cpu_shortage(cluster, node_names, prediction, usage)):
        yield cpu_warning


def _workload_warnings(
    snapshot: Snapshot, prediction: ReplacementForecast, node_names: Collection[str]
) -> Iterator[str]:
    """Yield a warning for each way in which moving these nodes' pods harms a workload, during the move or after it."""
    yield from workloads_table.downtime_warnings(assess_workloads(snapshot, lambda pod: pod.node_name in node_names))
    for drawback in prediction.drawbacks:
        yield f"after rescheduling, {drawback}"
