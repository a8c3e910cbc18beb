"""Validates an EC2NodeClass's ``spec.kubelet``, which may have any field of KubeletConfiguration.

A value of the wrong type would show only after the launch, when the kubelet fails to start. But the fields depend on
the kubelet's version, so the CRD accepts any map. Joinery checks the fields that it knows, and passes the others on.

* ``KubeletFields`` has the fields that planning reads or that have special rules.
* ``_FIELDS_BY_TYPE`` has the other known fields, of which only the type is checked.
* ``Kubelet``, the type of ``spec.kubelet``, validates against both, but keeps the map as the user wrote it.
* ``kubelet_configuration`` converts that map for the kubelet's configuration file.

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
from agent.manifests.validation.string_formats import (
    Between,
    Boolean,
    Integer,
    Quantity,
    check_duration,
    number_to_string,
    validation_error,
)
from agent.model.ec2 import KubeletValues
from agent.model.quantity import QuantityError, parse_amount

DEFAULT_IMAGE_GC_HIGH_PERCENT: Final = 85
DEFAULT_IMAGE_GC_LOW_PERCENT: Final = 80
"""The kubelet's own defaults of the two image garbage collection thresholds, in percent."""
_EVICTION_SIGNALS: Final = (
    "memory.available",
    "nodefs.available",
    "nodefs.inodesFree",
    "imagefs.available",
    "imagefs.inodesFree",
    "pid.available",
)
_RESERVABLE_RESOURCES: Final = ("cpu", "memory", "ephemeral-storage", "pid")
_PERCENTAGE: Final = re.compile(r"([0-9]{1,2}(\.[0-9]+)?|100(\.0+)?)%")


def _check_signal(key: str) -> str:
    if key not in _EVICTION_SIGNALS:
        raise validation_error(f'unknown eviction signal "{key}"')
    return key


def _check_reservable(key: str) -> str:
    if key not in _RESERVABLE_RESOURCES:
        raise validation_error(f'"{key}" cannot be reserved (only {", ".join(_RESERVABLE_RESOURCES)})')
    return key


def _check_threshold(value: str) -> str:
    """Return the eviction threshold. Raises a validation error unless it is a percentage or a quantity of 0 or more."""
    if _PERCENTAGE.fullmatch(value):
        return value
    try:
        amount = parse_amount(value)
    except QuantityError as error:
        raise validation_error(f'"{value}" is neither a quantity nor a percentage of 0%..100%') from error
    if amount < 0:
        raise validation_error(f'"{value}" is negative')
    return value


def _scalar_as_string(value: Any) -> Any:  # noqa: ANN401  any YAML value
    """Convert a number or boolean to a string, for fields that users write unquoted: ``reservedSystemCPUs: 0``."""
    return str(value).lower() if isinstance(value, bool) else number_to_string(value)


def _reject_bare_number(value: Any) -> Any:  # noqa: ANN401  any YAML value
    if isinstance(value, int | float) and not isinstance(value, bool):
        raise validation_error(f'must be a duration with its unit (write "{value}s" for seconds)')
    return value


def _check_expression(expression: str) -> int:
    """Raise a validation error if the CEL expression is invalid; otherwise return 0.

    The 0 stands in for the expression while the field's type is validated. It is never used as a value, because
    ``OpenMap`` discards the validated copy and ``kubelet_configuration`` evaluates expressions first.
    """
    try:
        kubelet_expressions.check_expression(expression)
    except kubelet_expressions.ExpressionError as error:
        raise validation_error(str(error)) from error
    return 0


# Every string in maxPods is an expression. A reserve can also be a string that is a quantity, such as "1Gi".
def _check_if_max_pods_expression(value: object) -> object:
    return _check_expression(value) if isinstance(value, str) else value


def _check_if_reserve_expression(value: object) -> object:
    return _check_expression(str(value)) if kubelet_expressions.is_reserve_expression(value) else value


def _reject_taints(_value: object) -> None:
    raise validation_error(
        "must not be set: Joinery registers nodes with its own taint, which keeps pods off a new node until the node "
        "is set up, so set taints in the NodePool (spec.template.spec.taints)"
    )


def _reject_provider_id(_value: object) -> None:
    raise validation_error("must not be set: the instance provides it")


