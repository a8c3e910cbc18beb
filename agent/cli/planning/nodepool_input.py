"""Reads one NodePool and its EC2NodeClass, from manifest files or from the cluster.

`joinery types` and `joinery prices` list the instance types that a NodePool allows. They need only these two objects,
so they do not build a whole snapshot of the cluster as `joinery plan` does.
"""

import click
import msgspec

from agent.cli.admin_kubeconfig import find_admin_kubeconfig
from agent.cli.file_arguments import expand_directories, read_documents
from agent.manifests import YamlDocument, check_documents
from agent.model.ec2 import NodeClass
from agent.model.kubernetes import NodePool
from agent.model.names import PoolName
from agent.snapshot.from_files.conversion import convert_documents


class ChosenPool(msgspec.Struct, frozen=True):
    """The NodePool that the user chose."""

    pool: NodePool
    node_class: NodeClass | None
    """The EC2NodeClass that the pool refers to. None if the files or the cluster do not have it."""
    document: YamlDocument
    """The pool's manifest."""


def read_chosen_pool(name: str | None, files: tuple[str, ...], kubeconfig: str | None) -> ChosenPool:
    """Return the NodePool with this name, from the files if any are given, else from the cluster.

    ``name`` may be None if there is exactly one pool. Raises ``ClickException`` if there is no such pool.
    """
    documents = _documents_from_files(files) if files else _documents_from_cluster(kubeconfig)
    parsed = convert_documents([document for document in documents if document.kind in {"NodePool", "EC2NodeClass"}])
    pool = _select_pool({pool.name: pool for pool in parsed.pools}, name)
    node_class = next((candidate for candidate in parsed.classes if candidate.name == pool.node_class), None)
    manifest = next(document for document in documents if document.kind == "NodePool" and document.name == pool.name)
    return ChosenPool(pool, node_class, manifest)


def _select_pool(pools: dict[PoolName, NodePool], name: str | None) -> NodePool:
    """Return the pool with this name, or the only pool if ``name`` is None. Raises ``ClickException`` otherwise."""
    pool_names = ", ".join(sorted(pools))
    if name is None:
        if len(pools) != 1:
            raise click.UsageError(f"choose a NodePool with --pool: {pool_names or 'there is none'}")
        return next(iter(pools.values()))
    pool = pools.get(PoolName(name))
    if pool is None:
        raise click.ClickException(f"there is no NodePool {name}; there are {pool_names or 'none'}")
    return pool


def _documents_from_files(files: tuple[str, ...]) -> list[YamlDocument]:
    """Return the YAML documents in the files. If any is invalid, print all errors and exit with code 1."""
    parsed_files = [read_documents(file) for file in expand_directories(files)]
    documents: list[YamlDocument] = []
    errors = []
    for parsed_file in parsed_files:
        documents += parsed_file.documents
        errors += list(parsed_file.errors)
    errors += check_documents(tuple(documents)).errors

    for error in errors:
        click.echo(str(error), err=True)
    if errors:
        raise click.exceptions.Exit(1)
    return documents


def _documents_from_cluster(kubeconfig: str | None) -> list[YamlDocument]:
    """Read the live cluster's objects as documents. Raises ``ClickException`` if that fails."""
    from agent.kube.api import KubeApi  # noqa: PLC0415 - slow imports, not needed for files
    from agent.kube.errors import KubeError  # noqa: PLC0415
    from agent.kube.list_objects import read_cluster_documents  # noqa: PLC0415

    try:
        with KubeApi.from_kubeconfig(find_admin_kubeconfig(kubeconfig)) as api:
            return list(read_cluster_documents(api))
    except KubeError as error:
        raise click.ClickException(f"{error}; to read the NodePool from a file, use -f") from error
