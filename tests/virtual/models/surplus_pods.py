"""Which pods a ReplicaSet deletes when it has too many.

The order is that of ActivePodsWithRanks, without the restarts of containers:
https://github.com/kubernetes/kubernetes/blob/e81f39c0e03c/pkg/controller/controller_utils.go
"""

import random
from collections import Counter
from datetime import datetime

from agent.model import names
from tests.virtual.models.api_server import Json
from tests.virtual.models.workloads import is_ready


def in_order_of_deletion(pods: list[Json], deployment_pods: list[Json], now: datetime, seed: int) -> list[Json]:
    """Sort a ReplicaSet's pods: unbound, pending, unready, cheap to delete, with most replicas on their node, youngest.

    ``deployment_pods`` are the active pods of all ReplicaSets of the Deployment. They all count as replicas on a node.
    """
    replicas_by_node = Counter(pod["spec"].get("nodeName") for pod in deployment_pods)

    def rank(pod: Json) -> tuple[float, ...]:
        metadata = pod["metadata"]
        node = pod["spec"].get("nodeName")
        is_running = pod["status"].get("phase") == "Running"
        deletion_cost = int(metadata.get("annotations", {}).get(names.DELETION_COST, 0))
        since = metadata["creationTimestamp"]
        if is_ready(pod):
            since = pod["status"].get("startTime", since)
        # Ages count only by their power of two. Within one power the UID decides, which is random in a real cluster.
        age_rank = int((now - datetime.fromisoformat(since)).total_seconds() * 1e9).bit_length()
        uid = random.Random(f"{seed} {metadata['name']}").random()
        return node is not None, is_running, is_ready(pod), deletion_cost, -replicas_by_node[node], age_rank, uid

    return sorted(pods, key=rank)
