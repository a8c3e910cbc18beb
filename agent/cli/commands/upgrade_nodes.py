"""`joinery upgrade-nodes`: has nodes with an older kubelet replaced, after the control plane was upgraded.

New nodes join with the control plane's version, but existing nodes are not replaced until the user asks. This command
writes the control plane's version to the annotation ``names.KUBERNETES_VERSION`` of NodePools. The daemon then treats
their older nodes as drifted, and replaces them within the disruption budgets.

*Fixed nodes*, which Joinery did not launch, are only counted: the user upgrades them with kubeadm.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress

import click
import msgspec

from agent.cli.admin_kubeconfig import find_admin_kubeconfig, kubeconfig_option
from agent.cli.kubeconfig_options import echo
from agent.cli.move_warnings import warn_about_evictions
from agent.cli.options import settings_option
from agent.cli.printing import print_note
from agent.core.lifecycle.kubelet_upgrades import is_older, release_of
from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.api_server_versions import control_plane_versions
from agent.kube.errors import KubeError, NotFound
from agent.model import names
from agent.model.reasons import pluralize

_NO_POOL = ""
"""Stands for the NodePool of a fixed node."""


class _Meta(msgspec.Struct):
    name: str
    labels: dict[str, str] = {}
    annotations: dict[str, str] = {}


class _NodeInfo(msgspec.Struct, frozen=True, rename="camel"):
    kubelet_version: str = ""


class _Status(msgspec.Struct, frozen=True, rename="camel"):
    node_info: _NodeInfo = _NodeInfo()
    """Of a Node."""
    node_name: str = ""
    """Of a NodeClaim."""


class _Object(msgspec.Struct):
    """The few fields of a NodePool, NodeClaim or node that this command needs. Errors in others do not matter."""

    metadata: _Meta
    status: _Status = _Status()


class _List(msgspec.Struct):
    items: tuple[_Object, ...] = ()


@click.command(name="upgrade-nodes")
@click.argument("pools", metavar="[NODEPOOL]...", nargs=-1)
@click.option(
    "--dry-run", is_flag=True, help="Show which nodes would be replaced and the impact on workloads; change nothing."
)
@settings_option
@kubeconfig_option
def upgrade_nodes(pools: tuple[str, ...], dry_run: bool, settings: str, kubeconfig: str | None) -> None:
    """Replace nodes that joined before the control plane was upgraded, in the given NodePools (default: all).

    The nodes are marked as drifted. Joinery launches their replacements first, and stays within each NodePool's
    disruption budgets. Fixed nodes (those that Joinery did not launch) and nodes of other NodePools are counted, but
    not replaced.
    """
    try:
        with KubeApi.from_kubeconfig(find_admin_kubeconfig(kubeconfig)) as api:
            _upgrade_pools(api, pools, settings, dry_run=dry_run)
    except KubeError as error:
        raise click.ClickException(str(error)) from error


def _upgrade_pools(api: KubeApi, pool_names: Sequence[str], settings_path: str, *, dry_run: bool) -> None:
    """Annotate NodePools with the control plane's version, and print how many of their nodes will be replaced.

    If ``pool_names`` is empty, all pools are annotated. With ``dry_run``, it only prints.
    """
    target_version = _target_version(api)
    pools = {pool.metadata.name: pool for pool in _list_objects(api, api_paths.node_pools())}
    if unknown_names := [name for name in pool_names if name not in pools]:
        raise click.ClickException(f"there is no NodePool {', '.join(unknown_names)}")
    selected_pools = pool_names or sorted(pools)
    versions_by_pool = _read_kubelet_versions(api)

    nodes_to_replace: set[str] = set()
    for name in selected_pools:
        # Nodes that are still joining may turn out to be old, so annotate even a pool that has no old nodes now.
        if not dry_run and pools[name].metadata.annotations.get(names.KUBERNETES_VERSION) != target_version:
            patch = {"metadata": {"annotations": {names.KUBERNETES_VERSION: target_version}}}
            api.merge_patch(api_paths.node_pools(name), patch)
        version_by_node = versions_by_pool.get(name, {})
        old_nodes = _older_nodes(version_by_node, target_version)
        nodes_to_replace.update(old_nodes)
        echo(f"nodepool/{name}: {_describe_old_nodes(old_nodes, len(version_by_node), target_version)}")
    _print_nodes_left_out(versions_by_pool, selected_pools, target_version)

    if nodes_to_replace:
        if dry_run:
            warn_about_evictions(api, settings_path, lambda node: node.name in nodes_to_replace)
        else:
            _retry_failed_upgrades(api, nodes_to_replace, target_version)
    if not pools:
        echo("there is no NodePool")
    elif dry_run:
        echo("nothing was changed")


def _target_version(api: KubeApi) -> str:
    """Return the version that new nodes join with, such as "1.36.3". Warns if the control plane is half upgraded."""
    versions = control_plane_versions(api)  # lowest first
    target_version = release_of(versions[0])
    if not target_version:
        raise click.ClickException(f"the API server's version, {versions[0]}, cannot be read")
    if release_of(versions[-1]) != target_version:
        message = (
            f"the control plane runs {' and '.join(versions)}, so it is only partly upgraded, and new nodes join with "
            "the lowest of these versions"
        )
        print_note(f"{message}; run this again once the whole control plane is upgraded")
    return target_version


def _read_kubelet_versions(api: KubeApi) -> dict[str, dict[str, str]]:
    """Return each node's kubelet version, as ``{pool name: {node name: version}}``."""
    versions_by_pool: dict[str, dict[str, str]] = defaultdict(dict)
    for node in _list_objects(api, api_paths.nodes()):
        pool_name = node.metadata.labels.get(names.NODEPOOL, _NO_POOL)
        versions_by_pool[pool_name][node.metadata.name] = node.status.node_info.kubelet_version
    return versions_by_pool


