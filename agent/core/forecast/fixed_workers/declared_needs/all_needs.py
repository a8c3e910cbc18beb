"""Simulates, for `joinery cost`, the edits that make it safe to replace fixed workers (nodes Joinery did not launch).

The daemon sizes new nodes by what manifests declare. On large workers, a cluster often gets by with less: pods use more
memory than they request, replicas are apart without a rule, and the system uses more than the kubelet reserves. So this
step declares all three, from what the command has measured.
"""

from collections.abc import Collection, Mapping

from agent.core.forecast.fixed_workers.declared_needs import memory_requests, reserved_memory, spread_constraints
from agent.core.forecast.fixed_workers.declared_needs.memory_requests import FirstContainer
from agent.core.forecast.fixed_workers.edited_cluster import EditedCluster
from agent.core.forecast.fixed_workers.measured_usage import find_underestimated_pods
from agent.core.memory_usage.effective_requests import with_used_memory
from agent.core.state.cluster import ClusterState


def with_declared_needs(
    edit: EditedCluster, node_names: Collection[str], containers: Mapping[str, FirstContainer]
) -> EditedCluster:
    """Add the memory requests, spread constraints and reserved memory that make it safe to replace these nodes.

    ``containers`` has each workload's first container, by the workload's UID.
    """
    facts = edit.facts
    # The pods of ``edit.snapshot`` have their declared requests. Here, they also have the usage that the daemon knows.
    cluster_with_usage = ClusterState.of(with_used_memory(edit.snapshot))
    underestimated_pods = find_underestimated_pods(edit.snapshot, facts.measured)

    # All needs are found before the first edit, so that no edit affects another.
    requests = memory_requests.find_higher_requests(cluster_with_usage, underestimated_pods, node_names, containers)
    spreads = spread_constraints.find_missing_spreads(cluster_with_usage, facts.autoscaled, node_names)
    reserves = reserved_memory.find_needed_reserves(cluster_with_usage, facts.measured, node_names)

    edit = memory_requests.with_higher_requests(edit, requests)
    edit = spread_constraints.with_spreads(edit, spreads)
    return reserved_memory.with_reserves(edit, reserves)
