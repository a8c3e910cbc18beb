"""Finds the daemon's settings, so that a command works with the same region, namespace and limits as the daemon.

The settings file exists only on the control-plane nodes. On any other computer, commands read the copy that
`joinery install` stores in the cluster. Commands that also work before an installation fall back on defaults.

One setting, handOver, matters to every forecast. In a *hand-over*, a Deployment's only pod keeps serving until its
replacement is ready. The daemon needs permission to patch pods for that, so its ClusterRole reveals the setting even if
neither the file nor the copy can be read.
"""

import os

import click
from msgspec.structs import replace

from agent.cli.admin_kubeconfig import find_admin_kubeconfig
from agent.cli.once_per_command import once_per_command
from agent.cli.options import SETTINGS
from agent.cli.printing import print_note
from agent.cli.published_status import read_published_status
from agent.kube.api import KubeApi
from agent.kube.clock import utc_now
from agent.kube.errors import Denied, KubeError
from agent.kube.installation.install import is_hand_over_granted, serves_admission_policies
from agent.kube.installation.recorded_settings import RecordedSettings, read_settings
from agent.model.inputs.decision_settings import DecisionSettings
from agent.model.inputs.snapshot import ClusterIdentity, Snapshot
from agent.settings import Settings, SettingsError, load

_ON_CONTROL_PLANE = "on your control plane nodes: `joinery install USER@HOST`"


class NoSettings(SettingsError):  # noqa: N818 - a state, not an error
    """Neither this computer nor the cluster has the daemon's settings."""

    def __init__(self, cluster_problem: str) -> None:
        super().__init__([f"the settings file {SETTINGS} cannot be read on this computer, and {cluster_problem}"])


def uses_settings_file(path: str) -> bool:
    """Return whether the settings come from a file: one that the user has named, or a readable default one."""
    return path != SETTINGS or os.access(path, os.R_OK)


def load_settings(path: str, kubeconfig: str | None) -> Settings:
    """Return the daemon's settings: from the file if ``uses_settings_file`` is true, else from the cluster's copy.

    Raises ``NoSettings`` if there are none, another ``SettingsError`` if they are invalid, or ``KubeError``.
    """
    return load(path) if uses_settings_file(path) else load_recorded_settings(kubeconfig).settings


def load_settings_if_any(path: str, kubeconfig: str | None) -> Settings | None:
    """Like ``load_settings``, but return None if there are no settings, as before an installation.

    A file that the user has named, but that does not exist, also gives None. The cluster's copy is not tried then.
    """
    if path != SETTINGS and not os.access(path, os.F_OK):
        return None
    try:
        return load_settings(path, kubeconfig)
    except NoSettings:
        return None


def load_recorded_settings(kubeconfig: str | None) -> RecordedSettings:
    """Return the cluster's copy of the settings, which is read once per command. Raises like ``load_settings``.

    Prints a note if the leading daemon runs with different settings.
    """
    return once_per_command("settings", lambda: _fetch_recorded_settings(kubeconfig))


def _fetch_recorded_settings(kubeconfig: str | None) -> RecordedSettings:
    with KubeApi.from_kubeconfig(find_admin_kubeconfig(kubeconfig)) as api:
        try:
            recorded = read_settings(api)
        except Denied as error:
            raise NoSettings(f"neither can the cluster's copy: {error}") from error
        if recorded is None:
            raise NoSettings(
                "the cluster has no copy of Joinery's settings; to store a copy, install or upgrade Joinery "
                f"{_ON_CONTROL_PLANE}"
            )
        leader_status = read_published_status(api, recorded.settings.namespace).status

    if leader_status is not None and leader_status.settings_digest != recorded.digest:
        mismatch = (
            "this command uses the copy of Joinery's settings that is stored in the cluster, but the daemon runs "
            "with different settings"
        )
        print_note(f"note: {mismatch}; to make them match, install Joinery again {_ON_CONTROL_PLANE}")
    return recorded


def read_decision_settings(path: str) -> DecisionSettings | None:
    """Return the file's settings for decisions, or None if it is unreadable. Raises ``ClickException`` if invalid."""
    if not os.access(path, os.R_OK):
        return None
    try:
        return load(path).for_decisions
    except SettingsError as error:
        raise click.ClickException(str(error)) from error


def read_settings_copy(api: KubeApi) -> Settings | None:
    """Return the cluster's copy of the settings; None if it is missing, forbidden or invalid. Raises ``KubeError``.

    Unlike ``load_recorded_settings``, this caches nothing and prints no note.
    """
    try:
        recorded = read_settings(api)
    except Denied, SettingsError:
        return None
    return recorded.settings if recorded is not None else None


def build_empty_snapshot(api: KubeApi, path: str) -> tuple[Snapshot, str]:
    """Return an empty snapshot with the daemon's settings, to which the caller adds the cluster's objects.

    The second result is a note for the user if default settings had to be assumed, or else "". Raises ``KubeError``.
    """
    # Whether the daemon's ClusterRole allows hand-overs. It is None, with the cause in ``why_unknown``, if the role is
    # missing or cannot be read.
    try:
        is_granted = is_hand_over_granted(api)
        why_unknown = "Joinery is not installed"
    except Denied:
        is_granted = None
        why_unknown = "you lack permission to read Joinery's ClusterRole"
    # If unknown, assume what install.sh would choose: hand-overs if the cluster has ValidatingAdmissionPolicies.
    may_hand_over = serves_admission_policies(api) if is_granted is None else is_granted

    settings = read_decision_settings(path)
    if settings is None and (cluster_copy := read_settings_copy(api)) is not None:
        settings = cluster_copy.for_decisions
    if settings is not None:
        snapshot = Snapshot(utc_now(), ClusterIdentity("", ""), settings)
        # Without handOver the daemon needs no permission to patch pods, so none is reported as missing.
        if settings.hand_over and not may_hand_over:
            snapshot = replace(snapshot, may_patch_pods=False)
        return snapshot, ""

    hand_overs = f"{'with' if may_hand_over else 'without'} hand-overs"
    if is_granted is None:
        note = f"{why_unknown}, so this assumes a new installation's settings, {hand_overs}"
    else:
        note = (
            f"{path} cannot be read on this computer, so this assumes default settings, {hand_overs} (the setting "
            "handOver, inferred from Joinery's ClusterRole)"
        )
    return Snapshot(utc_now(), ClusterIdentity("", ""), DecisionSettings(hand_over=may_hand_over)), note


def with_cluster_hand_over_setting(snapshot: Snapshot, path: str, kubeconfig: str | None) -> Snapshot:
    """Return the snapshot with the setting handOver taken from the cluster, unless the settings file is readable."""
    if os.access(path, os.R_OK):
        return snapshot
    try:
        with KubeApi.from_kubeconfig(find_admin_kubeconfig(kubeconfig)) as api:
            from_cluster, _note = build_empty_snapshot(api, path)
    except KubeError as error:
        raise click.ClickException(str(error)) from error
    settings = replace(snapshot.settings, hand_over=from_cluster.settings.hand_over)
    return replace(snapshot, settings=settings)
