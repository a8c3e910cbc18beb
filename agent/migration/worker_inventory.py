"""Reads all that `joinery import node` needs to know of the cluster's own machines, from Kubernetes and from AWS."""

import contextlib
import functools
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any, cast

import msgspec

from agent import wire
from agent.aws.errors import AwsError, Denied, translate_errors
from agent.aws.session import AwsSession
from agent.core.state.local_volumes import find_local_data
from agent.join.existing_workers import MAX_FILTER_VALUES, ExistingWorker, read_unmanaged_nodes, to_existing_worker
from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.installation.object_kinds import Manifest, list_items, list_raw_items
from agent.kube.list_objects import read_disposable_marks
from agent.migration.aws_response_models import Description, MissingDescription
from agent.migration.load_balancers import LoadBalancerMemberships, bound_target_groups, memberships, memberships_of
from agent.model import names
from agent.model.kubernetes import Pod
from agent.model.plan import FixedInstance


class FixedWorker(msgspec.Struct, frozen=True):
    """A worker that Joinery did not launch, as Kubernetes and AWS describe it."""

    worker: ExistingWorker
    node: Manifest
    instance: Description
    image: Description | None
    """None if its image no longer exists."""
    disks: dict[str, Description]
    """Its EBS volumes by device name. ``KmsKeyId`` is left out if the key is AWS's own."""
    load_balancers: LoadBalancerMemberships
    data_on_disk: str = ""
    """A clause that names data on its disks; empty if it has none."""
    data_attached: str = ""
    """The same for a volume that serves one node at a time, and follows its pod."""
    pods: Sequence[Pod] = ()
    """Its pods that would need another node."""


class WorkerInventory(msgspec.Struct, frozen=True):
    """The cluster's own machines, with notes on what could not be read."""

    workers: tuple[FixedWorker, ...]
    control_plane: tuple[ExistingWorker, ...]
    notes: tuple[str, ...]
    worker_profiles: frozenset[str] = frozenset()
    """The instance profiles of all workers, also of those that were not chosen."""


def read_machines(api: KubeApi, session: AwsSession, chosen: Sequence[str]) -> WorkerInventory:
    """Read the chosen workers, or all if none is named, and the control plane.

    Raises ``KubeError``, ``AwsError``, or ``MissingDescription`` if a chosen node is not a worker with an instance.
    """
    found = {
        node["metadata"]["name"]: (node, cast(Description, one)) for node, one in read_unmanaged_nodes(api, session)
    }
    records = {name: to_existing_worker(node, cast(Any, instance)) for name, (node, instance) in found.items()}
    labels = {
        node["metadata"]["name"]: node["metadata"].get("labels") or {} for node in list_items(api, api_paths.nodes())
    }
    for name in chosen:
        if why := _why_not_a_worker(name, labels, records, session.region):
            raise MissingDescription(why)
    fixed = [name for name, own in labels.items() if not {names.NODEPOOL, names.CONTROL_PLANE} & own.keys()]
    wanted = sorted(set(chosen) or fixed)
    notes = [_why_not_a_worker(name, labels, records, session.region) for name in wanted if name not in found]
    described = [(name, *found[name]) for name in wanted if name in found]
    try:
        vpcs = {instance.get("VpcId", "") for _, _, instance in described}
        balanced = memberships(session, vpcs, bound_target_groups(api)) if described else {}
    except Denied as error:
        balanced = {}
        notes.append(f"new nodes join no load balancer, because those of the workers cannot be read: {error}")
    on_disk, attached, pods = _read_contents(api)
    volumes = _volumes(session, [instance["InstanceId"] for _, _, instance in described])
    image = functools.cache(functools.partial(_image, session))
    is_own_key = functools.cache(functools.partial(_is_aws_key, session))
    workers = tuple(
        FixedWorker(
            records[name],
            node,
            instance,
            image(instance["ImageId"]),
            {
                device: {k: v for k, v in volume.items() if k != "KmsKeyId" or not is_own_key(v)}
                for device, volume in _disks(instance, volumes).items()
            },
            memberships_of(instance, balanced),
            on_disk.get(name, ""),
            attached.get(name, ""),
            pods.get(name, ()),
        )
        for name, node, instance in described
    )
    control_plane = tuple(one for one in records.values() if one.is_control_plane)
    profiles = frozenset(one.instance_profile for one in records.values() if not one.is_control_plane) - {""}
    return WorkerInventory(workers, control_plane, tuple(notes), profiles)


def workers_with_disks(api: KubeApi, session: AwsSession) -> list[FixedWorker]:
    """Return the workers with their instances and disks only, which the daemon's role may read too.

    Raises ``KubeError`` or ``AwsError``.
    """
    found = [
        (to_existing_worker(node, one), node, cast(Description, one))
        for node, one in read_unmanaged_nodes(api, session)
    ]
    volumes = _volumes(session, [record.instance for record, _, _ in found if not record.is_control_plane])
    return [
        FixedWorker(record, node, instance, None, _disks(instance, volumes), LoadBalancerMemberships())
        for record, node, instance in found
        if not record.is_control_plane
    ]


