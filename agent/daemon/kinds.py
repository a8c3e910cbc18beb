"""The kinds of objects that the daemon watches, each with its decoder.

Devices, PodGroups and PodTemplates are watched only once a pod or a ProvisioningRequest needs them.
"""

from collections.abc import Callable, Sequence
from typing import Final

import msgspec

from agent import wire
from agent.core.devices.counting import may_use_devices, with_devices
from agent.kube import csr, paths
from agent.kube.approvals import CONFIG_MAP, approvals
from agent.kube.cache import Cache, Kind
from agent.manifests import ParsedNodeClass, parse_node_class, parse_node_overlay, parse_node_pool
from agent.manifests.cluster.requests import PodTemplate, as_accepted, pod_template, provisioning_request, with_pods
from agent.manifests.device_selectors import matches
from agent.model.devices import DeviceObjects
from agent.model.kubernetes import Meta, NodePool
from agent.model.overlays import NodeOverlay
from agent.model.plan import Snapshot
from agent.model.requests import ProvisioningRequest
from agent.wire import WireFault
from agent.wire.devices import API_VERSION, KINDS, TAINT_RULE_VERSIONS, device_taint_rule
from agent.wire.jobs import job
from agent.wire.pod_groups import APIS, gang_spec, min_counts

POOLS, CLASSES = "nodepools", "ec2nodeclasses"
REQUESTS, POD_TEMPLATES = "provisioningrequests", "podtemplates"
_REQUESTS_KEPT_SECONDS = 600.0
"""How long requests still count once they can no longer be read. After that, no nodes are kept for them."""

DEVICE_KINDS: Final = tuple(
    Kind(plural, paths.path_of(API_VERSION, plural), read, is_optional=True, is_on_demand=True)
    for _, plural, read in KINDS
)


def _add_on(plural: str, versions: Sequence[str], decode: Callable[[bytes | msgspec.Raw], object]) -> Kind:
    """Return a kind that a cluster may serve in any of these API versions, or not at all. It is watched on demand."""
    newest, *older = (paths.path_of(version, plural) for version in versions)
    name = f"{plural}.{versions[0].partition('/')[0]}"
    return Kind(name, newest, decode, is_optional=True, is_on_demand=True, older_paths=tuple(older), may_be_absent=True)


TAINT_RULES: Final = _add_on("devicetaintrules", TAINT_RULE_VERSIONS, device_taint_rule)
POD_GROUP_KINDS: Final = tuple(_add_on("podgroups", versions, gang_spec) for versions in APIS)


class LiveToken(msgspec.Struct, frozen=True):
    """One of Joinery's bootstrap tokens. Only its ID is kept, not its secret."""

    id: str
    meta: Meta


class _TokenMeta(msgspec.Struct):
    name: str = ""
    uid: str = ""


class _TokenSecret(msgspec.Struct):
    metadata: _TokenMeta


_token_decoder = msgspec.json.Decoder(_TokenSecret)


def _node_pool(raw: bytes | msgspec.Raw) -> NodePool:
    return parse_node_pool(_decode_object(raw))


def _node_overlay(raw: bytes | msgspec.Raw) -> NodeOverlay:
    return parse_node_overlay(_decode_object(raw))


def _node_class(raw: bytes | msgspec.Raw) -> ParsedNodeClass:
    return parse_node_class(_decode_object(raw))


def _request(raw: bytes | msgspec.Raw) -> ProvisioningRequest:
    return provisioning_request(_decode_object(raw))


def _pod_template(raw: bytes | msgspec.Raw) -> PodTemplate:
    return pod_template(_decode_object(raw))


def _token(raw: bytes | msgspec.Raw) -> LiveToken:
    meta = _token_decoder.decode(raw).metadata
    return LiveToken(meta.name.removeprefix("bootstrap-token-"), Meta(name=meta.name, uid=meta.uid))


def _decode_object(raw: bytes | msgspec.Raw) -> dict[str, object]:
    try:
        return msgspec.json.decode(raw, type=dict[str, object])
    except msgspec.MsgspecError as error:
        raise WireFault(str(error)) from error


