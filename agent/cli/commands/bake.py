"""`joinery bake`: asks the daemon to bake the AMIs of EC2NodeClasses now, and shows the progress.

Nodes become ready sooner from a *baked image*: an AMI on which Kubernetes is already installed. The daemon builds one
for each class and architecture on a temporary *builder* instance, and boots a test node from it before using it.

This command talks to the daemon only through the EC2NodeClass. It writes a *request ID*, which is the current time, to
the annotation ``names.BAKE_NOW``. It then polls two things that the daemon writes: the condition ``Baked``, and an
annotation with one ``BakeRecord`` for each architecture, which repeats the ID of the request that started the bake.
"""

import time
from collections.abc import Sequence
from enum import Enum, auto
from typing import Final, NamedTuple

import click

from agent.cli.admin_kubeconfig import find_admin_kubeconfig, kubeconfig_option
from agent.cli.kubeconfig_options import echo
from agent.cli.leader_check import find_daemon_namespace
from agent.cli.options import settings_option
from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.clock import utc_now
from agent.kube.errors import KubeError
from agent.kube.raw_objects import list_items
from agent.manifests import ParsedNodeClass, parse_node_class
from agent.model import names
from agent.model.baking.condition import BAKED_CONDITION, IN_PROGRESS_REASONS
from agent.model.baking.records import BASE_IMAGE, BakeRecord, BakeState, read_bake_records
from agent.model.kubernetes import Condition
from agent.model.messages.quoting import shell_quote
from agent.report.problems.missing_leader import START_DAEMON_ADVICE, read_no_leader_message

POLL_SECONDS: Final = 1.0
_CONDITION_TIMEOUT_SECONDS: Final = 10.0
"""How long to wait for the daemon to set the condition of a class that is new or has just changed."""

# Groups of the reasons of the condition Baked. The daemon's come from ``core.provisioning.baking``
# and ``daemon.baked_image_cache``. Others come from ``_baked_condition``.
_NOTHING_TO_BAKE: Final = frozenset({"OptedOut", "NotSuited", "NoNodePool"})
"""The class does not use baked images."""
_CANNOT_BAKE: Final = _NOTHING_TO_BAKE | {"Disabled", "NotAllowed", "Paused", "Braked", "NoBuilder", "NoNetworkTest"}
"""No bake starts until somebody changes something. "Braked" means that a limit, such as maxNodes, is in the way."""
_TEST_STALLED: Final = frozenset({"Untested", "TightQuota", "Outdated"})
"""A new image will not be tested soon, so the command stops waiting and reports a failure."""


class _Outcome(Enum):
    RUNNING = auto()
    SUCCEEDED = auto()
    FAILED = auto()


class _Requests(NamedTuple):
    """The result of asking the daemon for bakes."""

    id_by_class: dict[str, str]
    """The ID of the request to wait for, by the name of the EC2NodeClass."""
    has_unbakeable_class: bool
    """Whether a class that should be baked cannot be."""


class _Progress(NamedTuple):
    """The state of the requested bakes of one EC2NodeClass."""

    message: str
    """Empty if there is nothing to print."""
    outcome: _Outcome


@click.command(name="bake")
@click.argument("classes", metavar="[EC2NODECLASS]...", nargs=-1)
@click.option("--again", is_flag=True, help="Bake even if the image is up to date.")
@click.option("--no-wait", is_flag=True, help="Request the bakes, but do not wait for them.")
@settings_option
@kubeconfig_option
def bake(classes: tuple[str, ...], again: bool, no_wait: bool, settings: str, kubeconfig: str | None) -> None:
    """Bake images now for the specified EC2NodeClasses (default: all), and show progress.

    A baked image is an AMI with the node software preinstalled. The daemon bakes it, and continues if you interrupt
    this command. The setting bakeImages must be true. Each bake runs a small on-demand instance for a few minutes, and
    then a test node. No node is replaced.

    Unlike an automatic bake, this command does not wait for the EC2NodeClass's first ready node, and can use the last
    16 vCPUs of an EC2 quota, which automatic bakes leave for pods.

    Exit codes: 0 the images are in use, 1 a bake failed, saved no time or could not start, 64 usage error.
    """
    try:
        with KubeApi.from_kubeconfig(find_admin_kubeconfig(kubeconfig)) as api:
            _require_daemon(api, find_daemon_namespace(api, settings))
            requests = _request_bakes(api, classes, again=again)
            all_succeeded = True
            if no_wait:
                for name in requests.id_by_class:
                    echo(f"{name}: bake requested; to follow the progress: `joinery bake {shell_quote(name)}`")
            else:
                all_succeeded = _follow_bakes(api, requests.id_by_class, find_daemon_namespace(api, settings))
    except KubeError as error:
        raise click.ClickException(str(error)) from error
    if requests.has_unbakeable_class or not all_succeeded:
        raise click.exceptions.Exit(1)


