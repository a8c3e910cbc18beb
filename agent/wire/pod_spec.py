"""Decodes the spec of a pod or pod template, and derives from it the facts that ``pods.pod_model`` needs.

The methods of ``WirePodSpec`` cover scheduling constraints, memory limits, mounts and images. The structs mirror
Kubernetes' schema, and their fields are its JSON keys. Every field may be None.

This code runs for every update of every pod, so it avoids extra function calls and allocations.
"""

from collections.abc import Iterable, Iterator
from datetime import datetime
from typing import Final

import msgspec

from agent.model import names
from agent.model.kubernetes import RESOURCE_CLAIMS_FIELD, PodResourceClaim, Toleration
from agent.model.scheduling_constraints import HostPort
from agent.wire.affinity import PodLabels, WireAffinity, WireTopologySpread
from agent.wire.common_fields import (
    Quantities,
    StringMap,
    WireMeta,
    parse_resource_list,
    without_nulls,
)
from agent.wire.containers import (
    Container,
    ContainerStatus,
    Present,
    ResourceRequirements,
    VolumeMount,
)
from agent.wire.storage import HostPath

_WILDCARD_HOST_IPS: Final = frozenset({None, "", "0.0.0.0", "::"})  # noqa: S104 - only compared, never bound to
"""The values of ``hostIP`` that mean every address of the node."""
_PROVISIONING_REQUEST_ANNOTATION: Final = "autoscaling.x-k8s.io/consume-provisioning-request"
_OLD_PROVISIONING_REQUEST_ANNOTATION: Final = "cluster-autoscaler.kubernetes.io/consume-provisioning-request"
_VOLCANO_GROUP_ANNOTATION: Final = "scheduling.k8s.io/group-name"
_COSCHEDULING_GROUP_LABEL: Final = "scheduling.x-k8s.io/pod-group"


class _PodOs(msgspec.Struct, gc=False):
    name: str | None = None


class _SchedulingGroup(msgspec.Struct, gc=False, rename="camel"):
    pod_group_name: str | None = None


class _NetworkVolume(msgspec.Struct, gc=False, rename="camel"):
    read_only: bool | None = None
    driver: str | None = None


class _PvcSource(msgspec.Struct, gc=False, rename="camel"):
    claim_name: str | None = None


class _EmptyDir(msgspec.Struct, gc=False):
    medium: str | None = None


class _Volume(msgspec.Struct, gc=False, rename="camel"):
    name: str | None = None
    persistent_volume_claim: _PvcSource | None = None
    ephemeral: Present | None = None
    aws_elastic_block_store: Present | None = None
    host_path: HostPath | None = None
    empty_dir: _EmptyDir | None = None
    nfs: _NetworkVolume | None = None
    cephfs: _NetworkVolume | None = None
    iscsi: _NetworkVolume | None = None
    rbd: _NetworkVolume | None = None
    csi: _NetworkVolume | None = None

    def mounts_in(self, containers: Iterable[Container]) -> list[VolumeMount]:
        """Return the mounts of this volume in these containers."""
        mounts = []
        for container in containers:
            for mount in container.volume_mounts or ():
                if mount.name == self.name:
                    mounts.append(mount)
        return mounts


class WireResourceClaim(msgspec.Struct, gc=False, rename="camel"):
    """An entry of ``spec.resourceClaims`` or of ``status.resourceClaimStatuses``."""

    name: str | None = None
    resource_claim_name: str | None = None
    resource_claim_template_name: str | None = None


class WireToleration(msgspec.Struct, gc=False):
    """A toleration of a pod or of a request for devices."""

    key: str | None = None
    operator: str | None = None
    value: str | None = None
    effect: str | None = None

    def model(self) -> Toleration:
        """Convert the toleration to its model."""
        return Toleration(self.key or "", self.operator or "Equal", self.value or "", self.effect or "")


