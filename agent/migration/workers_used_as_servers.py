"""Finds the fixed workers whose address or DNS name the cluster uses, as it does that of a database on the machine.

A drain does not reveal such a server, because it runs until the machine is terminated. Secrets are not read.
"""

import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

from agent.core.state.disposable_annotations import is_annotated_disposable
from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.installation.object_kinds import Manifest, list_items
from agent.model.commands import mark_disposable
from agent.model.kubernetes import Node
from agent.model.plan import Snapshot

_ON_EVERY_NODE: Final = frozenset({4194, 9100, 10249, 10250, 10255, 10256})
"""The ports of cAdvisor, node-exporter, kube-proxy and the kubelet, which monitoring lists for all machines."""
_NODE_PORTS: Final = range(30000, 32768)
_PLACEMENT: Final = frozenset({"nodeName", "nodeSelector", "affinity", "tolerations", "hostname"})
"""The fields of a pod that say where it runs. In many clusters a node's name is its DNS name."""
_CONFIG_MAP_FIELDS: Final = frozenset({"configMap", "configMapRef", "configMapKeyRef"})
_HOST: Final = re.compile(r"(?<![\w.-])(?P<host>ip-[\w.-]+|[\w-]+\.[\w.-]+)(?::(?P<port>\d{1,5})|(?P<mask>/32\b))?")
_ADDRESS: Final = re.compile(r"\d+(?:\.\d+){3}|(?:(?<=\bip-)|(?<=\bec2-))\d+(?:-\d+){3}")
"""Finds an IPv4 address, also within the DNS names that EC2 makes of it."""
_NO_PROXY: Final = re.compile(r"no_?proxy.*", re.IGNORECASE)


class AddressUses(NamedTuple):
    """By node, a clause that says who names its address."""

    servers: dict[str, str]
    """For what only this machine may answer. The clause ends with the way to give that up."""
    traffic: dict[str, str]
    """For what Kubernetes answers on any node: a node port, or an external IP of a Service."""


class _Mention(NamedTuple):
    user: str
    host: str
    is_traffic: bool


def read_address_uses(api: KubeApi, snapshot: Snapshot, nodes: Collection[str]) -> AddressUses:
    """Return how the cluster uses these nodes' addresses. Raises ``KubeError``.

    A node that is marked disposable counts as no server.
    """
    node_at = dict[str, Node]()
    for node in snapshot.nodes:
        if node.name in nodes:
            node_at |= {host.lower(): node for host in (node.name, *node.addresses)}
    users = defaultdict[tuple[str, bool], dict[str, str]](dict)
    for user, host, is_traffic in _mentions(api, snapshot, node_at) if node_at else ():
        node = node_at[host]
        if is_traffic or not is_annotated_disposable(node.meta):
            users[node.name, is_traffic].setdefault(user, host)
    uses = AddressUses({}, {})
    for (name, is_traffic), hosts in sorted(users.items()):
        clause = f"its address {next(iter(hosts.values()))} is named by {first_of(list(hosts))}"
        if is_traffic:
            uses.traffic[name] = clause
        else:
            mark = mark_disposable("--overwrite", "node", name, destroys="all data on the node, once it goes")
            uses.servers[name] = (
                f"{clause}, so a server such as a database may run on the machine itself; if all that is on it may be "
                f"lost: {mark}"
            )
    return uses


def _mentions(api: KubeApi, snapshot: Snapshot, node_at: Mapping[str, Node]) -> Iterator[_Mention]:
    """Yield each use of one of the hosts in ``node_at`` by an endpoint, a Service, a pod or a pod's ConfigMap."""
    for service, host, ports in _written_endpoints(api):
        if host in node_at and not (ports and ports <= _ON_EVERY_NODE):
            is_node_port = bool(ports) and all(port in _NODE_PORTS for port in ports)
            yield _Mention(f"the endpoints of Service {service}", host, is_node_port)
    for one in list_items(api, api_paths.path_of("v1", "services")):
        spec = dict(one.get("spec") or {})
        yield from _mentions_in(f"Service {key_of(one)}", spec.pop("externalName", ""), node_at)
        for mention in _mentions_in(f"Service {key_of(one)}", [spec, one.get("status")], node_at):
            yield mention._replace(is_traffic=True)

    own_node = {f"pod {pod.key}": pod.node_name for pod in snapshot.pods if pod.is_tied_to_node}
    config_maps = set[str]()
    for kind, one, spec in _pod_specs(api):
        user = f"{kind} {key_of(one)}"
        config_maps.update(f"{one['metadata'].get('namespace')}/{name}" for name in _config_maps_of(spec))
        for mention in _mentions_in(user, [value for field, value in spec.items() if field not in _PLACEMENT], node_at):
            if node_at[mention.host].name != own_node.get(user):  # such a pod ends with the machine
                yield mention
    # Controllers keep records of nodes in ConfigMaps of their own, which no pod mounts.
    for one in list_items(api, api_paths.path_of("v1", "configmaps")):
        if key_of(one) in config_maps:
            yield from _mentions_in(f"ConfigMap {key_of(one)}", one.get("data"), node_at)


