"""Reads kube-scheduler's default spread constraints, from Joinery's settings or from kube-scheduler's configuration.

Source: kubernetes.io/docs/concepts/scheduling-eviction/topology-spread-constraints, "Cluster-level default
constraints".
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import pairwise
from pathlib import PurePosixPath
from typing import Annotated, Any, Final, Literal

import msgspec

from agent.manifests.validation.base_models import SpecModel
from agent.manifests.validation.error_messages import path_text
from agent.manifests.validation.string_formats import Between, NonEmpty, Whole
from agent.manifests.validation.validator import examine
from agent.model.scheduling_constraints import TopologySpread

SETTING: Final = "defaultSpreadConstraints"
COPY: Final = "scheduler.yaml"
"""Name of the file beside the settings into which `joinery scheduler-config` copies the constraints."""
_DEFAULT_SCHEDULER: Final = "default-scheduler"
_PLUGIN: Final = "PodTopologySpread"


class SchedulerConfigError(ValueError):
    """kube-scheduler's static pod or its configuration cannot be understood."""


class DefaultSpreadConstraint(SpecModel):
    """One entry of ``defaultConstraints`` of kube-scheduler's plugin PodTopologySpread."""

    max_skew: Annotated[Whole, Between(1)]
    topology_key: NonEmpty
    when_unsatisfiable: Literal["DoNotSchedule", "ScheduleAnyway"]
    min_domains: Annotated[Whole, Between(1)] | None = None
    node_affinity_policy: Literal["Honor", "Ignore"] = "Honor"
    node_taints_policy: Literal["Honor", "Ignore"] = "Ignore"
    scheduler_name: NonEmpty = _DEFAULT_SCHEDULER
    """The profile that has the constraint."""


def default_spread(constraints: Iterable[DefaultSpreadConstraint] | None) -> dict[str, list[TopologySpread]]:
    """Convert the constraints to ``TopologySpread`` values, grouped by scheduler name.

    The default scheduler has the key "", as in ``Pod.scheduler_name``.
    """
    by_scheduler: dict[str, list[TopologySpread]] = {}
    for one in constraints or ():
        spread = TopologySpread(
            one.topology_key,
            one.max_skew,
            hard=one.when_unsatisfiable == "DoNotSchedule",
            min_domains=one.min_domains,
            honor_affinity=one.node_affinity_policy == "Honor",
            honor_taints=one.node_taints_policy == "Honor",
        )
        name = "" if one.scheduler_name == _DEFAULT_SCHEDULER else one.scheduler_name
        by_scheduler.setdefault(name, []).append(spread)
    return by_scheduler


class _Named(msgspec.Struct, rename="camel"):
    """A plugin, a volume or a volume mount."""

    name: str = ""
    args: dict[str, Any] | None = None
    mount_path: str = ""
    sub_path: str = ""
    host_path: dict[str, Any] | None = None


class _Container(msgspec.Struct, rename="camel"):
    command: list[str] | None = None
    args: list[str] | None = None
    volume_mounts: list[_Named] | None = None


class _PodSpec(msgspec.Struct):
    containers: Annotated[list[_Container], msgspec.Meta(min_length=1)]
    volumes: list[_Named] | None = None


class _Pod(msgspec.Struct):
    spec: _PodSpec


class _PluginSet(msgspec.Struct):
    """The plugins that a scheduler profile enables and disables at one extension point."""

    enabled: list[_Named] | None = None
    disabled: list[_Named] | None = None

    def runs(self, *, otherwise: bool) -> bool:
        """Return whether PodTopologySpread runs at this extension point.

        Returns ``otherwise`` if the plugin is neither enabled nor disabled here.
        """
        if any(plugin.name == _PLUGIN for plugin in self.enabled or ()):
            return True
        return otherwise and not any(plugin.name in {_PLUGIN, "*"} for plugin in self.disabled or ())


class _Plugins(msgspec.Struct, rename="camel"):
    multi_point: _PluginSet | None = None
    filter: _PluginSet | None = None


class _Profile(msgspec.Struct, rename="camel"):
    scheduler_name: str | None = None
    plugins: _Plugins | None = None
    plugin_config: list[_Named] | None = None


class _Configuration(msgspec.Struct):
    kind: Literal["KubeSchedulerConfiguration"]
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
    container = spec.containers[0]
    inside = _config_flag([*(container.command or ()), *(container.args or ())])
    if not inside:
        return None
    on_host = {volume.name: volume.host_path.get("path") for volume in spec.volumes or () if volume.host_path}
    for mount in sorted(container.volume_mounts or (), key=lambda mount: -len(mount.mount_path)):
        if PurePosixPath(inside).is_relative_to(mount.mount_path) and on_host.get(mount.name):
            rest = PurePosixPath(inside).relative_to(mount.mount_path)
            return str(PurePosixPath(str(on_host[mount.name]), mount.sub_path, rest))
    raise SchedulerConfigError(f"--config={inside} is not on a hostPath volume")


def required_constraints(configuration: Mapping[str, Any]) -> list[DefaultSpreadConstraint]:
    """Return the hard (DoNotSchedule) default spread constraints from all profiles of a KubeSchedulerConfiguration.

    ScheduleAnyway constraints are left out, because they never keep a pod pending.

    Raises:
        SchedulerConfigError: the configuration is invalid, so kube-scheduler would reject it too.
    """
    try:
        profiles = msgspec.convert(configuration, _Configuration).profiles or ()
        constraints = [one for profile in profiles for one in _profile_constraints(profile)]
    except msgspec.ValidationError as error:
        raise SchedulerConfigError(f"not a KubeSchedulerConfiguration: {error}") from error
    return [one for one in constraints if one.when_unsatisfiable == "DoNotSchedule"]


def _config_flag(words: Sequence[str]) -> str:
    """Return the value of the last --config flag in a command line, or "" if there is none."""
    values = (
        following if word == "--config" else word.removeprefix("--config=")
        for word, following in pairwise([*words, ""])
        if word.partition("=")[0] == "--config"
    )
    return ["", *values][-1]


def _profile_constraints(profile: _Profile) -> Iterator[DefaultSpreadConstraint]:
    """Yield the default spread constraints of a scheduler profile.

    Yields nothing if the profile disables the PodTopologySpread filter. Raises ``SchedulerConfigError`` if a
    constraint is invalid.
    """
    plugins, everything = profile.plugins or _Plugins(), _PluginSet()
    if not (plugins.filter or everything).runs(otherwise=(plugins.multi_point or everything).runs(otherwise=True)):
        return
    args = next((plugin.args or {} for plugin in profile.plugin_config or () if plugin.name == _PLUGIN), {})
    for written in msgspec.convert(args.get("defaultConstraints") or [], list[dict[str, Any]]):
        # kube-scheduler accepts matchLabelKeys here, but replaces the selector that they go into.
        fields = {key: value for key, value in written.items() if key != "matchLabelKeys"}
        examined = examine(DefaultSpreadConstraint, fields | {"schedulerName": profile.scheduler_name})
        if examined.faults or examined.value is None:
            faults = "; ".join(f"{path_text(path)}: {text}" for path, text in examined.faults)
            raise SchedulerConfigError(f"defaultConstraints: {faults}")
        yield examined.value
