"""Lets `joinery cost` estimate savings for a cluster that has no NodePools, even before Joinery is installed.

The estimate plans new nodes for the pods of the existing workers, and that needs NodePools. So this module generates
the pools that `joinery import node` would write, and adds them to the snapshot (the input of a plan). Nothing is
applied.

The user may have few or no AWS permissions. Whatever cannot be read from AWS is taken from the nodes' labels and from
the prices that are bundled with Joinery, and a note says so.
"""

from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from typing import Any

import click
import msgspec

from agent.aws.bundled_instance_types import load_bundled_catalog
from agent.aws.catalog_for_manifests import BundledInstanceTypes, bundled_types_for_zones
from agent.aws.errors import AwsError
from agent.aws.live_catalog import LiveInstanceTypes, read_live_types
from agent.aws.price_table import with_running_prices
from agent.aws.session import AwsSession
from agent.cli.admin_kubeconfig import find_admin_kubeconfig
from agent.cli.aws_session import short_reason
from agent.cli.fixed_workers.cluster_and_aws_clients import NoRegion, open_clients
from agent.cli.fixed_workers.instances_and_usage import has_metrics
from agent.cli.planning.input_and_result import show_notes
from agent.daemon.housekeeping import read_kubelet_settings
from agent.join.existing_workers import read_workers, to_fixed_instances
from agent.kube import api_paths
from agent.kube import errors as kube
from agent.kube.api import KubeApi
from agent.kube.installation.install import serves_admission_policies
from agent.kube.raw_objects import list_items
from agent.manifests import node_class, parse_node_class, parse_node_pool
from agent.migration.minimum_node_memory import MemoryFloor
from agent.migration.region_detection import infer_region_from_names
from agent.migration.worker_import import import_workers
from agent.migration.worker_inventory import FixedWorker, read_worker_inventory, read_workers_without_aws
from agent.model import names
from agent.model.ec2 import KubeletSettings, NodeClass, Subnet
from agent.model.inputs.snapshot import ClusterIdentity, Snapshot
from agent.model.kubernetes import Condition
from agent.model.names import Zone
from agent.model.scheduling_constraints import Requirement
from agent.settings import SettingsError

_PLACEHOLDER_INSTANCE_PROFILE = "any"
"""Used for workers that have no instance profile. The name does not matter, since the manifests are never applied."""


class ImportPreview(msgspec.Struct, frozen=True):
    """A snapshot with the NodePools that an import would write, and what they were made from."""

    snapshot: Snapshot
    workers: Sequence[FixedWorker]
    """The existing workers."""
    classes: Sequence[dict[str, Any]]
    """The manifests of the generated EC2NodeClasses."""
    floors: Mapping[str, MemoryFloor]
    """The least memory that each NodePool's instance types may have, by pool name."""


def with_default_hand_over(snapshot: Snapshot, kubeconfig: str | None) -> Snapshot:
    """Return the snapshot with the setting handOver as a new installation would have it.

    In a hand-over, a single replica's replacement starts before the old pod is evicted. install.sh turns that on if the
    API server supports admission policies.
    """
    try:
        with KubeApi.from_kubeconfig(find_admin_kubeconfig(kubeconfig)) as api:
            settings = msgspec.structs.replace(snapshot.settings, hand_over=serves_admission_policies(api))
    except kube.KubeError as error:
        raise click.ClickException(str(error)) from error
    return msgspec.structs.replace(snapshot, settings=settings)


def preview_imported_pools(
    snapshot: Snapshot, settings_file: str, kubeconfig: str | None, region: str
) -> ImportPreview:
    """Return the preview for this snapshot. ``region`` is "" to detect it. Raises ``ClickException``."""
    try:
        with ExitStack() as stack:
            try:
                api, session = stack.enter_context(open_clients(settings_file, kubeconfig, region))
                region = session.region  # the fallback below uses it too
                return _preview_from_aws(snapshot, api, session)
            except (AwsError, NoRegion) as error:
                cause = short_reason(error)
                show_notes([f"using the nodes' labels and Joinery's built-in prices, because {cause}"])
            api = stack.enter_context(KubeApi.from_kubeconfig(find_admin_kubeconfig(kubeconfig)))
            return _preview_from_labels(snapshot, api, region)
    except (kube.KubeError, SettingsError) as error:
        raise click.ClickException(str(error)) from error


def _preview_from_aws(snapshot: Snapshot, api: KubeApi, session: AwsSession) -> ImportPreview:
    """Return a preview from what AWS allows to be read. Raises ``AwsError`` or ``NoRegion`` if it finds no instance."""
    # Only this first read is required. The prices and the workers' details below each have a fallback.
    workers = read_workers(api, session)
    if not workers:
        raise NoRegion(f"no instance in {session.region} is a node of the cluster; check --region and AWS_PROFILE")

    live = None
    try:
        live = read_live_types(session)
        show_notes(
            f"using Joinery's built-in prices where AWS's prices cannot be read: {cause}" for cause in live.faults
        )
    except AwsError as error:
        show_notes([f"using Joinery's built-in instance types and prices, because {short_reason(error)}"])
    instances = to_fixed_instances(workers, live)

    try:
        detailed_workers = read_worker_inventory(api, session, ()).workers
    except (AwsError, kube.Denied) as error:
        show_notes([f"the workers' disks and images are not known, because {short_reason(error)}"])
        detailed_workers = read_workers_without_aws(api, instances)

    types = live or bundled_types_for_zones((Zone(worker.zone) for worker in workers), session.region)
    snapshot = msgspec.structs.replace(snapshot, fixed_instances=instances)
    return _build_preview(snapshot, api, detailed_workers, types)


