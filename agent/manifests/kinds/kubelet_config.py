"""Validates ``spec.kubelet``, an open map of KubeletConfiguration fields, against the types that the kubelet expects.

Field names and meanings: kubernetes.io/docs/reference/config-api/kubelet-config.v1beta1.
"""

import functools
import re
from collections.abc import Mapping
from typing import Annotated, Any, Final

from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    GetCoreSchemaHandler,
    GetJsonSchemaHandler,
    StrictFloat,
    create_model,
)
from pydantic.json_schema import JsonSchemaValue
from pydantic_core import CoreSchema, core_schema

from agent.manifests.kinds import kubelet_expressions
from agent.manifests.validation.base_models import SpecModel
from agent.manifests.validation.string_formats import Between, Flag, Quantity, Whole, amount_text, duration_text, fault
from agent.model.quantity import QuantityError, parse_amount

HIGH_THRESHOLD: Final = 85
LOW_THRESHOLD: Final = 80
"""The kubelet's own defaults of the two image garbage collection thresholds, in percent."""
SIGNALS: Final = (
    "memory.available",
    "nodefs.available",
    "nodefs.inodesFree",
    "imagefs.available",
    "imagefs.inodesFree",
    "pid.available",
)
RESERVABLE: Final = ("cpu", "memory", "ephemeral-storage", "pid")
_PERCENTAGE: Final = re.compile(r"([0-9]{1,2}(\.[0-9]+)?|100(\.0+)?)%")


def _check_signal(key: str) -> str:
    if key not in SIGNALS:
        raise fault(f'unknown eviction signal "{key}"')
    return key


def _check_reservable(key: str) -> str:
    if key not in RESERVABLE:
        raise fault(f'"{key}" cannot be reserved (only {", ".join(RESERVABLE)})')
    return key


def _check_threshold(value: str) -> str:
    """Return the eviction threshold unchanged if it is a percentage or a non-negative quantity.

    Raises a validation error otherwise.
    """
    if _PERCENTAGE.fullmatch(value):
        return value
    try:
        amount = parse_amount(value)
    except QuantityError as error:
        raise fault(f'"{value}" is neither a quantity nor a percentage of 0%..100%') from error
    if amount < 0:
        raise fault(f'"{value}" is negative')
    return value


def _scalar_as_string(value: Any) -> Any:  # noqa: ANN401  any YAML value
    """Convert a number or boolean to a string, for fields that users write unquoted: ``reservedSystemCPUs: 0``."""
    return str(value).lower() if isinstance(value, bool) else amount_text(value)


def _reject_bare_number(value: Any) -> Any:  # noqa: ANN401  any YAML value
    if isinstance(value, int | float) and not isinstance(value, bool):
        raise fault(f'must be a duration with its unit (write "{value}s" for seconds)')
    return value


def _check_expression(expression: str) -> int:
    """Raise a validation error if the CEL expression is invalid; otherwise return 0.

    The 0 stands in for the expression while the field's type is validated.
    """
    try:
        kubelet_expressions.check(expression)
    except kubelet_expressions.ExpressionError as error:
        raise fault(str(error)) from error
    return 0


def _count_or_expression(value: object) -> object:
    return _check_expression(value) if isinstance(value, str) else value


def _quantity_or_expression(value: object) -> object:
    return _check_expression(str(value)) if kubelet_expressions.is_reserve_expression(value) else value


def _reject_taints(_value: object) -> None:
    raise fault("must not be set: a node registers with the unregistered taint, and gets the pool's taints later")


def _reject_provider_id(_value: object) -> None:
    raise fault("must not be set: the instance provides it")


Signal = Annotated[str, AfterValidator(_check_signal)]
Reservable = Annotated[str, AfterValidator(_check_reservable)]
Threshold = Annotated[str, BeforeValidator(amount_text), AfterValidator(_check_threshold)]
Text = Annotated[str, BeforeValidator(_scalar_as_string)]
Grace = Annotated[str, BeforeValidator(_reject_bare_number), AfterValidator(duration_text)]
Count = Annotated[Whole, Between(0, 2**31 - 1)]
Reserve = Annotated[Quantity, BeforeValidator(_quantity_or_expression)]
Percent = Annotated[Whole, Between(0, 100)]


