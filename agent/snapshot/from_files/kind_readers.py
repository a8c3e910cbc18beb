"""Decodes a document from a user's files into its model object, with the right reader for its kind.

Most kinds use the same decoder as objects from a cluster (``watched_kinds``). Some need their own, because files lack
what a cluster or AWS would supply. ``READERS`` is the resulting table, and ``decode_document`` applies it.
"""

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
from agent.snapshot.from_files.dra_objects import DRA_V1BETA1, convert_to_v1, decode_compute_domain
from agent.snapshot.server_defaults import (
    decode_node_with_taints,
    decode_pod,
    decode_volume_claim,
    encode_json,
    with_default_namespace,
)
from agent.snapshot.watched_kinds import JOBS, KINDS, POD_TEMPLATES, REQUESTS, SELECTING_KINDS, WatchedKind


def parse_node_class_offline(obj: Mapping[str, Any]) -> NodeClass:
    """Parse an EC2NodeClass without asking AWS, taking its subnets and placement group from its status.

    A class that has no conditions is assumed to be ready.
    """
    manifest = parse_node_class(obj, use_annotated_hash=True)
    unresolved = node_class(manifest, KubeletSettings())
    return msgspec.structs.replace(
        unresolved,
        conditions=unresolved.conditions or (Condition("Ready", "True", "Assumed"),),
        subnets=_subnets(manifest),
        placement_group=_placement_group(manifest),
    )


class _WireSubnet(msgspec.Struct):
    id: str = ""
    zone: str = ""
    zone_id: str | None = msgspec.field(default=None, name="zoneID")


def _subnets(manifest: ParsedNodeClass) -> tuple[Subnet, ...]:
    """Return the subnets in the class's status. If any is malformed, the result is empty, and no error is reported."""
    try:
        subnets = msgspec.convert(manifest.status.get("subnets") or (), tuple[_WireSubnet, ...])
    except msgspec.ValidationError:
        return ()
    return tuple(Subnet(subnet.id, Zone(subnet.zone), subnet.zone_id or "") for subnet in subnets if subnet.zone)


class _WirePlacementGroup(msgspec.Struct, rename="camel"):
    id: str
    name: str = ""
    strategy: str = "cluster"
    partition_count: int = 0


def _placement_group(manifest: ParsedNodeClass) -> PlacementGroup | None:
    """Return the placement group in the class's status; None if it is missing or unreadable."""
    try:
        group = msgspec.convert(manifest.status.get("placementGroup"), _WirePlacementGroup | None)
    except msgspec.ValidationError:
        return None
    if group is None:
        return None
    return PlacementGroup(group.id, group.name, group.strategy, group.partition_count)


class DecodedObject(Protocol):
    """Any model object, such as a ``Pod`` or a ``NodePool``."""

    @property
    def meta(self) -> Meta: ...


_Reader = Callable[[YamlDocument, bytes | msgspec.Raw], DecodedObject]
"""Takes a document and the same object as JSON, and uses whichever it needs. May raise ``WireDecodeError``."""
_COMPUTE_DOMAIN: Final = ("resource.nvidia.com", "ComputeDomain")
_KINDS_WITHOUT_READER: Final = frozenset({JOBS, REQUESTS, POD_TEMPLATES, *SELECTING_KINDS})
"""The watched kinds that ``conversion`` handles separately, because they create pods or refer to other objects."""


def _standard_reader(kind: WatchedKind) -> _Reader:
    """Return a reader that decodes the kind in the same way as an object from a cluster."""
    return lambda _, raw: kind.decode(raw)


READERS: Final[Mapping[tuple[str, str], _Reader]] = {
    **{(kind.group, kind.name): _standard_reader(kind) for kind in KINDS if kind not in _KINDS_WITHOUT_READER},
    # These override standard readers, because hand-written objects lack what a cluster would add.
    ("", "Pod"): lambda _, raw: decode_pod(raw),
    ("", "Node"): lambda _, raw: decode_node_with_taints(raw),
    ("", "PersistentVolumeClaim"): lambda _, raw: decode_volume_claim(raw),
    # With use_annotated_hash, drift is judged by the hash in the object's annotations, if it has one.
    ("karpenter.sh", "NodePool"): lambda document, _: parse_node_pool(document.obj, use_annotated_hash=True),
    ("karpenter.k8s.aws", "EC2NodeClass"): lambda document, _: parse_node_class_offline(document.obj),
    # These are not watched, because a cluster turns them into a pod's priority and into a ResourceClaimTemplate.
    ("scheduling.k8s.io", "PriorityClass"): lambda _, raw: wire.priority_class(raw),
    _COMPUTE_DOMAIN: lambda _, raw: decode_compute_domain(raw),
}
"""The reader for each API group and kind."""
_NAMESPACED_KINDS: Final = frozenset(
    {_COMPUTE_DOMAIN, *((kind.group, kind.name) for kind in KINDS if kind.is_namespaced)}
)


def decode_document(document: YamlDocument) -> DecodedObject:
    """Return a document's model object, with a missing namespace filled in. Its kind must be in ``READERS``.

    Raises ``WireDecodeError`` or ``YamlSyntaxError``.
    """
    kind = (document.group, document.kind)
    read = READERS[kind]
    is_namespaced = kind in _NAMESPACED_KINDS
    if document.api_version == DRA_V1BETA1:
        document = msgspec.structs.replace(document, content=dict(convert_to_v1(document.obj)))

    # The fast path: an item of a JSON List is JSON already. If it lacks its namespace, it is decoded again below.
    if isinstance(document.content, msgspec.Raw):
        decoded = read(document, document.content)
        if decoded.meta.namespace or not is_namespaced:
            return decoded

    obj = with_default_namespace(document.obj) if is_namespaced else document.obj
    return read(document, encode_json(obj))
