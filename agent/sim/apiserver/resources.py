"""Describes the resources that the simulated API server serves: the built-in ones, and those that CRDs add.

Routing, discovery, validation and storage are the same code for every kind, and are driven by these descriptions. To
serve another built-in kind, add it to ``BUILT_IN``; any other kind gets a 404. Its defaults, if it needs any, go in
``defaults_and_validation``.

Sources: the API reference (kubernetes.io/docs/reference/kubernetes-api) for names, scopes and subresources, and the
strategies in kube-apiserver's registry for which kinds may be updated without a resourceVersion.
"""

from typing import Any, Final

import msgspec

Object = dict[str, Any]
"""A Kubernetes object as decoded JSON. Objects from the store are shared, so copy one before you change it."""


class Column(msgspec.Struct, frozen=True):
    """A column of ``kubectl get``, as in a CRD's ``additionalPrinterColumns``."""

    name: str
    path: str
    """The JSONPath of the value, without braces, such as ``.metadata.name``."""
    type: str = "string"
    priority: int = 0
    """kubectl always shows a column with priority 0, and the others only with ``-o wide``."""


class ScalePaths(msgspec.Struct, frozen=True):
    """Where an object has the replica counts that its scale subresource shows."""

    spec_replicas: tuple[str, ...] = ("spec", "replicas")
    status_replicas: tuple[str, ...] = ("status", "replicas")


class Resource(msgspec.Struct, frozen=True, kw_only=True):
    """One version of an API resource, such as ``deployments`` in ``apps/v1``."""

    group: str = ""
    """Empty for the core group."""
    version: str = "v1"
    kind: str
    plural: str
    namespaced: bool = True
    short_names: tuple[str, ...] = ()
    categories: tuple[str, ...] = ()
    has_status: bool = False
    """Whether there is a status subresource. If so, a write to the object itself cannot change the status."""
    scale: ScalePaths | None = None
    """None if there is no scale subresource."""
    has_generation: bool = False
    """Whether the server counts changes of the spec in ``metadata.generation``."""
    requires_resource_version: bool = False
    """Whether a PUT without a resourceVersion is rejected."""
    selectable_fields: tuple[str, ...] = ()
    """The fields that a field selector may use, besides ``metadata.name`` and ``metadata.namespace``."""
    columns: tuple[Column, ...] = ()
    """The printer columns of a custom resource. Those of built-in kinds are in ``tables``."""
    schema: Object | None = None
    """The structural schema of a custom resource, which may be empty. None means that the resource is built in."""
    stored_as: str = ""
    """Another resource's collection, if this resource is only a second view of its objects (see ``events``)."""

    @property
    def api_version(self) -> str:
        """``v1`` or ``group/version``."""
        return f"{self.group}/{self.version}" if self.group else self.version

    @property
    def qualified_name(self) -> str:
        """The name in error messages, such as ``pods`` or ``nodepools.karpenter.sh``."""
        return f"{self.plural}.{self.group}" if self.group else self.plural

    @property
    def collection(self) -> str:
        """The name of the collection in ``RevisionStore`` that holds the objects. All versions share it."""
        return self.stored_as or self.qualified_name

    @property
    def is_custom(self) -> bool:
        """Whether a CustomResourceDefinition defines the resource."""
        return self.schema is not None

    @property
    def path_prefix(self) -> str:
        """``/api/v1`` or ``/apis/group/version``."""
        return f"/apis/{self.api_version}" if self.group else f"/api/{self.version}"


_POD_FIELDS: Final = (
    "spec.nodeName",
    "spec.restartPolicy",
    "spec.schedulerName",
    "spec.serviceAccountName",
    "status.phase",
    "status.podIP",
    "status.nominatedNodeName",
)
_EVENT_FIELDS: Final = (
    *(
        f"involvedObject.{field}"
        for field in ("kind", "namespace", "name", "uid", "apiVersion", "resourceVersion", "fieldPath")
    ),
    "reason",
    "reportingComponent",
    "source",
    "type",
)
_APPS_ARGUMENTS: Final[dict[str, Any]] = {
    "group": "apps",
    "has_status": True,
    "has_generation": True,
    "categories": ("all",),
}
"""The arguments that all resources of the group ``apps`` share."""
_RBAC: Final = "rbac.authorization.k8s.io"
_ADMISSION: Final = "admissionregistration.k8s.io"
_STORAGE: Final = "storage.k8s.io"
_DEVICES: Final = "resource.k8s.io"

