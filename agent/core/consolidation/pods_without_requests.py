"""Assumes some memory for pods that request none, when planning where evicted pods will run.

By their requests, any number of such pods fit on the smallest node, which would then run out of memory. So they are
planned with ``ASSUMED_MEMORY_BYTES`` each. Nothing is written to the real pods.
"""

from typing import Final

from msgspec.structs import replace

from agent.core.scheduling.input_and_result import SchedulingInput, SchedulingResult
from agent.model.kubernetes import Pod
from agent.model.resources import Resources

ASSUMED_MEMORY_BYTES: Final = 200 * 2**20
"""200 MiB, which kube-scheduler assumes when it scores nodes for a pod without a memory request."""


def with_assumed_memory(inputs: SchedulingInput, *, decided: SchedulingResult | None = None) -> SchedulingInput:
    """Return the scheduler's input in which each pod without a memory request asks for ``ASSUMED_MEMORY_BYTES``.

    The placements and launches that this plan has already decided must stay valid, and higher requests could overfill
    their nodes. So the placed pods, the pods on their target nodes, and DaemonSet pods keep their real requests.
    ``decided`` has those placements and launches, and defaults to ``inputs.decided``.
    """
    if decided is None:
        decided = inputs.decided
    placed_pods = {placement.pod for placement in decided.placements}
    target_nodes = {placement.node for placement in decided.placements}
    # DaemonSets also run on the nodes that are already planned.
    keep_daemonset_requests = bool(decided.placements or decided.launches)

    bound_pods: list[Pod] = []
    for pod in inputs.bound:
        keep_request = pod.node_name in target_nodes or (keep_daemonset_requests and pod.is_daemonset_pod)
        bound_pods.append(pod if keep_request else _with_assumed_request(pod))

    daemonsets = inputs.daemonsets
    if not keep_daemonset_requests:
        daemonsets = tuple(
            replace(daemonset, template=_with_assumed_request(daemonset.template)) for daemonset in daemonsets
        )

    pods = tuple(pod if pod.key in placed_pods else _with_assumed_request(pod) for pod in inputs.pods)
    return replace(inputs, pods=pods, bound=tuple(bound_pods), daemonsets=daemonsets)


def _with_assumed_request(pod: Pod) -> Pod:
    """Return the pod with a request of ``ASSUMED_MEMORY_BYTES``, unless it requests memory already.

    A placeholder is unchanged too. It exists only in the plan, to reserve capacity, and so uses no memory.
    """
    if pod.requests.memory_bytes or pod.placeholder_for is not None:
        return pod
    return replace(pod, requests=pod.requests + Resources(memory_bytes=ASSUMED_MEMORY_BYTES))
