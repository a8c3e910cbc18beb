"""Counts memory for pods that request none, so that a move does not squeeze them onto a node that is too small."""

from typing import Final

from msgspec.structs import replace

from agent.core.scheduling.input_and_result import SchedulingInput
from agent.model.kubernetes import Pod
from agent.model.resources import Resources

ASSUMED_BYTES: Final = 200 * 2**20
"""What kube-scheduler assumes when it scores nodes for such a pod."""


def with_assumed_memory(inputs: SchedulingInput) -> SchedulingInput:
    """Return the scheduler's input in which each pod without a memory request asks for ``ASSUMED_BYTES``.

    What the plan has already decided must stay valid. So its pods and their nodes keep their real requests, and so do
    all DaemonSets while it has decided anything.
    """
    decided = inputs.decided
    placed = {placement.pod for placement in decided.placements}
    receiving = {placement.node for placement in decided.placements}
    keeps_daemons = bool(decided.placements or decided.launches)
    bound = list[Pod]()
    for pod in inputs.bound:
        is_kept = pod.node_name in receiving or (keeps_daemons and pod.is_daemon)
        bound.append(pod if is_kept else _with_memory(pod))
    daemonsets = inputs.daemonsets
    if not keeps_daemons:
        daemonsets = tuple(replace(daemonset, template=_with_memory(daemonset.template)) for daemonset in daemonsets)
    pods = tuple(pod if pod.key in placed else _with_memory(pod) for pod in inputs.pods)
    return replace(inputs, pods=pods, bound=tuple(bound), daemonsets=daemonsets)


def _with_memory(pod: Pod) -> Pod:
    """Return the pod with a request of ``ASSUMED_BYTES``, unless it requests memory or is a placeholder."""
    if pod.requests.memory_bytes or pod.placeholder_for is not None:
        return pod
    return replace(pod, requests=pod.requests + Resources(memory_bytes=ASSUMED_BYTES))