def described_by_nodes(api: KubeApi, instances: Mapping[str, FixedInstance]) -> tuple[FixedWorker, ...]:
    """Return the workers whose type is among ``instances`` or their labels, without all that only AWS knows.

    Raises ``KubeError``.
    """
    on_disk, attached, pods = _read_contents(api)
    found = list[FixedWorker]()
    for node in list_items(api, api_paths.nodes(), {"labelSelector": f"!{names.NODEPOOL},!{names.CONTROL_PLANE}"}):
        name = node["metadata"]["name"]
        labels = node["metadata"].get("labels") or {}
        known = instances.get(name)
        if kind := known.instance_type if known is not None else labels.get(names.INSTANCE_TYPE):
            instance: Any = {"InstanceId": "", "InstanceType": kind, "Placement": {"AvailabilityZone": ""}}
            instance["Architecture"] = labels.get(names.ARCH)
            instance["InstanceLifecycle"] = known.capacity_type if known is not None else None
            contents = (on_disk.get(name, ""), attached.get(name, ""), pods.get(name, ()))
            found.append(
                FixedWorker(
                    to_existing_worker(node, instance), node, instance, None, {}, LoadBalancerMemberships(), *contents
                )
            )
    return tuple(found)


def _read_contents(api: KubeApi) -> tuple[dict[str, str], dict[str, str], dict[str, list[Pod]]]:
    """Return ``data_on_disk``, ``data_attached`` and ``pods`` by node."""
    nodes = [*map(wire.node, list_raw_items(api, api_paths.nodes()))]
    pods = [*map(wire.pod, list_raw_items(api, api_paths.pods()))]
    volumes = [*map(wire.volume, list_raw_items(api, api_paths.persistent_volumes()))]
    claims = [*map(wire.volume_claim, list_raw_items(api, api_paths.persistent_volume_claims()))]
    classes = map(wire.storage_class, list_raw_items(api, api_paths.storage_classes()))
    on_disk = dict[str, str]()
    for node, there in find_local_data(nodes, volumes, claims, classes, pods, marks=read_disposable_marks(api)).items():
        # A worker whose files are only read still gets a pool, whose class can then bring those files.
        if kept := [one for one in there if not (one.is_disposable or one.is_read_only)]:
            on_disk[node] = kept[0].description
    exclusive = {one.meta.name for one in volumes if {"ReadWriteOnce", "ReadWriteOncePod"} & {*one.traits.access_modes}}
    kept_claims = {(c.meta.namespace, c.meta.name) for c in claims if c.volume in exclusive and not c.is_disposable}
    attached, pods_on = dict[str, str](), defaultdict[str, list[Pod]](list)
    for pod in pods:
        if pod.node_name is None or pod.is_tied_to_node or pod.is_finished:
            continue
        pods_on[pod.node_name].append(pod)
        for claim in pod.claims:
            if (pod.meta.namespace, claim) in kept_claims:
                attached.setdefault(pod.node_name, f"pod {pod.key} keeps data in PersistentVolumeClaim {claim}")
    return on_disk, attached, pods_on


def _why_not_a_worker(
    name: str, labels: dict[str, dict[str, str]], records: dict[str, ExistingWorker], region: str
) -> str:
    """Return why a node cannot be imported, or "" if it can. ``labels`` has those of every node."""
    if name not in labels:
        return f"there is no node {name}"
    if names.CONTROL_PLANE in labels[name]:
        return f"node {name} is a control-plane node; name a worker"
    if names.NODEPOOL in labels[name]:
        return f"node {name} was launched by Joinery, for NodePool {labels[name][names.NODEPOOL]}"
    return "" if name in records else f"no instance in {region} runs with the provider ID or address of node {name}"


def _image(session: AwsSession, image: str) -> Description | None:
    """Return the description of an image, or None if it was deregistered or is no longer shared."""
    with translate_errors("ec2:DescribeImages"):
        wanted: Any = [{"Name": "image-id", "Values": [image]}]  # unlike ImageIds, no error if there is none
        listed = session.client("ec2").describe_images(Filters=wanted, IncludeDeprecated=True)["Images"]
    return next(iter(listed), None)


def _volumes(session: AwsSession, instances: Sequence[str]) -> dict[str, Description]:
    """Return the volumes that are attached to the instances with these IDs, by their own ID."""
    volumes = list[Description]()
    for start in range(0, len(instances), MAX_FILTER_VALUES):
        attached: Any = [{"Name": "attachment.instance-id", "Values": instances[start : start + MAX_FILTER_VALUES]}]
        with translate_errors("ec2:DescribeVolumes"):
            volumes += session.client("ec2").describe_volumes(Filters=attached)["Volumes"]
    return {one["VolumeId"]: one for one in volumes}


def _disks(instance: Description, volumes: Mapping[str, Description]) -> dict[str, Description]:
    """Return an instance's volumes by device name, each with ``DeleteOnTermination``."""
    mappings = {one["DeviceName"]: one["Ebs"] for one in instance.get("BlockDeviceMappings", ())}
    return {name: {**volumes[ebs["VolumeId"]], **ebs} for name, ebs in mappings.items() if ebs["VolumeId"] in volumes}


def _is_aws_key(session: AwsSession, key: str) -> bool:
    """Return whether a KMS key is one that AWS manages, which needs no rights. False if KMS does not tell."""
    with contextlib.suppress(AwsError):
        return describe_key(session, key).get("KeyManager") == "AWS"
    return False


def describe_key(session: AwsSession, key: str) -> Description:
    """Return what KMS knows of a key, given its ID, ARN or alias. Raises ``AwsError``."""
    with translate_errors("kms:DescribeKey"):
        return cast(Description, cast(Any, session).client("kms").describe_key(KeyId=key)["KeyMetadata"])
