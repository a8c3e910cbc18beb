"""Reads what `joinery cost` needs to know about the nodes, beyond the snapshot that plans are made from.

The command advises which fixed workers (nodes that Joinery did not launch) can be replaced, and what that saves. The
snapshot has the nodes, pods and prices, but does not tell whether a worker stores data or receives traffic at its own
address, or what its disks and public IPv4 addresses cost. The cost of those two is called a node's "extras".

This module only reads. The user may lack permissions in AWS or in the cluster, so most lookups have a fallback.
"""

from collections.abc import Collection, Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Final

import msgspec

from agent.aws.ebs_and_ipv4_prices import EbsAndIpv4Cost, estimate_ebs_and_ipv4_cost
from agent.aws.errors import AwsError
from agent.aws.launch_templates import instance_disks
from agent.aws.session import AwsSession
from agent.cli.admin_kubeconfig import find_admin_kubeconfig
from agent.cli.fixed_workers.cluster_and_aws_clients import NoRegion, open_clients
from agent.cli.fixed_workers.full_node_taint_status import with_taint_status
from agent.cli.fixed_workers.imported_pools_preview import ImportPreview
from agent.cli.fixed_workers.instances_and_usage import list_idle_workloads, measure_cluster_usage
from agent.cli.planning.input_and_result import show_notes
from agent.core.forecast.fixed_workers.declared_needs.memory_requests import FirstContainer
from agent.core.forecast.fixed_workers.fixed_worker_facts import FixedWorkerFacts
from agent.core.forecast.fixed_workers.full_node_taint_check import why_untainted
from agent.core.forecast.fixed_workers.measured_usage import MeasuredUsage
from agent.core.scheduling.pod_classification import is_reschedulable
from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.errors import KubeError
from agent.kube.raw_objects import Manifest, list_items
from agent.manifests import parse_node_class
from agent.manifests.kinds.ec2nodeclass import EC2NodeClassSpec
from agent.manifests.kinds.ec2nodeclass_disks import DEFAULT_DISK_GIB
from agent.migration.autoscaled_workloads import read_autoscaled
from agent.migration.containers_to_resize import pod_spec_of, read_first_containers, read_workloads
from agent.migration.worker_import import describe_worker_data, own_disks
from agent.migration.worker_inventory import FixedWorker, read_worker_inventory, read_workers_without_aws
from agent.migration.worker_removal_warnings import find_direct_traffic
from agent.migration.workers_used_as_servers import AddressUses, read_address_uses
from agent.model import names
from agent.model.ec2 import Image
from agent.model.inputs.snapshot import Snapshot
from agent.report.costs.deploying_tools import detect_deploying_tool
from agent.settings import SettingsError

_ASSUMED_SNAPSHOT_GIB: Final = 8
"""The assumed size of a disk that takes its size from an EBS snapshot, which Joinery has not looked up."""


class CostInputs(msgspec.Struct, frozen=True):
    """What `joinery cost` knows about the nodes and workloads beyond the snapshot."""

    facts: FixedWorkerFacts
    """The input for deciding which workers can be removed."""
    extras: Mapping[str, EbsAndIpv4Cost] | None = None
    """The cost of each node's disks and public addresses, by node name. None unless it is known for all nodes."""
    containers: Mapping[str, FirstContainer] = {}
    """The first container of each workload that has pods, by the workload's UID."""
    tools: Mapping[str, str] = {}
    """The tool that deploys each workload, such as Helm, by the workload's UID; "" if none is recognized."""


def read_cost_inputs(
    snapshot: Snapshot,
    prices: Mapping[str, int],
    preview: ImportPreview | None,
    settings_file: str,
    kubeconfig: str | None,
) -> CostInputs:
    """Read the inputs from the cluster and AWS. If the cluster cannot be read, print a note and use the snapshot alone.

    ``prices`` has each fixed node's price in nano-dollars per hour, by node name. It has a key for every fixed node, so
    it is also passed on as the list of their names. ``preview`` is given for a cluster without NodePools; it already
    has the workers, and the EC2NodeClasses that `joinery import node` would write.
    """
    try:
        with KubeApi.from_kubeconfig(find_admin_kubeconfig(kubeconfig)) as api, ExitStack() as stack:
            session = _try_open_aws(stack, snapshot, settings_file, kubeconfig)
            if preview is not None:
                workers = preview.workers
                class_manifests = preview.classes
            else:
                workers = _read_fixed_workers(snapshot, api, session)
                class_manifests = list_items(api, api_paths.node_classes())
            data_by_node = _data_by_node(workers)

            measured, has_metrics_api = measure_cluster_usage(api, snapshot)
            measured = with_taint_status(api, snapshot, measured, settings_file, is_preview=preview is not None)
            has_usage_data = has_metrics_api or bool(snapshot.used_memory)
            address_uses = _try_read_address_uses(api, snapshot, prices)
            workloads = read_workloads(api)

            facts = FixedWorkerFacts(
                prices,
                data_messages=data_by_node,
                measured=measured,
                traffic_messages=find_direct_traffic(
                    snapshot, prices, address_uses.traffic, (api, session) if session else None
                ),
                server_messages=address_uses.servers,
                tolerations={
                    uid: pod_spec_of(manifest).get("tolerations") or () for uid, manifest in workloads.items()
                },
                autoscaled=_try_read_autoscaled(api),
                idle_workloads=list_idle_workloads(api),
                lacks_metrics_api=snapshot.settings.count_used_memory and not has_usage_data,
                min_memory_mib_with_metrics=_min_memory_with_metrics(preview),
            )
            containers = read_first_containers(api, snapshot, workloads)
    except KubeError as error:
        show_notes([f"cannot read the workers' data and resource usage: {error}"])
        return cost_inputs_from_snapshot(snapshot, prices)

    tools = {uid: detect_deploying_tool(manifest["metadata"]) for uid, manifest in workloads.items()}
    inputs = CostInputs(facts, extras=None, containers=containers, tools=tools)
    # Without access to EC2, a worker's ``instance`` is a stub made from its Node. That has no ImageId, and no disks.
    all_described_by_ec2 = all("ImageId" in worker.instance for worker in workers)
    if not all_described_by_ec2 or (preview is not None and not workers):
        return inputs
    return _with_extras(inputs, snapshot, workers, class_manifests)


