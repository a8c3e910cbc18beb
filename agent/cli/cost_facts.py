"""Reads what `joinery cost` needs to know beyond the snapshot: data, disks, addresses and use. It only reads."""

from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Final

import msgspec

from agent.aws.errors import AwsError
from agent.aws.extras import Extras, extras
from agent.aws.session import AwsSession
from agent.cli.administrator import admin_kubeconfig
from agent.cli.fixed_access import NoRegion, opened
from agent.cli.preview import Preview
from agent.cli.question import say
from agent.core.forecast.fixed_nodes import Facts
from agent.core.forecast.safe_places import Measured
from agent.core.forecast.savings import FirstContainer
from agent.core.scheduling.pods import is_reschedulable
from agent.groups.cautions import own_traffic
from agent.groups.fixed_import import data_of, own_disks
from agent.groups.fixed_machines import FixedMachine, described_by_nodes, read_machines
from agent.kube import paths
from agent.kube.api import KubeApi
from agent.kube.errors import KubeError, NotFound
from agent.kube.kinds import Manifest, items
from agent.kube.usage import read_node_memory, read_usage
from agent.manifests import parse_node_class
from agent.manifests.nodeclass import EC2NodeClassSpec
from agent.model.plan import Snapshot
from agent.model.quantity import parse_amount
from agent.settings import SettingsError

_IMAGE_DISK: Final = {"Size": 8}
"""The disk of a class that names none, which is that of the usual images."""


class Known(msgspec.Struct, frozen=True):
    """What was read."""

    facts: Facts
    extras: Mapping[str, Extras] | None = None
    """By node. None if the disks and addresses of some are not known."""
    containers: Mapping[str, FirstContainer] = {}
    """By the UID of their workload."""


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
            classes = preview.classes if preview is not None else items(api, paths.node_classes())
            data = {one.worker.node: clause for one in machines if (clause := data_of(one))}
            facts = Facts(prices, data, _measured(api), traffic=own_traffic(snapshot, prices, api, session))
            containers = _first_containers(api)
    except KubeError as error:
        say([f"what the workers hold and use is not known: {error}"])
        return known_from(snapshot, prices)
    if not all("ImageId" in one.instance for one in machines) or (preview is not None and not machines):
        return Known(facts, None, containers)
    region = snapshot.cluster.region
    by_node = {one.worker.node: extras(region, own_disks(one).values(), _addresses(one)) for one in machines}
    is_public = any(map(_addresses, machines))
    specs = {one["metadata"]["name"]: parse_node_class(one).spec for one in classes}
    by_class = {name: _class_extras(region, spec, is_public) for name, spec in specs.items() if spec is not None}
    if any(claim.node_class not in by_class for claim in snapshot.claims):
        return Known(facts, None, containers)
    by_node |= {claim.node_name or claim.name: by_class[claim.node_class] for claim in snapshot.claims}
    facts = msgspec.structs.replace(
        facts,
        node_extras={name: one.total for name, one in by_node.items()},
        class_extras={name: one.total for name, one in by_class.items()},
    )
    return Known(facts, by_node, containers)


def known_from(snapshot: Snapshot, prices: Mapping[str, int]) -> Known:
    """Return what the snapshot alone tells. Any volume then counts as data, on a node that is set aside by a taint."""
    tainted = {node.name for node in snapshot.nodes if node.taints}
    holding = (pod for pod in snapshot.pods if pod.claims and pod.node_name in tainted and is_reschedulable(pod))
    data = {str(pod.node_name): f"pod {pod.key} keeps data in PersistentVolumeClaim {pod.claims[0]}" for pod in holding}
    return Known(Facts(prices, data, traffic=own_traffic(snapshot, prices)))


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
    by_nodes = described_by_nodes(api, snapshot.fixed_instances)
    if by_nodes and session is not None:
        with suppress(AwsError):
            described = {one.worker.node: one for one in read_machines(api, session, ()).workers}
            return [described.get(one.worker.node, one) for one in by_nodes]
    return by_nodes


def _measured(api: KubeApi) -> Measured:
    """Return what the metrics API has. A note says so if it is there, but cannot be read."""
    found = Measured()
    try:
        found = Measured(read_usage(api))
        found = Measured(found.pods, read_node_memory(api))
    except NotFound:
        pass
    except KubeError as error:
        say([f"what {'nodes' if found.pods else 'pods and nodes'} use is not known: {error}"])
    return found


def _first_containers(api: KubeApi) -> dict[str, FirstContainer]:
    """Return the first container of each Deployment and StatefulSet, by the workload's UID."""
    found = dict[str, FirstContainer]()
    for plural in ("deployments", "statefulsets"):
        for workload in _listed(api, paths.path_of("apps/v1", plural)):
            template = ((workload.get("spec") or {}).get("template") or {}).get("spec") or {}
            for container in (template.get("containers") or ())[:1]:
                resources = container.get("resources") or {}
                request, limit = ((resources.get(part) or {}).get("memory", 0) for part in ("requests", "limits"))
                amounts = parse_amount(str(request or limit)), parse_amount(str(limit))
                found[workload["metadata"]["uid"]] = FirstContainer(container["name"], *amounts)
    return found


def _listed(api: KubeApi, path: str) -> list[Manifest]:
    """Return the objects at a path, or none without the right to. No edit is then proposed for them."""
    with suppress(KubeError):
        return items(api, path)
    return []


def _addresses(machine: FixedMachine) -> int:
    """Return how many public IPv4 addresses an instance has."""
    interfaces = machine.instance.get("NetworkInterfaces", ())
    private = [address for one in interfaces for address in one.get("PrivateIpAddresses", ())]
    public = {(one.get("Association") or {}).get("PublicIp") for one in (*interfaces, *private)}
    return len({*public, machine.instance.get("PublicIpAddress")} - {None, ""})


def _class_extras(region: str, spec: EC2NodeClassSpec, is_public: bool) -> Extras:
    """Return the extras of a class's nodes. If it leaves their address to the subnet, ``is_public`` decides."""
    volumes: list[dict[str, Any]] = []
    for ebs in (mapping.ebs for mapping in spec.block_device_mappings if mapping.ebs is not None):
        size = parse_amount(str(ebs.volume_size)) >> 30 if ebs.volume_size else _IMAGE_DISK["Size"]
        volumes.append({"Size": size, "VolumeType": ebs.volume_type, "Iops": ebs.iops, "Throughput": ebs.throughput})
    has_address = is_public if spec.associate_public_ip_address is None else spec.associate_public_ip_address
    return extras(region, volumes or [_IMAGE_DISK], has_address)