def _require_daemon(api: KubeApi, namespace: str) -> None:
    """Raise ``ClickException`` unless a daemon holds its Lease. Without one, the conditions may be out of date."""
    if no_leader_message := read_no_leader_message(api, namespace, utc_now()):
        raise click.ClickException(f"{no_leader_message}, so nothing is baked; {START_DAEMON_ADVICE}")


def _request_bakes(api: KubeApi, class_names: Sequence[str], *, again: bool) -> _Requests:
    """Request a bake of each class that needs one, and print why the others are skipped."""
    # IDs in this format can be compared as strings to tell which request is later.
    request_id = f"{utc_now():%Y-%m-%dT%H:%M:%S.%fZ}"
    # A class that has nothing to bake is an error only if the user named it.
    failure_reasons = _CANNOT_BAKE if class_names else _CANNOT_BAKE - _NOTHING_TO_BAKE
    pending_requests: dict[str, str] = {}
    has_unbakeable_class = False
    for node_class in _select_classes(api, class_names):
        name = node_class.meta.name
        condition = _baked_condition(node_class)
        is_up_to_date = condition.reason == "Baked" and not again
        if condition.reason in _CANNOT_BAKE or is_up_to_date:
            echo(f"{name}: {condition.message}")
            if condition.reason in failure_reasons:
                has_unbakeable_class = True
        elif condition.reason in IN_PROGRESS_REASONS and not again:
            # Follow the running bake. A new request ID would start another one. If nobody has ever requested a bake,
            # the ID is "", which every record satisfies in ``_bake_progress``.
            pending_requests[name] = node_class.meta.annotations.get(names.BAKE_NOW, "")
        else:
            patch = {"metadata": {"annotations": {names.BAKE_NOW: request_id}}}
            api.merge_patch(api_paths.node_classes(name), patch)
            pending_requests[name] = request_id
    return _Requests(pending_requests, has_unbakeable_class)


def _read_classes(api: KubeApi) -> dict[str, ParsedNodeClass]:
    node_classes = (parse_node_class(item) for item in list_items(api, api_paths.node_classes()))
    return {node_class.meta.name: node_class for node_class in node_classes}


def _select_classes(api: KubeApi, class_names: Sequence[str]) -> list[ParsedNodeClass]:
    """Return the named classes, or all if none is named. Raises ``ClickException`` if one does not exist.

    Gives the daemon some seconds to set the condition of a class that is new or has just been changed.
    """
    deadline = time.monotonic() + _CONDITION_TIMEOUT_SECONDS
    while True:
        classes_by_name = _read_classes(api)
        if missing_names := [name for name in class_names if name not in classes_by_name]:
            existing_names = ", ".join(classes_by_name) or "none"
            raise click.ClickException(f"there is no EC2NodeClass {missing_names[0]}; there are: {existing_names}")
        if not classes_by_name:
            raise click.ClickException(
                "there is no EC2NodeClass in the cluster, so there is no AMI to bake; create an EC2NodeClass first"
            )

        unique_names = dict.fromkeys(class_names or sorted(classes_by_name))
        selected = [classes_by_name[name] for name in unique_names]
        if time.monotonic() >= deadline or all(_is_condition_current(node_class) for node_class in selected):
            return selected
        time.sleep(POLL_SECONDS)


def _is_condition_current(node_class: ParsedNodeClass) -> bool:
    return _baked_condition(node_class).observed_generation == node_class.meta.generation