def _preview_from_labels(snapshot: Snapshot, api: KubeApi, region: str) -> ImportPreview:
    """Return a preview from the Node objects and the bundled prices alone."""
    region = region or infer_region_from_names(list_items(api, api_paths.nodes()), api.server)
    if not region:
        show_notes(
            [
                (
                    f"the AWS region is not known, so prices are those of {load_bundled_catalog().region}; set "
                    "your region with --region"
                )
            ]
        )
    zone_labels = (node.meta.labels.get(names.ZONE) for node in snapshot.nodes)
    zones = {Zone(label) for label in zone_labels if label}
    types = bundled_types_for_zones(zones, region or load_bundled_catalog().region)
    preview = _build_preview(snapshot, api, read_workers_without_aws(api, snapshot.fixed_instances), types)

    # The preview now has the region of its prices. Restore the cluster's own, so that an unknown one stays unknown.
    cluster = ClusterIdentity(snapshot.cluster.name, snapshot.cluster.uid, region)
    return msgspec.structs.replace(preview, snapshot=msgspec.structs.replace(preview.snapshot, cluster=cluster))


def _build_preview(
    snapshot: Snapshot, api: KubeApi, workers: Sequence[FixedWorker], types: LiveInstanceTypes | BundledInstanceTypes
) -> ImportPreview:
    """Generate NodePools and EC2NodeClasses for the workers, and add them and their instance types to the snapshot."""
    try:
        kubelet = read_kubelet_settings(api)
    except kube.Denied as error:
        kubelet = KubeletSettings()
        show_notes(
            [
                (
                    "this estimate ignores the CPU and memory that the kubelet reserves on new nodes, because the "
                    f"cluster's kubelet configuration cannot be read: {error}"
                )
            ]
        )
    uses_metrics = snapshot.settings.count_used_memory and has_metrics(api)
    imported = import_workers(
        workers, _PLACEHOLDER_INSTANCE_PROFILE, cluster_reserves=kubelet.reserves_memory, has_metrics=uses_metrics
    )

    zones_by_subnet = {fixed.worker.subnet: fixed.worker.zone for fixed in workers if fixed.worker.subnet}
    class_manifests = [manifest for manifest in imported.manifests if manifest["kind"] == "EC2NodeClass"]
    pool_manifests = [manifest for manifest in imported.manifests if manifest["kind"] == "NodePool"]
    classes = [_resolve_class(manifest, kubelet, zones_by_subnet, workers) for manifest in class_manifests]
    with_pools = msgspec.structs.replace(
        snapshot,
        cluster=msgspec.structs.replace(snapshot.cluster, region=types.table.region),
        pools=tuple(parse_node_pool(manifest) for manifest in pool_manifests),
        classes=tuple(classes),
        instance_types={resolved.name: types.instance_types(resolved) for resolved in classes},
        instances=snapshot.instances or (),  # None would mean that EC2's instances could not be read
    )
    return ImportPreview(with_running_prices(with_pools, types.table), workers, class_manifests, imported.memory_floors)


def _resolve_class(
    manifest: dict[str, Any], kubelet: KubeletSettings, zones_by_subnet: dict[str, str], workers: Sequence[FixedWorker]
) -> NodeClass:
    """Return a generated EC2NodeClass as the daemon would resolve it, using the workers' data instead of asking AWS."""
    subnet_ids = (term["id"] for term in manifest["spec"]["subnetSelectorTerms"])
    image_ids = {term.get("id") for term in manifest["spec"].get("amiSelectorTerms", ())}
    # A custom AMI, which is selected by its ID, runs only on the architecture of the workers that use it.
    architectures = {
        "arm64" if worker.instance.get("Architecture") == "arm64" else "amd64"
        for worker in workers
        if worker.instance.get("ImageId", "") in image_ids
    }

    unresolved = node_class(parse_node_class(manifest), kubelet)
    arch_requirements = [Requirement(names.ARCH, "In", (architecture,)) for architecture in architectures]
    subnets = tuple(
        Subnet(subnet_id, Zone(zones_by_subnet[subnet_id]), "")
        for subnet_id in subnet_ids
        if subnet_id in zones_by_subnet
    )
    return msgspec.structs.replace(
        unresolved,
        requirements=(*unresolved.requirements, *arch_requirements),
        subnets=subnets,
        conditions=(Condition("Ready", "True", "Assumed"),),
        faults=(),
    )
