"""Reads the objects of a running cluster as documents, like those that ``kubectl get -o yaml`` would print."""

from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec

from agent.kube import paths
from agent.kube.buffers import buffer_documents
from agent.kube.errors import Denied
from agent.kube.kinds import raw_items
from agent.manifests import CLUSTER, Document
from agent.wire.devices import API_VERSION as DEVICE_API
from agent.wire.devices import KINDS as DEVICE_KINDS
from agent.wire.devices import TAINT_RULE_VERSIONS
from agent.wire.pod_groups import APIS as POD_GROUP_APIS

if TYPE_CHECKING:  # commands that only read files should not wait for the client's import
    from agent.kube.api import KubeApi

_READ: Final = (
    ("v1", "Namespace", paths.namespaces()),
    ("v1", "Node", paths.nodes()),
    ("v1", "Pod", paths.pods()),
    ("apps/v1", "DaemonSet", paths.daemonsets()),
    ("policy/v1", "PodDisruptionBudget", paths.pdbs()),
    ("v1", "PersistentVolume", paths.volumes()),
    ("v1", "PersistentVolumeClaim", paths.volume_claims()),
    ("storage.k8s.io/v1", "StorageClass", paths.storage_classes()),
    ("storage.k8s.io/v1", "CSINode", paths.csi_nodes()),
    ("storage.k8s.io/v1", "VolumeAttachment", paths.volume_attachments()),
    ("karpenter.sh/v1", "NodePool", paths.node_pools()),
    ("karpenter.sh/v1", "NodeClaim", paths.node_claims()),
    ("karpenter.sh/v1alpha1", "NodeOverlay", paths.node_overlays()),
    ("karpenter.k8s.aws/v1", "EC2NodeClass", paths.node_classes()),
)
"""apiVersion, kind and collection of everything that a plan is made from."""
_REQUESTS: Final = "autoscaling.x-k8s.io/v1"


class _Meta(msgspec.Struct):
    name: str = ""


class _Head(msgspec.Struct):
    metadata: _Meta


_head: Final = msgspec.json.Decoder(_Head)


def live_documents(api: "KubeApi") -> tuple[Document, ...]:
    """Read from the cluster all objects that a plan needs, and return them as documents.

    Kinds that the server does not know are skipped. So are Jobs, device kinds (DRA), ProvisioningRequests and
    ResourceQuotas if access to them is denied; the result is then incomplete.

    Raises:
        KubeError: the server cannot be read.
    """
    documents: list[Document] = []
    for version, kind, path in _READ:
        documents += [_document(item, kind, version) for item in raw_items(api, path)]
    # The roles of an older release do not allow listing Jobs. Every Job then counts as one without retries.
    with suppress(Denied):
        jobs = raw_items(api, paths.path_of("batch/v1", "jobs", None, None))
        documents += [_document(item, "Job", "batch/v1") for item in jobs]
    with suppress(Denied):
        paged = [(kind, raw_items(api, paths.path_of(DEVICE_API, plural))) for kind, plural, _ in DEVICE_KINDS]
        documents += [_document(item, kind, DEVICE_API) for kind, items in paged for item in items]
    for kind, versions in (("DeviceTaintRule", TAINT_RULE_VERSIONS), *(("PodGroup", one) for one in POD_GROUP_APIS)):
        with suppress(Denied):
            found = raw_items(api, *(paths.path_of(version, f"{kind.lower()}s") for version in versions))
            documents += [_document(item, kind, versions[0]) for item in found]
    with suppress(Denied):
        requests = [
            _document(r, "ProvisioningRequest", _REQUESTS) for r in raw_items(api, paths.provisioning_requests())
        ]
        templates = raw_items(api, paths.pod_templates()) if requests else ()
        documents += [*requests, *(_document(item, "PodTemplate", "v1") for item in templates)]
    # A Job or PodTemplate that a buffer refers to may be among those listed above.
    listed = {"Job", "PodTemplate"} & {document.kind for document in documents}
    return (*documents, *(document for document in buffer_documents(api) if document.kind not in listed))


def _document(item: msgspec.Raw, kind: str, version: str) -> Document:
    """Return an item of an API list as a document.

    List items lack apiVersion and kind. Both are added for the kinds that Joinery validates, such as NodePool.
    """
    name = _head.decode(item).metadata.name
    document = Document(CLUSTER, kind, version, name, item)
    if document.model is None:
        return document
    return msgspec.structs.replace(document, content={**document.obj, "apiVersion": version, "kind": kind})
