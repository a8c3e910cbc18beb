"""Records what a NodePool was imported from, so that `joinery check` can tell when those workers change later.

`joinery import node` copies the security groups, labels, disks and so on of existing workers into a pool. If the pool
and its workers differ later, either a worker has changed, and new nodes lack that change, or the user has edited the
pool on purpose. To tell these apart, the import stores the workers' *traits* in an annotation on the pool, such as:

    disk:/dev/sda1=40/gp3/3000/125;group:sg-0abc;label:team=web;subnet:subnet-0abc;taint:gpu:NoSchedule

This format is stored in users' clusters and in their Git repositories, so it must not change.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, Literal, NamedTuple

from agent.core.scheduling.taints import is_startup_taint
from agent.kube.raw_objects import Manifest
from agent.migration.existing_nodepools import workers_of
from agent.migration.manifest_builders import pool_labels
from agent.migration.worker_import import ebs_like, own_disks, user_labels, user_taints
from agent.migration.worker_inventory import FixedWorker
from agent.model import names

type Kind = Literal["group", "profile", "subnet", "label", "taint", "disk"]
_DISK_FIELDS: Final = ("VolumeSize", "VolumeType", "Iops", "Throughput")
"""The parts of a disk's value, with slashes between them. The last two may be empty."""


class WorkerTrait(NamedTuple):
    """One trait of a worker: a security group, instance profile, subnet, label, taint or disk."""

    kind: Kind
    key: str
    """The group's or subnet's ID, the profile's name, the label's key, the disk's device, or a taint's KEY:EFFECT."""
    value: str = ""
    """Only labels, taints and disks have one."""

    def __str__(self) -> str:
        """Return the trait as it appears in the annotation."""
        if self.value:
            return f"{self.kind}:{self.key}={self.value}"
        return f"{self.kind}:{self.key}"


def traits_of(fixed: FixedWorker) -> Iterator[WorkerTrait]:
    """Yield what an import would copy from this worker today, as far as it can change on a running instance."""
    for group in fixed.instance.get("SecurityGroups", ()):
        yield WorkerTrait("group", group["GroupId"])
    if fixed.worker.instance_profile:
        yield WorkerTrait("profile", fixed.worker.instance_profile)
    yield WorkerTrait("subnet", fixed.worker.subnet)
    # The import filters labels with the same calls, so a label that it leaves out is never reported as a change.
    yield from label_traits(pool_labels(tags={}, node_labels=user_labels(fixed), notes=[]))
    for taint in user_taints(fixed):
        if not is_startup_taint(taint["key"]):  # a node loses a startup taint in the normal course of things
            yield WorkerTrait("taint", f"{taint['key']}:{taint['effect']}", taint.get("value", ""))
    for device, disk in own_disks(fixed).items():
        ebs = ebs_like(disk)
        yield WorkerTrait("disk", device, "/".join(str(ebs.get(field) or "") for field in _DISK_FIELDS))


def split_disk_value(disk: WorkerTrait) -> list[str]:
    """Return the size in GiB, type, IOPS and throughput of a disk from ``traits_of``. The last two may be empty."""
    return disk.value.split("/")


def label_traits(labels: Mapping[str, str]) -> Iterator[WorkerTrait]:
    return (WorkerTrait("label", key, value) for key, value in labels.items())


def format_traits_annotation(traits: Iterable[WorkerTrait]) -> str:
    """Return the annotation's value for these traits. It has no spaces, so that no message wraps it."""
    unique_traits = {str(trait) for trait in traits}
    return ";".join(sorted(unique_traits))


def read_recorded_traits(annotations: Mapping[str, str]) -> set[str] | None:
    """Return the traits in a pool's annotation, each as ``str(trait)``; None if it has no such annotation."""
    annotation = annotations.get(names.WORKER_TRAITS)
    if annotation is None:
        return None
    return {trait.strip() for trait in annotation.split(";")}


def record_traits(manifests: Sequence[Manifest], workers: Sequence[FixedWorker]) -> None:
    """Annotate each NodePool from ``import_workers`` in place with its workers' traits. That causes no drift."""
    for manifest in manifests:
        if manifest["kind"] != "NodePool":
            continue
        annotations = manifest["metadata"]["annotations"]
        worker_names = workers_of(annotations)
        traits: list[WorkerTrait] = []
        for fixed in workers:
            if fixed.worker.node in worker_names:
                traits += traits_of(fixed)
        annotations[names.WORKER_TRAITS] = format_traits_annotation(traits)
