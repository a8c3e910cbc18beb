"""Finds the fixed workers (nodes that Joinery did not launch) whose address or DNS name something in the cluster uses.

A worker may run a database or an NFS server outside Kubernetes. A drain does not reveal that, because the server keeps
running until the instance is terminated. But its clients have to name it, as in ``postgres://10.0.1.5:5432``. So this
module searches endpoints, Services, pods, CronJobs and their ConfigMaps for the workers' addresses.
Secrets are not read.

Many places list nodes without depending on any one of them: NO_PROXY, scrape targets, allow-lists, hosts files. These
are skipped. Every other mention is of one of two kinds:

* *Traffic* goes to a node port or to an external IP of a Service. Any other node could serve it.
* Anything else may go to a *server* that only this instance runs.
"""

import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

from agent.core.state.disposable_annotations import is_annotated_disposable
from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.raw_objects import Manifest, list_items
from agent.model.commands import mark_disposable
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Node

_MONITORING_PORTS: Final = frozenset({4194, 9100, 10249, 10250, 10255, 10256})
"""The ports of cAdvisor, node-exporter, kube-proxy and the kubelet, which monitoring lists for all nodes."""
_NODE_PORTS: Final = range(30000, 32768)
_NO_PORT: Final = 0
_PLACEMENT_FIELDS: Final = frozenset({"nodeName", "nodeSelector", "affinity", "tolerations", "hostname"})
"""The fields of a pod that say where it runs. They are skipped, because a node's name is often its DNS name."""
_CONFIG_MAP_FIELDS: Final = frozenset({"configMap", "configMapRef", "configMapKeyRef"})
_HOST: Final = re.compile(r"(?<![\w.-])(?P<host>ip-[\w.-]+|[\w-]+\.[\w.-]+)(?::(?P<port>\d{1,5})|(?P<mask>/32\b))?")
"""Finds a host that has a dot or begins with ``ip-``: ``db.internal:5432``, ``ip-10-0-1-5`` or ``10.0.1.5/32``."""
_IPV4_ADDRESS: Final = re.compile(r"\d+(?:\.\d+){3}|(?:(?<=\bip-)|(?<=\bec2-))\d+(?:-\d+){3}")
"""Finds an IPv4 address, also within the DNS names that EC2 makes of it: 10-0-1-5 in ``ip-10-0-1-5.ec2.internal``."""
_NO_PROXY: Final = re.compile(r"no_?proxy.*", re.IGNORECASE)
"""Matches ``NO_PROXY`` or ``noProxy``, and the remainder of its line."""

type _NodesByHost = Mapping[str, Node]
"""The nodes that are searched for, by each of their addresses and names, in lowercase."""


class AddressUses(NamedTuple):
    """Who uses the addresses of nodes. Each field has one message for each affected node, by node name."""

    servers: dict[str, str]
    """For what only this instance may serve. The message ends with the command that allows its removal anyway."""
    traffic: dict[str, str]
    """For what Kubernetes serves on any node: a node port, or an external IP of a Service."""


class _Mention(NamedTuple):
    """One occurrence of a node's address or name in a Kubernetes object."""

    source: str
    """The object, as a message names it: ``pod default/web``."""
    host: str
    """A key of ``_NodesByHost``."""
    is_traffic: bool
    """True if any node could serve it. False if it may be a server on this instance."""


class _Endpoint(NamedTuple):
    service: str
    """``namespace/name``."""
    host: str
    ports: set[int]


def read_address_uses(api: KubeApi, snapshot: Snapshot, node_names: Collection[str]) -> AddressUses:
    """Return how the cluster uses these nodes' addresses. Raises ``KubeError``.

    A node that a user has marked as disposable (safe to lose, with all its data) never counts as a server.
    """
    uses = AddressUses(servers={}, traffic={})
    nodes_by_host: dict[str, Node] = {}
    for node in snapshot.nodes:
        if node.name in node_names:
            nodes_by_host |= {host.lower(): node for host in (node.name, *node.addresses)}
    if not nodes_by_host:
        return uses

    # (node name, is_traffic) -> source -> the first of the node's hosts that the source names.
    hosts_by_use: dict[tuple[str, bool], dict[str, str]] = defaultdict(dict)
    for mention in _all_mentions(api, snapshot, nodes_by_host):
        node = nodes_by_host[mention.host]
        if mention.is_traffic or not is_annotated_disposable(node.meta):
            hosts_by_use[node.name, mention.is_traffic].setdefault(mention.source, mention.host)

    for (node_name, is_traffic), hosts_by_source in sorted(hosts_by_use.items()):
        sources = list(hosts_by_source)
        message = f"its address {hosts_by_source[sources[0]]} is named by {first_and_count(sources)}"
        if is_traffic:
            uses.traffic[node_name] = message
        else:
            command = mark_disposable(
                "--overwrite", "node", node_name, destroys="all data on the node, once it is removed"
            )
            uses.servers[node_name] = (
                f"{message}, so a server such as a database may run directly on the instance; if losing all data on "
                f"the instance is acceptable: {command}"
            )
    return uses