def kinds(namespace: str) -> tuple[Kind, ...]:
    """Return the kinds that the daemon watches. Secrets and ConfigMaps are filtered, so that only ours are read."""
    ours = {"labelSelector": "app.kubernetes.io/managed-by=joinery"}
    named = {"fieldSelector": f"metadata.name={CONFIG_MAP}"}
    return (
        Kind("pods", paths.pods(), wire.pod),
        Kind("nodes", paths.nodes(), wire.node),
        Kind("nodeclaims", paths.node_claims(), wire.node_claim),
        Kind(POOLS, paths.node_pools(), _node_pool),
        Kind(CLASSES, paths.node_classes(), _node_class),
        Kind("nodeoverlays", paths.node_overlays(), _node_overlay),
        Kind("poddisruptionbudgets", paths.pdbs(), wire.pod_disruption_budget),
        Kind("daemonsets", paths.daemonsets(), wire.daemonset),
        # The RBAC roles of an older release deny reading Jobs. Every Job is then assumed to have no retries.
        Kind("jobs", paths.path_of("batch/v1", "jobs", None, None), job, is_optional=True),
        Kind("volumeattachments", paths.volume_attachments(), wire.volume_attachment),
        Kind("persistentvolumes", paths.volumes(), wire.volume),
        Kind("persistentvolumeclaims", paths.volume_claims(), wire.volume_claim),
        Kind("storageclasses", paths.storage_classes(), wire.storage_class),
        Kind("csinodes", paths.csi_nodes(), wire.attach_limits),
        Kind("namespaces", paths.namespaces(), wire.namespace),
        Kind("certificatesigningrequests", paths.csrs(), csr.certificate_request),
        Kind("tokens", paths.secrets("kube-system"), _token, ours),
        Kind("approvals", paths.config_maps(namespace), approvals, named),
        # An installation of an older release has neither this CRD nor the rights.
        Kind(REQUESTS, paths.provisioning_requests(), _request, is_optional=True),
        Kind(POD_TEMPLATES, paths.pod_templates(), _pod_template, is_optional=True, is_on_demand=True),
        *DEVICE_KINDS,
        TAINT_RULES,
        *POD_GROUP_KINDS,
    )


def watched_requests(cache: Cache, *, observing: bool) -> tuple[ProvisioningRequest, ...] | None:
    """Return the ProvisioningRequests with their pods, or None while requests or PodTemplates are still being listed.

    PodTemplates are watched only once a request needs them. ``observing`` means a dry run, in which all requests are
    treated as already accepted.
    """
    if cache.is_awaited(REQUESTS):
        return None
    is_lost = cache.trouble(REQUESTS) and cache.age(REQUESTS) > _REQUESTS_KEPT_SECONDS
    requests: tuple[ProvisioningRequest, ...] = () if is_lost else cache.items(REQUESTS)
    if not any(request.provisioning_class and not request.is_finished for request in requests):
        return requests
    cache.demand(POD_TEMPLATES)
    if cache.is_awaited(POD_TEMPLATES):
        return None
    unread = PodTemplate(fault=trouble) if (trouble := cache.trouble(POD_TEMPLATES)) else None
    found = (with_pods(request, lambda key: cache.get(POD_TEMPLATES, key) or unread) for request in requests)
    return tuple(map(as_accepted, found) if observing else found)


def counted_devices(snapshot: Snapshot, cache: Cache, max_age_seconds: float) -> Snapshot:
    """Return the snapshot with the devices of Dynamic Resource Allocation counted in.

    Starts to watch the device kinds once a pod may need them. Until their data is current, the snapshot is returned
    unchanged, and pods with resource claims stay unsupported.

    If the server refuses to list DeviceTaintRules, there are none. Those last read still count for ``max_age_seconds``,
    because a server that is starting may refuse anything.
    """
    if not may_use_devices(snapshot):
        return snapshot
    watched = (*DEVICE_KINDS, TAINT_RULES)
    for kind in watched:
        cache.demand(kind.name)
    needed = DEVICE_KINDS if cache.is_refused(TAINT_RULES.name) else watched
    if not all(cache.is_current(kind.name, max_age_seconds) for kind in needed):
        return snapshot
    recent = watched if cache.age(TAINT_RULES.name) <= max_age_seconds else DEVICE_KINDS
    return with_devices(snapshot, DeviceObjects(*(cache.items(kind.name) for kind in recent)), matches)


def with_min_counts(snapshot: Snapshot, cache: Cache) -> Snapshot:
    """Return the snapshot with the minimum sizes of its gangs, as last read.

    Starts to watch the PodGroups once a pod names a group. An API that is missing or may not be read adds nothing.
    """
    if not any(pod.gang for pod in snapshot.pods):
        return snapshot
    for kind in POD_GROUP_KINDS:
        cache.demand(kind.name)
    groups = (group for kind in POD_GROUP_KINDS for group in cache.items(kind.name))
    return msgspec.structs.replace(snapshot, min_counts=min_counts(groups))