def _written_endpoints(api: KubeApi) -> Iterator[tuple[str, str, set[int]]]:
    """Yield the Service, the host and the ports of each endpoint that refers to no object.

    One that a controller keeps up to date refers to its pod, or to its Node as those of prometheus-operator do:
    https://github.com/prometheus-operator/prometheus-operator/blob/main/pkg/kubelet/controller.go
    """

    def ports_of(holder: Manifest) -> set[int]:
        return {one.get("port") or 0 for one in holder.get("ports") or ()}

    for one in list_items(api, api_paths.path_of("v1", "endpoints")):
        for subset in one.get("subsets") or ():
            for end in (*(subset.get("addresses") or ()), *(subset.get("notReadyAddresses") or ())):
                if not end.get("targetRef"):
                    yield key_of(one), end["ip"], ports_of(subset)
    for one in list_items(api, api_paths.path_of("discovery.k8s.io/v1", "endpointslices")):
        service = (one["metadata"].get("labels") or {}).get("kubernetes.io/service-name", one["metadata"]["name"])
        for end in one.get("endpoints") or ():
            for host in () if end.get("targetRef") else end["addresses"]:
                yield f"{one['metadata'].get('namespace')}/{service}", host, ports_of(one)


def _pod_specs(api: KubeApi) -> Iterator[tuple[str, Manifest, Manifest]]:
    """Yield the kind, the manifest and the pod's spec of each pod, and of each CronJob, which mostly has no pod."""
    for one in list_items(api, api_paths.pods()):
        yield "pod", one, one["spec"]
    for one in list_items(api, api_paths.path_of("batch/v1", "cronjobs")):
        yield "CronJob", one, one["spec"]["jobTemplate"]["spec"]["template"]["spec"]


def _mentions_in(user: str, part: object, node_at: Mapping[str, Node]) -> Iterator[_Mention]:
    """Yield the hosts that a part of a manifest connects to. Lists of the cluster's machines do not count."""
    for text in _texts(part):
        for line in _NO_PROXY.sub("", text).lower().splitlines():
            for found in _HOST.finditer(line):
                host, port = found["host"].rstrip("."), int(found["port"] or 0)
                if address := _ADDRESS.search(host):
                    host = address[0].replace("-", ".")
                if host not in node_at or found["mask"] or port in _ON_EVERY_NODE:
                    continue
                if not _only_names_node(line.split(), node_at):
                    yield _Mention(user, host, port in _NODE_PORTS)


def _only_names_node(words: Sequence[str], node_at: Mapping[str, Node]) -> bool:
    """Return whether the words are a line of a hosts file that gives a node its own name, as in CoreDNS's."""
    node = node_at.get(words[0])
    return node is not None and len(words) > 1 and all(node_at.get(word) is node for word in words)


def _texts(part: object) -> Iterator[str]:
    """Yield each string in a part of a manifest, except the value of the variable NO_PROXY."""
    if isinstance(part, str):
        yield part
    elif not (isinstance(part, dict) and _NO_PROXY.match(str(part.get("name")))):
        for field, value in _fields(part):
            if not _NO_PROXY.match(field):
                yield from _texts(value)


def _config_maps_of(part: object) -> Iterator[str]:
    """Yield the name of each ConfigMap that a part of a pod's spec refers to."""
    for field, value in _fields(part):
        if field in _CONFIG_MAP_FIELDS and isinstance(value, dict):
            yield value.get("name", "")
        else:
            yield from _config_maps_of(value)


def _fields(part: object) -> Iterable[tuple[str, Any]]:
    """Return the names and values in a mapping or a list. A list's values have the name ""."""
    if isinstance(part, dict):
        return part.items()
    return [("", value) for value in part] if isinstance(part, list) else ()


def key_of(manifest: Manifest) -> str:
    """Return an object's ``namespace/name``."""
    return f"{manifest['metadata'].get('namespace', 'default')}/{manifest['metadata']['name']}"


def first_of(some: Sequence[str]) -> str:
    """Return the first of the names, with the number of the others."""
    return f"{some[0]} and {len(some) - 1} more" if len(some) > 1 else some[0]