EvictionSignal = Annotated[str, AfterValidator(_check_signal)]
ReservableResource = Annotated[str, AfterValidator(_check_reservable)]
EvictionThreshold = Annotated[str, BeforeValidator(number_to_string), AfterValidator(_check_threshold)]
Text = Annotated[str, BeforeValidator(_scalar_as_string)]
KubeletDuration = Annotated[str, BeforeValidator(_reject_bare_number), AfterValidator(check_duration)]
Count = Annotated[Integer, Between(0, 2**31 - 1)]
ReservedAmount = Annotated[Quantity, BeforeValidator(_check_if_reserve_expression)]
Percent = Annotated[Integer, Between(0, 100)]


class KubeletFields(SpecModel):
    """The fields that planning reads, and those that have more rules than a type."""

    model_config = ConfigDict(extra="allow")

    max_pods: Annotated[Count, BeforeValidator(_check_if_max_pods_expression)] | None = None
    """Pods that the node accepts. Unset: the kubelet's 110."""
    pods_per_core: Count | None = None
    """Pods per core, never more than maxPods in all; 0: no such limit."""
    kube_reserved: dict[ReservableResource, ReservedAmount] = Field(default_factory=dict)
    """Kept for Kubernetes' own daemons."""
    system_reserved: dict[ReservableResource, ReservedAmount] = Field(default_factory=dict)
    """Kept for the operating system."""
    eviction_hard: dict[EvictionSignal, EvictionThreshold] = Field(default_factory=dict)
    """Below this pods are evicted at once."""
    eviction_soft: dict[EvictionSignal, EvictionThreshold] = Field(default_factory=dict)
    """Below this pods are evicted after the grace period."""
    eviction_soft_grace_period: dict[EvictionSignal, KubeletDuration] = Field(default_factory=dict)
    """How long evictionSoft must hold."""
    eviction_minimum_reclaim: dict[EvictionSignal, EvictionThreshold] = Field(default_factory=dict)
    """How much an eviction frees at least."""
    eviction_max_pod_grace_period: Count | None = None
    """Seconds that an evicted pod gets at most."""
    image_gc_high_threshold_percent: Percent | None = Field(None, alias="imageGCHighThresholdPercent")
    """Disk use at which unused images are removed."""
    image_gc_low_threshold_percent: Percent | None = Field(None, alias="imageGCLowThresholdPercent")
    """Disk use down to which they are removed."""
    cpu_cfs_quota: Boolean | None = Field(None, alias="cpuCFSQuota")
    """Enforce CPU limits."""
    cluster_dns: tuple[str, ...] | None = Field(None, alias="clusterDNS")
    """Addresses of the cluster's DNS."""
    register_with_taints: Annotated[Any, BeforeValidator(_reject_taints)] = None
    """May not be set."""
    provider_id: Annotated[Any, BeforeValidator(_reject_provider_id)] = Field(None, alias="providerID")
    """May not be set."""


