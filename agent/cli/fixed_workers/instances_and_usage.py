"""Reads what is needed to judge whether fixed workers (nodes that Joinery did not launch) can be replaced.

The snapshot that plans are made from has the cluster's nodes and pods, but may lack three things:

* the EC2 instance of a worker, which tells its type and so its price;
* the memory and CPU that pods actually use, which may be far more than they request;
* workloads that have no pods right now, but will need a node later.

A failed lookup does not end the command. The user gets a note on what is not known.
"""

from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime
from typing import Final

import msgspec

from agent import wire
from agent.aws.errors import AwsError
from agent.cli.fixed_workers.cluster_and_aws_clients import NoRegion, open_clients
from agent.cli.planning.input_and_result import show_notes
from agent.core.forecast.fixed_workers.measured_usage import MeasuredUsage
from agent.core.forecast.scaled_to_zero_workloads import IdleWorkload
from agent.core.memory_usage.nodes_without_metrics import (
    describe_missing_metrics,
    has_just_become_ready,
    unmeasured_nodes,
)
from agent.join.existing_workers import read_workers, to_fixed_instances
from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.clock import utc_now
from agent.kube.errors import KubeError, NotFound
from agent.kube.metrics_api import (
    PodUsageReading,
    measure_pods,
    measure_pods_via_kubelets,
    read_node_memory,
    read_used_memory,
)
from agent.kube.raw_objects import list_raw_items
from agent.migration.autoscaled_workloads import read_idle_workloads
from agent.model import names
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Node
from agent.report.records.dry_run_totals import fixed_nodes
from agent.settings import SettingsError

NO_METRICS: Final = "no metrics API reports their usage"
"""The reason why pods' memory usage is unknown, worded to fit into a longer message."""


def with_fixed_instances(snapshot: Snapshot, settings_file: str, kubeconfig: str | None, region: str = "") -> Snapshot:
    """Return the snapshot with the missing EC2 instances of its fixed workers. If the lookup fails, print a note.

    A daemon's snapshot lacks the instances of workers that have just joined, and all of them if it cannot read EC2.
    """
    without_instance = (node for node in fixed_nodes(snapshot) if node.name not in snapshot.fixed_instances)
    if all(node.provider_id and names.INSTANCE_TYPE in node.meta.labels for node in without_instance):
        return snapshot  # these Node objects tell their instance's ID and type themselves

    try:
        with open_clients(settings_file, kubeconfig, region) as (api, session):
            # None adds no prices, so that the workers are priced from the same table as new nodes.
            instances = to_fixed_instances(read_workers(api, session), None)
    except (AwsError, KubeError, SettingsError, NoRegion) as error:
        show_notes([f"fixed nodes cannot be looked up in EC2: {error}"])
        return snapshot
    cluster = msgspec.structs.replace(snapshot.cluster, region=snapshot.cluster.region or session.region)
    return msgspec.structs.replace(snapshot, fixed_instances=instances | snapshot.fixed_instances, cluster=cluster)


def list_idle_workloads(api: KubeApi) -> list[IdleWorkload]:
    """Return the workloads that may have no pods at times. After an error, print a note and return those read."""
    workloads: list[IdleWorkload] = []
    try:
        workloads.extend(read_idle_workloads(api))  # unlike list(), this keeps what was yielded before an error
    except KubeError as error:
        show_notes(
            [
                (
                    "cannot check whether a workload that currently has no pods, such as a CronJob, needs one of these "
                    f"nodes: {error}"
                )
            ]
        )
    return workloads


def has_metrics(api: KubeApi) -> bool:
    """Return whether the metrics API covers the pods of all workers, so that the daemon can know their usage too."""
    return why_no_metrics(api) == ""


def why_no_metrics(api: KubeApi) -> str:
    """Return why the daemon cannot know the memory usage of some workers' pods, or "" if it can for all of them."""
    with suppress(KubeError, wire.WireDecodeError):
        if used_memory := read_used_memory(api):
            nodes = map(wire.node, list_raw_items(api, api_paths.nodes()))
            pods = map(wire.pod, list_raw_items(api, api_paths.pods()))
            unmeasured = unmeasured_nodes(nodes, pods, used_memory)
            missing = [node.name for node in unmeasured if _should_have_metrics(node, utc_now())]
            return describe_missing_metrics(missing) if missing else ""
    return NO_METRICS


def _should_have_metrics(node: Node, now: datetime) -> bool:
    """Return False for a control-plane node, and for a node that Joinery has only just launched."""
    is_new = not node.is_fixed and has_just_become_ready(node, now)
    return not is_new and names.CONTROL_PLANE not in node.meta.labels


def measure_pod_usage(
    api: KubeApi, snapshot: Snapshot, nodes: Sequence[Node], namespace: str | None = None
) -> PodUsageReading:
    """Return the current memory and CPU usage of the pods on these nodes.

    If the metrics API works but omits some nodes, their kubelets are asked directly.
    """
    usage = measure_pods(api, nodes, namespace)
    if not usage.has_metrics_api or usage.note:  # a note already says what could not be measured
        return usage
    unmeasured = unmeasured_nodes(nodes, snapshot.pods, usage.pods)
    if not unmeasured:
        return usage

    reason = describe_missing_metrics([node.name for node in unmeasured])
    from_kubelets = measure_pods_via_kubelets(api, unmeasured, reason)
    note = ""
    if not from_kubelets.pods or from_kubelets.note:
        note = (
            f"{reason}, and a kubelet does not respond, so the CPU and memory usage of some pods is unknown; to see "
            "why: `joinery check`"
        )
    elif missing := [node.name for node in unmeasured if _should_have_metrics(node, snapshot.now)]:
        # This command has the numbers now, but the daemon uses only the metrics API.
        note = (
            f"{describe_missing_metrics(missing)}, so the daemon does not know the memory usage of the pods there; to "
            "see why: `joinery check`"
        )
    return PodUsageReading(
        from_kubelets.pods | usage.pods, has_metrics_api=True, note=note, cpu=from_kubelets.cpu | usage.cpu
    )


def measure_cluster_usage(api: KubeApi, snapshot: Snapshot) -> tuple[MeasuredUsage, bool]:
    """Return the current usage of all pods and nodes, and whether the cluster has a metrics API.

    Prints a note on whatever cannot be read.
    """
    usage = measure_pod_usage(api, snapshot, snapshot.nodes)
    show_notes([usage.brief or usage.note] if usage.note else [])

    bytes_by_node: dict[str, int] = {}
    try:
        if usage.has_metrics_api:
            bytes_by_node = read_node_memory(api)
    except NotFound:
        pass  # the metrics API serves pods, but not nodes
    except KubeError as error:
        show_notes(
            [f"cannot read the memory usage of the nodes' system processes, so this estimate leaves it out: {error}"]
        )

    bytes_by_pod = usage.pods | snapshot.used_memory  # where both have a pod, the snapshot's reading wins
    return MeasuredUsage.of(bytes_by_pod, bytes_by_node, usage.cpu), usage.has_metrics_api
