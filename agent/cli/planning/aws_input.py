"""Reads the AWS part of a snapshot, with the user's own credentials.

A snapshot is the input of a plan. Besides Kubernetes objects, it has EC2 instances, prices, and the subnets and AMIs of
each EC2NodeClass. The daemon polls AWS for those. A command that cannot reach the daemon reads them once, here.
"""

from collections.abc import Sequence
from contextlib import closing, suppress

import msgspec

from agent.aws.ec2 import Ec2
from agent.aws.live_catalog import LiveInstanceTypes, read_live_types
from agent.aws.nodeclass_resolution import NodeClassResolver
from agent.aws.session import AwsSession
from agent.cli.aws_session import aws_session
from agent.cli.once_per_command import once_per_command
from agent.cli.progress import progress
from agent.daemon.housekeeping import read_kubelet_settings
from agent.join.cluster_info import read_facts_for_settings
from agent.join.errors import JoinError
from agent.join.existing_workers import read_workers, to_fixed_instances
from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.errors import Denied
from agent.kube.raw_objects import list_items, uid_of_cluster
from agent.manifests import node_class, parse_node_class
from agent.model.ec2 import Instance, KubeletSettings, NodeClass
from agent.model.inputs.snapshot import ClusterIdentity, FixedInstance, Snapshot
from agent.settings import Settings


class AwsInput(msgspec.Struct, frozen=True):
    """What AWS adds to the cluster's objects to make a snapshot."""

    cluster: ClusterIdentity
    types: LiveInstanceTypes
    """The region's instance types and prices."""
    classes: tuple[NodeClass, ...]
    """The EC2NodeClasses, with their selectors resolved to AWS resources."""
    instances: tuple[Instance, ...]
    """The cluster's EC2 instances."""
    fixed_instances: dict[str, FixedInstance]
    """The instances of fixed workers (nodes that Joinery did not launch), by node name."""
    join_version: str
    """The Kubernetes version that new nodes would install, or "" if it is not known."""

    def added_to(self, base: Snapshot) -> Snapshot:
        """Return ``base`` with this input, except ``classes`` and ``types``, which ``build_snapshot`` adds."""
        return msgspec.structs.replace(
            base,
            cluster=self.cluster,
            instances=self.instances,
            fixed_instances=self.fixed_instances,
            join_version=self.join_version,
            reservations_at=base.now,
        )


def read_aws(api: KubeApi, settings: Settings, stored_classes: Sequence[NodeClass]) -> AwsInput:
    """Read the cluster's instances and prices, and resolve its EC2NodeClasses.

    ``stored_classes`` are the classes as the API server has them. Raises ``AwsError`` or ``KubeError``.
    """
    cluster = ClusterIdentity(settings.cluster_name, uid_of_cluster(api), settings.region)
    kubelet, join_version, minor_version = _read_kubelet_and_versions(api, settings)

    with closing(aws_session(settings)) as session, progress() as show_progress:
        show_progress(f"reading the instances and prices of {settings.region}")
        instances = Ec2(session, cluster.name, cluster.uid).list_instances()
        types = once_per_command(f"types of {settings.region}", lambda: read_live_types(session))
        classes = _resolve_classes(api, session, stored_classes, kubelet, minor_version)
        worker_instances = to_fixed_instances(read_workers(api, session), types)
        return AwsInput(cluster, types, classes, instances, worker_instances, join_version)


def _read_kubelet_and_versions(api: KubeApi, settings: Settings) -> tuple[KubeletSettings, str, str]:
    """Return the cluster's kubelet settings, and the full and the minor Kubernetes version of new nodes."""
    with suppress(Denied, JoinError):
        kubelet = read_kubelet_settings(api)
        facts = read_facts_for_settings(api, settings)
        return kubelet, facts.kubernetes_version, facts.minor
    # A user with view-only permissions still gets a plan, with the kubelet's defaults and unknown versions.
    return KubeletSettings(), "", ""


def _resolve_classes(
    api: KubeApi, session: AwsSession, stored_classes: Sequence[NodeClass], kubelet: KubeletSettings, minor_version: str
) -> tuple[NodeClass, ...]:
    """Return the EC2NodeClasses with the AWS resources that their selectors match now.

    If a class cannot be fully resolved, it keeps all the resources that the daemon has written into its status.
    """
    resolver = NodeClassResolver(session, minor_version)
    classes_by_name = {stored.name: stored for stored in stored_classes}
    for manifest in map(parse_node_class, list_items(api, api_paths.node_classes())):
        unresolved = node_class(manifest, kubelet)
        if unresolved.name not in classes_by_name:
            continue
        stored = classes_by_name[unresolved.name]
        resolution = resolver.resolve(manifest.spec, manifest.pinned, manifest.faults)
        if resolution.ready:
            # Keep the daemon's conditions: its permissions, not the user's, decide whether a class is ready.
            updated = msgspec.structs.replace(resolution.of(unresolved), conditions=stored.conditions)
        else:
            updated = msgspec.structs.replace(stored, kubelet=unresolved.kubelet)
        classes_by_name[unresolved.name] = updated
    return tuple(classes_by_name.values())
