"""Lists commitments (Reserved Instances and Savings Plans), and writes NodePools that use them, for `joinery prices`.

Joinery chooses instances by list price, so it may launch a cheaper type while a commitment is left unused. To prevent
that, the user can apply a *prepaid pool*, which is a copy of an existing NodePool with these changes:

* Its requirements allow only the on-demand instances that the commitment covers.
* It has the highest weight, so it is tried first.
* Its CPU limit is what the commitment pays for, so further pods fall back to the original pool.

A NodeOverlay makes the prepaid pool's instances count as almost free, so that consolidation does not replace them.
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from statistics import median
from typing import Any, Final

import msgspec

from agent.aws.bundled_instance_types import INSTANCE_LABEL_PREFIX
from agent.aws.commitments import LINUX, ReservedInstances, SavingsPlan
from agent.core.scheduling.requirements import normalize_label_key
from agent.manifests.yaml_writer import dump_manifest
from agent.model import names
from agent.model.ec2 import InstanceType
from agent.model.kubernetes import NodePool
from agent.model.reasons import pluralize
from agent.model.scheduling_constraints import Requirement
from agent.report.formatting.columns import align_columns
from agent.report.formatting.money_and_units import percent
from agent.report.plans.instance_types import list_instance_types
from agent.report.plans.plan_text import format_hourly_price

Commitment = ReservedInstances | SavingsPlan
MAX_POOL_WEIGHT: Final = 100
"""The highest weight that a NodePool may have."""
_SIZE_FLEXIBLE_FAMILIES: Final = re.compile(r"[cmrixzd][0-9]")
"""The families whose regional Reserved Instances cover every size, in proportion to its vCPUs.

Those of T instances cover every size too (see ``commitment_usage``). But t3.nano to t3.large all have 2 vCPUs, so a CPU
limit cannot count them, and their prepaid pool allows only the reserved size.
"""


class PaidPool(msgspec.Struct, frozen=True):
    """What distinguishes a prepaid pool from the NodePool that it is copied from."""

    suffix: str
    """The end of the pool's name."""
    requirements: tuple[Requirement, ...]
    """The requirements that are added."""


class Coverage(msgspec.Struct, frozen=True):
    """The number of vCPUs that one commitment pays for in a prepaid pool."""

    commitment: Commitment
    pool: PaidPool
    vcpus: float = 0
    unusable: str = ""
    """Why the pool cannot use the commitment; empty if it can."""


def table(commitments: Iterable[Commitment]) -> str:
    """Return a text table with one row per commitment."""
    rows = [("KIND", "AMOUNT", "COVERS", "IN USE", "ENDS", "ID")]
    for commitment in commitments:
        rows.append(
            (*describe_commitment(commitment), percent(commitment.used), format_end_date(commitment), commitment.id)
        )
    return "\n".join(align_columns(rows)) + "\n"


def coverage(
    commitment: Commitment, pool: NodePool, types: Sequence[InstanceType], rates: Mapping[str, int]
) -> Coverage:
    """Return how many vCPUs a commitment pays for in a NodePool, or why the pool cannot use the commitment.

    The part that running instances already use is subtracted. For a Savings Plan the number is an estimate, based on
    the median rate per vCPU of the allowed instance types.

    Args:
        commitment: Reserved Instances or a Savings Plan.
        pool: The existing NodePool from which the prepaid pool is copied.
        types: The region's instance types.
        rates: For a Savings Plan, its nano-dollars per hour by instance type in this region.
    """
    paid_pool = _paid_pool(commitment)
    allowed_types = _allowed_types(pool, paid_pool, types)
    vcpus_by_type: dict[str, float] = {
        instance_type.name: instance_type.capacity.cpu_milli / 1000 for instance_type in types
    }
    unused_share = 1 - commitment.used

    if isinstance(commitment, ReservedInstances) and (commitment.platform, commitment.tenancy) != (LINUX, "default"):
        return Coverage(commitment, paid_pool, unusable="it is not for Linux with default tenancy")
    if not allowed_types:
        return Coverage(commitment, paid_pool, unusable=_why_not_allowed(commitment, pool))
    if not unused_share:
        return Coverage(commitment, paid_pool, unusable="running instances use all of it")

    if isinstance(commitment, ReservedInstances):
        # Without rounding, a floating-point error could cost a whole vCPU when the limit is truncated.
        unused_instances = round(unused_share * commitment.count, 6)
        return Coverage(commitment, paid_pool, unused_instances * vcpus_by_type.get(commitment.instance_type, 0))

    type_names = [instance_type.name for instance_type in allowed_types]
    rates_per_vcpu = [rates[name] / vcpus_by_type[name] for name in type_names if name in rates]
    if not rates_per_vcpu:
        return Coverage(commitment, paid_pool, unusable="it has no rates for this region")
    return Coverage(commitment, paid_pool, unused_share * commitment.commitment_nano_usd / median(rates_per_vcpu))


