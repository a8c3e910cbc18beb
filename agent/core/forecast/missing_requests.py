"""Finds the pods that request no memory, and words the warnings about missing and low requests.

Nodes are sized by requests, so such pods can end up on a node that is too small for them. Several commands warn of
that, and share the wording here.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

from agent.core.scheduling.pod_classification import is_reschedulable
from agent.model.kubernetes import Pod
from agent.model.names import PodKey
from agent.model.reasons import pluralize
from agent.model.resources import Resources

UsageByPod = Mapping[PodKey, Resources]
"""The CPU and memory that pods use at present."""
_MAX_NAMES_IN_MESSAGE = 3


def pods_without_memory_request(pods: Iterable[Pod]) -> list[Pod]:
    """Return the reschedulable pods that request no memory. Those of the workload with most such pods come first.

    A pod is left out if Joinery has already raised its ``requests`` to its measured usage.
    """
    unsized_pods = [pod for pod in pods if not pod.requests.memory_bytes and is_reschedulable(pod)]
    count_by_workload = Counter(_workload_prefix(pod) for pod in unsized_pods)
    return sorted(unsized_pods, key=lambda pod: (-count_by_workload[_workload_prefix(pod)], pod.key))


def _workload_prefix(pod: Pod) -> str:
    """Return the start of the pod's key that its replicas share: "shop/web-5d9" for "shop/web-5d9-x7k2p"."""
    return pod.key.rpartition("-")[0]


def describe_missing_requests(pod_keys: Sequence[str]) -> str:
    """Return a message such as "5 pods request no memory (a, b, c, 2 more)"."""
    verb = "requests" if len(pod_keys) == 1 else "request"
    return f"{pluralize(len(pod_keys), 'pod')} {verb} no memory ({_abbreviated_list(pod_keys)})"


def describe_low_requests(pod_keys: Sequence[str]) -> str:
    """Return a message such as "2 pods (a, b) use more memory than they request"."""
    problem = "uses more memory than it requests" if len(pod_keys) == 1 else "use more memory than they request"
    return f"{pluralize(len(pod_keys), 'pod')} ({_abbreviated_list(pod_keys)}) {problem}"


def _abbreviated_list(pod_keys: Sequence[str]) -> str:
    items = list(pod_keys[:_MAX_NAMES_IN_MESSAGE])
    if len(pod_keys) > _MAX_NAMES_IN_MESSAGE:
        items.append(f"{len(pod_keys) - _MAX_NAMES_IN_MESSAGE} more")
    return ", ".join(items)
