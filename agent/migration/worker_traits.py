"""What a pool copies from its workers and what can change on them later, as values that can be compared.

An imported pool records them in an annotation. That tells a later change of a worker from an edit of the pool.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, Literal, NamedTuple

from agent.core.scheduling.taints import is_startup_taint
from agent.kube.installation.object_kinds import Manifest
from agent.migration.asg_import import pool_labels
from agent.migration.existing_nodepools import workers_of
from agent.migration.worker_import import ebs_like, given_labels, given_taints, own_disks
from agent.migration.worker_inventory import FixedWorker
from agent.model import names

type Kind = Literal["group", "profile", "subnet", "label", "taint", "disk"]
DISK_FIELDS: Final = ("VolumeSize", "VolumeType", "Iops", "Throughput")
"""The parts of a disk's value, with slashes between them. The last two may be empty."""


class WorkerAttribute(NamedTuple):
    """A security group, instance profile, subnet, label, taint or disk."""

    kind: Kind
    key: str
    """Its ID, name, key or device. That of a taint ends with a colon and the effect."""
    value: str = ""

    def __str__(self) -> str:
        """Return it as the annotation has it."""
        return f"{self.kind}:{self.key}" + f"={self.value}" * bool(self.value)


def traits_of(machine: FixedWorker) -> Iterator[WorkerAttribute]:
    """Yield a worker's traits."""
    yield from (WorkerAttribute("group", group["GroupId"]) for group in machine.instance.get("SecurityGroups", ()))
    if machine.worker.instance_profile:
        yield WorkerAttribute("profile", machine.worker.instance_profile)
    yield WorkerAttribute("subnet", machine.worker.subnet)
    yield from label_traits(pool_labels({}, given_labels(machine), []))
    for taint in given_taints(machine):
        if not is_startup_taint(taint["key"]):
            yield WorkerAttribute("taint", f"{taint['key']}:{taint['effect']}", taint.get("value", ""))
    for device, disk in own_disks(machine).items():
        yield WorkerAttribute("disk", device, "/".join(str(ebs_like(disk).get(field) or "") for field in DISK_FIELDS))


def label_traits(labels: Mapping[str, str]) -> Iterator[WorkerAttribute]:
    """Yield a trait for each label."""
    return (WorkerAttribute("label", key, value) for key, value in labels.items())


def annotation_of(traits: Iterable[WorkerAttribute]) -> str:
    """Return the value of the annotation. It has no spaces, so that no message wraps it."""
    return ";".join(sorted(set(map(str, traits))))


def recorded(annotations: Mapping[str, str]) -> set[str] | None:
    """Return the traits in a pool's annotation, as text; None if it has no such annotation."""
    text = annotations.get(names.WORKER_TRAITS)
    return None if text is None else {part.strip() for part in text.split(";")}


def record_traits(manifests: Sequence[Manifest], workers: Sequence[FixedWorker]) -> None:
    """Give each of the imported pools the annotation with its workers' traits. No node drifts for an annotation."""
    for pool in (one for one in manifests if one["kind"] == "NodePool"):
        annotations = pool["metadata"]["annotations"]
        own = (machine for machine in workers if machine.worker.node in workers_of(annotations))
        annotations[names.WORKER_TRAITS] = annotation_of(trait for machine in own for trait in traits_of(machine))