def _why_not_allowed(commitment: Commitment, pool: NodePool) -> str:
    """Return why a prepaid copy of this NodePool could launch nothing."""
    if (
        isinstance(commitment, ReservedInstances)
        and not commitment.zone
        and not _SIZE_FLEXIBLE_FAMILIES.match(commitment.instance_type)
    ):
        return f"NodePool {pool.name} does not allow {commitment.instance_type}"  # other sizes may be covered
    return f"NodePool {pool.name} allows no instance that it covers"


def _allowed_types(pool: NodePool, paid_pool: PaidPool, types: Sequence[InstanceType]) -> list[InstanceType]:
    """Return the instance types that the prepaid copy of this NodePool could launch.

    The requirements must match those that ``_node_pool`` writes into the copy's manifest.
    """
    inherited = tuple(
        requirement for requirement in pool.requirements if normalize_label_key(requirement.key) != names.CAPACITY_TYPE
    )
    copy = msgspec.structs.replace(pool, requirements=inherited + paid_pool.requirements, limits={})
    return [entry.type for entry in list_instance_types(types, copy) if not entry.why_excluded]


def manifests(source: Mapping[str, Any], coverages: Iterable[Coverage], share: float) -> Iterator[str]:
    """Yield the YAML manifests of the prepaid pools, each followed by its NodeOverlay.

    Commitments that cover the same instances share one pool, and unusable ones are skipped. ``source`` is the manifest
    of the NodePool to copy. ``share`` is the fraction of each commitment that this cluster may use, from 0 to 1.
    """
    coverages_by_pool: dict[PaidPool, list[Coverage]] = defaultdict(list)
    for covered in coverages:
        if not covered.unusable:
            coverages_by_pool[covered.pool].append(covered)

    for paid_pool, pool_coverages in coverages_by_pool.items():
        name = f"{source['metadata']['name']}-paid-{paid_pool.suffix}".replace(".", "-")
        comments = "".join(_limit_comment(covered, share) for covered in pool_coverages)
        cpu_limit = sum(int(covered.vcpus * share) for covered in pool_coverages)
        yield comments + dump_manifest(_node_pool(source, name, paid_pool, cpu_limit))
        yield dump_manifest(_overlay(name))


def _limit_comment(covered: Coverage, share: float) -> str:
    """Return a YAML comment line that says how much of the pool's CPU limit comes from this commitment, until when."""
    commitment = covered.commitment
    kind, amount, _scope = describe_commitment(commitment)
    if_partly_used = "the rest of " if commitment.used else ""
    vcpus = pluralize(int(covered.vcpus * share), "vCPU")
    return (
        f"# {share:.0%} of {if_partly_used}{kind} {amount} ({commitment.id}): {vcpus}. Subtract them from "
        f"spec.limits.cpu on {format_end_date(commitment)}.\n"
    )


