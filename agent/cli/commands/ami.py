"""`joinery ami bump` and `joinery ami bake`, which manage the AMIs that nodes are launched from.

Unless ``spec.amiRefresh`` is set, an EC2NodeClass does not follow new AMI releases: it keeps using the AMIs that are
pinned in its ``status.amis``. `ami bump` pins the newest AMIs that match the class's selector terms. Nodes with an
older AMI have then drifted, and the daemon replaces them.

`ami bake` prints a script for users who build their own AMI, with Kubernetes preinstalled. It is not `joinery bake`,
which asks the daemon to build such an AMI.
"""

import re
from collections.abc import Collection, Iterator, Sequence
from contextlib import closing
from enum import Enum, auto
from pathlib import Path
from typing import Final

import click
import msgspec

from agent.aws.errors import AwsError
from agent.aws.images import ImageFinder, ami_statuses
from agent.cli.admin_kubeconfig import find_admin_kubeconfig, kubeconfig_option
from agent.cli.aws_session import aws_session
from agent.cli.click_group import FullSummaryGroup
from agent.cli.daemon_settings import load_settings
from agent.cli.kubeconfig_options import daemon_kubeconfig_option
from agent.cli.move_warnings import warn_about_evictions
from agent.cli.options import settings_option
from agent.join.cluster_info import read_facts_for_settings
from agent.join.errors import JoinError
from agent.join.image_builder_script import render_manual_bake_script
from agent.join.userdata import RenderOptions, render_options
from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.api_server_versions import control_plane_versions, parse_minor_version
from agent.kube.errors import KubeError, NotFound
from agent.kube.raw_objects import list_items
from agent.manifests import ParsedNodeClass, parse_node_class
from agent.model.ec2 import Image
from agent.model.messages.quoting import printable
from agent.model.names import NODECLASS, NODEPOOL
from agent.model.reasons import pluralize
from agent.settings import SettingsError, load

_FULL_VERSION: Final = re.compile(r"v?\d+\.\d+\.\d+")


class _BumpResult(Enum):
    """What `joinery ami bump` did to one EC2NodeClass."""

    CHANGED = auto()
    """Other AMIs were pinned, or would have been without --dry-run."""
    UP_TO_DATE = auto()
    SKIPPED = auto()
    """It is not known whether the class has the newest AMIs."""


@click.command(name="bake")
@click.option(
    "--family", default="Ubuntu", show_default=True, help="Operating system of the base image, as in amiFamily."
)
@click.option(
    "--kubernetes-version",
    "version",
    metavar="VERSION",
    help="Kubernetes version, such as 1.36.3.  [default: the cluster's]",
)
@click.option(
    "--image",
    "images",
    multiple=True,
    help="A container image to pull into the AMI in advance, such as your CNI plugin's image. May be repeated.",
)
@click.option("--poweroff", is_flag=True, help="Shut down the instance at the end, for a clean image.")
@settings_option
@daemon_kubeconfig_option
def bake(
    family: str, version: str | None, images: tuple[str, ...], poweroff: bool, settings: str, kubeconfig: str | None
) -> None:
    """Print a script that prepares an instance for creating a node AMI.

    Run the script as root, or as userData, on an instance launched from the base image. Then create an AMI from that
    instance and select it in spec.amiSelectorTerms, with the same amiFamily. With --kubernetes-version, no cluster is
    needed.

    Exit codes: 0 the script was printed, 1 it could not be rendered, 64 usage error.
    """
    if version is not None and not _FULL_VERSION.fullmatch(version):
        raise click.BadParameter("must be a full version, such as 1.36.3", param_hint="--kubernetes-version")
    try:
        if version is None:
            loaded_settings = load(settings)
            with KubeApi.from_kubeconfig(kubeconfig or loaded_settings.kubeconfig) as api:
                version = read_facts_for_settings(api, loaded_settings).kubernetes_version
            options = render_options(loaded_settings)
        elif Path(settings).exists():
            options = render_options(load(settings))
        else:
            options = RenderOptions()
        script = render_manual_bake_script(family, f"v{version.removeprefix('v')}", options, images, poweroff=poweroff)
    except (JoinError, KubeError, SettingsError) as error:
        raise click.ClickException(str(error)) from error
    click.echo(script, nl=False)


