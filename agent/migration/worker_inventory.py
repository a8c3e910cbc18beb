"""Reads what Kubernetes and AWS know about the fixed workers: the worker nodes that Joinery did not launch.

`joinery import node` copies these workers, and `joinery cost` estimates what replacing them would save. Not every
caller may read everything, so there are three readers. They all return ``FixedWorker``, with more or fewer details:

* ``read_worker_inventory`` reads everything, and the control plane too.
* ``read_workers_with_disks`` reads only instances and disks, for which the daemon's IAM role is enough.
* ``read_workers_without_aws`` does not call AWS at all.
"""

import contextlib
import functools
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple, cast

import msgspec

from agent import wire
from agent.aws.errors import AwsError, Denied, translate_errors
from agent.aws.session import AwsSession
from agent.core.state.local_data.finder import find_local_data
from agent.join.existing_workers import MAX_FILTER_VALUES, ExistingWorker, read_unmanaged_nodes, to_existing_worker
from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.list_objects import read_disposable_marks
from agent.kube.raw_objects import Manifest, list_items, list_raw_items
from agent.migration.aws_response_models import Description, MissingDescription
from agent.migration.load_balancers import (
    LoadBalancerMemberships,
    bound_target_groups,
    memberships_of,
    read_memberships,
)
from agent.model import names
from agent.model.inputs.snapshot import FixedInstance
from agent.model.kubernetes import Pod

_SINGLE_NODE_ACCESS_MODES: Final = frozenset({"ReadWriteOnce", "ReadWriteOncePod"})


class FixedWorker(msgspec.Struct, frozen=True):
    """A worker that Joinery did not launch, as Kubernetes and AWS describe it."""

    worker: ExistingWorker
    """A summary of the Node and its instance."""
    node: Manifest
    instance: Description
    """EC2's description. If AWS was not asked, it is a stub: see ``is_described_by_ec2``."""
    image: Description | None
    """None if its image no longer exists, or was not read."""
    disks: dict[str, Description]
    """Its EBS volumes by device name. ``read_worker_inventory`` leaves out ``KmsKeyId`` if AWS manages the key."""
    load_balancers: LoadBalancerMemberships
    data_on_disk: str = ""
    """A description of some data on its own disks; empty if it has none."""
    data_attached: str = ""
    """A description of a pod's ReadWriteOnce volume, which would follow the pod to another node; empty if none."""
    pods: Sequence[Pod] = ()
    """Its pods that would need another node if it were removed."""

    @property
    def name(self) -> str:
        """The name of its Node."""
        return self.worker.node

    @property
    def is_described_by_ec2(self) -> bool:
        """False in a preview without AWS, where ``instance`` has little more than a type and an architecture."""
        return "ImageId" in self.instance


class WorkerInventory(msgspec.Struct, frozen=True):
    """The nodes that Joinery did not launch."""

    workers: tuple[FixedWorker, ...]
    control_plane: tuple[ExistingWorker, ...]
    notes: tuple[str, ...]
    """Messages for the user about what could not be read."""
    worker_profiles: frozenset[str] = frozenset()
    """The instance profiles of all workers, also of those that were not chosen."""


class _NodeContents(NamedTuple):
    """The values for the ``FixedWorker`` fields of the same names, each by node name."""

    data_on_disk: dict[str, str]
    data_attached: dict[str, str]
    pods: dict[str, list[Pod]]


def read_worker_inventory(api: KubeApi, session: AwsSession, chosen_names: Sequence[str]) -> WorkerInventory:
    """Read the chosen workers, or all if none is named, and the control plane.

    Raises ``KubeError``, ``AwsError``, or ``MissingDescription`` if a chosen node is not a worker with an instance.
    """
    # These three have the same keys: the names of the nodes, control plane included, whose instance was found.
    nodes: dict[str, Manifest] = {}
    instances: dict[str, Description] = {}
    summaries: dict[str, ExistingWorker] = {}
    for node, instance in read_unmanaged_nodes(api, session):
        name = node["metadata"]["name"]
        nodes[name] = node
        instances[name] = cast(Description, instance)
        summaries[name] = to_existing_worker(node, instance)
    worker_names, notes = _select_workers(api, chosen_names, summaries, session.region)

    memberships_by_target: dict[str, LoadBalancerMemberships] = {}
    if worker_names:
        vpcs = {instances[name].get("VpcId", "") for name in worker_names}
        try:
            memberships_by_target = read_memberships(session, vpcs, bound_target_groups(api))
        except Denied as error:
            notes.append(
                "new nodes will not be registered with any load balancer, because the workers' load balancers cannot "
                f"be read: {error}"
            )
    contents = _read_contents(api)
    volumes = _read_volumes(session, [instances[name]["InstanceId"] for name in worker_names])

    # Most workers have the same image and key.
    read_image = functools.cache(functools.partial(_read_image, session))
    is_aws_managed_key = functools.cache(functools.partial(_is_aws_managed_key, session))
    workers = tuple(
        FixedWorker(
            worker=summaries[name],
            node=nodes[name],
            instance=instances[name],
            image=read_image(instances[name]["ImageId"]),
            disks=_without_aws_managed_keys(_disks_of(instances[name], volumes), is_aws_managed_key),
            load_balancers=memberships_of(instances[name], memberships_by_target),
            data_on_disk=contents.data_on_disk.get(name, ""),
            data_attached=contents.data_attached.get(name, ""),
            pods=contents.pods.get(name, ()),
        )
        for name in worker_names
    )
    control_plane = tuple(summary for summary in summaries.values() if summary.is_control_plane)
    profiles = frozenset(summary.instance_profile for summary in summaries.values() if not summary.is_control_plane)
    return WorkerInventory(workers, control_plane, tuple(notes), profiles - {""})