BUILT_IN: Final = (
    Resource(
        kind="Pod",
        plural="pods",
        short_names=("po",),
        categories=("all",),
        has_status=True,
        has_generation=True,
        selectable_fields=_POD_FIELDS,
    ),
    Resource(
        kind="Node",
        plural="nodes",
        namespaced=False,
        short_names=("no",),
        has_status=True,
        selectable_fields=("spec.unschedulable",),
    ),
    Resource(
        kind="Namespace",
        plural="namespaces",
        namespaced=False,
        short_names=("ns",),
        has_status=True,
        selectable_fields=("status.phase",),
    ),
    Resource(kind="Secret", plural="secrets", selectable_fields=("type",)),
    Resource(kind="ConfigMap", plural="configmaps", short_names=("cm",)),
    Resource(kind="ServiceAccount", plural="serviceaccounts", short_names=("sa",), requires_resource_version=True),
    Resource(kind="Service", plural="services", short_names=("svc",), categories=("all",), has_status=True),
    Resource(kind="Endpoints", plural="endpoints", short_names=("ep",)),
    Resource(group="discovery.k8s.io", kind="EndpointSlice", plural="endpointslices", has_generation=True),
    Resource(kind="Event", plural="events", short_names=("ev",), selectable_fields=_EVENT_FIELDS),
    Resource(
        group="events.k8s.io",
        kind="Event",
        plural="events",
        short_names=("ev",),
        selectable_fields=("reason", "type"),
        stored_as="events",
    ),
    Resource(kind="ReplicationController", plural="replicationcontrollers", short_names=("rc",), has_status=True),
    Resource(kind="PodTemplate", plural="podtemplates", has_generation=True),
    Resource(kind="LimitRange", plural="limitranges", short_names=("limits",)),
    Resource(group="node.k8s.io", kind="RuntimeClass", plural="runtimeclasses", namespaced=False),
    Resource(
        kind="PersistentVolume", plural="persistentvolumes", namespaced=False, short_names=("pv",), has_status=True
    ),
    Resource(kind="PersistentVolumeClaim", plural="persistentvolumeclaims", short_names=("pvc",), has_status=True),
    Resource(kind="Deployment", plural="deployments", short_names=("deploy",), scale=ScalePaths(), **_APPS_ARGUMENTS),
    Resource(
        kind="ReplicaSet",
        plural="replicasets",
        short_names=("rs",),
        scale=ScalePaths(),
        selectable_fields=("status.replicas",),
        **_APPS_ARGUMENTS,
    ),
    Resource(kind="StatefulSet", plural="statefulsets", short_names=("sts",), scale=ScalePaths(), **_APPS_ARGUMENTS),
    Resource(kind="DaemonSet", plural="daemonsets", short_names=("ds",), **_APPS_ARGUMENTS),
    Resource(group="batch", kind="Job", plural="jobs", categories=("all",), has_status=True, has_generation=True),
    Resource(
        group="policy",
        kind="PodDisruptionBudget",
        plural="poddisruptionbudgets",
        short_names=("pdb",),
        has_status=True,
        has_generation=True,
        requires_resource_version=True,
    ),
    Resource(group="coordination.k8s.io", kind="Lease", plural="leases", requires_resource_version=True),
    Resource(
        group="certificates.k8s.io",
        kind="CertificateSigningRequest",
        plural="certificatesigningrequests",
        namespaced=False,
        short_names=("csr",),
        has_status=True,
        selectable_fields=("spec.signerName",),
    ),
    Resource(group=_STORAGE, kind="StorageClass", plural="storageclasses", namespaced=False, short_names=("sc",)),
    Resource(group=_STORAGE, kind="CSINode", plural="csinodes", namespaced=False),
    Resource(
        group=_STORAGE,
        kind="VolumeAttachment",
        plural="volumeattachments",
        namespaced=False,
        has_status=True,
        requires_resource_version=True,
    ),
    Resource(
        group="scheduling.k8s.io", kind="PriorityClass", plural="priorityclasses", namespaced=False, short_names=("pc",)
    ),
    Resource(group=_DEVICES, kind="DeviceClass", plural="deviceclasses", namespaced=False, has_generation=True),
    Resource(group=_DEVICES, kind="ResourceSlice", plural="resourceslices", namespaced=False, has_generation=True),
    Resource(group=_DEVICES, kind="ResourceClaim", plural="resourceclaims", has_status=True),
    Resource(group=_DEVICES, kind="ResourceClaimTemplate", plural="resourceclaimtemplates"),
    Resource(group=_RBAC, kind="Role", plural="roles"),
    Resource(group=_RBAC, kind="RoleBinding", plural="rolebindings"),
    Resource(group=_RBAC, kind="ClusterRole", plural="clusterroles", namespaced=False),
    Resource(group=_RBAC, kind="ClusterRoleBinding", plural="clusterrolebindings", namespaced=False),
    Resource(
        group=_ADMISSION, kind="ValidatingAdmissionPolicy", plural="validatingadmissionpolicies", namespaced=False
    ),
    Resource(
        group=_ADMISSION,
        kind="ValidatingAdmissionPolicyBinding",
        plural="validatingadmissionpolicybindings",
        namespaced=False,
    ),
    Resource(
        group="apiextensions.k8s.io",
        kind="CustomResourceDefinition",
        plural="customresourcedefinitions",
        namespaced=False,
        short_names=("crd", "crds"),
        has_status=True,
        has_generation=True,
        requires_resource_version=True,
    ),
)