def _all_mentions(api: KubeApi, snapshot: Snapshot, nodes_by_host: _NodesByHost) -> Iterator[_Mention]:
    yield from _mentions_in_endpoints(api, nodes_by_host)
    yield from _mentions_in_services(api, nodes_by_host)
    yield from _mentions_in_pods_and_config_maps(api, snapshot, nodes_by_host)


def _mentions_in_endpoints(api: KubeApi, nodes_by_host: _NodesByHost) -> Iterator[_Mention]:
    for service, host, ports in _manual_endpoints(api):
        is_for_monitoring = bool(ports) and ports <= _MONITORING_PORTS
        if host in nodes_by_host and not is_for_monitoring:
            has_only_node_ports = bool(ports) and all(port in _NODE_PORTS for port in ports)
            yield _Mention(f"the endpoints of Service {service}", host, is_traffic=has_only_node_ports)


def _mentions_in_services(api: KubeApi, nodes_by_host: _NodesByHost) -> Iterator[_Mention]:
    for service in list_items(api, api_paths.path_of("v1", "services")):
        source = f"Service {key_of(service)}"
        spec = dict(service.get("spec") or {})
        external_name = spec.pop("externalName", "")
        yield from _mentions_in(source, external_name, nodes_by_host)
        # Anywhere else, as in externalIPs, the address is one at which the Service itself is reached.
        for mention in _mentions_in(source, [spec, service.get("status")], nodes_by_host):
            yield mention._replace(is_traffic=True)


def _mentions_in_pods_and_config_maps(
    api: KubeApi, snapshot: Snapshot, nodes_by_host: _NodesByHost
) -> Iterator[_Mention]:
    # A pod that is tied to its node, such as a DaemonSet's, is removed with it. So it may name that node.
    node_by_tied_pod = {f"pod {pod.key}": pod.node_name for pod in snapshot.pods if pod.is_tied_to_node}
    used_config_maps: set[str] = set()
    for kind, manifest, pod_spec in _pod_specs(api):
        source = f"{kind} {key_of(manifest)}"
        namespace = manifest["metadata"].get("namespace")
        used_config_maps.update(f"{namespace}/{name}" for name in _config_map_names(pod_spec))
        searched_values = [value for field, value in pod_spec.items() if field not in _PLACEMENT_FIELDS]
        for mention in _mentions_in(source, searched_values, nodes_by_host):
            if nodes_by_host[mention.host].name != node_by_tied_pod.get(source):
                yield mention

    # Only those that pods use, because controllers keep records of nodes in ConfigMaps of their own.
    for config_map in list_items(api, api_paths.path_of("v1", "configmaps")):
        if key_of(config_map) in used_config_maps:
            yield from _mentions_in(f"ConfigMap {key_of(config_map)}", config_map.get("data"), nodes_by_host)


def _manual_endpoints(api: KubeApi) -> Iterator[_Endpoint]:
    """Yield the addresses in Endpoints and EndpointSlices that were written by hand, and so have no ``targetRef``.

    One that a controller keeps up to date refers to its pod, or to its Node as those of prometheus-operator do:
    https://github.com/prometheus-operator/prometheus-operator/blob/main/pkg/kubelet/controller.go
    """
    for endpoints in list_items(api, api_paths.path_of("v1", "endpoints")):
        for subset in endpoints.get("subsets") or ():
            for address in (*(subset.get("addresses") or ()), *(subset.get("notReadyAddresses") or ())):
                if not address.get("targetRef"):
                    yield _Endpoint(key_of(endpoints), address["ip"], _ports_of(subset))

    for endpoint_slice in list_items(api, api_paths.path_of("discovery.k8s.io/v1", "endpointslices")):
        metadata = endpoint_slice["metadata"]
        service_name = (metadata.get("labels") or {}).get("kubernetes.io/service-name", metadata["name"])
        for endpoint in endpoint_slice.get("endpoints") or ():
            if endpoint.get("targetRef"):
                continue
            for host in endpoint["addresses"]:
                yield _Endpoint(f"{metadata.get('namespace')}/{service_name}", host, _ports_of(endpoint_slice))