def cost_inputs_from_snapshot(snapshot: Snapshot, prices: Mapping[str, int]) -> CostInputs:
    """Return the inputs as far as the snapshot alone tells them. ``prices`` is as for ``read_cost_inputs``."""
    # An attached volume follows its pod to another node, so it counts as the node's data only if a taint sets the node
    # aside for that pod. ``describe_worker_data`` has the same rule. Here, any PVC counts as attached.
    tainted_nodes = {node.name for node in snapshot.nodes if node.taints}
    data_by_node: dict[str, str] = {}
    for pod in snapshot.pods:
        if pod.claims and pod.node_name in tainted_nodes and is_reschedulable(pod):
            data_by_node[str(pod.node_name)] = f"pod {pod.key} stores data in PersistentVolumeClaim {pod.claims[0]}"

    measured = MeasuredUsage.of(snapshot.used_memory, {})
    measured = msgspec.structs.replace(measured, why_untainted=why_untainted(snapshot, measured))
    traffic = find_direct_traffic(snapshot, prices, {}, None)  # finds only host ports
    facts = FixedWorkerFacts(
        prices, data_messages=data_by_node, measured=measured, traffic_messages=traffic, autoscaled=None
    )
    return CostInputs(facts)


def read_deployments_and_services(kubeconfig: str | None) -> tuple[list[Manifest], list[Manifest]]:
    """Return all Deployments and all Services. Raises ``KubeError``.

    Editing workloads needs their manifests, because a snapshot has neither containers nor target ports.
    """
    with KubeApi.from_kubeconfig(find_admin_kubeconfig(kubeconfig)) as api:
        deployments = list_items(api, api_paths.path_of("apps/v1", "deployments"))
        services = list_items(api, api_paths.path_of("v1", "services"))
        return deployments, services


def is_installed(kubeconfig: str | None) -> bool:
    """Return whether the API server serves the NodePool resource. False if the request fails."""
    with suppress(KubeError), KubeApi.from_kubeconfig(find_admin_kubeconfig(kubeconfig)) as api:
        return bool(api.get(api_paths.node_pools()))
    return False


def _try_open_aws(
    stack: ExitStack, snapshot: Snapshot, settings_file: str, kubeconfig: str | None
) -> AwsSession | None:
    """Return an AWS session that ``stack`` will close, or None if the region is unknown or AWS cannot be asked."""
    if not Path(settings_file).is_file() and not snapshot.cluster.region:
        return None
    with suppress(AwsError, SettingsError, NoRegion):
        _api, session = stack.enter_context(
            open_clients(settings_file, kubeconfig, fallback_region=snapshot.cluster.region)
        )
        return session
    return None


def _read_fixed_workers(snapshot: Snapshot, api: KubeApi, session: AwsSession | None) -> Sequence[FixedWorker]:
    """Return the fixed workers, each as EC2 describes it or else as its Node does. Raises ``KubeError``."""
    worker_names = {
        node.name
        for node in snapshot.nodes
        if names.NODEPOOL not in node.meta.labels and names.CONTROL_PLANE not in node.meta.labels
    }
    from_ec2: dict[str, FixedWorker] = {}
    if worker_names and session is not None:
        with suppress(AwsError):
            from_ec2 = {fixed.worker.node: fixed for fixed in read_worker_inventory(api, session, ()).workers}
    if worker_names <= from_ec2.keys():
        return list(from_ec2.values())
    from_nodes = read_workers_without_aws(api, snapshot.fixed_instances)
    return [from_ec2.get(fixed.worker.node, fixed) for fixed in from_nodes]


