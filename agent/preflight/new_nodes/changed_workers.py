"""Tells where an imported pool no longer makes nodes like its workers, and which edit makes it follow them.

A difference is told unless the pool's annotation shows that the workers were like that already. Then the pool was
edited, or the user has accepted the difference. A pool of 0.12.0 has no annotation, so all of its differences are told.
A trait counts as lost once none of the pool's workers has it.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from typing import Final, NamedTuple

from agent.aws.nodeclass_resolution import ResolvedClass
from agent.manifests import EC2NodeClassSpec
from agent.manifests.yaml_writer import inline
from agent.migration.existing_nodepools import workers_of
from agent.migration.worker_inventory import FixedWorker, workers_with_disks
from agent.migration.worker_traits import WorkerAttribute, annotation_of, label_traits, recorded, traits_of
from agent.model import names
from agent.model.commands import APPLY_POOLS
from agent.model.kubernetes import NodePool
from agent.model.quantity import parse_amount
from agent.preflight.check_context import CheckContext
from agent.preflight.finding import Finding

CHECK: Final = "changed-workers"
_PLACES: Final = {
    "group": ("the security group", "spec.securityGroupSelectorTerms"),
    "profile": ("the instance profile", "spec"),
    "subnet": ("the subnet", "spec.subnetSelectorTerms"),
    "label": ("the label", "spec.template.metadata.labels"),
    "taint": ("the taint", "spec.template.spec.taints"),
    "disk": ("the disk", "spec.blockDeviceMappings"),
}
"""The name of each kind of trait, and its place in the manifest."""
_IN_POLICIES: Final = frozenset({"group", "profile", "subnet"})
_GP3: Final = (3000, 125)
"""The IOPS and the throughput of a gp3 volume that names none."""


class _NewNodes(NamedTuple):
    """What the nodes of a pool get."""

    pool: NodePool
    spec: EC2NodeClassSpec
    resolved: ResolvedClass

    def traits(self) -> Iterator[WorkerAttribute]:
        """Yield the traits that a worker can lose. A disk is only its device."""
        yield from (WorkerAttribute("group", group) for group in self.resolved.security_groups)
        yield from label_traits(self.pool.labels)
        yield from (WorkerAttribute("taint", f"{taint.key}:{taint.effect}", taint.value) for taint in self.pool.taints)
        yield from (
            WorkerAttribute("disk", one.device_name) for one in self.spec.block_device_mappings if one.device_name
        )

    def lack(self, trait: WorkerAttribute) -> bool:
        """Return whether they are known to lack a worker's trait. A larger or faster disk is as good."""
        match trait.kind:
            case "profile":
                return (self.resolved.instance_profile or self.spec.instance_profile) not in {None, "", trait.key}
            case "subnet":
                return bool(self.resolved.subnets) and all(one.id != trait.key for one in self.resolved.subnets)
            case "group" if not self.resolved.security_groups:
                return False
            case "label" if any(one.key == trait.key for one in self.pool.requirements):
                return False  # pods choose its value
            case "disk":
                return bool(self.disk_edit(trait))
        return trait not in self.traits()

    def disk_edit(self, disk: WorkerAttribute) -> dict[str, object]:
        """Return the fields of `ebs` that the class needs for a disk as good as a worker's."""
        size, kind, iops, throughput = disk.value.split("/")
        wanted = {
            "volumeSize": f"{size}Gi",
            "volumeType": kind,
            "iops": int(iops or 0),
            "throughput": int(throughput or 0),
        }
        ebs = next((one.ebs for one in self.spec.block_device_mappings if one.device_name == disk.key), None)
        if ebs is None:
            return {field: value for field, value in wanted.items() if value} | {"encrypted": True}
        is_lacking = {
            "volumeSize": ebs.volume_size is not None and parse_amount(ebs.volume_size) < int(size) << 30,
            "volumeType": ebs.volume_type not in {None, kind},
            "iops": (ebs.iops or _GP3[0]) < int(iops or 0),
            "throughput": (ebs.throughput or _GP3[1]) < int(throughput or 0),
        }
        return {field: value for field, value in wanted.items() if is_lacking[field]}


def check_changed_workers(site: CheckContext) -> Iterator[Finding]:
    """Warn of each pool whose workers have changed since it was imported."""
    yield from changes(site).values()


def changes(site: CheckContext, chosen: Collection[str] = ()) -> dict[str, Finding]:
    """Return those warnings by pool, only for the pools of the ``chosen`` workers if any are named.

    Raises ``KubeError`` or ``AwsError``.
    """
    pools = [pool for pool in site.pools if workers_of(pool.meta.annotations) and not pool.faults]
    pools = [pool for pool in pools if not chosen or workers_of(pool.meta.annotations).intersection(chosen)]
    if not pools:
        return {}
    machines = workers_with_disks(site.api, site.session)
    classes = {one.meta.name: (one.spec, resolved) for one, resolved in site.resolved if one.spec is not None}
    found = dict[str, Finding]()
    for pool in pools:
        own = [one for one in machines if one.worker.node in workers_of(pool.meta.annotations)]
        if own and pool.node_class in classes:
            sharing = [other.name for other in site.pools if other.node_class == pool.node_class and other != pool]
            if finding := _compared(_NewNodes(pool, *classes[pool.node_class]), own, sharing):
                found[pool.name] = finding
    return found