def read_workers_with_disks(api: KubeApi, session: AwsSession) -> list[FixedWorker]:
    """Return the workers with their instances and disks only. Raises ``KubeError`` or ``AwsError``."""
    workers = []
    for node, instance in read_unmanaged_nodes(api, session):
        summary = to_existing_worker(node, instance)
        if not summary.is_control_plane:
            workers.append((summary, node, cast(Description, instance)))
    volumes = _read_volumes(session, [summary.instance for summary, _, _ in workers])
    return [
        FixedWorker(
            summary,
            node,
            instance,
            image=None,
            disks=_disks_of(instance, volumes),
            load_balancers=LoadBalancerMemberships(),
        )
        for summary, node, instance in workers
    ]


def read_workers_without_aws(api: KubeApi, instances: Mapping[str, FixedInstance]) -> tuple[FixedWorker, ...]:
    """Return the workers without any of the details that only AWS knows. Raises ``KubeError``.

    ``instances`` is what has been looked up before, by node name. A worker's instance type comes from there, or else
    from its label. A worker whose type is not known is left out.
    """
    contents = _read_contents(api)
    workers = []
    for node in list_items(api, api_paths.nodes(), {"labelSelector": f"!{names.NODEPOOL},!{names.CONTROL_PLANE}"}):
        name = node["metadata"]["name"]
        labels = node["metadata"].get("labels") or {}
        known_instance = instances.get(name)
        instance_type = labels.get(names.INSTANCE_TYPE) if known_instance is None else known_instance.instance_type
        if not instance_type:
            continue
        instance_stub: Any = {
            "InstanceId": "",
            "InstanceType": instance_type,
            "Placement": {"AvailabilityZone": ""},
            "Architecture": labels.get(names.ARCH),
            "InstanceLifecycle": None if known_instance is None else known_instance.capacity_type,
        }
        workers.append(
            FixedWorker(
                worker=to_existing_worker(node, instance_stub),
                node=node,
                instance=instance_stub,
                image=None,
                disks={},
                load_balancers=LoadBalancerMemberships(),
                data_on_disk=contents.data_on_disk.get(name, ""),
                data_attached=contents.data_attached.get(name, ""),
                pods=contents.pods.get(name, ()),
            )
        )
    return tuple(workers)


def _select_workers(
    api: KubeApi, chosen_names: Sequence[str], summaries: Mapping[str, ExistingWorker], region: str
) -> tuple[list[str], list[str]]:
    """Return the sorted names of the workers to read, and a note on each worker whose instance was not found.

    For a node that the user has chosen, any such problem raises ``MissingDescription`` instead.
    """
    all_nodes = list_items(api, api_paths.nodes())
    labels_by_node = {node["metadata"]["name"]: node["metadata"].get("labels") or {} for node in all_nodes}
    for name in chosen_names:
        if problem := _import_problem(name, labels_by_node, summaries, region):
            raise MissingDescription(problem)

    all_worker_names = [
        name
        for name, labels in labels_by_node.items()
        if names.NODEPOOL not in labels and names.CONTROL_PLANE not in labels
    ]
    worker_names = []
    notes = []
    for name in sorted(set(chosen_names) or all_worker_names):
        if name in summaries:
            worker_names.append(name)
        else:
            notes.append(_import_problem(name, labels_by_node, summaries, region))
    return worker_names, notes


def _import_problem(
    name: str, labels_by_node: Mapping[str, dict[str, str]], summaries: Mapping[str, ExistingWorker], region: str
) -> str:
    """Return why a node cannot be imported, or "" if it can."""
    if name not in labels_by_node:
        return f"there is no node {name}"
    labels = labels_by_node[name]
    if names.CONTROL_PLANE in labels:
        return f"node {name} is a control-plane node; name a worker"
    if names.NODEPOOL in labels:
        return f"node {name} was launched by Joinery, for NodePool {labels[names.NODEPOOL]}"
    if name not in summaries:
        return f"no running instance in {region} has the provider ID or address of node {name}"
    return ""


