"""Explains why a pool buys no node for a pod, naming the constraint that leaves no instance type.

An explanation is a chain of counts: all types of the node class, those left by the pool's requirements, then those left
by each constraint of the pod. If two constraints leave no type only in combination, both are named.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

import msgspec

from agent.core.memory_usage.effective_requests import use_and_request
from agent.core.provisioning.bin_packing.offering_index import OF_OFFERINGS, OfferingIndex, lowest, union
from agent.core.provisioning.node_templates import node_template
from agent.core.scheduling.equivalent_pods import PodGroup
from agent.core.scheduling.node_affinity import node_affinity, widest
from agent.core.scheduling.requirements import Requirements, ValueSet, type_labels
from agent.core.scheduling.selectors import as_written
from agent.core.scheduling.taints import describe
from agent.model import names
from agent.model.devices import CLASS_RESOURCE
from agent.model.ec2 import FILE_SYSTEM_PERCENT, SYSTEM_MEMORY_MIB, InstanceType
from agent.model.kubernetes import NodePool
from agent.model.names import PoolName
from agent.model.quantity import format_amount, format_rounded
from agent.model.reasons import Reason, count
from agent.model.resources import (
    ALLOCATIONS,
    DEVICES,
    EPHEMERAL_STORAGE,
    INSTANCE_STORE,
    MEMORY,
    PODS,
    TOO_MANY_DEVICES,
    Resources,
)
from agent.model.user_messages import shell

_TOO_MANY_DEVICES: Final = (
    "with allocationMode All, the largest types would give one claim more than the 32 devices that Kubernetes allows; "
    "use one claim for each DeviceClass, or allow other types that have such devices"
)
NODE_NAME_LABEL: Final = re.compile(r"/(hostname|node|nodename|nodeid)$")
"""Matches the labels by which storage drivers tie a volume to one node."""
_FORMER_NODEPOOL: Final = "karpenter.sh/provisioner-name"
_USABLE_BYTES_PER_GB: Final = 10**9 * (100 - FILE_SYSTEM_PERCENT) // 100 * 9 // 10
"""The bytes per GB of local disk left for pods, after the file system and kubelet's 10 % eviction threshold."""
FEW: Final = 6
"""A label's values are listed in a message only if there are at most this many."""


class _Step(NamedTuple):
    """One constraint in a chain: its description, and the mask of the offerings that meet it on its own."""

    text: str
    mask: int
    key: str = ""
    """The label key, if the constraint is on a label."""
    resource: int = -1
    """The index of the resource if the constraint is a request, or else -1."""


def explain_no_types(offerings: OfferingIndex, pool: PoolName) -> str:
    """Return a message that explains why the pool has no instance type for any pod, and what to change."""
    template = next(template for template in offerings.templates if template.pool.name == pool)
    allowed = [kind for kind in template.types if type_labels(kind.requirements).overlaps(template.requirements)]
    if allowed and all(kind.allocatable.memory_bytes < 0 for kind in allowed):
        return f"{allowed[0].name} has no memory for pods, since {_reserve_text(allowed[0])}; allow larger types"
    every = _class_offerings(offerings, pool)
    chain, left = [_type_count_text(len(template.types))], every.mask(lambda _: True)
    if (there := every.count_types(left)) < len(template.types):
        chain.append(f"{there} that can be bought")
        if not left:
            return f"{' → '.join(chain)}; none of them can be bought at the moment"
    passed: list[_Step] = []
    for step in _pool_steps(every, template.pool):
        if left & step.mask != left:
            chain.append(f"{every.count_types(left & step.mask)} with {step.text}")
        left &= step.mask
        if not left:
            waits = _missing_reservation_text(
                every, template.pool, step.key, Requirements.of(template.pool.requirements)
            )
            return f"{' → '.join(chain)}; {waits or _pool_advice(every, step, _conflicting_step(step, passed))}"
        passed.append(step)
    return f"{' → '.join(chain)} → 0 with room for the DaemonSets that would run there; allow larger types"