def _compared(new: _NewNodes, workers: Sequence[FixedWorker], sharing: Sequence[str]) -> Finding | None:
    """Return the warning for one pool, or None. ``sharing`` has the other pools of its class."""
    having = defaultdict[WorkerAttribute, list[str]](list)
    for machine in workers:
        for trait in traits_of(machine):
            having[trait].append(machine.worker.node)
    before = recorded(new.pool.meta.annotations)
    gained = [trait for trait in sorted(having) if str(trait) not in (before or ()) and new.lack(trait)]
    keys = {trait[:2] for trait in having}
    lost = [trait for trait in new.traits() if trait[:2] not in keys and (before is None or _is_among(trait, before))]
    if not (gained or lost):
        return None

    by_workers = defaultdict[str, list[str]](list)
    for trait in gained:
        nodes = having[trait]
        by_workers[f"{', '.join(nodes)} {'has' if len(nodes) == 1 else 'have'}"].append(_named(trait))
    clauses = [f"{who} {' and '.join(named)}, which new nodes lack" for who, named in by_workers.items()]
    if lost:
        clauses.append(f"new nodes get {' and '.join(map(_named, lost))}, which none of the pool's workers has")
    return Finding(CHECK, "warn", f"{new.pool.name}: {'; '.join(clauses)}", _advice(new, gained, lost, having, sharing))


def _is_among(trait: WorkerAttribute, before: Collection[str]) -> bool:
    """Return whether the workers had this trait. Any disk of the same device counts."""
    return str(trait) in before or (trait.kind == "disk" and any(one.startswith(f"{trait}=") for one in before))


def _advice(
    new: _NewNodes,
    gained: Sequence[WorkerAttribute],
    lost: Sequence[WorkerAttribute],
    now: Collection[WorkerAttribute],
    sharing: Sequence[str],
) -> str:
    """Return the edit that makes the pool follow its workers, and the one that accepts the difference."""
    of_class = f"EC2NodeClass {new.pool.node_class}" + f" (also of {', '.join(sharing)})" * bool(sharing)

    def place(trait: WorkerAttribute) -> str:
        owner = f"NodePool {new.pool.name}" if trait.kind in {"label", "taint"} else of_class
        return f"{_PLACES[trait.kind][1]} of {owner}"

    keys = {trait[:2] for trait in new.traits()}
    edits = list[str]()
    for trait in gained:
        if trait.kind == "disk" and trait[:2] in keys:  # its other fields stay, such as its encryption
            edits.append(f"set {inline(new.disk_edit(trait))[1:-1]} for {trait.key} in {place(trait)}")
        else:
            instead = ", in place of the old one" * (trait.kind == "profile" or trait[:2] in keys)
            edits.append(f"put {_written(trait, new)} into {place(trait)}{instead}")
    edits += [f"take {_named(trait)} out of {place(trait)}" for trait in lost]
    if any(trait.kind in _IN_POLICIES for trait in gained):
        edits.append("then update the daemon's rights: `joinery install && sh joinery/iam.sh`")
    replacing = ", which replaces its nodes" * (bool(lost) or any(trait.kind != "subnet" for trait in gained))
    return (
        f"to follow in your pools.yaml, {'; '.join(edits)}; apply the file{replacing}: {APPLY_POOLS}; if the "
        f"difference is meant, give NodePool {new.pool.name} this annotation instead, and no node is replaced: "
        f"{names.WORKER_TRAITS}: '{annotation_of(now)}'"
    )


def _named(trait: WorkerAttribute) -> str:
    """Return a trait for a sentence, with labels and taints as kubectl spells them."""
    key, colon, effect = trait.key.partition(":") if trait.kind == "taint" else (trait.key, "", "")
    value = f"={trait.value}" * bool(trait.value)
    if trait.kind == "disk" and trait.value:
        value = " of {} GiB {}".format(*trait.value.split("/"))
    return f"{_PLACES[trait.kind][0]} {key}{value}{colon}{effect}"


def _written(trait: WorkerAttribute, new: _NewNodes) -> str:
    """Return a trait as a manifest has it."""
    match trait.kind:
        case "profile":
            return inline({"instanceProfile": trait.key})[1:-1]
        case "label":
            return inline({trait.key: trait.value})[1:-1]
        case "taint":
            key, _, effect = trait.key.partition(":")
            return inline({"key": key} | ({"value": trait.value} if trait.value else {}) | {"effect": effect})
        case "disk":
            return inline({"deviceName": trait.key, "ebs": new.disk_edit(trait)})
    return inline({"id": trait.key})
