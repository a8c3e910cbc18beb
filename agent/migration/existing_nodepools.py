"""Adapts imported NodePools and EC2NodeClasses to those that the cluster has, so that applying them changes none.

A user may run `joinery import node` a second time, for example after adding a worker. By then they may have edited the
first import's manifests, and overwriting those could make all their nodes drift. So the import leaves out what the
cluster has already, and gives everything else a name that is still free.

*Stored* manifests are those in the cluster. An imported NodePool names the workers that it was made from in its
description annotation, as in ``like worker-1, worker-2``. That is how a later import recognizes it.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final

from agent.kube.raw_objects import Manifest
from agent.manifests import parse_node_class, parse_node_pool
from agent.migration.root_volume_size import with_min_image_disk
from agent.migration.system_reserved import with_system_reserved
from agent.model import names
from agent.model.target_groups import target_groups_in

_DESCRIPTION_ANNOTATION: Final = "kubernetes.io/description"
_WORKERS_PREFIX: Final = "like "
"""Precedes the names of the workers in the description."""
_SELECTOR_FIELDS: Final = ("amiSelectorTerms", "securityGroupSelectorTerms")
"""The fields of an EC2NodeClass that must be equal, but are not part of its hash."""


def manifests_to_add(
    imported: Sequence[Manifest], stored: Sequence[Manifest], notes: list[str], changed_pools: Collection[str] = ()
) -> list[Manifest]:
    """Return the imported manifests that the cluster lacks, under names that it does not use.

    A pool is left out if stored pools already cover its workers. A class is left out if no pool needs it, or if a
    stored one launches the same instances; its pools then use that one.

    Args:
        imported: The new pools and their classes. The returned pools are these same objects: their names and
            ``nodeClassRef`` are changed in place. The returned classes are copies.
        stored: The cluster's pools and classes.
        notes: Receives a message for the user about each pool that is left out.
        changed_pools: The stored pools whose workers have changed since their import. They get no such message,
            because it would say that they are like their workers.
    """
    stored_pools = _by_name(stored, "NodePool")
    stored_classes = _by_name(stored, "EC2NodeClass")
    imported_classes = _by_name(imported, "EC2NodeClass")
    final_class_names: dict[str, str] = {}  # by imported name
    to_add: list[Manifest] = []
    for pool in _by_name(imported, "NodePool").values():
        class_reference = pool["spec"]["template"]["spec"]["nodeClassRef"]
        class_name = class_reference["name"]
        node_class = imported_classes[class_name]
        equivalent_class = _find_equivalent_class(node_class, stored_classes)

        if equivalent_pool := _find_equivalent_pool(pool, stored_pools, equivalent_class):
            if equivalent_pool not in changed_pools:
                notes.append(
                    f"NodePool {equivalent_pool} already launches nodes {_description(pool)}, and is not changed"
                )
            continue
        if covering_pools := _pools_that_cover_workers(pool, stored_pools):
            if set(covering_pools).isdisjoint(changed_pools):
                notes.append(
                    f"NodePools {', '.join(covering_pools)} already launch nodes {_description(pool)}, and are not "
                    "changed"
                )
            continue

        taken_pool_names = [*stored_pools, *_by_name(to_add, "NodePool")]
        pool["metadata"]["name"] = unused_name(pool["metadata"]["name"], taken_pool_names)
        to_add.append(pool)

        if class_name not in final_class_names:  # several pools may share a class
            if equivalent_class:
                final_class_names[class_name] = equivalent_class
            else:
                free_name = unused_name(class_name, [*stored_classes, *final_class_names.values()])
                final_class_names[class_name] = free_name
                to_add.append(node_class | {"metadata": node_class["metadata"] | {"name": free_name}})
        class_reference["name"] = final_class_names[class_name]
    return to_add


def unused_name(name: str, taken: Collection[str]) -> str:
    """Return the first of ``name``, ``name-2``, ``name-3`` and so on that is not taken."""
    candidate = name
    number = 1
    while candidate in taken:
        number += 1
        candidate = f"{name}-{number}"
    return candidate


def annotations_naming_workers(worker_names: Iterable[str]) -> dict[str, str]:
    """Return the annotations for a pool that is imported from these workers. ``workers_of`` is the inverse."""
    return {_DESCRIPTION_ANNOTATION: _WORKERS_PREFIX + ", ".join(worker_names)}


def workers_of(annotations: Mapping[str, str]) -> set[str]:
    """Return the names of the workers from which the pool with these annotations was imported; empty if it was not."""
    description = str(annotations.get(_DESCRIPTION_ANNOTATION, ""))
    if not description.startswith(_WORKERS_PREFIX):
        return set()
    return set(description.removeprefix(_WORKERS_PREFIX).split(", "))


def _by_name(manifests: Sequence[Manifest], kind: str) -> dict[str, Manifest]:
    return {manifest["metadata"]["name"]: manifest for manifest in manifests if manifest["kind"] == kind}


def _description(pool: Manifest) -> str:
    return str((pool["metadata"].get("annotations") or {}).get(_DESCRIPTION_ANNOTATION, ""))


def _workers(pool: Manifest) -> set[str]:
    return workers_of(pool["metadata"].get("annotations") or {})


def _pools_that_cover_workers(imported: Manifest, stored_pools: Mapping[str, Manifest]) -> list[str]:
    """Return the names of the stored pools that together have all of this pool's workers; empty if some are missing.

    An earlier import may have made several pools for workers that now get one, for example because their disks differed
    and all are now enlarged to the same minimum.
    """
    workers = _workers(imported)
    pool_names = []
    covered_workers: set[str] = set()
    for name, stored in stored_pools.items():
        if shared_workers := _workers(stored) & workers:
            pool_names.append(name)
            covered_workers |= shared_workers
    return pool_names if covered_workers == workers else []


def _find_equivalent_pool(imported: Manifest, stored_pools: Mapping[str, Manifest], equivalent_class: str) -> str:
    """Return the name of one stored pool that has all of this pool's workers or makes the same nodes, or else "".

    ``equivalent_class`` is the result of ``_find_equivalent_class`` for the imported pool's class.
    """
    for name, stored in stored_pools.items():
        existing = parse_node_pool(stored)
        new = parse_node_pool(imported)
        # Ignore the minimum memory. The imported pool gets its own only later, and the user may have edited this one.
        existing_requirements = tuple(
            required for required in existing.requirements if required.key != names.INSTANCE_MEMORY
        )
        has_same_template = (existing.labels, existing.taints, existing_requirements) == (
            new.labels,
            new.taints,
            new.requirements,
        )
        makes_same_nodes = has_same_template and existing.node_class == equivalent_class
        if _workers(stored) >= _workers(imported) or makes_same_nodes:
            return name
    return ""


def _find_equivalent_class(imported: Manifest, stored_classes: Mapping[str, Manifest]) -> str:
    """Return the name of a stored class that launches the same instances as an imported one, or else ""."""
    for name, stored in stored_classes.items():
        if _launches_same_instances(stored, imported):
            return name
    return ""


def _launches_same_instances(stored: Manifest, imported: Manifest) -> bool:
    """Return whether a stored class launches the same instances as an imported one, in at least its subnets."""
    existing = parse_node_class(stored)
    # Earlier releases imported classes without a minimum disk size and without reserved memory. Such a class still
    # counts as the same, so it is compared as it would be imported today.
    is_valid = existing.spec is not None
    enlarged_spec = with_min_image_disk(stored["spec"]) if is_valid else stored["spec"]
    accepted_specs = (enlarged_spec, with_system_reserved(enlarged_spec))
    accepted_hashes = {parse_node_class(stored | {"spec": spec}).hash for spec in accepted_specs}

    new = parse_node_class(imported)
    stored_subnets = stored["spec"].get("subnetSelectorTerms") or ()
    return (
        new.hash in accepted_hashes
        and target_groups_in(existing.meta) == target_groups_in(new.meta)
        and all(stored["spec"].get(field) == imported["spec"].get(field) for field in _SELECTOR_FIELDS)
        and all(term in stored_subnets for term in imported["spec"]["subnetSelectorTerms"])
    )