_FIELDS_BY_TYPE: Final[tuple[tuple[Any, str], ...]] = (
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
        Boolean,
        (
            "cgroupsPerQOS enableControllerAttachDetach enableDebugFlagsHandler enableDebuggingHandlers "
            "enableProfilingHandler enableServer enableSystemLogHandler enableSystemLogQuery failSwapOn "
            "localStorageCapacityIsolation makeIPTablesUtilChains mergeDefaultEvictionSettings "
            "protectKernelDefaults registerNode rotateCertificates runOnce seccompDefault serializeImagePulls "
            "serverTLSBootstrap singleProcessOOMKill"
        ),
    ),
    (
        Integer,
        (
            "containerLogMaxFiles containerLogMaxWorkers eventBurst eventRecordQPS healthzPort iptablesDropBit "
            "iptablesMasqueradeBit kubeAPIBurst kubeAPIQPS maxOpenFiles maxParallelImagePulls "
            "nodeLeaseDurationSeconds nodeStatusMaxImages oomScoreAdj podPidsLimit port readOnlyPort "
            "registryBurst registryPullQPS"
        ),
    ),
    (
        KubeletDuration,
        (
            "containerLogMonitorInterval cpuCFSQuotaPeriod cpuManagerReconcilePeriod "
            "evictionPressureTransitionPeriod fileCheckFrequency httpCheckFrequency imageMaximumGCAge "
            "imageMinimumGCAge nodeStatusReportFrequency nodeStatusUpdateFrequency runtimeRequestTimeout "
            "shutdownGracePeriod shutdownGracePeriodCriticalPods streamingConnectionIdleTimeout syncFrequency "
            "volumeStatsAggPeriod"
        ),
    ),
    (StrictFloat | Integer, "memoryThrottlingFactor"),
    (dict[str, Text], "cpuManagerPolicyOptions memorySwap qosReserved topologyManagerPolicyOptions"),
    (dict[str, Boolean], "featureGates"),
    (
        tuple[Text, ...],
        "allowedUnsafeSysctls enforceNodeAllocatable preloadedImagesVerificationAllowlist tlsCipherSuites",
    ),
)
"""Pairs of a type and the names of its fields, separated by spaces. As of Kubernetes 1.36, without large structures."""
_FIELDS_ADDED_IN_MINOR: Final = {
    29: "imageMaximumGCAge",
    30: "containerLogMaxWorkers containerLogMonitorInterval podLogsDir",
    31: "failCgroupV1",
    32: "crashLoopBackOff singleProcessOOMKill",
    33: "imagePullCredentialsVerificationPolicy mergeDefaultEvictionSettings preloadedImagesVerificationAllowlist "
    "userNamespaces",
    36: "memoryReservationPolicy tlsCurvePreferences",
}
"""The fields that each Kubernetes 1.x added after 1.28 (k8s.io/kubelet, config/v1beta1/types.go).

This table is only for ``fields_too_new``. A field's type is checked only if it is in ``_FIELDS_BY_TYPE`` too.
"""


def fields_too_new(settings: Mapping[str, Any], minor: int) -> dict[str, int]:
    """Return the fields that the kubelet of Kubernetes 1.``minor`` ignores, each with the minor that added it."""
    version_by_field: dict[str, int] = {}
    for added_in, field_names in _FIELDS_ADDED_IN_MINOR.items():
        if added_in > minor:
            version_by_field |= dict.fromkeys(field_names.split(), added_in)
    return {name: version_by_field[name] for name in settings if name in version_by_field}


@functools.cache
def _configuration_model() -> type[BaseModel]:
    """Return the pydantic model of all known kubelet fields.

    The model is built on first use, because building it is slow and few node classes need it.
    """
    fields: dict[str, Any] = {}
    for field_type, field_names in _FIELDS_BY_TYPE:
        for name in field_names.split():
            fields[name] = (field_type | None, Field(None, alias=name))
    return create_model("Configuration", __base__=KubeletFields, **fields)


def kubelet_configuration(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings with each value converted to the type that the kubelet's configuration file needs.

    For example, the 1 in ``kubeReserved: {cpu: 1}`` becomes a string. Any CEL expression that is still in the settings
    is evaluated for an example instance type. For a real launch, the caller has evaluated them already.
    """
    settings = kubelet_expressions.with_values(settings, _example_values(settings))
    validated = _configuration_model().model_validate(settings)  # would turn a remaining expression into 0
    converted = validated.model_dump(mode="json", by_alias=True, exclude_unset=True)
    return {name: converted[name] for name in settings}  # in the user's order


def _example_values(settings: Mapping[str, Any]) -> KubeletValues:
    """Return the results of the settings' CEL expressions for the example instance type."""
    example_type = kubelet_expressions.EXAMPLE_TYPE
    plain_settings, expressions = kubelet_expressions.split_expressions(settings)
    try:
        return kubelet_expressions.evaluate_expressions(
            expressions, example_type, plain_settings.get("maxPods"), plain_settings.get("podsPerCore")
        )
    except kubelet_expressions.ExpressionError:
        # An expression fails with the class's maxPods or podsPerCore. Evaluate each one as validation did: on its own,
        # with the default maxPods. That cannot fail for a valid class.
        values: KubeletValues = ()
        for expression in expressions:
            values += kubelet_expressions.evaluate_expressions([expression], example_type)
        return values


class OpenMap:
    """A pydantic annotation that validates the known kubelet fields and keeps the map as it was written."""

    def check(self, value: dict[str, Any]) -> dict[str, Any]:
        """Validate the map and return it unchanged. Errors are reported with their paths below ``spec.kubelet``."""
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