def _data_by_node(workers: Sequence[FixedWorker]) -> dict[str, str]:
    """Return a description of the data on each worker that has any, by node name."""
    descriptions: dict[str, str] = {}
    for fixed in workers:
        # Leave out the data on the worker's own disks, which the snapshot already shows.
        if description := describe_worker_data(msgspec.structs.replace(fixed, data_on_disk="")):
            descriptions[fixed.worker.node] = description
    return descriptions


def _min_memory_with_metrics(preview: ImportPreview | None) -> dict[str, int]:
    """Return the minimum node memory in MiB of each previewed NodePool for which metrics-server would lower it."""
    if preview is None:
        return {}
    return {pool: floor.measured_mib for pool, floor in preview.floors.items() if floor.mib > floor.measured_mib}


def _try_read_address_uses(api: KubeApi, snapshot: Snapshot, nodes: Collection[str]) -> AddressUses:
    """Return how the cluster uses these nodes' IP addresses. After an error, print a note and return no uses."""
    try:
        return read_address_uses(api, snapshot, nodes)
    except KubeError as error:
        show_notes(
            [
                (
                    "cannot check whether pods depend on a server (such as NFS) at a worker's address, so the command "
                    f"joinery replace might refuse a worker that this report suggests removing: {error}"
                )
            ]
        )
        return AddressUses({}, {})


def _try_read_autoscaled(api: KubeApi) -> frozenset[tuple[str, str, str]] | None:
    """Return (kind, namespace, name) of each workload that an HPA or KEDA scales, or None if they cannot be read."""
    try:
        return read_autoscaled(api)
    except KubeError as error:
        show_notes(
            [
                (
                    "Joinery cannot read the HorizontalPodAutoscalers or KEDA ScaledObjects, so it proposes no "
                    f"topologySpreadConstraints, which could keep an autoscaled workload from scaling up: {error}"
                )
            ]
        )
        return None


def _with_extras(
    inputs: CostInputs, snapshot: Snapshot, workers: Sequence[FixedWorker], class_manifests: Sequence[Manifest]
) -> CostInputs:
    """Return the inputs with the cost of disks and public addresses, for each node and each EC2NodeClass.

    If that is unknown for even one node, the inputs are returned unchanged. Counting it for only some nodes would
    distort the comparison of old and new ones.
    """
    region = snapshot.cluster.region
    extras_by_node: dict[str, EbsAndIpv4Cost] = {}
    for fixed in workers:
        extras_by_node[fixed.worker.node] = estimate_ebs_and_ipv4_cost(
            region, own_disks(fixed).values(), _count_public_addresses(fixed)
        )
    any_worker_is_public = any(_count_public_addresses(fixed) > 0 for fixed in workers)

    specs = {manifest["metadata"]["name"]: parse_node_class(manifest).spec for manifest in class_manifests}
    images_by_class = {node_class.name: node_class.images for node_class in snapshot.classes}
    extras_by_class: dict[str, EbsAndIpv4Cost] = {}
    for name, spec in specs.items():
        if spec is not None:
            extras_by_class[name] = _class_extras(region, spec, images_by_class.get(name, ()), any_worker_is_public)

    for claim in snapshot.claims:
        if claim.node_class not in extras_by_class:
            return inputs
        extras_by_node[claim.node_name or claim.name] = extras_by_class[claim.node_class]

    facts = msgspec.structs.replace(
        inputs.facts,
        extras_price_by_node={name: price.total for name, price in extras_by_node.items()},
        extras_price_by_class={name: price.total for name, price in extras_by_class.items()},
    )
    return msgspec.structs.replace(inputs, facts=facts, extras=extras_by_node)


def _count_public_addresses(worker: FixedWorker) -> int:
    """Return how many public IPv4 addresses a worker's instance has."""
    # EC2 may list the same address for the instance, for an interface, and for a private address of that interface.
    addresses = {worker.instance.get("PublicIpAddress")}
    for interface in worker.instance.get("NetworkInterfaces", ()):
        for holder in (interface, *interface.get("PrivateIpAddresses", ())):
            association = holder.get("Association") or {}
            addresses.add(association.get("PublicIp"))
    return len(addresses - {None, ""})


def _class_extras(region: str, spec: EC2NodeClassSpec, images: Sequence[Image], is_public: bool) -> EbsAndIpv4Cost:
    """Return the cost of the disks and the public address of one node of an EC2NodeClass.

    If the class does not set associatePublicIPAddress, the subnet decides, and ``is_public`` is the guess for that.
    """
    volumes: list[dict[str, Any]] = []
    for disk in instance_disks(spec, images):
        gib = disk.size_gib or _ASSUMED_SNAPSHOT_GIB
        volumes.append({"Size": gib, "VolumeType": disk.volume_type, "Iops": disk.iops, "Throughput": disk.throughput})
    if not volumes:
        # The class maps no disk, and the sizes of its images are unknown.
        volumes.append({"Size": DEFAULT_DISK_GIB})
    has_address = is_public if spec.associate_public_ip_address is None else spec.associate_public_ip_address
    return estimate_ebs_and_ipv4_cost(region, volumes, has_address)