def _missing_reservation_text(every: OfferingIndex, pool: NodePool, key: str, required: Requirements) -> str:
    """Return a message if the requirement on ``key`` asks for a capacity reservation that the node class lacks.

    Returns "" in every other case.
    """
    values = required.get(key)
    wanted = key in names.OF_RESERVATIONS or (key == names.CAPACITY_TYPE and values.allows("reserved"))
    if not wanted or every.select(Requirements({key: values})):
        return ""
    found = f"EC2NodeClass {pool.node_class} finds no such capacity reservation now"
    return f"{found}; if one has yet to begin, pods wait for it"


def _pool_advice(every: OfferingIndex, step: _Step, partner: _Step | None) -> str:
    """Return advice for a pool whose requirements together match no instance type.

    ``step`` is the requirement that ruled out the last remaining types. ``partner`` is an earlier requirement that
    contradicts ``step``, if there is one.
    """
    if not step.mask:
        there = every.values(-1, step.key)
        known = f"; there are {', '.join(sorted(there))}" if 0 < len(there) <= FEW else ""
        return f"no type has that{known}; change the NodePool's requirement"
    if partner is None:
        return "each requirement leaves some types, but all together leave none; change one of them"
    return f"no type has both {partner.text} and {step.text}; change one of the NodePool's requirements"


def suitable_offerings(offerings: OfferingIndex, pool: PoolName, group: PodGroup) -> int:
    """Return the mask of the pool's offerings that suit a pod of the group in taints, labels and room."""
    taints = next(t.pool.taints for t in offerings.templates if t.pool.name == pool)
    if group.rules.repelled_by(taints) is not None:
        return 0
    fitting = offerings.with_room_for(offerings.vector(group.requests)) & offerings.of_pool(pool)
    return union(offerings.select(wanted) for wanted in group.alternatives) & fitting


def why_incompatible(offerings: OfferingIndex, pool: NodePool, group: PodGroup) -> Reason:
    """Return the reason why no offering of the pool suits a pod of the group."""
    taint = group.rules.repelled_by(pool.taints)
    if taint is not None:
        sentence = f"NodePool {pool.name} has the taint {describe(taint)}, which the pod does not tolerate"
        return Reason("FailedScheduling", sentence)
    if not group.alternatives:
        return Reason("FailedScheduling", "the pod's nodeSelector and node affinity contradict each other")
    template = next(template for template in offerings.templates if template.pool.name == pool.name)
    if not template.types:
        sentence = "has no instance types to choose from: none is offered in the zones of its EC2NodeClass"
        return Reason("NoCompatibleInstanceTypes", f"NodePool {pool.name} {sentence}")
    members = offerings.of_pool(pool.name) & offerings.every
    if not members:
        return Reason("NoCompatibleInstanceTypes", f"NodePool {pool.name}: {explain_no_types(offerings, pool.name)}")
    if why := _why_devices_missing(offerings, pool, members, group):
        return Reason("FailedScheduling", f"NodePool {pool.name}: {why}")
    others = len(widest(group.alternatives)) - 1
    also = "; the other alternatives of its node affinity leave none either" if others > 1 else ""
    also = "; the other alternative of its node affinity leaves none either" if others == 1 else also
    sentence = _explain_narrowing(offerings, pool, members, group)
    return Reason("FailedScheduling", f"NodePool {pool.name}: {sentence}{also}")


def _why_devices_missing(offerings: OfferingIndex, pool: NodePool, members: int, group: PodGroup) -> str:
    """Return why the pool's nodes would lack the pod's devices, if one of its types would otherwise suit the pod.

    Returns "" in every other case. ``members`` is the mask of the pool's offerings.
    """
    needed = [missing for missing in pool.missing_devices if group.requests.amount(missing.resource)]
    if not needed:
        return ""
    selected = union(offerings.select(wanted) for wanted in group.alternatives) & members
    suitable = selected & offerings.mask(lambda one: group.requests.fits_in(one.type.allocatable))
    kinds = [name for name, mask in offerings.of_type.items() if mask & suitable]
    # The reason that keeps the most types away is the one to mend.
    counted = {missing.why: sum(map(missing.affects, kinds)) for missing in needed}
    return max((why for why in counted if counted[why]), key=counted.__getitem__, default="")


