"""Decodes the kinds of which Joinery needs little: DaemonSets, VolumeAttachments, Namespaces and PriorityClasses.

Each kind has a ``Wire*`` struct, whose fields are the Kubernetes JSON keys that Joinery uses, and a ``*_model``
function, which converts that struct to a value of ``agent.model``. ``agent.wire`` pairs them into decoders such as
``wire.daemonset``.

``metadata.model(keep=...)`` drops all annotations but those in ``keep``, because they can be large.
"""

import msgspec

from agent.model import names
from agent.model.kubernetes import (
    DaemonSet,
    Namespace,
    PriorityClass,
    VolumeAttachment,
)
from agent.model.names import NodeName
from agent.wire.common_fields import (
    OwnerReference,
    WireMeta,
)
from agent.wire.pod_spec import WirePodSpec
from agent.wire.pods import WirePod, pod_model


class _Template(msgspec.Struct, gc=False):
    metadata: WireMeta | None = None
    spec: WirePodSpec | None = None


class _DaemonSpec(msgspec.Struct, gc=False):
    template: _Template | None = None


class WireDaemonSet(msgspec.Struct, gc=False):
    """A DaemonSet."""

    metadata: WireMeta
    spec: _DaemonSpec | None = None


def daemonset_model(wire: WireDaemonSet) -> DaemonSet:
    """Convert a DaemonSet to its model. The pod template becomes a ``Pod`` that is owned by the DaemonSet."""
    template = (wire.spec or _DaemonSpec()).template or _Template()
    template_metadata = template.metadata or WireMeta()
    pod_metadata = WireMeta(
        name=wire.metadata.name,
        namespace=wire.metadata.namespace,
        labels=template_metadata.labels,
        annotations=template_metadata.annotations,
        owner_references=(OwnerReference(kind="DaemonSet", uid=wire.metadata.uid, controller=True),),
    )
    pod_spec = template.spec or WirePodSpec()
    containers = pod_spec.all_containers()
    return DaemonSet(
        meta=wire.metadata.model(keep=frozenset()),
        template=pod_model(WirePod(metadata=pod_metadata, spec=template.spec)),
        images=tuple(container.image for container in containers if container.image),
        host_network=bool(pod_spec.host_network),
    )


class _AttachmentSource(msgspec.Struct, gc=False, rename="camel"):
    persistent_volume_name: str | None = None


class _AttachmentSpec(msgspec.Struct, gc=False, rename="camel"):
    node_name: str | None = None
    source: _AttachmentSource | None = None


class WireAttachment(msgspec.Struct, gc=False):
    """A VolumeAttachment."""

    metadata: WireMeta
    spec: _AttachmentSpec | None = None


def attachment_model(wire: WireAttachment) -> VolumeAttachment:
    """Convert a VolumeAttachment to its model."""
    spec = wire.spec or _AttachmentSpec()
    source = spec.source or _AttachmentSource()
    return VolumeAttachment(
        meta=wire.metadata.model(keep=frozenset()),
        node_name=NodeName(spec.node_name or ""),
        volume=source.persistent_volume_name or "",
    )


class WireNamespace(msgspec.Struct, gc=False):
    """A Namespace."""

    metadata: WireMeta


def namespace_model(wire: WireNamespace) -> Namespace:
    """Convert a Namespace to its model.

    Its annotations can mark data as *disposable*, which allows Joinery to remove a node although that data is lost.
    One annotation covers the whole namespace. The others each cover one workload, whose name is part of their key.
    For example, ``disposable.joinery.sh/cart: "true"`` on the namespace shop gives the entry "shop/cart".
    """
    meta = wire.metadata.model(keep=frozenset())
    keys_set_to_true = [key for key, value in (wire.metadata.annotations or {}).items() if value == "true"]
    disposable = [meta.name] if names.DISPOSABLE in keys_set_to_true else []
    for key in keys_set_to_true:
        if key.startswith(names.DISPOSABLE_WORKLOAD_PREFIX):
            workload_name = key.partition("/")[2]
            disposable.append(f"{meta.name}/{workload_name}")
    return Namespace(meta, tuple(disposable))


class WirePriorityClass(msgspec.Struct, gc=False, rename="camel"):
    """A PriorityClass."""

    metadata: WireMeta
    value: int | None = None
    global_default: bool | None = None


def priority_class_model(wire: WirePriorityClass) -> PriorityClass:
    """Convert a PriorityClass to its model."""
    return PriorityClass(wire.metadata.model(keep=frozenset()), wire.value or 0, bool(wire.global_default))