@click.command(name="bump")
@click.argument("classes", metavar="[EC2NODECLASS]...", nargs=-1)
@click.option("--dry-run", is_flag=True, help="Show what would change, and change nothing.")
@settings_option
@kubeconfig_option
def bump(classes: tuple[str, ...], dry_run: bool, settings: str, kubeconfig: str | None) -> None:
    """Pin the newest AMIs of the specified EC2NodeClasses (default: all).

    New nodes use these AMIs from now on. Nodes with older AMIs are marked as drifted, and Joinery replaces them within
    their NodePools' disruption budgets. The command lists the workloads that would have downtime or that block
    replacement, and counts the nodes that it does not update, such as fixed nodes (those that Joinery did not launch).
    """
    try:
        loaded_settings = load_settings(settings, kubeconfig)
        with (
            closing(aws_session(loaded_settings)) as session,
            KubeApi.from_kubeconfig(find_admin_kubeconfig(kubeconfig)) as api,
        ):
            lowest_version = control_plane_versions(api)[0]
            image_finder = ImageFinder(session, f"1.{parse_minor_version(lowest_version)}")
            results: dict[str, _BumpResult] = {}
            for node_class in _read_classes(api, classes):
                results[node_class.meta.name] = _bump_class(api, image_finder, node_class, dry_run=dry_run)
            changed_classes = {name for name, result in results.items() if result is _BumpResult.CHANGED}
            classes_with_newest_amis = {name for name, result in results.items() if result is not _BumpResult.SKIPPED}

            for line in _describe_nodes_left_out(api, classes_with_newest_amis):
                click.echo(line)
            if changed_classes:
                warn_about_evictions(api, settings, lambda node: node.meta.labels.get(NODECLASS, "") in changed_classes)
    except (SettingsError, KubeError, AwsError) as error:
        raise click.ClickException(str(error)) from error

    if not results:
        click.echo("there is no EC2NodeClass")
    elif changed_classes and dry_run:
        click.echo("nothing was changed")


@click.group(name="ami", cls=FullSummaryGroup)
def ami() -> None:
    """Manage the AMIs that nodes are launched from."""


ami.add_command(bake)
ami.add_command(bump)


def _read_classes(api: KubeApi, names: Sequence[str]) -> list[ParsedNodeClass]:
    """Return the named EC2NodeClasses from the cluster. Without names, return all classes, sorted by name.

    Raises ``ClickException`` if a name does not exist.
    """
    if not names:
        node_classes = [parse_node_class(item) for item in list_items(api, api_paths.node_classes())]
        return sorted(node_classes, key=lambda node_class: node_class.meta.name)
    named_classes = []
    for name in dict.fromkeys(names):
        try:
            named_classes.append(parse_node_class(msgspec.json.decode(api.get(api_paths.node_classes(name)))))
        except NotFound as error:
            raise click.ClickException(f"there is no EC2NodeClass {name}") from error
    return named_classes


def _bump_class(api: KubeApi, image_finder: ImageFinder, node_class: ParsedNodeClass, *, dry_run: bool) -> _BumpResult:
    """Pin the class's newest AMIs in its status, and print the outcome. With ``dry_run``, only print."""
    name = node_class.meta.name
    if node_class.spec is None:
        click.echo(f"ec2nodeclass/{name}: skipped, because it is invalid: {'; '.join(node_class.faults)}", err=True)
        return _BumpResult.SKIPPED
    newest_images = image_finder.resolve(node_class.spec, ())  # ignores the pinned images
    if not newest_images:
        click.echo(f"ec2nodeclass/{name}: skipped, because no image matches its amiSelectorTerms", err=True)
        return _BumpResult.SKIPPED

    if {image.id for image in newest_images} == {image.id for image in node_class.pinned}:
        # An ID always resolves to the same AMI, so a match says nothing about newer releases.
        if all(term.id for term in node_class.spec.ami_selector_terms):
            click.echo(f"ec2nodeclass/{name}: skipped, because its amiSelectorTerms select AMIs by ID", err=True)
            return _BumpResult.SKIPPED
        click.echo(f"ec2nodeclass/{name}: already has the newest images")
        return _BumpResult.UP_TO_DATE

    if not dry_run:
        # Patch only the version that was read, so that two writers do not undo each other's change.
        patch = {
            "metadata": {"resourceVersion": node_class.meta.resource_version},
            "status": {"amis": ami_statuses(newest_images)},
        }
        api.merge_patch(api_paths.status(api_paths.node_classes(name)), patch)
    old_images = _describe_images(node_class.pinned) or "no image"
    click.echo(f"ec2nodeclass/{name}: {old_images} -> {_describe_images(newest_images)}")
    return _BumpResult.CHANGED


def _describe_nodes_left_out(api: KubeApi, classes_with_newest_amis: Collection[str]) -> Iterator[str]:
    """Yield a line for each group of nodes that may still run an old AMI."""
    node_labels = [node["metadata"].get("labels") or {} for node in list_items(api, api_paths.nodes())]
    # A fixed node is one that Joinery did not launch, so it has no NodePool.
    fixed_count = sum(NODEPOOL not in labels for labels in node_labels)
    if fixed_count:
        yield f"not included: {pluralize(fixed_count, 'fixed node')}, which Joinery does not update"

    other_count = sum(
        NODEPOOL in labels and labels.get(NODECLASS) not in classes_with_newest_amis for labels in node_labels
    )
    if other_count:
        yield f"not included: {pluralize(other_count, 'node')} of other or skipped EC2NodeClasses"

    drifted_count = 0
    for claim in list_items(api, api_paths.node_claims()):
        status = claim.get("status") or {}
        for condition in status.get("conditions") or ():
            if condition.get("reason") == "AMIDrift" and condition.get("status") == "True":
                drifted_count += 1
    if drifted_count:
        yield f"not replaced yet: {pluralize(drifted_count, 'node')} whose image was already outdated"


def _describe_images(images: Sequence[Image]) -> str:
    by_architecture = sorted(images, key=lambda image: image.architecture)
    return printable(", ".join(f"{image.id} ({image.name or image.architecture})" for image in by_architecture))
