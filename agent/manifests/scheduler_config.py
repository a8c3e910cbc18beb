"""Reads kube-scheduler's cluster-level default topology spread constraints.

kube-scheduler can apply spread constraints to pods that have none of their own. They are in its configuration file and
not in the API, but Joinery must know them, or it would launch nodes that kube-scheduler does not use.

They come from Joinery's settings, or `joinery scheduler-config` copies them from kube-scheduler. For the copy,
``config_path`` finds the configuration file from kube-scheduler's static pod, and ``required_constraints`` reads it.
Either way, ``default_spread`` converts them for planning.

Source: kubernetes.io/docs/concepts/scheduling-eviction/topology-spread-constraints, "Cluster-level default
constraints".
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import pairwise
from pathlib import PurePosixPath
from typing import Annotated, Any, Final, Literal

import msgspec

from agent.manifests.validation.base_models import SpecModel
from agent.manifests.validation.error_messages import format_field_path
from agent.manifests.validation.string_formats import Between, Integer, NonEmpty
from agent.manifests.validation.validator import validate_object
from agent.model.scheduling_constraints import TopologySpread

SPREAD_SETTING_NAME: Final = "defaultSpreadConstraints"
"""The name of Joinery's setting that lists the constraints."""
CONSTRAINTS_FILE_NAME: Final = "scheduler.yaml"
"""Name of the file beside the settings into which `joinery scheduler-config` copies the constraints."""
_DEFAULT_SCHEDULER: Final = "default-scheduler"
_PLUGIN: Final = "PodTopologySpread"


class SchedulerConfigError(ValueError):
    """kube-scheduler's static pod or its configuration cannot be understood."""


class DefaultSpreadConstraint(SpecModel):
    """One entry of ``defaultConstraints`` of kube-scheduler's plugin PodTopologySpread."""

    max_skew: Annotated[Integer, Between(1)]
    topology_key: NonEmpty
    when_unsatisfiable: Literal["DoNotSchedule", "ScheduleAnyway"]
    min_domains: Annotated[Integer, Between(1)] | None = None
    node_affinity_policy: Literal["Honor", "Ignore"] = "Honor"
    node_taints_policy: Literal["Honor", "Ignore"] = "Ignore"
    scheduler_name: NonEmpty = _DEFAULT_SCHEDULER
    """The profile that has the constraint."""


def default_spread(constraints: Iterable[DefaultSpreadConstraint] | None) -> dict[str, list[TopologySpread]]:
    """Convert the constraints to ``TopologySpread`` values, grouped by scheduler name.

    The default scheduler has the key "", as in ``Pod.scheduler_name``.
    """
    by_scheduler: dict[str, list[TopologySpread]] = {}
    for constraint in constraints or ():
        spread = TopologySpread(
            constraint.topology_key,
            constraint.max_skew,
            hard=constraint.when_unsatisfiable == "DoNotSchedule",
            min_domains=constraint.min_domains,
            honor_affinity=constraint.node_affinity_policy == "Honor",
            honor_taints=constraint.node_taints_policy == "Honor",
        )
        scheduler_name = "" if constraint.scheduler_name == _DEFAULT_SCHEDULER else constraint.scheduler_name
        by_scheduler.setdefault(scheduler_name, []).append(spread)
    return by_scheduler


# The parts of a Pod and of a KubeSchedulerConfiguration that are read here. Other fields are ignored.


class _NamedItem(msgspec.Struct, rename="camel"):
    """A plugin, a plugin's configuration, a volume or a volume mount. Each uses only some of the fields."""

    name: str = ""
    args: dict[str, Any] | None = None  # of a plugin's configuration
    mount_path: str = ""  # of a volume mount
    sub_path: str = ""  # of a volume mount
    host_path: dict[str, Any] | None = None  # of a volume


class _Container(msgspec.Struct, rename="camel"):
    command: list[str] | None = None
    args: list[str] | None = None
    volume_mounts: list[_NamedItem] | None = None


class _PodSpec(msgspec.Struct):
    containers: Annotated[list[_Container], msgspec.Meta(min_length=1)]
    volumes: list[_NamedItem] | None = None


class _Pod(msgspec.Struct):
    spec: _PodSpec


class _PluginSet(msgspec.Struct):
    """The plugins that a scheduler profile enables and disables at one extension point."""

    enabled: list[_NamedItem] | None = None
    disabled: list[_NamedItem] | None = None

    def runs_topology_spread(self, *, default: bool) -> bool:
        """Return whether PodTopologySpread runs here, or ``default`` if it is neither enabled nor disabled."""
        if any(plugin.name == _PLUGIN for plugin in self.enabled or ()):
            return True
        is_disabled = any(plugin.name in {_PLUGIN, "*"} for plugin in self.disabled or ())
        return default and not is_disabled


class _Plugins(msgspec.Struct, rename="camel"):
    multi_point: _PluginSet | None = None
    filter: _PluginSet | None = None


