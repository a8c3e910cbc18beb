"""Notes on values that are accepted, as in Karpenter, but have no effect here or a surprising one."""

from collections.abc import Mapping

from agent.core.devices.drivers import GPU_SHARING_ANNOTATION, GPU_SHARING_MODES
from agent.manifests.kinds.ec2nodeclass import EC2NodeClassSpec
from agent.manifests.kinds.ec2nodeclass_disks import kubelet_devices
from agent.manifests.kinds.nodepool import NodePoolSpec
from agent.manifests.kinds.requirements_and_taints import ALIASES, PoolRequirement, canonical_label_key, impossible
from agent.manifests.userdata_checks.ami_families import SUPPORTED
from agent.manifests.userdata_checks.userdata import user_data_notes
from agent.model import names

_CLASS = ("karpenter.k8s.aws", "EC2NodeClass")


def class_notes(spec: EC2NodeClassSpec, annotations: Mapping[str, str] | None = None) -> tuple[str, ...]:
    """Return a ``path: message`` line for each setting of a node class that has no effect, or a surprising effect."""
    notes = []
    if spec.associate_public_ip_address and len(spec.network_interfaces) > 1:
        notes.append("spec.associatePublicIPAddress: EC2 gives none to instances with several network interfaces")
    if spec.family not in SUPPORTED:
        notes.append(f"spec.amiFamily: {spec.family} exists only for EKS; such nodes cannot join a kubeadm cluster")
    if spec.metadata_options.http_put_response_hop_limit > 1:
        hops = spec.metadata_options.http_put_response_hop_limit
        notes.append(f"spec.metadataOptions.httpPutResponseHopLimit: at {hops}, pods can use the node's role")
    notes += [f"spec.userData: {note}" for note in user_data_notes(spec.family, spec.user_data or "")]
    if spec.instance_store_policy is not None and spec.family == "Custom":
        notes.append("spec.instanceStorePolicy: userData must combine the local disks itself; they are counted on")
    if note := _disk_note(spec):
        notes.append(note)
    if (mode := (annotations or {}).get(GPU_SHARING_ANNOTATION, "")) not in {
        "",
        "disabled",
    } and not GPU_SHARING_MODES.fullmatch(mode):
        notes.append(
            f"metadata.annotations: {GPU_SHARING_ANNOTATION} must be disabled, memory, unlimited or a number; "
            "no GPU is shared"
        )
    return tuple(notes)


def _disk_note(spec: EC2NodeClassSpec) -> str:
    """Return a note if the class has EBS disks but none of them holds the kubelet's directory; otherwise "".

    Nothing mounts such disks, so they give pods no more space.
    """
    mapped = [m for m in spec.block_device_mappings if m.ebs is not None]
    devices = kubelet_devices(spec)
    if not mapped or any(m.root_volume or m.device_name in devices for m in mapped):
        return ""
    return (
        f"spec.blockDeviceMappings: none is {' or '.join(devices)}, where images of {spec.family} keep the kubelet's "
        "directory, so they give pods no more disk space; if your image uses one of them for it, mark that one "
        "rootVolume: true"
    )


def _label_note(requirement: PoolRequirement, path: str) -> str:
    """Return a note if the requirement uses a label of EKS Auto Mode; otherwise "".

    The note names the Karpenter label that Joinery uses in its place.
    """
    meant = canonical_label_key(requirement.key)
    if meant == requirement.key or requirement.key in ALIASES:
        return ""
    return f"{path}: {requirement.key} is a label of EKS Auto Mode; Joinery reads it as {meant}, and pods must use that"


def _requirement_note(requirement: PoolRequirement, path: str) -> str:
    """Return a note if the requirement allows unknown values, Windows or dedicated instances; else ""."""
    if (wrong := impossible(requirement)) and len(wrong) < len(
        requirement.values
    ):  # if all are impossible, it is a fault
        label = canonical_label_key(requirement.key).partition("/")[2].replace("-", " ")
        return f"{path}: ignoring the unknown {label} {', '.join(sorted(wrong))}"
    if requirement.operator == "In" and requirement.key == names.OS and "windows" in requirement.values:
        return f"{path}: Windows nodes are not supported"
    if requirement.operator == "In" and requirement.key == names.TENANCY and "dedicated" in requirement.values:
        return (
            f"{path}: dedicated instances are bought on demand only, and while any runs, AWS charges $2 per hour for "
            "the region, which no plan or limit counts"
        )
    return ""


def pool_notes(spec: NodePoolSpec) -> tuple[str, ...]:
    """Return a ``path: message`` line for each setting of a pool that may not work as the user expects.

    Checks the requirements and the nodeClassRef.
    """
    notes = [
        note
        for number, requirement in enumerate(spec.template.spec.requirements)
        for note in (
            _label_note(requirement, f"spec.template.spec.requirements[{number}].key"),
            _requirement_note(requirement, f"spec.template.spec.requirements[{number}].values"),
        )
        if note
    ]
    ref = spec.template.spec.node_class_ref
    if (ref.group, ref.kind) != _CLASS and "/" not in ref.group:  # a version there is a fault
        notes.append(
            f"spec.template.spec.nodeClassRef: {ref.kind} of {ref.group} belongs to another program; Joinery reads it "
            f"as EC2NodeClass {ref.name} of karpenter.k8s.aws"
        )
    return tuple(notes)
