"""Lowers the estimated allocatable resources of an instance type if its real nodes report less.

The kernel's share of an instance's memory and the kubelet's reservations can only be estimated. If the estimate of
what remains is too high, a pod is planned for a node that it does not fit on, and the same node is launched again and
again. So the smallest amount that a node has reported becomes the type's *correction*. Amounts are never raised.

One odd node must not make its whole type unusable, though. So the lowest amount is ignored in these cases:

* All other nodes report far more. If three nodes report 7.4, 7.3 and 2.0 GiB, the type gets 7.3 GiB.
* It comes from the only node, which itself reported far more earlier.
* It comes from the only node, is below half of the estimate, and was not seen while that node was new.

The module ``reports`` collects the amounts by *type key*: an instance type in one version of an EC2NodeClass.
"""

import heapq
from collections.abc import Collection
from typing import Final

from msgspec.structs import replace

from agent.core.lifecycle.observed_allocatable import reports
from agent.core.lifecycle.observed_allocatable.reports import NodesOfType, Reports, TypeKey
from agent.core.scheduling.taints import has_just_joined
from agent.core.state.cluster import ClusterState
from agent.model.catalog import InstanceTypeCatalog
from agent.model.ec2 import InstanceType
from agent.model.inputs.in_process_state import InProcessState
from agent.model.names import ClaimUid, ClassName
from agent.model.resources import Resources

_OUTLIER_RATIO: Final = 0.9
"""Nodes of one type and class differ by a few percent. One below this fraction of the next lowest is an outlier."""
_MIN_PLAUSIBLE_RATIO: Final = 0.5
"""A single node that reports less than this fraction of the estimate is believed only if it did so while it was new."""


def with_observed_allocatable(cluster: ClusterState) -> InProcessState:
    """Return the state that the daemon keeps for its next cycle, with the reports and corrections up to date."""
    state = cluster.snapshot.in_process_state
    groups = reports.nodes_by_type(cluster)
    earlier_reports = reports.unexpired_reports(cluster)
    earlier_corrections = _unexpired_corrections(cluster, earlier_reports.keys())
    highest = reports.highest_amounts(state.highest_allocatable, groups.values())

    # Types that have no node now keep their earlier entries.
    reports_by_type = dict(earlier_reports)
    corrections = dict(earlier_corrections)
    for type_key, group in groups.items():
        lowest = reports.lowest_reports(earlier_reports.get(type_key, {}), group, cluster.snapshot.now)
        reports_by_type[type_key] = lowest
        if len(lowest) > 1:
            amounts = _amounts_from_several_nodes(lowest, group.estimate)
        else:
            amounts = _amounts_from_only_node(cluster, group, highest, had_correction=type_key in earlier_corrections)

        if amounts == group.estimate:
            corrections.pop(type_key, None)
        else:
            corrections[type_key] = amounts
    return replace(
        state,
        allocatable_corrections=corrections,
        lowest_allocatable_reports=reports_by_type,
        highest_allocatable=highest,
    )


def _unexpired_corrections(cluster: ClusterState, types_with_reports: Collection[TypeKey]) -> dict[TypeKey, Resources]:
    """Return the last cycle's corrections, except where the reports have expired or the class has been edited."""
    state = cluster.snapshot.in_process_state
    expired_types = state.lowest_allocatable_reports.keys() - types_with_reports
    return {
        type_key: amounts
        for type_key, amounts in state.allocatable_corrections.items()
        if type_key not in expired_types and reports.is_class_unchanged(cluster, type_key)
    }


def _amounts_from_several_nodes(lowest: Reports, estimate: Resources) -> Resources:
    """Return the amounts to believe if at least two nodes, present or gone, have reported."""
    return _lowest_without_outlier([report.allocatable for report in lowest.values()], estimate)


def _amounts_from_only_node(
    cluster: ClusterState, group: NodesOfType, highest: dict[ClaimUid, Resources], *, had_correction: bool
) -> Resources:
    """Return the amounts to believe if only one node has reported. It is compared with its own ``highest`` report."""
    [(uid, node)] = group.nodes.items()  # with two present nodes, ``lowest_reports`` would have two entries
    current = reports.capped_at_estimate(node.allocatable, group.estimate)
    highest_ever = reports.capped_at_estimate(highest[uid], group.estimate)
    amounts = _lowest_without_outlier([current, highest_ever], group.estimate)
    # If its type already has a correction, an older node's report is trusted too.
    if has_just_joined(node, cluster.snapshot.now) or had_correction:
        return amounts
    return _plausible_amounts(amounts, group.estimate)


def _lowest_without_outlier(samples: list[Resources], estimate: Resources) -> Resources:
    """Return the lowest amount of each resource in two or more samples, or the second lowest if that is an outlier."""
    amounts = {}
    for resource, estimated in estimate.items():
        lowest, second_lowest = heapq.nsmallest(2, (sample.amount(resource) for sample in samples))
        amount = lowest if lowest >= _OUTLIER_RATIO * second_lowest else second_lowest
        amounts[resource] = amount if amount >= 0 else estimated
    return Resources.of(amounts)


def _plausible_amounts(amounts: Resources, estimate: Resources) -> Resources:
    """Return the amounts, with the estimate in place of each that is implausibly low."""
    plausible = {}
    for resource, estimated in estimate.items():
        amount = amounts.amount(resource)
        plausible[resource] = amount if amount >= _MIN_PLAUSIBLE_RATIO * estimated else estimated
    return Resources.of(plausible)


def corrected_types(cluster: ClusterState) -> dict[ClassName, tuple[InstanceType, ...]]:
    """Return the instance types of each class, with allocatable lowered to what their nodes have reported."""
    corrections = with_observed_allocatable(cluster).allocatable_corrections
    types_by_class = cluster.snapshot.instance_types
    if not corrections:
        return types_by_class

    corrected = dict(types_by_class)
    for class_name in types_by_class.keys() & cluster.node_classes_by_name.keys():
        node_class = cluster.node_classes_by_name[class_name]
        lowered_types = []
        for instance_type in types_by_class[class_name]:
            correction = corrections.get(reports.type_key_of(node_class, instance_type.name))
            lowered_types.append(instance_type if correction is None else _with_correction(instance_type, correction))
        corrected[class_name] = InstanceTypeCatalog.of(types_by_class[class_name]).with_edited_types(lowered_types)
    return corrected


def _with_correction(instance_type: InstanceType, correction: Resources) -> InstanceType:
    """Return the instance type with its overhead raised, so that its allocatable does not exceed the correction."""
    excess = instance_type.allocatable - correction
    extra_overhead = {resource: max(0, excess.amount(resource)) for resource in reports.OBSERVED_RESOURCES}
    if not any(extra_overhead.values()):
        return instance_type
    return replace(instance_type, overhead=instance_type.overhead + Resources.of(extra_overhead))
