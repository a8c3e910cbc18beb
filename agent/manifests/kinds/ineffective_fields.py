"""Warns about values in a NodePool or EC2NodeClass that are valid, but have no effect or a surprising one.

Joinery accepts manifests that were written for Karpenter on EKS, but some of their values mean nothing in a kubeadm
cluster. Rejecting them would break those manifests, so they get a *note*: a warning that blocks nothing.

Each note is a line of the form ``path: message``. Callers split it at the first ": ".
"""

from collections.abc import Mapping
from typing import Final

from agent.core.devices.drivers import GPU_SHARING_ANNOTATION, GPU_SHARING_MODES
from agent.manifests.kinds.ec2nodeclass import EC2NodeClassSpec
from agent.manifests.kinds.ec2nodeclass_disks import kubelet_devices
from agent.manifests.kinds.nodepool import NodePoolSpec
from agent.manifests.kinds.requirements_and_taints import (
    ALIASES,
    PoolRequirement,
    canonical_label_key,
    impossible_values,
)
from agent.manifests.userdata_checks.ami_families import SUPPORTED
from agent.manifests.userdata_checks.userdata import user_data_notes
from agent.model import names

_EC2NODECLASS_GROUP_AND_KIND: Final = ("karpenter.k8s.aws", "EC2NodeClass")


def class_notes(spec: EC2NodeClassSpec, annotations: Mapping[str, str] | None = None) -> tuple[str, ...]:
    """Return the notes on an EC2NodeClass's spec and annotations."""
    notes = []
    if spec.associate_public_ip_address and len(spec.network_interfaces) > 1:
        notes.append(
            "spec.associatePublicIPAddress: has no effect, because EC2 assigns no public IP to instances with "
            "several network interfaces"
        )
    if spec.family not in SUPPORTED:
        notes.append(
            f"spec.amiFamily: {spec.family} exists only for EKS; such nodes cannot join a kubeadm cluster, so choose "
            "another amiFamily"
        )
    hop_limit = spec.metadata_options.http_put_response_hop_limit
    if hop_limit > 1:
        notes.append(
            f"spec.metadataOptions.httpPutResponseHopLimit: a hop limit of {hop_limit} lets pods reach the instance "
            "metadata service and use the node's IAM role; set it to 1 unless your pods need that access"
        )
    notes += [f"spec.userData: {note}" for note in user_data_notes(spec.family, spec.user_data or "")]
    if spec.instance_store_policy is not None and spec.family == "Custom":
        notes.append(
            "spec.instanceStorePolicy: with amiFamily Custom, your userData must combine and mount the instance "
            "store disks, because Joinery counts them as ephemeral storage but does not set them up"
        )
    if note := _disk_note(spec):
        notes.append(note)
    if note := _gpu_sharing_note(annotations or {}):
        notes.append(note)
    return tuple(notes)


def _gpu_sharing_note(annotations: Mapping[str, str]) -> str:
    """Return a note if the annotation for GPU sharing has an unknown value; otherwise ""."""
    mode = annotations.get(GPU_SHARING_ANNOTATION, "")
    if mode in {"", "disabled"} or GPU_SHARING_MODES.fullmatch(mode):
        return ""
    return (
        f"metadata.annotations: {GPU_SHARING_ANNOTATION} must be disabled, memory, unlimited or a number; "
        "no GPU is shared"
    )


def _disk_note(spec: EC2NodeClassSpec) -> str:
    """Return a note if the class has EBS disks but none of them holds the kubelet's directory; otherwise "".

    Nothing mounts such disks, so they give pods no more space.
    """
    ebs_mappings = [mapping for mapping in spec.block_device_mappings if mapping.ebs is not None]
    devices = kubelet_devices(spec)
    maps_kubelet_disk = any(mapping.root_volume or mapping.device_name in devices for mapping in ebs_mappings)
    if not ebs_mappings or maps_kubelet_disk:
        return ""
    return (
        f"spec.blockDeviceMappings: these disks give pods no more space, because {spec.family} images keep the "
        f"kubelet's directory on {' or '.join(devices)}, and no entry has that deviceName; change the deviceName, or, "
        "if your image keeps that directory on one of these disks, set rootVolume: true on that disk"
    )


def pool_notes(spec: NodePoolSpec) -> tuple[str, ...]:
    """Return the notes on a NodePool's requirements and nodeClassRef."""
    notes = []
    for index, requirement in enumerate(spec.template.spec.requirements):
        if note := _key_note(requirement, f"spec.template.spec.requirements[{index}].key"):
            notes.append(note)
        if note := _values_note(requirement, f"spec.template.spec.requirements[{index}].values"):
            notes.append(note)

    ref = spec.template.spec.node_class_ref
    group_has_version = "/" in ref.group  # that is a validation error already
    if (ref.group, ref.kind) != _EC2NODECLASS_GROUP_AND_KIND and not group_has_version:
        notes.append(
            f"spec.template.spec.nodeClassRef names the unsupported kind {ref.kind} (group {ref.group}), so Joinery "
            f"uses EC2NodeClass {ref.name} instead; set kind to EC2NodeClass and group to karpenter.k8s.aws"
        )
    return tuple(notes)


def _key_note(requirement: PoolRequirement, path: str) -> str:
    """Return a note if the requirement uses a label of EKS Auto Mode; otherwise ""."""
    key = requirement.key
    canonical_key = canonical_label_key(key)
    # A key that was translated, and is not a deprecated label (``ALIASES``), can only be one of EKS Auto Mode.
    if canonical_key == key or key in ALIASES:
        return ""
    return (
        f"{path}: {key} is a label of EKS Auto Mode; Joinery reads it as {canonical_key}, so use {canonical_key} in "
        "your pods' nodeSelector and node affinity"
    )


def _values_note(requirement: PoolRequirement, path: str) -> str:
    """Return a note if the requirement allows unknown values, Windows or dedicated instances; otherwise ""."""
    unknown_values = impossible_values(requirement)
    # If all values are unknown, that is a validation error already.
    if 0 < len(unknown_values) < len(requirement.values):
        label_name = canonical_label_key(requirement.key).partition("/")[2]
        noun = label_name.replace("-", " ")  # such as "capacity type"
        return f"{path}: ignoring the unknown {noun} {', '.join(sorted(unknown_values))}"
    if requirement.operator == "In" and requirement.key == names.OS and "windows" in requirement.values:
        return f"{path}: Windows nodes are not supported"
    if requirement.operator == "In" and requirement.key == names.TENANCY and "dedicated" in requirement.values:
        return (
            f"{path}: dedicated instances are on-demand only, and while any runs, AWS charges $2 per hour for the "
            "region, a fee that Joinery's plans and price limits do not include"
        )
    return ""