def _paid_pool(commitment: Commitment) -> PaidPool:
    """Return the requirements and name suffix for a NodePool that launches only what the commitment covers."""
    if isinstance(commitment, SavingsPlan):
        labels = {f"{INSTANCE_LABEL_PREFIX}family": commitment.family}
        suffix = f"{commitment.family or 'compute'}-plan"
    elif not commitment.zone and _SIZE_FLEXIBLE_FAMILIES.match(commitment.instance_type):
        family = commitment.instance_type.partition(".")[0]
        labels = {f"{INSTANCE_LABEL_PREFIX}family": family}
        suffix = family
    else:
        labels = {names.INSTANCE_TYPE: commitment.instance_type, names.ZONE: commitment.zone}
        short_zone = commitment.zone.rpartition("-")[2]  # "1a" for us-east-1a
        suffix = "-".join(part for part in (commitment.instance_type, short_zone) if part)

    labels = {names.CAPACITY_TYPE: "on-demand"} | labels
    # An empty value means that the commitment covers every family or every zone.
    return PaidPool(suffix, tuple(Requirement(key, "In", (value,)) for key, value in labels.items() if value))


def _node_pool(source: Mapping[str, Any], name: str, paid_pool: PaidPool, cpu_limit: int) -> dict[str, Any]:
    """Return the manifest of a prepaid pool, as a copy of the NodePool manifest ``source``."""
    template = source["spec"]["template"]
    requirements = []
    for entry in template["spec"].get("requirements") or ():
        if normalize_label_key(entry["key"]) != names.CAPACITY_TYPE:
            # minValues asks for variety, which one family cannot give.
            requirements.append({field: value for field, value in entry.items() if field != "minValues"})
    for added in paid_pool.requirements:
        requirements.append({"key": added.key, "operator": added.operator, "values": list(added.values)})

    spec = source["spec"] | {
        "template": template | {"spec": template["spec"] | {"requirements": requirements}},
        "weight": MAX_POOL_WEIGHT,
        "limits": {"cpu": cpu_limit},
    }
    metadata: dict[str, Any] = {"name": name}
    # The copied schedules, such as those of disruption budgets, depend on the pool's time zone.
    source_annotations = source["metadata"].get("annotations") or {}
    if time_zone := source_annotations.get(names.TIME_ZONE):
        metadata["annotations"] = {names.TIME_ZONE: time_zone}
    return {"apiVersion": "karpenter.sh/v1", "kind": "NodePool", "metadata": metadata, "spec": spec}


def _overlay(name: str) -> dict[str, Any]:
    """Return a NodeOverlay manifest that makes the instances of the NodePool ``name`` count as almost free."""
    spec = {
        "requirements": [{"key": names.NODEPOOL, "operator": "In", "values": [name]}],
        "priceAdjustment": "-99.9%",
    }
    return {"apiVersion": "karpenter.sh/v1alpha1", "kind": "NodeOverlay", "metadata": {"name": name}, "spec": spec}


def describe_commitment(commitment: Commitment) -> tuple[str, str, str]:
    """Return (kind, amount, what it covers), such as ("Compute Savings Plan", "$0.500/h", "all instances")."""
    if isinstance(commitment, SavingsPlan):
        kind = "EC2 Instance Savings Plan" if commitment.family else "Compute Savings Plan"
        covers = f"{commitment.family} in {commitment.region}" if commitment.family else "all instances"
        return kind, format_hourly_price(commitment.commitment_nano_usd), covers
    tenancy = f", {commitment.tenancy}" if commitment.tenancy != "default" else ""
    covers = f"{commitment.platform} in {commitment.zone or 'any zone'}{tenancy}"
    return "Reserved Instances", f"{commitment.count} {commitment.instance_type}", covers


def format_end_date(commitment: Commitment) -> str:
    """Return the day on which a commitment ends, for use in a sentence."""
    return f"{commitment.ends_at:%Y-%m-%d}" if commitment.ends_at is not None else "an unknown date"
