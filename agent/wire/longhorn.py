"""Decodes Longhorn's Replica objects, which say on which nodes a Longhorn volume is stored.

Longhorn keeps the copies of a volume on the nodes' own disks, so removing a node can destroy data even if no pod there
uses the volume. The API and these fields are the same from Longhorn 1.3 to 1.13.

See ReplicaSpec in https://github.com/longhorn/longhorn-manager/blob/0acbb5628/k8s/pkg/apis/longhorn/v1beta2/replica.go
and isHealthyAndActiveReplica in controller/volume_controller.go there.
"""

from typing import Final

import msgspec

from agent.model.volumes import LonghornReplica
from agent.wire.common_fields import WireMeta
from agent.wire.decoder_factory import make_decoder

API_VERSION: Final = "longhorn.io/v1beta2"


class _Spec(msgspec.Struct, gc=False, rename="camel"):
    volume_name: str | None = None
    node: str | None = msgspec.field(default=None, name="nodeID")
    healthy_at: str | None = None
    """When the replica became healthy. Empty if it has not."""
    failed_at: str | None = None
    """When the replica failed. Empty if it has not."""
    active: bool | None = None


class _Replica(msgspec.Struct, gc=False):
    metadata: WireMeta
    spec: _Spec | None = None

    def model(self) -> LonghornReplica:
        meta = self.metadata.model(keep=frozenset())  # without annotations
        spec = self.spec or _Spec()
        # A failed replica counts as data too, because it may still be salvaged.
        has_been_used = bool(spec.healthy_at or spec.failed_at)
        has_data = has_been_used and meta.deleted_at is None
        return LonghornReplica(
            meta=msgspec.structs.replace(meta, labels={}),
            volume=spec.volume_name or "",
            node=spec.node or "",
            has_data=has_data,
            is_healthy=has_data and not spec.failed_at and bool(spec.active),
        )


replica: Final = make_decoder(_Replica, _Replica.model)
"""Decodes one Replica's JSON to a ``LonghornReplica``. Raises ``WireDecodeError`` if it is invalid."""