class WirePodSpec(msgspec.Struct, gc=False, rename="camel"):
    """``spec`` of a pod or of a pod template."""

    node_name: str | None = None
    host_network: bool | None = None
    containers: tuple[Container, ...] | None = None
    init_containers: tuple[Container, ...] | None = None
    overhead: Quantities | None = None
    resources: ResourceRequirements | None = None
    node_selector: StringMap | None = None
    affinity: WireAffinity | None = None
    tolerations: tuple[WireToleration, ...] | None = None
    topology_spread_constraints: tuple[WireTopologySpread, ...] | None = None
    volumes: tuple[_Volume, ...] | None = None
    resource_claims: tuple[WireResourceClaim, ...] | None = None
    scheduling_gates: tuple[msgspec.Raw, ...] | None = None
    priority: int | None = None
    priority_class_name: str | None = None
    restart_policy: str | None = None
    os: _PodOs | None = None
    scheduler_name: str | None = None
    scheduling_group: _SchedulingGroup | None = None
    termination_grace_period_seconds: int | None = None

    def all_containers(self) -> tuple[Container, ...]:
        """Return the init containers, including sidecars, and then the ordinary containers."""
        return (self.init_containers or ()) + (self.containers or ())

    def long_running_containers(self) -> tuple[Container, ...]:
        """Return the sidecars and the ordinary containers, which run for as long as the pod."""
        sidecars = [container for container in self.init_containers or () if container.restart_policy == "Always"]
        return (*sidecars, *(self.containers or ()))

    # Scheduling constraints.

    def unsupported_paths(self, pod: PodLabels) -> Iterator[str]:
        """Yield the field path of each hard constraint that Joinery does not support, once each."""
        if self.affinity is not None:
            yield from self.affinity.unsupported_paths(pod)
        # ``model`` returns None for a constraint whose selector Joinery cannot evaluate.
        if any(spread.is_required and spread.model(pod) is None for spread in self.topology_spread_constraints or ()):
            yield "spec.topologySpreadConstraints[].labelSelector"
        # ``core.devices`` removes this path again when it converts the ResourceClaims to resource requests.
        if self.resource_claims or any(
            container.resources is not None and container.resources.claims for container in self.all_containers()
        ):
            yield RESOURCE_CLAIMS_FIELD
        if any(volume.aws_elastic_block_store is not None for volume in self.volumes or ()):
            yield "spec.volumes[].awsElasticBlockStore (its zone is not known; use a PersistentVolumeClaim)"

    def required_labels(self) -> dict[str, str]:
        """Return the node selector. For a Windows pod it includes the OS, because a Linux kubelet rejects the pod."""
        selector = without_nulls(self.node_selector)
        if self.os is not None and self.os.name == "windows":
            return selector | {names.OS: "windows"}
        return selector

    def gang_name(self, metadata: WireMeta) -> str:
        """Return the name of the pod's gang, the group of pods that must be scheduled together.

        The pods of a ProvisioningRequest are a gang, and so are the pod groups of Kubernetes, Volcano and
        scheduler-plugins. Returns an empty string if the pod is in no gang or has a scheduling gate.
        """
        annotations = metadata.annotations or {}
        name = (
            annotations.get(_PROVISIONING_REQUEST_ANNOTATION)
            or annotations.get(_OLD_PROVISIONING_REQUEST_ANNOTATION)
            or (self.scheduling_group.pod_group_name if self.scheduling_group is not None else None)
            or annotations.get(_VOLCANO_GROUP_ANNOTATION)
            or (metadata.labels or {}).get(_COSCHEDULING_GROUP_LABEL)
        )
        return name if name and not self.scheduling_gates else ""

    def pvc_names(self, pod_name: str) -> Iterator[str]:
        """Yield the names of the pod's PersistentVolumeClaims, including those of its ephemeral volumes."""
        for volume in self.volumes or ():
            if volume.persistent_volume_claim is not None and volume.persistent_volume_claim.claim_name:
                yield volume.persistent_volume_claim.claim_name
            elif volume.ephemeral is not None:
                yield f"{pod_name}-{volume.name}"  # the name that Kubernetes gives it

    def host_ports(self) -> tuple[HostPort, ...]:
        """Return the distinct host ports, sorted. As in kube-scheduler, ordinary init containers are ignored."""
        if not any(container.ports for container in self.all_containers()):
            return ()
        host_ports = set()
        for container in self.long_running_containers():
            for port in container.ports or ():
                number = port.host_port
                if not number and self.host_network:
                    number = port.container_port  # the default that the API server sets
                if number:
                    address = "" if port.host_ip in _WILDCARD_HOST_IPS else (port.host_ip or "")
                    host_ports.add(HostPort(number, port.protocol or "TCP", address))
        return tuple(sorted(host_ports, key=lambda entry: (entry.port, entry.protocol, entry.address)))

    # Memory limits.

    def highest_memory_limit(self, requested_bytes: int) -> tuple[str, int] | None:
        """Return (container name, bytes) of the highest memory limit, or None if none exceeds ``requested_bytes``.

        Only ordinary containers count here, while ``total_memory_limit_bytes`` includes sidecars.
        """
        highest_bytes = requested_bytes
        container_name = ""
        for container in self.containers or ():
            limit_bytes = _memory_limit_bytes(container.resources)
            if limit_bytes > highest_bytes:
                highest_bytes = limit_bytes
                container_name = container.name or ""
        return (container_name, highest_bytes) if highest_bytes > requested_bytes else None

    def total_memory_limit_bytes(self) -> int:
        """Return the pod-level memory limit, or else the sum of the containers' limits. 0 means unlimited."""
        container_limits = [_memory_limit_bytes(container.resources) for container in self.long_running_containers()]
        pod_limit = _memory_limit_bytes(self.resources)
        if pod_limit:
            return pod_limit
        return sum(container_limits) if all(container_limits) else 0

    def last_oom_kill(self, statuses: tuple[ContainerStatus, ...]) -> tuple[datetime, int] | None:
        """Return (time, memory limit in bytes) for the container that was OOM-killed last, or None if none was.

        The limit is the container's, or else the pod's, or else 0.
        """
        latest_at: datetime | None = None
        container_name = ""
        for status in statuses:
            killed_at = status.oom_killed_at
            if killed_at is not None and (latest_at is None or killed_at.timestamp() > latest_at.timestamp()):
                latest_at = killed_at
                container_name = status.name or ""
        if latest_at is None:
            return None

        for container in self.all_containers():
            if container.name == container_name and (limit_bytes := _memory_limit_bytes(container.resources)):
                return latest_at, limit_bytes
        return latest_at, _memory_limit_bytes(self.resources)

    # Mounts and images.

    def writes_to_network_volume(self) -> bool:
        """Return whether the pod may write to an inline network volume, for which it has no PersistentVolumeClaim."""
        for volume in self.volumes or ():
            source = volume.nfs or volume.cephfs or volume.iscsi or volume.rbd or volume.csi
            if source is None or source.read_only:
                continue
            if not all(mount.read_only for mount in volume.mounts_in(self.all_containers())):
                return True
        return False

    def serves_mounts(self) -> bool:
        """Return whether the pod keeps running to mount file systems for its node, as JuiceFS's mount pods do.

        Only a privileged container may pass its mounts on to the node. See genPodVolumes in
        https://github.com/juicedata/juicefs-csi-driver/blob/79afcbeb/pkg/juicefs/mount/builder/pod.go
        """
        if self.restart_policy == "Never" or len(self.containers or ()) != 1:
            return False  # a sidecar mounts for its own pod, such as a notebook's s3fs
        host_path_volumes = {volume.name for volume in self.volumes or () if volume.host_path is not None}
        for container in self.containers or ():
            for mount in container.volume_mounts or ():
                if mount.mount_propagation == "Bidirectional" and mount.name in host_path_volumes:
                    return True
        return False

    def pulls_from_ecr(self) -> bool:
        """Return whether the pod has an image from ECR, so that its node needs credentials for ECR.

        That holds even if the pod has a pull secret, because an ECR token expires after 12 hours.
        """
        return any(names.is_ecr_image(container.image or "") for container in self.all_containers())

    def never_pulled_image(self) -> str:
        """Return the first image with ``imagePullPolicy: Never``, or "" if there is none."""
        for container in self.all_containers():
            if container.image_pull_policy == "Never":
                return container.image or ""
        return ""


def _memory_limit_bytes(requirements: ResourceRequirements | None) -> int:
    """Return the memory limit of a container or pod, or 0 if it has none."""
    if requirements is None or not requirements.limits:
        return 0
    return parse_resource_list(requirements.limits).memory_bytes


def convert_resource_claims(
    entries: tuple[WireResourceClaim, ...] | None, statuses: tuple[WireResourceClaim, ...] | None
) -> tuple[PodResourceClaim, ...]:
    """Combine ``spec.resourceClaims`` and ``status.resourceClaimStatuses`` of a pod or PodGroup.

    A ResourceClaim that has not been created from its template yet gets the name "".
    """
    if not entries:
        return ()
    generated_names = {status.name: status.resource_claim_name for status in statuses or ()}
    claims = []
    for entry in entries:
        # "" if the status has no entry yet, and None if its entry has no claim's name.
        claim_name = entry.resource_claim_name or generated_names.get(entry.name, "")
        # None is how Kubernetes says that the claim is not needed.
        if claim_name is not None:
            claims.append(PodResourceClaim(claim_name, entry.resource_claim_template_name or "", entry.name or ""))
    return tuple(claims)