BY_KIND: Final = {resource.kind: resource for resource in BUILT_IN if not resource.stored_as}
"""The built-in resources by kind. ``Event`` is the one in the core group."""
CRD: Final = BY_KIND["CustomResourceDefinition"]
POD: Final = BY_KIND["Pod"]
NAMESPACE: Final = BY_KIND["Namespace"]
CONFIG_MAP: Final = BY_KIND["ConfigMap"]
SERVICE_ACCOUNT: Final = BY_KIND["ServiceAccount"]


def resources_of_crd(crd: Object) -> list[Resource]:
    """Return the resources that a CustomResourceDefinition adds, one for each served version."""
    spec = crd["spec"]
    names = spec["names"]
    return [_custom_resource(spec, names, version) for version in spec["versions"] if version.get("served")]


def _custom_resource(spec: Object, names: Object, version: Object) -> Resource:
    """Return the resource for a CRD's ``spec``, its ``spec.names`` and one entry of its ``spec.versions``."""
    subresources = version.get("subresources") or {}
    printer_columns = version.get("additionalPrinterColumns") or ()
    return Resource(
        group=spec["group"],
        version=version["name"],
        kind=names["kind"],
        plural=names["plural"],
        namespaced=spec.get("scope") == "Namespaced",
        short_names=tuple(names.get("shortNames") or ()),
        categories=tuple(names.get("categories") or ()),
        has_status="status" in subresources,
        scale=_parse_scale(subresources.get("scale")),
        has_generation=True,
        requires_resource_version=True,
        columns=tuple(_parse_column(column) for column in printer_columns),
        # Never None, which would make the resource count as built in.
        schema=(version.get("schema") or {}).get("openAPIV3Schema") or {},
    )


def _parse_column(column: Object) -> Column:
    return Column(column["name"], column["jsonPath"], column["type"], column.get("priority", 0))


def _parse_scale(scale: Object | None) -> ScalePaths | None:
    """Return the paths in a CRD's ``subresources.scale``, or None if the CRD has no such field."""
    if scale is None:
        return None
    spec_path = scale["specReplicasPath"]
    status_path = scale["statusReplicasPath"]
    return ScalePaths(_split_path(spec_path), _split_path(status_path))


def _split_path(path: str) -> tuple[str, ...]:
    """Return ``("spec", "replicas")`` for ``.spec.replicas``."""
    return tuple(path.strip(".").split("."))


def singular(resource: Resource) -> str:
    """Return the resource's singular name, as used by discovery and kubectl."""
    return resource.kind.lower()