class KubeletFields(SpecModel):
    """The fields that planning reads, and those that have more rules than a type."""

    model_config = ConfigDict(extra="allow")

    max_pods: Annotated[Count, BeforeValidator(_count_or_expression)] | None = None
    """Pods that the node accepts. Unset: the kubelet's 110."""
    pods_per_core: Count | None = None
    """Pods per core, never more than maxPods in all; 0: no such limit."""
    kube_reserved: dict[Reservable, Reserve] = Field(default_factory=dict)
    """Kept for Kubernetes' own daemons."""
    system_reserved: dict[Reservable, Reserve] = Field(default_factory=dict)
    """Kept for the operating system."""
    eviction_hard: dict[Signal, Threshold] = Field(default_factory=dict)
    """Below this pods are evicted at once."""
    eviction_soft: dict[Signal, Threshold] = Field(default_factory=dict)
    """Below this pods are evicted after the grace period."""
    eviction_soft_grace_period: dict[Signal, Grace] = Field(default_factory=dict)
    """How long evictionSoft must hold."""
    eviction_minimum_reclaim: dict[Signal, Threshold] = Field(default_factory=dict)
    """How much an eviction frees at least."""
    eviction_max_pod_grace_period: Count | None = None
    """Seconds that an evicted pod gets at most."""
    image_gc_high_threshold_percent: Percent | None = Field(None, alias="imageGCHighThresholdPercent")
    """Disk use at which unused images are removed."""
    image_gc_low_threshold_percent: Percent | None = Field(None, alias="imageGCLowThresholdPercent")
    """Disk use down to which they are removed."""
    cpu_cfs_quota: Flag | None = Field(None, alias="cpuCFSQuota")
    """Enforce CPU limits."""
    cluster_dns: tuple[str, ...] | None = Field(None, alias="clusterDNS")
    """Addresses of the cluster's DNS."""
    register_with_taints: Annotated[Any, BeforeValidator(_reject_taints)] = None
    """May not be set."""
    provider_id: Annotated[Any, BeforeValidator(_reject_provider_id)] = Field(None, alias="providerID")
    """May not be set."""


_TYPES: Final[tuple[tuple[Any, str], ...]] = (
    (
        Text,
        (
            "address cgroupDriver cgroupRoot clusterDomain containerLogMaxSize containerRuntimeEndpoint "
            "cpuManagerPolicy hairpinMode healthzBindAddress imagePullCredentialsVerificationPolicy "
            "imageServiceEndpoint kubeReservedCgroup kubeletCgroups memoryManagerPolicy podCIDR podLogsDir "
            "reservedSystemCPUs resolvConf showHiddenMetricsForVersion staticPodPath staticPodURL systemCgroups "
            "systemReservedCgroup tlsCertFile tlsMinVersion tlsPrivateKeyFile topologyManagerPolicy "
            "topologyManagerScope volumePluginDir"
        ),
    ),
    (
        Flag,
        (
            "cgroupsPerQOS enableControllerAttachDetach enableDebugFlagsHandler enableDebuggingHandlers "
            "enableProfilingHandler enableServer enableSystemLogHandler enableSystemLogQuery failSwapOn "
            "localStorageCapacityIsolation makeIPTablesUtilChains mergeDefaultEvictionSettings "
            "protectKernelDefaults registerNode rotateCertificates runOnce seccompDefault serializeImagePulls "
            "serverTLSBootstrap singleProcessOOMKill"
        ),
    ),
    (
        Whole,
        (
            "containerLogMaxFiles containerLogMaxWorkers eventBurst eventRecordQPS healthzPort iptablesDropBit "
            "iptablesMasqueradeBit kubeAPIBurst kubeAPIQPS maxOpenFiles maxParallelImagePulls "
            "nodeLeaseDurationSeconds nodeStatusMaxImages oomScoreAdj podPidsLimit port readOnlyPort "
            "registryBurst registryPullQPS"
        ),
    ),
    (
        Grace,
        (
            "containerLogMonitorInterval cpuCFSQuotaPeriod cpuManagerReconcilePeriod "
            "evictionPressureTransitionPeriod fileCheckFrequency httpCheckFrequency imageMaximumGCAge "
            "imageMinimumGCAge nodeStatusReportFrequency nodeStatusUpdateFrequency runtimeRequestTimeout "
            "shutdownGracePeriod shutdownGracePeriodCriticalPods streamingConnectionIdleTimeout syncFrequency "
            "volumeStatsAggPeriod"
        ),
    ),
    (StrictFloat | Whole, "memoryThrottlingFactor"),
    (dict[str, Text], "cpuManagerPolicyOptions memorySwap qosReserved topologyManagerPolicyOptions"),
    (dict[str, Flag], "featureGates"),
    (
        tuple[Text, ...],
        "allowedUnsafeSysctls enforceNodeAllocatable preloadedImagesVerificationAllowlist tlsCipherSuites",
    ),
)
"""Types of the KubeletConfiguration fields of Kubernetes 1.36, except large structures. Unknown fields are accepted."""
_SINCE_MINOR: Final = {
    29: "imageMaximumGCAge",
    30: "containerLogMaxWorkers containerLogMonitorInterval podLogsDir",
    31: "failCgroupV1",
    32: "crashLoopBackOff singleProcessOOMKill",
    33: "imagePullCredentialsVerificationPolicy mergeDefaultEvictionSettings preloadedImagesVerificationAllowlist "
    "userNamespaces",
    36: "memoryReservationPolicy tlsCurvePreferences",
}
"""The fields that each Kubernetes 1.x added after 1.28 (k8s.io/kubelet, config/v1beta1/types.go)."""