def _explain_narrowing(offerings: OfferingIndex, pool: NodePool, members: int, group: PodGroup) -> str:
    """Return a message that shows how the pod's constraints narrow the pool's types down to none, with advice.

    ``members`` is the mask of the pool's offerings.
    """
    total, there = len(node_types(offerings, pool.name)), offerings.count_types(members)
    chain, left, passed = [_type_count_text(total)], members, list[_Step]()
    if there < total:
        chain.append(f"{there} of the pool")
    for step in _pod_steps(offerings, members, group):
        if left & step.mask != left:
            chain.append(f"{offerings.count_types(left & step.mask)} with {step.text}")
        if not left & step.mask:
            partner = _conflicting_step(step, passed)
            advice = (
                _step_advice(offerings, pool, (left, step), group)
                if partner is None
                else _pair_advice(offerings, step, partner, group)
            )
            return f"{' → '.join(chain)}; {advice}"
        left &= step.mask
        passed.append(step)
    return f"{' → '.join(chain)}; each of its constraints leaves some types, but all together leave none"


def node_types(offerings: OfferingIndex, pool: PoolName) -> Sequence[object]:
    """Return the instance types of the pool's node class."""
    return next(t.types for t in offerings.templates if t.pool.name == pool)


def _class_offerings(offerings: OfferingIndex, pool: PoolName) -> OfferingIndex:
    """Return an index of all offerings of the pool's node class, ignoring the pool's requirements and DaemonSets."""
    template = next(template for template in offerings.templates if template.pool.name == pool)
    free = node_template(msgspec.structs.replace(template.pool, requirements=(), labels={}), template.types)
    return offerings.once((_class_offerings, pool), lambda: OfferingIndex((free,), offerings.resources, ()))


def _pool_steps(every: OfferingIndex, pool: NodePool) -> Iterator[_Step]:
    """Yield a step for each of the pool's requirements that depends on the instance, in their written order."""
    decided = {*OF_OFFERINGS, names.INSTANCE_TYPE, *every.templates[0].decided}
    required = Requirements.of(pool.requirements) & Requirements.from_labels(pool.labels)
    for key, values in required:
        if key in decided:
            yield _Step(_requirement_text(key, values), every.select(Requirements({key: values})), key)


def _pod_steps(offerings: OfferingIndex, members: int, group: PodGroup) -> Iterator[_Step]:
    """Yield the pod's constraints as steps: first its label requirements, then its resource requests.

    Only the first alternative of its node affinity is used. Each step has the offerings in ``members`` that meet it.
    """
    for key, values in widest(group.alternatives)[0]:
        yield _Step(_requirement_text(key, values), offerings.select(Requirements({key: values})) & members, key)
    amounts = offerings.vector(group.requests)
    for place, (name, amount) in enumerate(zip(offerings.resources, amounts, strict=True)):
        if amount > 0:
            text = _amount_text(name, amount)
            if name == MEMORY and group.example.excess_bytes:
                text += f" ({use_and_request(group.example)})"
            yield _Step(text, _with_amount(offerings, place, amount) & members, resource=place)


def _amount_text(name: str, amount: int) -> str:
    """Return the description of a resource request for a message."""
    if name.startswith(ALLOCATIONS):
        return "the devices that the pod claims"
    if name.startswith(DEVICES):
        return f"{count(amount, 'free device')} of {name.removeprefix(DEVICES)}"
    return f"{name} ≥ {format_amount(name, amount)} free for pods" if name != PODS else "room for a pod"


def _with_amount(offerings: OfferingIndex, place: int, amount: int) -> int:
    """Return the mask of the offerings that have room for ``amount`` of the resource with index ``place``."""
    return offerings.with_room_for(tuple([amount * (n == place) for n in range(len(offerings.resources))]))


def _conflicting_step(step: _Step, passed: Iterable[_Step]) -> _Step | None:
    """Return the first of the ``passed`` steps that has no offering in common with ``step``.

    Returns None if there is no such step, or if ``step`` matches no offering even on its own.
    """
    return next((other for other in passed if step.mask and not other.mask & step.mask), None)


def describe_volume(group: PodGroup, key: str) -> str:
    """Return the words "its volume ..." for a message, if the pod needs the label ``key`` only for its volume.

    Returns "" in every other case.
    """
    pod = group.example
    of_volumes = any(key in Requirements.of(term).by_key for term in pod.volume_terms)
    if not of_volumes or any(key in term.by_key for term in node_affinity(pod)):
        return ""
    return f"its volume (PersistentVolumeClaim {' or '.join(pod.claims)})" if pod.claims else "its volume"


