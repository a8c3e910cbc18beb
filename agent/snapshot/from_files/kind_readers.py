"""The reader for each kind of object that a plan uses."""

from collections.abc import Callable, Mapping
from typing import Any, Final, Protocol

import msgspec

from agent import wire
from agent.manifests import (
    ParsedNodeClass,
    YamlDocument,
    node_class,
    parse_node_class,
    parse_node_pool,
)
from agent.model.ec2 import KubeletSettings, NodeClass, PlacementGroup, Subnet
from agent.model.kubernetes import (
    Condition,
    Meta,
)
from agent.model.names import Zone
from agent.snapshot.from_files.dra_objects import OLD_API, as_v1, compute_domain
from agent.snapshot.server_defaults import as_node, as_pod, as_volume_claim, encoded, inside_namespace
from agent.snapshot.watched_kinds import JOBS, KINDS, POD_TEMPLATES, REQUESTS, SELECTING_KINDS, WatchedKind


def assumed_class(obj: Mapping[str, Any]) -> NodeClass:
    """Parse an EC2NodeClass without asking AWS, taking its subnets and placement group from its status.

    A class that has no conditions is assumed to be ready.
    """
    manifest = parse_node_class(obj, given_hash=True)
    found = node_class(manifest, KubeletSettings())
    conditions = found.conditions or (Condition("Ready", "True", "Assumed"),)
    resolved = {"subnets": _subnets(manifest), "placement_group": _placement_group(manifest)}
    return msgspec.structs.replace(found, conditions=conditions, **resolved)


class _WireSubnet(msgspec.Struct):
    id: str = ""
    zone: str = ""
    zone_id: str | None = msgspec.field(default=None, name="zoneID")


def _subnets(manifest: ParsedNodeClass) -> tuple[Subnet, ...]:
    """Return the subnets in the class's status. Unreadable ones give an empty result, not a fault for the user."""
    try:
        written = msgspec.convert(manifest.status.get("subnets") or (), tuple[_WireSubnet, ...])
    except msgspec.ValidationError:
        return ()
    return tuple(Subnet(s.id, Zone(s.zone), s.zone_id or "") for s in written if s.zone)


class _WirePlacementGroup(msgspec.Struct, rename="camel"):
    id: str
    name: str = ""
    strategy: str = "cluster"
    partition_count: int = 0


def _placement_group(manifest: ParsedNodeClass) -> PlacementGroup | None:
    """Return the placement group in the class's status; None if it is missing or unreadable."""
    try:
        written = msgspec.convert(manifest.status.get("placementGroup"), _WirePlacementGroup | None)
    except msgspec.ValidationError:
        return None
    return PlacementGroup(*msgspec.structs.astuple(written)) if written is not None else None


class DecodedObject(Protocol):
    """A decoded object."""

    @property
    def meta(self) -> Meta:
        """Its metadata."""


_Reader = Callable[[YamlDocument, bytes | msgspec.Raw], DecodedObject]
_COMPUTE_DOMAIN: Final = ("resource.nvidia.com", "ComputeDomain")

_READ_APART: Final = frozenset({JOBS, REQUESTS, POD_TEMPLATES, *SELECTING_KINDS})
"""The kinds that ``conversion`` reads together with the objects that they belong to."""


def _as_it_is(kind: WatchedKind) -> _Reader:
    return lambda _, raw: kind.decode(raw)


READERS: Final[Mapping[tuple[str, str], _Reader]] = {
    **{(kind.group, kind.name): _as_it_is(kind) for kind in KINDS if kind not in _READ_APART},
    # Written by hand, these lack what a cluster would add.
    ("", "Pod"): lambda _, raw: as_pod(raw),
    ("", "Node"): lambda _, raw: as_node(raw),
    ("", "PersistentVolumeClaim"): lambda _, raw: as_volume_claim(raw),
    ("karpenter.sh", "NodePool"): lambda document, _: parse_node_pool(document.obj, given_hash=True),
    ("karpenter.k8s.aws", "EC2NodeClass"): lambda document, _: assumed_class(document.obj),
    # A cluster turns these into something else.
    ("scheduling.k8s.io", "PriorityClass"): lambda _, raw: wire.priority_class(raw),
    _COMPUTE_DOMAIN: lambda _, raw: compute_domain(raw),
}
"""The reader function for each API group and kind. Each may raise ``WireFault``."""
_NAMESPACED: Final = frozenset({_COMPUTE_DOMAIN, *((kind.group, kind.name) for kind in KINDS if kind.is_namespaced)})


def value_of(document: YamlDocument) -> DecodedObject:
    """Return a document's model object, with a missing namespace filled in. Raises ``WireFault`` or ``TextError``."""
    kind = (document.group, document.kind)
    if document.api_version == OLD_API:
        document = msgspec.structs.replace(document, content=dict(as_v1(document.obj)))
    read, content = READERS[kind], document.content
    if isinstance(content, msgspec.Raw):
        value = read(document, content)
        if value.meta.namespace or kind not in _NAMESPACED:
            return value
    return read(document, encoded(inside_namespace(document.obj) if kind in _NAMESPACED else document.obj))