def fields_too_new(settings: Mapping[str, Any], minor: int) -> dict[str, int]:
    """Return the fields that the kubelet of Kubernetes 1.``minor`` ignores, each with the minor that added it."""
    added = {name: since for since, listed in _SINCE_MINOR.items() if since > minor for name in listed.split()}
    return {name: added[name] for name in settings if name in added}


@functools.cache
def _configuration_model() -> type[BaseModel]:
    """Return the pydantic model of all known kubelet fields.

    The model is built on first use, because building it is slow and few node classes need it.
    """
    fields: dict[str, Any] = {
        name: (kind | None, Field(None, alias=name)) for kind, listed in _TYPES for name in listed.split()
    }
    return create_model("Configuration", __base__=KubeletFields, **fields)


def kubelet_configuration(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings with each value converted to the type that the kubelet's configuration file needs.

    For example, the 1 in ``kubeReserved: {cpu: 1}`` becomes a string. Any CEL expression that is still in the settings
    is evaluated for an example instance type. For a real launch, the caller has evaluated them already.
    """
    plain, left = kubelet_expressions.split(settings)
    try:
        values = kubelet_expressions.compute(
            left, kubelet_expressions.EXAMPLE, plain.get("maxPods"), plain.get("podsPerCore")
        )
    except kubelet_expressions.ExpressionError:  # they work one by one, but not with this maxPods
        values = tuple(
            value for one in left for value in kubelet_expressions.compute([one], kubelet_expressions.EXAMPLE)
        )
    settings = kubelet_expressions.with_values(settings, values)
    typed = _configuration_model().model_validate(settings).model_dump(mode="json", by_alias=True, exclude_unset=True)
    return {name: typed[name] for name in settings}


class OpenMap:
    """A pydantic annotation that validates the known kubelet fields and keeps the map as it was written."""

    def check(self, value: dict[str, Any]) -> dict[str, Any]:
        """Validate the map and return it unchanged. Faults are reported with their paths below ``spec.kubelet``."""
        if value:
            _configuration_model().model_validate(value)
        return value

    def __get_pydantic_core_schema__(self, source: Any, handler: GetCoreSchemaHandler) -> CoreSchema:  # noqa: ANN401  pydantic's signature
        """Check after pydantic has made sure that it is a map."""
        return core_schema.no_info_after_validator_function(self.check, handler(source))

    def __get_pydantic_json_schema__(self, _schema: CoreSchema, _handler: GetJsonSchemaHandler) -> JsonSchemaValue:
        """Return a schema that allows any fields, because they depend on the kubelet's version."""
        return {"type": "object", "x-kubernetes-preserve-unknown-fields": True}


Kubelet = Annotated[dict[str, Any], OpenMap()]
