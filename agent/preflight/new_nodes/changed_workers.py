"""Warns if the workers from which a NodePool was imported have changed since, so that its new nodes differ from them.

`joinery import node` copies the "traits" of fixed workers (nodes that Joinery did not launch) into a NodePool and its
EC2NodeClass: security groups, instance profile, subnets, labels, taints and disks. If somebody later adds a security
group to a worker, for example, new nodes lack it, and pods may break when they move there.

The import also records the workers' traits in the pool's annotation ``names.WORKER_TRAITS``. Two kinds of differences
are reported, with the edit that removes them:

* A gained trait: some worker has it, new nodes lack it, and it is not in the annotation.
* A lost trait: new nodes get it, none of the pool's workers has it, and it is in the annotation.

Any other difference means that the user has edited the pool, or has accepted the difference by updating the annotation.
A pool that Joinery 0.12.0 imported has no annotation, so all of its differences are reported.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from agent.aws.nodeclass_resolution import ResolvedClass
from agent.manifests import EC2NodeClassSpec
from agent.manifests.yaml_writer import dump_inline
from agent.migration.existing_nodepools import workers_of
from agent.migration.worker_inventory import FixedWorker, read_workers_with_disks
from agent.migration.worker_traits import (
    WorkerTrait,
    format_traits_annotation,
    label_traits,
    read_recorded_traits,
    split_disk_value,
    traits_of,
)
from agent.model import names
from agent.model.commands import APPLY_POOLS
from agent.model.kubernetes import NodePool
from agent.model.quantity import parse_amount
from agent.preflight.check_context import CheckContext
from agent.preflight.finding import Finding

CHECK: Final = "changed-workers"


class _TraitWording(NamedTuple):
    """How messages refer to a kind of trait."""

    noun: str
    manifest_path: str


_WORDING_BY_KIND: Final = {
    "group": _TraitWording("the security group", "spec.securityGroupSelectorTerms"),
    "profile": _TraitWording("the instance profile", "spec"),
    "subnet": _TraitWording("the subnet", "spec.subnetSelectorTerms"),
    "label": _TraitWording("the label", "spec.template.metadata.labels"),
    "taint": _TraitWording("the taint", "spec.template.spec.taints"),
    "disk": _TraitWording("the disk", "spec.blockDeviceMappings"),
}
_KINDS_IN_NODEPOOL: Final = frozenset({"label", "taint"})
"""The other kinds are set in the EC2NodeClass."""
_KINDS_IN_IAM_POLICY: Final = frozenset({"group", "profile", "subnet"})
"""The daemon's IAM policy names these resources, so a new one has to be added there too."""
_GP3_DEFAULT_IOPS: Final = 3000
_GP3_DEFAULT_THROUGHPUT: Final = 125
_GIB: Final = 1 << 30


class _NewNodes(NamedTuple):
    """A NodePool with its EC2NodeClass, which together determine the traits of new nodes."""

    pool: NodePool
    spec: EC2NodeClassSpec
    resolved: ResolvedClass

    def traits(self) -> Iterator[WorkerTrait]:
        """Yield the traits that can count as lost, which excludes subnets and the profile.

        A disk has only its device name here, and no value.
        """
        for group_id in self.resolved.security_groups:
            yield WorkerTrait("group", group_id)
        yield from label_traits(self.pool.labels)
        for taint in self.pool.taints:
            yield WorkerTrait("taint", f"{taint.key}:{taint.effect}", taint.value)
        for mapping in self.spec.block_device_mappings:
            if mapping.device_name:
                yield WorkerTrait("disk", mapping.device_name)

    def would_lack(self, trait: WorkerTrait) -> bool:
        """Return whether new nodes lack a worker's trait. False if that is unknown because the class is unresolved."""
        match trait.kind:
            case "profile":
                profile = self.resolved.instance_profile or self.spec.instance_profile
                return bool(profile) and profile != trait.key
            case "subnet":
                subnet_ids = {subnet.id for subnet in self.resolved.subnets}
                return bool(subnet_ids) and trait.key not in subnet_ids
            case "group" if not self.resolved.security_groups:
                return False
            case "label" if any(requirement.key == trait.key for requirement in self.pool.requirements):
                return False  # the pool leaves this label's value to the pods' selectors
            case "disk":
                return bool(self.ebs_fields_to_set(trait))
        return trait not in self.traits()  # a taint, or a group or label that the cases above let through

    def ebs_fields_to_set(self, disk: WorkerTrait) -> dict[str, object]:
        """Return the fields of ``ebs`` that the class needs to match a worker's disk; empty if it is good enough."""
        size_gib, volume_type, iops_text, throughput_text = split_disk_value(disk)
        iops = int(iops_text or 0)
        throughput = int(throughput_text or 0)
        worker_fields = {
            "volumeSize": f"{size_gib}Gi",
            "volumeType": volume_type,
            "iops": iops,
            "throughput": throughput,
        }

        mappings = self.spec.block_device_mappings
        ebs = next((mapping.ebs for mapping in mappings if mapping.device_name == disk.key), None)
        if ebs is None:  # the class lacks the disk, so return a whole new entry
            return {field: value for field, value in worker_fields.items() if value} | {"encrypted": True}
        # A larger or faster disk is good enough, and so is a size or type that the class leaves unset.
        needs_change = {
            "volumeSize": ebs.volume_size is not None and parse_amount(ebs.volume_size) < int(size_gib) * _GIB,
            "volumeType": ebs.volume_type not in {None, volume_type},
            "iops": (ebs.iops or _GP3_DEFAULT_IOPS) < iops,
            "throughput": (ebs.throughput or _GP3_DEFAULT_THROUGHPUT) < throughput,
        }
        return {field: value for field, value in worker_fields.items() if needs_change[field]}