def _pair_advice(offerings: OfferingIndex, step: _Step, partner: _Step, group: PodGroup) -> str:
    """Return advice for a pod with two constraints, ``step`` and ``partner``, that no instance type meets together."""
    if step.resource < 0:
        both = f"no type has both {partner.text} and {step.text}"
        for other, mine in ((partner, step), (step, partner)):
            if volume := describe_volume(group, other.key):
                return f"{both}; {volume} needs {other.text}: remove {mine.text} from the pod"
        return f"{both}; remove one of them from the pod"
    if offerings.resources[step.resource].startswith(TOO_MANY_DEVICES):
        return _TOO_MANY_DEVICES
    if offerings.resources[step.resource].startswith(ALLOCATIONS):
        return f"those with {partner.text} have no such devices: change the claim, or allow other types"
    most = _most_room_text(offerings, partner.mask, step.resource, group)
    remove = "" if describe_volume(group, partner.key) else f", or remove {partner.text}"
    return f"those with {partner.text} have at most {most}: ask for less{remove}"


def _step_advice(offerings: OfferingIndex, pool: NodePool, at: tuple[int, _Step], group: PodGroup) -> str:
    """Return advice for a pod with a constraint that none of the pool's instance types meets.

    ``at`` is a pair. It holds the mask of the offerings that met all earlier constraints, and the failing constraint.
    """
    left, step = at
    every = _class_offerings(offerings, pool.name)
    if step.resource >= 0:
        most = _most_room_text(offerings, left, step.resource, group)
        amount = offerings.vector(group.requests)[step.resource]
        partner = _excluding_requirement(every, pool, _with_amount(every, step.resource, amount))
        if most == "0" and offerings.resources[step.resource] == INSTANCE_STORE:
            return (
                "its volume needs local NVMe disks that its CSI driver supports: allow types such as m6id, in an "
                "EC2NodeClass without instanceStorePolicy"
            )
        if most == "0" and offerings.resources[step.resource].startswith(TOO_MANY_DEVICES):
            return _TOO_MANY_DEVICES
        if most == "0" and offerings.resources[step.resource].startswith((ALLOCATIONS, DEVICES)):
            return "allow types that have such devices, or change the claim"
        if most == "0" and offerings.resources[step.resource].startswith(CLASS_RESOURCE) and partner is None:
            return "its DeviceClass is missing, or no type is known to have such devices (docs/nodes/gpu.md)"
        if offerings.resources[step.resource] == MEMORY:
            room = offerings.most(left, step.resource)
            roomiest = offerings.listed[lowest(offerings.with_room_for(offerings.vector(Resources(0, room))) & left)]
            if roomiest.type.overhead.memory_bytes >= max(amount - room, SYSTEM_MEMORY_MIB << 20):
                most += f", since {_reserve_text(roomiest.type)}"
        if partner is not None:
            some = "none" if most == "0" else f"at most {most}"
            return f"those with the NodePool's {partner} have {some}: ask for less, or relax the NodePool"
        if most == "0" and not every.most(every.every, step.resource):
            name = offerings.resources[step.resource]
            return f"no instance type is known to have {name}; if some have it, say so in a NodeOverlay (spec.capacity)"
        if most == "0":
            return "none of these have any: remove it from the pod, or allow types that have some"
        more = "allow larger types"
        if offerings.resources[step.resource] == EPHEMERAL_STORAGE:
            more = _storage_advice(offerings, pool, left, amount)
        return f"the most that these have is {most}: ask for less, or {more}"
    key, values = step.key, widest(group.alternatives)[0].get(step.key)
    if key == names.OS and values.single == "windows":
        return "it is a Windows pod, and Joinery launches only Linux nodes"
    if key in {names.CONTROL_PLANE, "node-role.kubernetes.io/master"}:
        return "it wants a control-plane node, and Joinery launches none; make room there, or remove that from the pod"
    if key == _FORMER_NODEPOOL:
        return f"since Karpenter 0.32 that label is called {names.NODEPOOL}; write that in the pod"
    if volume := describe_volume(group, key):
        if NODE_NAME_LABEL.search(key):
            return f"{volume} is on a node that is there already, and no new one is that node"
        return f"{volume} can only be used there; let the NodePool, and the subnets of its EC2NodeClass, have that"
    if key == names.HOSTNAME:
        return "the name of a new node is not known in advance; remove it from the pod"
    if key == names.NODEPOOL:
        return "the pod asks for another NodePool"
    required = Requirements.of(pool.requirements) & Requirements.from_labels(pool.labels)
    if _lacks_zone_ids(every, key, required):
        return (
            f"only the status of EC2NodeClass {pool.node_class} says which zone has which id, and it is missing: use "
            f"only names or only ids, or add it: `kubectl get ec2nodeclass {shell(pool.node_class)} -o yaml`"
        )
    if not required.get(key).intersects(values):
        has = _requirement_text(key, required.get(key))
        return f"the NodePool has {has}; remove {step.text} from the pod, or allow it in the NodePool"
    if waits := _missing_reservation_text(every, pool, key, widest(group.alternatives)[0]):
        return waits
    partner = _excluding_requirement(every, pool, every.select(Requirements({key: values})))
    if partner is not None:
        return f"no type has both that and the NodePool's {partner}; remove it from the pod, or relax the NodePool"
    there = offerings.values(offerings.of_pool(pool.name), key)
    if not (there or every.values(-1, key)):
        return f"remove it from the pod, or set {key} in the NodePool's spec.template.metadata.labels"
    known = f" (its types have {', '.join(sorted(there))})" if 0 < len(there) <= FEW else ""
    return f"remove it from the pod, or let the NodePool have nodes with {step.text}{known}"


