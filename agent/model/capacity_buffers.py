"""CapacityBuffers, which reserve room for pods that do not exist yet."""

import msgspec

from agent.model.kubernetes import Condition, Meta, Pod
from agent.model.reasons import Reason


class BufferStatus(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """The status of a CapacityBuffer."""

    conditions: tuple[Condition, ...] = ()
    replicas: int = 0
    """For how many pods room is kept."""
    pod_template: str = ""
    """The name of the PodTemplate that describes the pods, or empty if a workload describes them."""
    pod_template_generation: int = 0


class CapacityBuffer(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """A CapacityBuffer (``autoscaling.x-k8s.io/v1beta1``), with its pod template or workload already looked up."""

    meta: Meta
    pod: Pod | None = None
    """A sample of the pods to keep room for, or None if it is unknown; ``fault`` then gives the reason."""
    replicas: int = 0
    pod_template: str = ""
    pod_template_generation: int = 0
    fault: Reason | None = None
    status: BufferStatus = BufferStatus()
    """As it was last written."""
    version: str = "v1beta1"
    """The API version under which it was read. The CRD of Cluster Autoscaler 1.34 serves only v1alpha1."""
    quota: str = ""
    """The name of the ResourceQuota that makes ``replicas`` lower than the buffer asks for, if any."""
