"""CapacityBuffers, which reserve capacity for pods that do not exist yet, so that those pods need not wait for a node.

A buffer describes its pods by a PodTemplate or by a workload. ``agent.snapshot.capacity_buffers`` looks that up.
Decisions then schedule ``replicas`` placeholder copies of the pod, which exist only in the plan.
"""

import msgspec

from agent.model.kubernetes import Condition, Meta, Pod
from agent.model.reasons import Reason


class BufferStatus(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """The status of a CapacityBuffer."""

    conditions: tuple[Condition, ...] = ()
    replicas: int = 0
    """For how many pods capacity is reserved."""
    pod_template: str = ""
    """The name of the PodTemplate that describes the pods, or "" if a workload describes them."""
    pod_template_generation: int = 0


class CapacityBuffer(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """A CapacityBuffer (``autoscaling.x-k8s.io/v1beta1``), with its pod template or workload already looked up."""

    meta: Meta
    pod: Pod | None = None
    """A sample of the pods to reserve capacity for, or None if the lookup failed."""
    replicas: int = 0
    """For how many pods capacity should be reserved."""
    pod_template: str = ""
    """The name of the PodTemplate that describes the pods, or "" if a workload describes them."""
    pod_template_generation: int = 0
    fault: Reason | None = None
    """Why ``pod`` is None."""
    status: BufferStatus = BufferStatus()
    """The status as it was last written, which may be behind the fields above."""
    version: str = "v1beta1"
    """The API version under which it was read. The CRD of Cluster Autoscaler 1.34 serves only v1alpha1."""
    quota: str = ""
    """The name of the ResourceQuota that makes ``replicas`` lower than the buffer asks for, or "" if none does."""