def _read_contents(api: KubeApi) -> _NodeContents:
    """Read the data and the pods on every node. Data that a user has marked as disposable (safe to lose) is ignored."""
    nodes = [*map(wire.node, list_raw_items(api, api_paths.nodes()))]
    pods = [*map(wire.pod, list_raw_items(api, api_paths.pods()))]
    volumes = [*map(wire.volume, list_raw_items(api, api_paths.persistent_volumes()))]
    pvcs = [*map(wire.volume_claim, list_raw_items(api, api_paths.persistent_volume_claims()))]
    storage_classes = map(wire.storage_class, list_raw_items(api, api_paths.storage_classes()))
    contents = _NodeContents(data_on_disk={}, data_attached={}, pods=defaultdict(list))

    local_data = find_local_data(nodes, volumes, pvcs, storage_classes, pods, marks=read_disposable_marks(api))
    for node_name, node_data in local_data.items():
        # Files that pods only read are not data: the worker gets a pool, and its userData can create those files.
        if valuable_data := [data for data in node_data if not (data.is_disposable or data.is_read_only)]:
            contents.data_on_disk[node_name] = valuable_data[0].description

    single_node_volumes = {
        volume.meta.name for volume in volumes if _SINGLE_NODE_ACCESS_MODES.intersection(volume.traits.access_modes)
    }
    pvcs_with_data = {
        (pvc.meta.namespace, pvc.meta.name)
        for pvc in pvcs
        if pvc.volume in single_node_volumes and not pvc.is_disposable
    }
    for pod in pods:
        if pod.node_name is None or pod.is_tied_to_node or pod.is_finished:
            continue
        contents.pods[pod.node_name].append(pod)
        for pvc_name in pod.claims:
            if (pod.meta.namespace, pvc_name) in pvcs_with_data:
                description = f"pod {pod.key} stores data in PersistentVolumeClaim {pvc_name}"
                contents.data_attached.setdefault(pod.node_name, description)
    return contents


def _read_image(session: AwsSession, image_id: str) -> Description | None:
    """Return the description of an image, or None if it was deregistered or is no longer shared."""
    with translate_errors("ec2:DescribeImages"):
        filters: Any = [{"Name": "image-id", "Values": [image_id]}]  # unlike ImageIds, no error if there is none
        images = session.client("ec2").describe_images(Filters=filters, IncludeDeprecated=True)["Images"]
    return images[0] if images else None


def _read_volumes(session: AwsSession, instance_ids: Sequence[str]) -> dict[str, Description]:
    """Return the volumes that are attached to these instances, by volume ID."""
    volumes: list[Description] = []
    for start in range(0, len(instance_ids), MAX_FILTER_VALUES):
        filters: Any = [{"Name": "attachment.instance-id", "Values": instance_ids[start : start + MAX_FILTER_VALUES]}]
        with translate_errors("ec2:DescribeVolumes"):
            volumes += session.client("ec2").describe_volumes(Filters=filters)["Volumes"]
    return {volume["VolumeId"]: volume for volume in volumes}


def _disks_of(instance: Description, volumes: Mapping[str, Description]) -> dict[str, Description]:
    """Return an instance's volumes by device name. Each also has its attachment's fields, like DeleteOnTermination."""
    disks: dict[str, Description] = {}
    for mapping in instance.get("BlockDeviceMappings", ()):
        attachment = mapping["Ebs"]
        if attachment["VolumeId"] in volumes:
            disks[mapping["DeviceName"]] = {**volumes[attachment["VolumeId"]], **attachment}
    return disks


def _without_aws_managed_keys(
    disks: Mapping[str, Description], is_aws_managed_key: Callable[[str], bool]
) -> dict[str, Description]:
    """Return copies of the disks without ``KmsKeyId`` where AWS manages the key, since that needs no permissions."""
    copies: dict[str, Description] = {}
    for device, disk in disks.items():
        copy = dict(disk)
        if "KmsKeyId" in copy and is_aws_managed_key(copy["KmsKeyId"]):
            del copy["KmsKeyId"]
        copies[device] = copy
    return copies


def _is_aws_managed_key(session: AwsSession, key: str) -> bool:
    """Return whether AWS manages a KMS key. False if KMS cannot be asked."""
    with contextlib.suppress(AwsError):
        return describe_key(session, key).get("KeyManager") == "AWS"
    return False


def describe_key(session: AwsSession, key: str) -> Description:
    """Return the KeyMetadata of a KMS key, given its ID, ARN or alias. Raises ``AwsError``."""
    with translate_errors("kms:DescribeKey"):
        kms = cast(Any, session).client("kms")
        return cast(Description, kms.describe_key(KeyId=key)["KeyMetadata"])