def _older_nodes(version_by_node: Mapping[str, str], target_version: str) -> dict[str, str]:
    """Return the kubelet version of each node that is older than the target, by node name."""
    return {node: version for node, version in version_by_node.items() if is_older(version, target_version)}


def _print_nodes_left_out(
    versions_by_pool: Mapping[str, Mapping[str, str]], selected_pools: Sequence[str], target_version: str
) -> None:
    """Print how many fixed nodes, and how many older nodes of other NodePools, will not be replaced."""
    if fixed_nodes := versions_by_pool.get(_NO_POOL):
        echo(_describe_fixed_nodes(_older_nodes(fixed_nodes, target_version), len(fixed_nodes), target_version))

    other_pools = versions_by_pool.keys() - {_NO_POOL, *selected_pools}
    old_count = sum(len(_older_nodes(versions_by_pool[name], target_version)) for name in other_pools)
    if old_count:
        echo(f"not included: {pluralize(old_count, 'older node')} of other NodePools")


def _retry_failed_upgrades(api: KubeApi, old_nodes: set[str], target_version: str) -> None:
    """Let those of the old nodes drift again that were launched for the target version, but did not get it.

    The daemon does not retry by itself, because it cannot know when the package repository has the release. On a
    NodeClaim, ``names.KUBERNETES_VERSION`` tells the daemon that the upgrade was tried, so this removes the annotation.
    """
    for claim in _list_objects(api, api_paths.node_claims()):
        was_launched_for_target = claim.metadata.annotations.get(names.KUBERNETES_VERSION) == target_version
        if was_launched_for_target and claim.status.node_name in old_nodes:
            patch = {"metadata": {"annotations": {names.KUBERNETES_VERSION: None}}}
            with suppress(NotFound):
                api.merge_patch(api_paths.node_claims(claim.metadata.name), patch)


def _list_objects(api: KubeApi, path: str) -> list[_Object]:
    objects: list[_Object] = []
    for page in api.pages(path):
        objects += msgspec.json.decode(page, type=_List).items
    return objects


def _describe_fixed_nodes(old_nodes: Mapping[str, str], total: int, target_version: str) -> str:
    heading = f"not included: {pluralize(total, 'fixed node')}"
    if not old_nodes:
        return f"{heading}, none older than v{target_version}"
    old_versions = _distinct_versions(old_nodes)
    return f"{heading}, {len(old_nodes)} older than v{target_version} ({old_versions}); upgrade those with kubeadm"


def _describe_old_nodes(old_nodes: Mapping[str, str], total: int, target_version: str) -> str:
    if not old_nodes:
        return f"no node is older than v{target_version}"
    verb = "is" if len(old_nodes) == 1 else "are"
    old_versions = _distinct_versions(old_nodes)
    return (
        f"{len(old_nodes)} of {total} nodes {verb} older than v{target_version} ({old_versions}) and will be replaced"
    )


def _distinct_versions(version_by_node: Mapping[str, str]) -> str:
    return ", ".join(sorted(set(version_by_node.values())))
