"""Reads what `joinery cost` needs to know beyond the snapshot: data, disks, addresses and use. It only reads."""

from collections.abc import Collection, Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Final

import msgspec

from agent.aws.ebs_and_ipv4_prices import Extras, extras
from agent.aws.errors import AwsError
from agent.aws.launch_templates import instance_disks
from agent.aws.session import AwsSession
from agent.cli.admin_kubeconfig import admin_kubeconfig
from agent.cli.fixed_workers.cluster_and_aws_clients import NoRegion, opened
from agent.cli.fixed_workers.full_node_taint_status import with_taint_facts
from agent.cli.fixed_workers.imported_pools_preview import Preview
from agent.cli.fixed_workers.instances_and_usage import idle_workloads, measured_use
from agent.cli.planning.input_and_result import say
from agent.core.forecast.fixed_workers.cost_reduction_steps import FirstContainer
from agent.core.forecast.fixed_workers.full_node_taint_check import why_untainted
from agent.core.forecast.fixed_workers.memory_and_spread_check import Measured
from agent.core.forecast.fixed_workers.removable_workers import Facts
from agent.core.scheduling.pod_classification import is_reschedulable
from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.errors import KubeError
from agent.kube.installation.object_kinds import Manifest, items
from agent.manifests import parse_node_class
from agent.manifests.kinds.ec2nodeclass import EC2NodeClassSpec
from agent.manifests.kinds.ec2nodeclass_disks import DEFAULT_DISK_GIB
from agent.migration.autoscaled_workloads import read_autoscaled
from agent.migration.containers_to_resize import pod_spec_of, read_first_containers, read_workloads
from agent.migration.worker_import import data_of, own_disks
from agent.migration.worker_inventory import FixedMachine, described_by_nodes, read_machines
from agent.migration.worker_removal_warnings import own_traffic
from agent.migration.workers_used_as_servers import AddressUses, read_address_uses
from agent.model import names
from agent.model.ec2 import Image
from agent.model.plan import Snapshot
from agent.report.costs.deploying_tools import deployed_by
from agent.settings import SettingsError

_USUAL_SNAPSHOT_GIB: Final = 8
"""The size that is assumed for a disk which takes its size from a snapshot that Joinery has not looked up."""


class Known(msgspec.Struct, frozen=True):
    """What `joinery cost` knows of the workers beyond the snapshot."""

    facts: Facts
    extras: Mapping[str, Extras] | None = None
    """By node. None if the disks and addresses of some are not known."""
    containers: Mapping[str, FirstContainer] = {}
    """By the UID of their workload."""
    tools: Mapping[str, str] = {}
    """By the UID of a workload, the tool that deploys it, such as Helm; "" if none shows."""


def read_known(
    snapshot: Snapshot, prices: Mapping[str, int], preview: Preview | None, settings: str, kubeconfig: str | None
) -> Known:
    """Return what is known of the workers. ``prices`` has those of the fixed nodes.

    A ``preview`` has the machines and classes already. If the cluster cannot be read, a note says what is lacking.
    """
    try:
        with KubeApi.from_kubeconfig(admin_kubeconfig(kubeconfig)) as api, ExitStack() as stack:
            session = _aws_session(stack, snapshot, settings, kubeconfig)
            machines = preview.machines if preview is not None else _machines(snapshot, api, session)
            classes = preview.classes if preview is not None else items(api, api_paths.node_classes())
            data = _data_by_node(machines)
            measured, has_metrics_api = measured_use(api, snapshot)
            measured = with_taint_facts(api, snapshot, measured, settings, is_preview=preview is not None)
            floors = preview.floors if preview is not None else {}
            uses, workloads = _address_uses(api, snapshot, prices), read_workloads(api)
            facts = Facts(
                prices,
                data,
                measured,
                traffic=own_traffic(snapshot, prices, uses.traffic, (api, session) if session else None),
                servers=uses.servers,
                tolerations={uid: pod_spec_of(one).get("tolerations") or () for uid, one in workloads.items()},
                autoscaled=_autoscaled(api),
                idle=idle_workloads(api),
                lacks_metrics_api=snapshot.settings.count_used_memory and not (has_metrics_api or snapshot.used_memory),
                measured_floors={name: one.measured_mib for name, one in floors.items() if one.mib > one.measured_mib},
            )
            containers = read_first_containers(api, snapshot, workloads)
    except KubeError as error:
        say([f"what the workers hold and use is not known: {error}"])
        return known_from(snapshot, prices)

    known = Known(facts, None, containers, {uid: deployed_by(one["metadata"]) for uid, one in workloads.items()})
    # Disks and addresses count for all nodes or for none, or else old and new nodes could not be compared.
    are_described_by_ec2 = all("ImageId" in machine.instance for machine in machines)
    if not are_described_by_ec2 or (preview is not None and not machines):
        return known
    region = snapshot.cluster.region
    by_node = dict[str, Extras]()
    for machine in machines:
        by_node[machine.worker.node] = extras(region, own_disks(machine).values(), _count_addresses(machine))
    is_public = any(map(_count_addresses, machines))
    specs = {manifest["metadata"]["name"]: parse_node_class(manifest).spec for manifest in classes}
    images_by_class = {node_class.name: node_class.images for node_class in snapshot.classes}
    by_class: dict[str, Extras] = {}
    for name, spec in specs.items():
        if spec is not None:
            by_class[name] = _class_extras(region, spec, images_by_class.get(name, ()), is_public)
    for claim in snapshot.claims:
        if claim.node_class not in by_class:
            return known
        by_node[claim.node_name or claim.name] = by_class[claim.node_class]
    facts = msgspec.structs.replace(
        facts,
        node_extras={name: price.total for name, price in by_node.items()},
        class_extras={name: price.total for name, price in by_class.items()},
    )
    return msgspec.structs.replace(known, facts=facts, extras=by_node)


