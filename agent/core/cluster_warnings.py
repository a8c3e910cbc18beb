"""Collects the warnings that follow from the cluster alone, whatever this cycle's plan does."""

from agent.core.admission.serving_certificates import notices as serving_notices
from agent.core.draining import (
    target_group_membership,
)
from agent.core.draining.rollbacks import rollback_notices
from agent.core.draining.workloads import local_data_tracking
from agent.core.exception_barrier import ExceptionBarrier
from agent.core.lifecycle import (
    instances_of_deleted_clusters,
    nodepool_status,
    orphaned_instances,
    retained_volumes,
)
from agent.core.lifecycle.pod_network import network_test
from agent.core.lifecycle.pod_network_readiness import dead_peer_notices
from agent.core.state.cluster import ClusterState
from agent.model.plan import Notice


def cluster_warnings(cluster: ClusterState, barrier: ExceptionBarrier) -> list[Notice]:
    """Return the warnings of all checks. A check that raises is recorded in the barrier, and the others still run."""
    notices: list[Notice] = []
    with barrier.guard("nodes without a NodeClaim"):
        notices += orphaned_instances.untagged_node_notices(cluster)
    with barrier.guard("earlier clusters"):
        notices += instances_of_deleted_clusters.notices(cluster.snapshot)
    with barrier.guard("leftover disks"):
        notices += retained_volumes.notices(cluster.snapshot)
    with barrier.guard("unused data"):
        notices += local_data_tracking.data_warnings(cluster)
    with barrier.guard("pods that were rolled back"):
        notices += rollback_notices.notices(cluster)
    with barrier.guard("data on spot"):
        notices += local_data_tracking.data_on_spot_warnings(cluster)
    with barrier.guard("errors in manifests"):
        notices += nodepool_status.notices(cluster)
    with barrier.guard("target groups"):
        notices += target_group_membership.notices(cluster)
    with barrier.guard("dead peers of the pod network"):
        notices += dead_peer_notices(cluster)
    with barrier.guard("failed tests of the pod network"):
        notices += network_test.notices(cluster)
    with barrier.guard("serving certificates"):
        notices += serving_notices(cluster)
    return notices