def check_changed_workers(context: CheckContext) -> Iterator[Finding]:
    """Warn about each pool whose workers have changed since it was imported."""
    yield from find_outdated_pools(context).values()


def find_outdated_pools(context: CheckContext, worker_names: Collection[str] = ()) -> dict[str, Finding]:
    """Return a warning for each pool whose workers have changed, by pool name. Raises ``KubeError`` or ``AwsError``.

    If ``worker_names`` is not empty, only the pools that were imported from one of those workers are checked.
    """
    # ``workers_of`` returns the names of the workers from which a pool was imported.
    pools = [pool for pool in context.pools if workers_of(pool.meta.annotations) and not pool.faults]
    if worker_names:
        pools = [pool for pool in pools if workers_of(pool.meta.annotations).intersection(worker_names)]
    if not pools:
        return {}

    fixed_workers = read_workers_with_disks(context.api, context.session)
    class_by_name = {
        manifest.meta.name: (manifest.spec, resolved)
        for manifest, resolved in context.resolved_classes
        if manifest.spec is not None
    }
    warning_by_pool: dict[str, Finding] = {}
    for pool in pools:
        source_names = workers_of(pool.meta.annotations)
        source_workers = [fixed for fixed in fixed_workers if fixed.worker.node in source_names]
        if not source_workers or pool.node_class not in class_by_name:
            continue  # there is nothing to compare
        spec, resolved = class_by_name[pool.node_class]
        sibling_pools = [other.name for other in context.pools if other.node_class == pool.node_class and other != pool]
        warning = _compare_with_workers(_NewNodes(pool, spec, resolved), source_workers, sibling_pools)
        if warning is not None:
            warning_by_pool[pool.name] = warning
    return warning_by_pool


def _compare_with_workers(
    new_nodes: _NewNodes, workers: Sequence[FixedWorker], sibling_pools: Sequence[str]
) -> Finding | None:
    """Return the warning for one pool, or None. ``sibling_pools`` are the other pools that use its class."""
    nodes_by_trait: dict[WorkerTrait, list[str]] = defaultdict(list)
    for fixed in workers:
        for trait in traits_of(fixed):
            nodes_by_trait[trait].append(fixed.worker.node)
    recorded_traits = read_recorded_traits(new_nodes.pool.meta.annotations)  # None if the pool has no annotation

    gained = []
    for trait in sorted(nodes_by_trait):
        is_recorded = recorded_traits is not None and str(trait) in recorded_traits
        if not is_recorded and new_nodes.would_lack(trait):
            gained.append(trait)

    # A trait whose value has changed counts as gained, and not also as lost.
    worker_keys = {_kind_and_key(trait) for trait in nodes_by_trait}
    lost = []
    for trait in new_nodes.traits():
        if _kind_and_key(trait) in worker_keys:
            continue
        if recorded_traits is None or _workers_had(trait, recorded_traits):
            lost.append(trait)

    if not gained and not lost:
        return None
    message = f"{new_nodes.pool.name}: {_describe_differences(gained, lost, nodes_by_trait)}"
    return Finding(CHECK, "warn", message, _advice(new_nodes, gained, lost, nodes_by_trait, sibling_pools))


def _kind_and_key(trait: WorkerTrait) -> tuple[str, str]:
    """Return what identifies a trait regardless of its value."""
    return trait.kind, trait.key


def _workers_had(trait: WorkerTrait, recorded_traits: Collection[str]) -> bool:
    """Return whether the annotation has this trait of new nodes. For a disk, any with the same device name counts."""
    if str(trait) in recorded_traits:
        return True
    # ``_NewNodes.traits`` gives "disk:/dev/sdb", and the annotation has "disk:/dev/sdb=100/gp3/3000/125".
    return trait.kind == "disk" and any(entry.startswith(f"{trait}=") for entry in recorded_traits)