def known_from(snapshot: Snapshot, prices: Mapping[str, int]) -> Known:
    """Return what the snapshot alone tells. On a tainted node, any PersistentVolumeClaim then counts as data."""
    tainted = {node.name for node in snapshot.nodes if node.taints}
    data = dict[str, str]()
    for pod in snapshot.pods:
        if pod.claims and pod.node_name in tainted and is_reschedulable(pod):
            data[str(pod.node_name)] = f"pod {pod.key} keeps data in PersistentVolumeClaim {pod.claims[0]}"
    measured = Measured.of(snapshot.used_memory, {})
    measured = msgspec.structs.replace(measured, why_untainted=why_untainted(snapshot, measured))
    return Known(Facts(prices, data, measured, traffic=own_traffic(snapshot, prices, {}, None), autoscaled=None))


def read_deployments_and_services(kubeconfig: str | None) -> tuple[list[Manifest], list[Manifest]]:
    """Return their manifests, since a snapshot has neither containers nor target ports. Raises ``KubeError``."""
    with KubeApi.from_kubeconfig(admin_kubeconfig(kubeconfig)) as api:
        return items(api, api_paths.path_of("apps/v1", "deployments")), items(api, api_paths.path_of("v1", "services"))


def is_installed(kubeconfig: str | None) -> bool:
    """Return whether the cluster knows NodePools. If that cannot be told, it counts as one that does not."""
    with suppress(KubeError), KubeApi.from_kubeconfig(admin_kubeconfig(kubeconfig)) as api:
        return bool(api.get(api_paths.node_pools()))
    return False


def _data_by_node(machines: Sequence[FixedMachine]) -> dict[str, str]:
    """Return a clause that names the data of each machine that has more than the snapshot shows on its disks."""
    clauses = dict[str, str]()
    for machine in machines:
        if clause := data_of(msgspec.structs.replace(machine, data_on_disk="")):
            clauses[machine.worker.node] = clause
    return clauses


def _aws_session(stack: ExitStack, snapshot: Snapshot, settings: str, kubeconfig: str | None) -> AwsSession | None:
    """Return a session that ends with the stack, or None if AWS cannot be asked."""
    if not (snapshot.cluster.region or Path(settings).is_file()):
        return None
    region = "" if Path(settings).is_file() else snapshot.cluster.region
    with suppress(AwsError, SettingsError, NoRegion):
        return stack.enter_context(opened(settings, kubeconfig, region))[1]
    return None


def _machines(snapshot: Snapshot, api: KubeApi, session: AwsSession | None) -> Sequence[FixedMachine]:
    """Return the fixed workers as AWS describes them, or else as their Nodes do. Raises ``KubeError``."""
    fixed = {one.name for one in snapshot.nodes if not {names.NODEPOOL, names.CONTROL_PLANE} & one.meta.labels.keys()}
    described = dict[str, FixedMachine]()
    if fixed and session is not None:
        with suppress(AwsError):
            described = {machine.worker.node: machine for machine in read_machines(api, session, ()).workers}
    if fixed <= described.keys():
        return list(described.values())
    return [described.get(one.worker.node, one) for one in described_by_nodes(api, snapshot.fixed_instances)]


def _address_uses(api: KubeApi, snapshot: Snapshot, nodes: Collection[str]) -> AddressUses:
    """Return how the cluster uses these nodes' addresses, or nothing with a note if that cannot be read."""
    try:
        return read_address_uses(api, snapshot, nodes)
    except KubeError as error:
        say([f"it is not known whether pods use a server on a worker, which joinery replace would keep: {error}"])
        return AddressUses({}, {})


def _autoscaled(api: KubeApi) -> frozenset[tuple[str, str, str]] | None:
    """Return the workloads that an autoscaler scales, or None with a note if they cannot be read."""
    try:
        return read_autoscaled(api)
    except KubeError as error:
        say([f"no spread rule is proposed, because one could throttle an autoscaler, and those are not known: {error}"])
        return None


def _count_addresses(machine: FixedMachine) -> int:
    """Return how many public IPv4 addresses an instance has."""
    # EC2 may list the same address for the instance, for an interface, and for a private address of that.
    addresses = {machine.instance.get("PublicIpAddress")}
    for interface in machine.instance.get("NetworkInterfaces", ()):
        for holder in (interface, *interface.get("PrivateIpAddresses", ())):
            association = holder.get("Association") or {}
            addresses.add(association.get("PublicIp"))
    return len(addresses - {None, ""})


def _class_extras(region: str, spec: EC2NodeClassSpec, images: Sequence[Image], is_public: bool) -> Extras:
    """Return the extras of a class's nodes. If it leaves their address to the subnet, ``is_public`` decides."""
    volumes: list[dict[str, Any]] = []
    for disk in instance_disks(spec, images):
        gib = disk.size_gib or _USUAL_SNAPSHOT_GIB
        volumes.append({"Size": gib, "VolumeType": disk.volume_type, "Iops": disk.iops, "Throughput": disk.throughput})
    if not volumes:
        # The class maps no disk, and the sizes of its images are unknown.
        volumes.append({"Size": DEFAULT_DISK_GIB})
    has_address = is_public if spec.associate_public_ip_address is None else spec.associate_public_ip_address
    return extras(region, volumes, has_address)