def _ports_of(subset_or_slice: Manifest) -> set[int]:
    return {entry.get("port") or _NO_PORT for entry in subset_or_slice.get("ports") or ()}


def _pod_specs(api: KubeApi) -> Iterator[tuple[str, Manifest, Manifest]]:
    """Yield the kind, the manifest and the pod spec of each pod, and of each CronJob, which usually has no pod."""
    for pod in list_items(api, api_paths.pods()):
        yield "pod", pod, pod["spec"]
    for cron_job in list_items(api, api_paths.path_of("batch/v1", "cronjobs")):
        yield "CronJob", cron_job, cron_job["spec"]["jobTemplate"]["spec"]["template"]["spec"]


def _mentions_in(source: str, json_value: object, nodes_by_host: _NodesByHost) -> Iterator[_Mention]:
    """Yield the mentions of the nodes in any string within a part of a manifest."""
    for text in _strings_in(json_value):
        for line in _NO_PROXY.sub("", text).lower().splitlines():
            for match in _HOST.finditer(line):
                host = match["host"].rstrip(".")
                port = int(match["port"] or _NO_PORT)
                # ``ip-10-0-1-5.ec2.internal`` is looked up as 10.0.1.5, so its domain does not matter.
                if address := _IPV4_ADDRESS.search(host):
                    host = address[0].replace("-", ".")
                if host not in nodes_by_host:
                    continue
                is_cidr_block = bool(match["mask"])  # as in an allow-list; nothing connects to it
                if is_cidr_block or port in _MONITORING_PORTS or _is_hosts_entry_of_node(line, nodes_by_host):
                    continue
                yield _Mention(source, host, is_traffic=port in _NODE_PORTS)


def _is_hosts_entry_of_node(line: str, nodes_by_host: _NodesByHost) -> bool:
    """Return whether a line, which is not blank, only gives a node its own name, like ``10.0.1.5 worker-1``.

    CoreDNS's configuration often has such a hosts file.
    """
    words = line.split()
    node = nodes_by_host.get(words[0])
    return node is not None and len(words) > 1 and all(nodes_by_host.get(word) is node for word in words)


def _strings_in(json_value: object) -> Iterator[str]:
    """Yield each string in a part of a manifest, except the value of a variable or field that is named NO_PROXY."""
    if isinstance(json_value, str):
        yield json_value
        return
    if isinstance(json_value, dict) and _NO_PROXY.match(str(json_value.get("name"))):
        return  # an entry of a container's ``env``
    for field, child in _children(json_value):
        if not _NO_PROXY.match(field):
            yield from _strings_in(child)


def _config_map_names(json_value: object) -> Iterator[str]:
    """Yield the name of each ConfigMap that a part of a pod's spec refers to."""
    for field, child in _children(json_value):
        if field in _CONFIG_MAP_FIELDS and isinstance(child, dict):
            yield child.get("name", "")
        else:
            yield from _config_map_names(child)


def _children(json_value: object) -> Iterable[tuple[str, Any]]:
    """Return the names and values in a mapping or a list. A list's values have the name "", and a scalar has none."""
    if isinstance(json_value, dict):
        return json_value.items()
    if isinstance(json_value, list):
        return [("", item) for item in json_value]
    return ()


def key_of(manifest: Manifest) -> str:
    """Return an object's ``namespace/name``."""
    return f"{manifest['metadata'].get('namespace', 'default')}/{manifest['metadata']['name']}"


def first_and_count(names: Sequence[str]) -> str:
    """Return the first of the names, with the number of the others: ``a and 2 more``. There must be at least one."""
    return f"{names[0]} and {len(names) - 1} more" if len(names) > 1 else names[0]