def _describe_differences(
    gained: Sequence[WorkerTrait],
    lost: Sequence[WorkerTrait],
    nodes_by_trait: Mapping[WorkerTrait, list[str]],
) -> str:
    """Return a text such as "a, b have the label team=x, which new nodes lack", grouping traits by their workers."""
    traits_by_subject: dict[str, list[str]] = defaultdict(list)
    for trait in gained:
        nodes = nodes_by_trait[trait]
        verb = "has" if len(nodes) == 1 else "have"
        traits_by_subject[f"{', '.join(nodes)} {verb}"].append(_describe_trait(trait))

    parts = [f"{subject} {' and '.join(traits)}, which new nodes lack" for subject, traits in traits_by_subject.items()]
    if lost:
        lost_traits = " and ".join(_describe_trait(trait) for trait in lost)
        parts.append(f"new nodes get {lost_traits}, which none of the NodePool's workers has")
    return "; ".join(parts)


def _advice(
    new_nodes: _NewNodes,
    gained: Sequence[WorkerTrait],
    lost: Sequence[WorkerTrait],
    worker_traits: Collection[WorkerTrait],
    sibling_pools: Sequence[str],
) -> str:
    """Return the user's two options: edit the manifests to match the workers, or accept the difference."""
    pool = new_nodes.pool
    existing_keys = {_kind_and_key(trait) for trait in new_nodes.traits()}
    edits = []
    for trait in gained:
        location = _describe_location(trait, pool, sibling_pools)
        is_already_set = _kind_and_key(trait) in existing_keys
        if trait.kind == "disk" and is_already_set:
            # Name only the fields that differ, so that the disk keeps the others, such as its encryption.
            fields = _format_yaml_fields(new_nodes.ebs_fields_to_set(trait))
            edits.append(f"set {fields} for {trait.key} in {location}")
        else:
            replaces_entry = trait.kind == "profile" or is_already_set  # a class has only one profile
            suffix = ", in place of the old one" if replaces_entry else ""
            edits.append(f"add {_format_as_yaml(trait, new_nodes)} to {location}{suffix}")
    for trait in lost:
        edits.append(f"remove {_describe_trait(trait)} from {_describe_location(trait, pool, sibling_pools)}")
    if any(trait.kind in _KINDS_IN_IAM_POLICY for trait in gained):
        edits.append("then update the daemon's permissions: `joinery install && sh joinery/iam.sh`")

    # Every edit makes the existing nodes drift, except adding a subnet.
    causes_drift = bool(lost) or any(trait.kind != "subnet" for trait in gained)
    drift_warning = ", which replaces the NodePool's nodes" if causes_drift else ""
    return (
        f"to make new nodes match the workers, in your pools.yaml {'; '.join(edits)}; apply the file{drift_warning}: "
        f"{APPLY_POOLS}; if the difference is intended, give NodePool {pool.name} this annotation instead, which "
        f"replaces no node: {names.WORKER_TRAITS}: '{format_traits_annotation(worker_traits)}'"
    )


def _describe_location(trait: WorkerTrait, pool: NodePool, sibling_pools: Sequence[str]) -> str:
    """Return where the trait is set, such as "spec.subnetSelectorTerms of EC2NodeClass default (also of batch)"."""
    if trait.kind in _KINDS_IN_NODEPOOL:
        owner = f"NodePool {pool.name}"
    else:
        owner = f"EC2NodeClass {pool.node_class}"
        if sibling_pools:
            owner += f" (also used by {', '.join(sibling_pools)})"
    return f"{_WORDING_BY_KIND[trait.kind].manifest_path} of {owner}"


def _describe_trait(trait: WorkerTrait) -> str:
    """Return a text such as "the taint gpu=true:NoSchedule" or "the disk /dev/sdb of 100 GiB gp3"."""
    noun = _WORDING_BY_KIND[trait.kind].noun
    if trait.kind == "disk" and trait.value:
        size_gib, volume_type, *_ = split_disk_value(trait)
        return f"{noun} {trait.key} of {size_gib} GiB {volume_type}"
    value = f"={trait.value}" if trait.value else ""
    if trait.kind == "taint":
        key, colon, effect = trait.key.partition(":")
        return f"{noun} {key}{value}{colon}{effect}"
    return f"{noun} {trait.key}{value}"


def _format_as_yaml(trait: WorkerTrait, new_nodes: _NewNodes) -> str:
    """Return the one-line YAML to add to the manifest for this trait."""
    match trait.kind:
        case "profile":
            return _format_yaml_fields({"instanceProfile": trait.key})
        case "label":
            return _format_yaml_fields({trait.key: trait.value})
        case "taint":
            key, _, effect = trait.key.partition(":")
            if trait.value:
                return dump_inline({"key": key, "value": trait.value, "effect": effect})
            return dump_inline({"key": key, "effect": effect})
        case "disk":
            return dump_inline({"deviceName": trait.key, "ebs": new_nodes.ebs_fields_to_set(trait)})
    return dump_inline({"id": trait.key})  # a selector term for a security group or a subnet


def _format_yaml_fields(fields: dict[str, object]) -> str:
    """Return a mapping as one line of YAML, without the surrounding braces."""
    return dump_inline(fields)[1:-1]