def _storage_advice(offerings: OfferingIndex, pool: NodePool, among: int, wanted_bytes: int) -> str:
    """Return advice on how to get more ephemeral storage.

    Suggests local disks if an offering in the bit mask ``among`` has enough of them, and otherwise a larger root disk.
    """
    of_class = f"EC2NodeClass {pool.node_class}"
    sizes = (int(gb) for gb in offerings.values(among, names.LOCAL_NVME) if gb.isdigit())
    largest_gb = max(sizes, default=0)
    if largest_gb * _USABLE_BYTES_PER_GB < wanted_bytes:
        return f"map a larger root disk in blockDeviceMappings of {of_class}"
    return (
        f"set instanceStorePolicy: RAID0 in {of_class}, so that pods use the local disks of these types "
        f"(up to {largest_gb} GB), which cost nothing extra"
    )


def _lacks_zone_ids(every: OfferingIndex, key: str, required: Requirements) -> bool:
    """Return whether the pod's requirement on ``key`` cannot be checked because the ids of the zones are unknown.

    That happens with manifest files that lack the node class's status. They give no ids, or ids in place of names.
    """
    if key != names.ZONE_ID and not (key == names.ZONE and names.ZONE_ID in required.by_key):
        return False
    return every.values(-1, names.ZONE_ID) <= every.values(-1, names.ZONE)


def _excluding_requirement(every: OfferingIndex, pool: NodePool, mask: int) -> str | None:
    """Return the description of a pool requirement that alone excludes every offering in ``mask``, or None."""
    return next((step.text for step in _pool_steps(every, pool) if mask and step.mask and not step.mask & mask), None)


def _most_room_text(offerings: OfferingIndex, among: int, resource: int, group: PodGroup) -> str:
    """Return the most room for the resource on any offering in the mask ``among``, in Gi if the pods ask in those."""
    name, most = offerings.resources[resource], offerings.most(among, resource)
    if most >> 30 > 0 and format_amount(name, offerings.vector(group.requests)[resource]).endswith(("Gi", "Ti")):
        return f"{(most * 10 >> 30) / 10:g}Gi"
    return format_rounded(name, most)


def _reserve_text(kind: InstanceType) -> str:
    kept = format_rounded(MEMORY, kind.overhead.memory_bytes)
    return f"a node keeps {kept} for its system (see kubelet.systemReserved of the EC2NodeClass)"


def _type_count_text(count: int) -> str:
    return f"{count} type{'' if count == 1 else 's'}"


def _requirement_text(key: str, values: ValueSet) -> str:
    """Return the label requirement as a user would write it, without the prefix ``karpenter.k8s.aws/``."""
    short = key.removeprefix("karpenter.k8s.aws/") if key != names.ARCH else key
    written = (msgspec.structs.replace(r, key=short) for r in values.requirements(key))
    return " and ".join(as_written(r) for r in written) or f"without {short}"
