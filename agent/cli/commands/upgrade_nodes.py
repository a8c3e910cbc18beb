"""`joinery upgrade-nodes`: replaces the nodes with an older kubelet after the control plane was upgraded."""

from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress

import click
import msgspec

from agent.cli.admin_kubeconfig import admin_kubeconfig, kubeconfig_option
from agent.cli.kubeconfig_options import echo
from agent.cli.move_warnings import warn_of_moves
from agent.cli.options import settings_option
from agent.cli.printing import tell
from agent.core.lifecycle.kubelet_upgrades import is_older, release_of
from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.api_server_versions import control_plane_versions
from agent.kube.errors import KubeError, NotFound
from agent.model import names
from agent.model.reasons import count


class _Meta(msgspec.Struct):
    name: str
    labels: dict[str, str] = {}
    annotations: dict[str, str] = {}


class _NodeInfo(msgspec.Struct, frozen=True, rename="camel"):
    kubelet_version: str = ""


class _Status(msgspec.Struct, frozen=True, rename="camel"):
    node_info: _NodeInfo = _NodeInfo()
    node_name: str = ""


class _Object(msgspec.Struct):
    """The few fields of a NodePool, NodeClaim or node that this command needs. Errors in others do not matter."""

    metadata: _Meta
    status: _Status = _Status()


class _List(msgspec.Struct):
    items: tuple[_Object, ...] = ()


@click.command(name="upgrade-nodes")
@click.argument("pools", metavar="[NODEPOOL]...", nargs=-1)
@click.option(
    "--dry-run", is_flag=True, help="Say what would be replaced and which workloads that harms; change nothing."
)
@settings_option
@kubeconfig_option
def upgrade_nodes(pools: tuple[str, ...], dry_run: bool, settings: str, kubeconfig: str | None) -> None:
    """Replace nodes that joined before the control plane was upgraded, of the pools named or of all.

    They drift: new ones come first, and no more go at once than the budgets of their pools allow. Fixed nodes and
    those of other pools are only counted.
    """
    try:
        with KubeApi.from_kubeconfig(admin_kubeconfig(kubeconfig)) as api:
            _upgrade_pools(api, pools, settings, dry_run=dry_run)
    except KubeError as error:
        raise click.ClickException(str(error)) from error


def _upgrade_pools(api: KubeApi, named: Sequence[str], settings: str, *, dry_run: bool) -> None:
    """Annotate NodePools with the control plane's release, so that their older nodes drift and are replaced.

    If ``named`` is empty, all pools are annotated. If the control plane runs several versions, the lowest counts.
    Prints for each pool how many nodes will be replaced. With ``dry_run``, it only prints.
    """
    versions = control_plane_versions(api)
    wanted = release_of(versions[0])
    if not wanted:
        raise click.ClickException(f"the API server's version, {versions[0]}, cannot be read")
    if release_of(versions[-1]) != wanted:
        sentence = f"the control plane runs {' and '.join(versions)}, and nodes join with the lowest"
        tell(f"{sentence}; run this again once all of it is upgraded")
    pools = {pool.metadata.name: pool for pool in _list_objects(api, api_paths.node_pools())}
    if unknown := [name for name in named if name not in pools]:
        raise click.ClickException(f"there is no NodePool {', '.join(unknown)}")
    nodes = defaultdict[str, dict[str, str]](dict)
    for node in _list_objects(api, api_paths.nodes()):
        nodes[node.metadata.labels.get(names.NODEPOOL, "")][node.metadata.name] = node.status.node_info.kubelet_version
    replaced = set[str]()
    for name in named or sorted(pools):
        # Nodes that are still joining may turn out to be old, so annotate even a pool that has no old nodes now.
        if not dry_run and pools[name].metadata.annotations.get(names.KUBERNETES_VERSION) != wanted:
            api.merge_patch(
                api_paths.node_pools(name), {"metadata": {"annotations": {names.KUBERNETES_VERSION: wanted}}}
            )
        old = {node: version for node, version in nodes[name].items() if is_older(version, wanted)}
        replaced.update(old)
        echo(f"nodepool/{name}: {_describe_old_nodes([*old.values()], len(nodes[name]), wanted)}")
    older = (version for version in nodes[""].values() if is_older(version, wanted))
    if nodes[""]:
        echo(_describe_fixed_nodes([*older], len(nodes[""]), wanted))
    others = (one for pool in nodes.keys() - {"", *(named or pools)} for one in nodes[pool].values())
    if left_out := sum(is_older(version, wanted) for version in others):
        echo(f"left out: {count(left_out, 'older node')} of other NodePools")
    if replaced and not dry_run:
        _retry_failed_upgrades(api, replaced, wanted)
    if dry_run and replaced:
        warn_of_moves(api, settings, lambda node: node.name in replaced)
    if not pools:
        echo("there is no NodePool")
    elif dry_run:
        echo("nothing was changed")


def _retry_failed_upgrades(api: KubeApi, old_nodes: set[str], wanted: str) -> None:
    """Let those of the old nodes drift again that were launched for the wanted version, but did not get it.

    The daemon does not retry by itself, because it cannot know when the package source has the release.
    """
    for claim in _list_objects(api, api_paths.node_claims()):
        was_launched_for_wanted = claim.metadata.annotations.get(names.KUBERNETES_VERSION) == wanted
        if was_launched_for_wanted and claim.status.node_name in old_nodes:
            patch = {"metadata": {"annotations": {names.KUBERNETES_VERSION: None}}}
            with suppress(NotFound):
                api.merge_patch(api_paths.node_claims(claim.metadata.name), patch)


def _list_objects(api: KubeApi, path: str) -> list[_Object]:
    return [item for page in api.pages(path) for item in msgspec.json.decode(page, type=_List).items]


def _describe_fixed_nodes(old: Sequence[str], total: int, wanted: str) -> str:
    lead = f"left out: {count(total, 'fixed node')}"
    if not old:
        return f"{lead}, none older than v{wanted}"
    return f"{lead}, {len(old)} older than v{wanted} ({', '.join(sorted({*old}))}); upgrade those with kubeadm"


def _describe_old_nodes(old: Sequence[str], total: int, wanted: str) -> str:
    if not old:
        return f"no node is older than v{wanted}"
    verb = "is" if len(old) == 1 else "are"
    return f"{len(old)} of {total} nodes {verb} older than v{wanted} ({', '.join(sorted({*old}))}) and will be replaced"
