"""Finds the pods that request no memory, and names them and those that use more than they request."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

from agent.core.scheduling.pod_classification import is_reschedulable
from agent.model.kubernetes import Pod
from agent.model.names import PodKey
from agent.model.reasons import count
from agent.model.resources import Resources

Usage = Mapping[PodKey, Resources]
"""The CPU and memory that pods use at present."""
_MOST_NAMES = 3


def without_memory_request(pods: Iterable[Pod]) -> list[Pod]:
    """Return the pods that need a node and request no memory, those of the largest workload first."""
    found = [pod for pod in pods if not pod.requests.memory_bytes and is_reschedulable(pod)]
    sizes = Counter(pod.key.rpartition("-")[0] for pod in found)
    return sorted(found, key=lambda pod: (-sizes[pod.key.rpartition("-")[0]], pod.key))


def request_no_memory(keys: Sequence[str]) -> str:
    """Return a clause that counts these pods and names the first: ``5 pods request no memory (a, b, c, 2 more)``."""
    return f"{count(len(keys), 'pod')} {'requests' if len(keys) == 1 else 'request'} no memory ({_first(keys)})"


def use_more_memory(keys: Sequence[str]) -> str:
    """Return a clause that counts the pods that use more memory than they request, and names the first."""
    what = "uses more memory than it requests" if len(keys) == 1 else "use more memory than they request"
    return f"{count(len(keys), 'pod')} ({_first(keys)}) {what}"


def _first(keys: Sequence[str]) -> str:
    named = list(keys[:_MOST_NAMES])
    if len(keys) > _MOST_NAMES:
        named.append(f"{len(keys) - _MOST_NAMES} more")
    return ", ".join(named)
