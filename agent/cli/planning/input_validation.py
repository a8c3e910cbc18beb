"""Reports the errors in the input of a command's plan, and reads its --catalog file of instance types.

The user should see all errors at once, so the command ends only after every file has been checked.
"""

import click

from agent.cli.file_arguments import find_unusable_node_classes, read_documents
from agent.cli.planning.input_and_result import show_notes
from agent.cli.planning.raw_input import RawInput
from agent.core.provisioning.instance_types import DEFAULT_ROOT_BYTES
from agent.manifests import CLUSTER
from agent.model.ec2 import InstanceType
from agent.snapshot.from_files.conversion import ConvertedObjects


def validate_and_read_catalog(
    parsed: ConvertedObjects, raw: RawInput, catalog_file: str | None
) -> tuple[InstanceType, ...] | None:
    """Print all notes and errors on the input, and return the --catalog file's instance types; None without that file.

    An error in any file ends the command with code 1. Errors in the live cluster's objects, whose ``source`` is
    ``CLUSTER`` instead of a path, are only printed as notes.
    """
    show_notes(str(error) for error in parsed.errors if error.source == CLUSTER)
    errors = list(raw.errors)
    errors += [str(error) for error in parsed.errors if error.source != CLUSTER]
    errors += map(str, find_unusable_node_classes(document for document in raw.documents if document.source != CLUSTER))
    catalog_types = None
    if catalog_file is not None:
        catalog_types, catalog_errors = _read_catalog(catalog_file)
        errors += catalog_errors

    # Notes on the cluster's own NodePools and EC2NodeClasses would repeat in every command. Only `joinery plan`,
    # `check` and `install` print those.
    show_notes(
        str(note) for note in parsed.notes if note.source != CLUSTER or note.kind not in {"NodePool", "EC2NodeClass"}
    )
    for message in errors:
        click.echo(message, err=True)
    if errors:
        raise click.exceptions.Exit(1)

    if catalog_file is None and all(document.source != CLUSTER for document in raw.documents):
        referenced = {pool.node_class for pool in parsed.pools}
        missing = sorted(referenced - {node_class.name for node_class in parsed.classes})
        assumed = f"a disk of {DEFAULT_ROOT_BYTES >> 30} GiB, default kubelet settings and every zone"
        show_notes(f"EC2NodeClass {name} is not in the files, so {assumed} are assumed" for name in missing)
    return catalog_types


def _read_catalog(file: str) -> tuple[tuple[InstanceType, ...], list[str]]:
    """Return the instance types of an InstanceTypeCatalog file, and a message for each error in it."""
    from agent.manifests.instance_type_catalog import parse_catalog  # noqa: PLC0415 - its models are slow to build

    try:
        catalog = parse_catalog(read_documents(file), file)
    except click.ClickException as error:
        return (), [error.message]
    return catalog.types, [str(error) for error in catalog.errors]
