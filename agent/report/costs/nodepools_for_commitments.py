"""Lists Reserved Instances and Savings Plans, and writes NodePools that use them up before anything else is bought."""

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from statistics import median
from typing import Any, Final

import msgspec

from agent.aws.bundled_instance_types import LABEL
from agent.aws.commitments import LINUX, ReservedInstances, SavingsPlan
from agent.core.scheduling.requirements import normalized
from agent.manifests.yaml_writer import dumped
from agent.model import names
from agent.model.ec2 import InstanceType
from agent.model.kubernetes import NodePool
from agent.model.reasons import count
from agent.model.scheduling_constraints import Requirement
from agent.report.formatting.columns import aligned
from agent.report.formatting.money_and_units import percent
from agent.report.plans.instance_types import list_instance_types
from agent.report.plans.plan_text import money

Commitment = ReservedInstances | SavingsPlan
WEIGHT: Final = 100
"""The highest weight that a NodePool may have."""
_SIZE_FLEXIBLE: Final = re.compile(r"[cmrixzd][0-9]")
"""Families whose regional Reserved Instances cover every size, in proportion to its vCPUs."""


class PaidPool(msgspec.Struct, frozen=True):
    """The name suffix and requirements of a NodePool that launches only prepaid instances."""

    suffix: str
    """The end of the NodePool's name."""
    requirements: tuple[Requirement, ...]


class Coverage(msgspec.Struct, frozen=True):
    """The number of vCPUs that one commitment (Reserved Instances or a Savings Plan) pays for in a NodePool."""

    commitment: Commitment
    pool: PaidPool
    vcpus: float = 0
    unusable: str = ""
    """Why the pool cannot use the commitment; empty if it can."""


def table(commitments: Iterable[Commitment]) -> str:
    """Return a text table with one row per commitment."""
    rows = [("KIND", "AMOUNT", "COVERS", "IN USE", "ENDS", "ID")]
    rows += [(*describe(one), percent(one.used), end_date(one), one.id) for one in commitments]
    return "\n".join(aligned(rows)) + "\n"


def coverage(
    commitment: Commitment, pool: NodePool, types: Sequence[InstanceType], rates: Mapping[str, int]
) -> Coverage:
    """Return how many vCPUs a commitment pays for in a NodePool, or why the pool cannot use the commitment.

    What other instances use of it does not count. For a Savings Plan the number is an estimate, based on the median
    rate per vCPU of the allowed instance types.

    Args:
        commitment: Reserved Instances or a Savings Plan.
        pool: The existing NodePool from which the prepaid pool is copied.
        types: The region's instance types.
        rates: For a Savings Plan, its nano-dollars per hour by instance type in this region.
    """
    paid = _paid_pool(commitment)
    kept = tuple(r for r in pool.requirements if normalized(r.key) != names.CAPACITY_TYPE)
    copy = msgspec.structs.replace(pool, requirements=kept + paid.requirements, limits={})
    allowed = [entry.type for entry in list_instance_types(types, copy) if not entry.out]
    vcpus: dict[str, float] = {kind.name: kind.capacity.cpu_milli / 1000 for kind in types}
    if isinstance(commitment, ReservedInstances) and (commitment.platform, commitment.tenancy) != (LINUX, "default"):
        return Coverage(commitment, paid, unusable="it is not for Linux on shared hosts")
    if not allowed:
        return Coverage(commitment, paid, unusable=f"NodePool {pool.name} allows no instance that it covers")
    if not (left := 1 - commitment.used):
        return Coverage(commitment, paid, unusable="running instances use all of it")
    if isinstance(commitment, ReservedInstances):
        return Coverage(commitment, paid, round(left * commitment.count, 6) * vcpus.get(commitment.instance_type, 0))
    per_vcpu = [rates[kind.name] / vcpus[kind.name] for kind in allowed if kind.name in rates]
    if not per_vcpu:
        return Coverage(commitment, paid, unusable="it has no rates for this region")
    return Coverage(commitment, paid, left * commitment.commitment_nano_usd / median(per_vcpu))


