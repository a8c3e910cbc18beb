"""Reads the NodePool for `joinery types` and `joinery prices`, from files or from the cluster."""

import click
import msgspec

from agent.cli.admin_kubeconfig import admin_kubeconfig
from agent.cli.file_arguments import expand_folders, read_documents
from agent.manifests import Document, check_documents
from agent.model.ec2 import NodeClass
from agent.model.kubernetes import NodePool
from agent.model.names import PoolName
from agent.snapshot.from_files.conversion import objects


class ChosenPool(msgspec.Struct, frozen=True):
    """The NodePool that the user chose, with its manifest and its node class (None if not found)."""

    pool: NodePool
    node_class: NodeClass | None
    document: Document


def chosen_pool(name: str | None, files: tuple[str, ...], kubeconfig: str | None) -> ChosenPool:
    """Return the NodePool with this name, from the files if any are given, else from the cluster.

    ``name`` may be None if there is exactly one pool. Raises ``ClickException`` if there is no such pool.
    """
    documents = _documents_from_files(files) if files else _documents_from_cluster(kubeconfig)
    read = objects([d for d in documents if d.kind in {"NodePool", "EC2NodeClass"}])
    pools = {pool.name: pool for pool in read.pools}
    if name is None and len(pools) != 1:
        raise click.UsageError(f"choose one of the pools with --pool: {', '.join(sorted(pools)) or 'there is none'}")
    pool = pools.get(PoolName(name)) if name is not None else next(iter(pools.values()))
    if pool is None:
        raise click.ClickException(f"there is no NodePool {name}; there are {', '.join(sorted(pools)) or 'none'}")
    node_class = next((c for c in read.classes if c.name == pool.node_class), None)
    return ChosenPool(pool, node_class, next(d for d in documents if (d.kind, d.name) == ("NodePool", pool.name)))


def _documents_from_files(files: tuple[str, ...]) -> list[Document]:
    """Return the documents in the files. If they have faults, print all of them and exit with code 1."""
    loaded = [read_documents(file) for file in expand_folders(files)]
    documents = [document for file in loaded for document in file.documents]
    faults = [*(fault for file in loaded for fault in file.faults), *check_documents(tuple(documents)).faults]
    for fault in faults:
        click.echo(str(fault), err=True)
    if faults:
        raise click.exceptions.Exit(1)
    return documents


def _documents_from_cluster(kubeconfig: str | None) -> list[Document]:
    """Read the live cluster's objects as documents. Raises ``ClickException`` if that fails."""
    from agent.kube.api import KubeApi  # noqa: PLC0415 - files need not wait for a client's import
    from agent.kube.errors import KubeError  # noqa: PLC0415
    from agent.kube.list_objects import live_documents  # noqa: PLC0415

    try:
        with KubeApi.from_kubeconfig(admin_kubeconfig(kubeconfig)) as api:
            return list(live_documents(api))
    except KubeError as error:
        raise click.ClickException(f"{error}; to read the pool from a file, use -f") from error