class _Profile(msgspec.Struct, rename="camel"):
    scheduler_name: str | None = None
    plugins: _Plugins | None = None
    plugin_config: list[_NamedItem] | None = None


class _Configuration(msgspec.Struct):
    profiles: list[_Profile] | None = None


def config_path(pod: Mapping[str, Any]) -> str | None:
    """Return the host path of kube-scheduler's configuration file, or None if its pod has no --config flag.

    The flag gives a path inside the container, which is translated through the pod's hostPath mounts.

    Raises:
        SchedulerConfigError: ``pod`` is not a valid pod, or the file is not on a hostPath volume.
    """
    try:
        spec = msgspec.convert(pod, _Pod).spec
    except msgspec.ValidationError as error:
        raise SchedulerConfigError(f"not a pod: {error}") from error
    container = spec.containers[0]  # kubeadm's static pod has only one
    command_line = [*(container.command or ()), *(container.args or ())]
    flag_value = _last_config_flag(command_line)
    if not flag_value:
        return None

    container_path = PurePosixPath(flag_value)
    host_paths = {volume.name: volume.host_path.get("path") for volume in spec.volumes or () if volume.host_path}
    # Try the longest mount path first, because a nested mount hides the one around it.
    mounts = sorted(container.volume_mounts or (), key=lambda mount: -len(mount.mount_path))
    for mount in mounts:
        host_path = host_paths.get(mount.name)
        if container_path.is_relative_to(mount.mount_path) and host_path:
            relative_path = container_path.relative_to(mount.mount_path)
            return str(PurePosixPath(str(host_path), mount.sub_path, relative_path))
    raise SchedulerConfigError(
        f"Joinery cannot find kube-scheduler's configuration file (--config={flag_value}) on the host, because it is "
        "not on a hostPath volume; mount it into the kube-scheduler pod from a hostPath volume"
    )


def required_constraints(configuration: Mapping[str, Any]) -> list[DefaultSpreadConstraint]:
    """Return the hard (DoNotSchedule) default spread constraints from all profiles of a KubeSchedulerConfiguration.

    ScheduleAnyway constraints are left out, because they never keep a pod pending.

    Raises:
        SchedulerConfigError: the configuration is invalid, so kube-scheduler would reject it too.
    """
    if (kind := configuration.get("kind")) != "KubeSchedulerConfiguration":
        raise SchedulerConfigError(
            f"kind is {kind or 'missing'}, but must be KubeSchedulerConfiguration; check kube-scheduler's --config flag"
        )
    constraints: list[DefaultSpreadConstraint] = []
    try:
        for profile in msgspec.convert(configuration, _Configuration).profiles or ():
            constraints.extend(_profile_constraints(profile))
    except msgspec.ValidationError as error:
        raise SchedulerConfigError(f"not a valid KubeSchedulerConfiguration: {error}") from error
    return [constraint for constraint in constraints if constraint.when_unsatisfiable == "DoNotSchedule"]


def _last_config_flag(command_line: Sequence[str]) -> str:
    """Return the value of the last ``--config FILE`` or ``--config=FILE``, or "" if there is none."""
    value = ""
    for word, next_word in pairwise([*command_line, ""]):
        if word == "--config":
            value = next_word
        elif word.startswith("--config="):
            value = word.removeprefix("--config=")
    return value


def _profile_constraints(profile: _Profile) -> Iterator[DefaultSpreadConstraint]:
    """Yield the default spread constraints that a profile enforces. Raises ``SchedulerConfigError`` if invalid."""
    if not _runs_spread_filter(profile):
        return
    raw_constraints = _spread_plugin_args(profile).get("defaultConstraints") or []
    for raw_constraint in msgspec.convert(raw_constraints, list[dict[str, Any]]):
        # kube-scheduler accepts matchLabelKeys here, but they have no effect. The model would reject the field.
        fields = {key: value for key, value in raw_constraint.items() if key != "matchLabelKeys"}
        result = validate_object(DefaultSpreadConstraint, fields | {"schedulerName": profile.scheduler_name})
        if result.errors or result.value is None:
            errors = "; ".join(f"{format_field_path(path)}: {message}" for path, message in result.errors)
            raise SchedulerConfigError(f"defaultConstraints: {errors}")
        yield result.value


def _runs_spread_filter(profile: _Profile) -> bool:
    """Return whether PodTopologySpread filters nodes. It does by default, and ``filter`` overrides ``multiPoint``."""
    plugins = profile.plugins or _Plugins()
    multi_point_plugins = plugins.multi_point or _PluginSet()
    filter_plugins = plugins.filter or _PluginSet()
    runs_by_multi_point = multi_point_plugins.runs_topology_spread(default=True)
    return filter_plugins.runs_topology_spread(default=runs_by_multi_point)


def _spread_plugin_args(profile: _Profile) -> dict[str, Any]:
    for plugin in profile.plugin_config or ():
        if plugin.name == _PLUGIN:
            return plugin.args or {}
    return {}