def manifests(source: Mapping[str, Any], coverages: Iterable[Coverage], share: float) -> Iterator[str]:
    """Yield YAML manifests that make Joinery use up the commitments before it buys other instances.

    Commitments that cover the same instances form a group. Each group gets a copy of the NodePool ``source`` and a
    NodeOverlay. Unusable commitments are skipped. ``share`` is the fraction of each commitment that this cluster may
    use, from 0 to 1.
    """
    by_pool: defaultdict[PaidPool, list[Coverage]] = defaultdict(list)
    for one in coverages:
        if not one.unusable:
            by_pool[one.pool].append(one)
    for paid, covering in by_pool.items():
        name = f"{source['metadata']['name']}-paid-{paid.suffix}".replace(".", "-")
        lines = [
            f"# {share:.0%} of {'the rest of ' * bool(c.commitment.used)}"
            f"{' '.join(describe(c.commitment)[:2])} ({c.commitment.id}): "
            f"{count(int(c.vcpus * share), 'vCPU')}. Take them off the limit on {end_date(c.commitment)}.\n"
            for c in covering
        ]
        limit = sum(int(c.vcpus * share) for c in covering)
        yield "".join(lines) + dumped(_node_pool(source, name, paid, limit))
        yield dumped(_overlay(name))


def _paid_pool(commitment: Commitment) -> PaidPool:
    """Return the requirements and name suffix for a NodePool that launches only what the commitment covers."""
    if isinstance(commitment, SavingsPlan):
        wanted = {f"{LABEL}family": commitment.family}
        suffix = f"{commitment.family or 'compute'}-plan"
    elif not commitment.zone and _SIZE_FLEXIBLE.match(commitment.instance_type):
        suffix = commitment.instance_type.partition(".")[0]
        wanted = {f"{LABEL}family": suffix}
    else:
        wanted = {names.INSTANCE_TYPE: commitment.instance_type, names.ZONE: commitment.zone}
        suffix = "-".join(filter(None, (commitment.instance_type, commitment.zone.rpartition("-")[2])))
    wanted = {names.CAPACITY_TYPE: "on-demand"} | wanted
    return PaidPool(suffix, tuple(Requirement(key, "In", (value,)) for key, value in wanted.items() if value))


def _node_pool(source: Mapping[str, Any], name: str, paid: PaidPool, vcpus: int) -> dict[str, Any]:
    """Return a copy of the NodePool manifest ``source``, restricted to the prepaid instances.

    The copy has the highest possible weight. Its only limit is ``vcpus`` CPUs.
    """
    template = source["spec"]["template"]
    written = template["spec"].get("requirements") or ()
    # minValues asks for variety, which one family cannot give.
    requirements = [
        {field: value for field, value in r.items() if field != "minValues"}
        for r in written
        if normalized(r["key"]) != names.CAPACITY_TYPE
    ]
    requirements += [{"key": r.key, "operator": r.operator, "values": list(r.values)} for r in paid.requirements]
    spec = source["spec"] | {
        "template": template | {"spec": template["spec"] | {"requirements": requirements}},
        "weight": WEIGHT,
        "limits": {"cpu": vcpus},
    }
    time_zone = (source["metadata"].get("annotations") or {}).get(names.TIME_ZONE)
    metadata = {"name": name} | ({"annotations": {names.TIME_ZONE: time_zone}} if time_zone else {})
    return {"apiVersion": "karpenter.sh/v1", "kind": "NodePool", "metadata": metadata, "spec": spec}


def _overlay(name: str) -> dict[str, Any]:
    """Return a NodeOverlay manifest that makes the instances of the NodePool ``name`` count as almost free."""
    spec = {
        "requirements": [{"key": names.NODEPOOL, "operator": "In", "values": [name]}],
        "priceAdjustment": "-99.9%",
    }
    return {"apiVersion": "karpenter.sh/v1alpha1", "kind": "NodeOverlay", "metadata": {"name": name}, "spec": spec}


def describe(commitment: Commitment) -> tuple[str, str, str]:
    """Return the kind of a commitment, its amount, and what it covers."""
    if isinstance(commitment, SavingsPlan):
        kind = "EC2 Instance Savings Plan" if commitment.family else "Compute Savings Plan"
        covers = f"{commitment.family} in {commitment.region}" if commitment.family else "all instances"
        return kind, money(commitment.commitment_nano_usd), covers
    tenancy = f", {commitment.tenancy}" if commitment.tenancy != "default" else ""
    covers = f"{commitment.platform} in {commitment.zone or 'any zone'}{tenancy}"
    return "Reserved Instances", f"{commitment.count} {commitment.instance_type}", covers


def end_date(commitment: Commitment) -> str:
    """Return the day on which a commitment ends."""
    return f"{commitment.ends_at:%Y-%m-%d}" if commitment.ends_at is not None else "an unknown day"