def _baked_condition(node_class: ParsedNodeClass) -> Condition:
    """Return the class's condition Baked, or a stand-in that says why the class is not ready or has no condition."""
    conditions = {condition.type: condition for condition in node_class.conditions}
    ready = conditions.get("Ready")
    if ready is None or ready.status != "True":
        cause = ready.message if ready is not None else "the daemon has not resolved it yet"
        return Condition(BAKED_CONDITION, "False", "NoBuilder", f"it is not ready: {cause}")
    if BAKED_CONDITION in conditions:
        return conditions[BAKED_CONDITION]
    # The daemon sets no such condition while baking is turned off.
    advice = "baking is disabled; set `bakeImages: true` in the daemon's settings and restart the daemon"
    return Condition(BAKED_CONDITION, "False", "Disabled", advice)


def _follow_bakes(api: KubeApi, request_id_by_class: dict[str, str], namespace: str) -> bool:
    """Print the progress of the classes' bakes until all have ended. Return whether all have succeeded."""
    pending_requests = dict(request_id_by_class)
    started_at = time.monotonic()
    last_message_by_class: dict[str, str] = {}
    all_succeeded = True
    while pending_requests:
        time.sleep(POLL_SECONDS)
        _require_daemon(api, namespace)
        classes_by_name = _read_classes(api)
        for name, request_id in list(pending_requests.items()):
            if name in classes_by_name:
                progress = _bake_progress(classes_by_name[name], request_id)
            else:
                progress = _Progress("it was deleted", _Outcome.FAILED)

            if progress.message and last_message_by_class.get(name) != progress.message:
                last_message_by_class[name] = progress.message
                minutes, seconds = divmod(int(time.monotonic() - started_at), 60)
                echo(f"{minutes:2}:{seconds:02}  {name}: {progress.message}")
            if progress.outcome is not _Outcome.RUNNING:
                del pending_requests[name]
            if progress.outcome is _Outcome.FAILED:
                all_succeeded = False
    return all_succeeded


def _bake_progress(node_class: ParsedNodeClass, request_id: str) -> _Progress:
    """Return how far the daemon has got with the bakes of this class that the request asked for."""
    condition = _baked_condition(node_class)
    records_by_architecture = read_bake_records(node_class.meta.annotations)
    records = records_by_architecture.values()
    if condition.reason in _CANNOT_BAKE:
        return _Progress(condition.message, _Outcome.FAILED)
    if condition.reason in {*IN_PROGRESS_REASONS, "ImagesUnreadable"}:
        return _Progress(condition.message, _Outcome.RUNNING)

    # Until the daemon has picked up the request, the records describe an earlier bake. A later request, by somebody
    # else, starts the same bakes, so it counts too.
    is_picked_up = bool(records) and all(record.handled_request >= request_id for record in records)
    is_building = any(record.state is BakeState.RUNNING for record in records)
    if not is_picked_up or is_building:
        return _Progress("", _Outcome.RUNNING)
    if failures := [record.failure for record in records if record.failure]:
        return _Progress(f"the image is not used: {'; '.join(failures)}", _Outcome.FAILED)

    # ``proven_image`` is the latest image that has passed its test.
    has_untested_image = any(record.proven_image != record.image for record in records)
    if has_untested_image:
        if condition.reason in _TEST_STALLED:
            return _Progress(condition.message, _Outcome.FAILED)
        return _Progress("", _Outcome.RUNNING)

    results = [_describe_result(architecture, record) for architecture, record in records_by_architecture.items()]
    return _Progress(". ".join(results), _Outcome.SUCCEEDED)


def _describe_result(architecture: str, record: BakeRecord) -> str:
    """Return a message that names the baked image in use and, if measured, how much sooner nodes are ready."""
    baked_seconds = record.median_start_seconds(record.proven_image)
    base_image_seconds = record.median_start_seconds(BASE_IMAGE)
    message = f"{architecture} nodes start from {record.proven_image}"
    if baked_seconds is not None and base_image_seconds is not None:
        message += f", and are ready after {baked_seconds}s instead of {base_image_seconds}s"
    return message
