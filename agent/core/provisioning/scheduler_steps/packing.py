"""Translates the scheduler's pods into bin packing problems, and solves them for the cheapest new nodes.

Terms:

* An *assignment* is a set of identical pods that are to get new nodes in one domain, such as a
  zone, from the NodePools of one weight.
* A *weight rank* numbers the distinct NodePool weights. 0 is the highest weight.
* A *demand* (``PodDemand``) is a number of *units* that are identical for bin packing. A unit is one pod, or
  ``pods_per_unit`` pods that must share a node. Several assignments can form one demand.
* A *mask* is a set of offerings (instance type, zone and capacity type), as the bits of an int.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

import msgspec

from agent.core.provisioning.bin_packing.cheapest_nodes import solve_exactly, solve_heuristically
from agent.core.provisioning.bin_packing.offering_index import OfferingIndex, ResourceVector
from agent.core.provisioning.bin_packing.offering_masks import OfferingMask
from agent.core.provisioning.bin_packing.problem import NewNode, PackingProblem, PodDemand
from agent.core.provisioning.pod_assignment.placer import Assignment
from agent.core.provisioning.scheduling_run import SchedulingRun
from agent.core.scheduling.equivalent_pods import PodGroup
from agent.core.scheduling.hostname_constraints import HostRule
from agent.core.scheduling.requirements import Requirements
from agent.core.scheduling.taints import booked_request_of


class Packing(msgspec.Struct, frozen=True):
    """Pods that were packed together onto new nodes. The nodes are not counted against the limits yet."""

    weight_rank: int
    problem: PackingProblem
    assignments_by_demand: list[list[Assignment]]
    """For each of ``problem.demands``, the assignments whose pods it stands for."""
    nodes: list[NewNode]


class _ProblemKey(NamedTuple):
    """The properties in which pods must agree to be packed together."""

    weight_rank: int
    provisioning_request: str
    """The ProvisioningRequest that the pods belong to, or "". A node that is booked for one takes no other pods."""


class _DemandKey(NamedTuple):
    """The properties that make pods identical for bin packing."""

    requests: ResourceVector
    mask: OfferingMask
    requirements: Requirements
    host_rule: HostRule
    pods_per_unit: int


def pack(run: SchedulingRun, assignments: Iterable[Assignment]) -> list[Packing]:
    """Pack the pods onto the cheapest new nodes, highest weight first. This changes nothing in ``run``."""
    groups = run.placer.groups
    settings = run.inputs.settings
    best_effort = settings.min_values_policy == "BestEffort"
    assignments_by_problem = _group_by_problem(groups, assignments)

    nodes_allowed = run.limits.nodes_left
    packings = []
    for problem_key in sorted(assignments_by_problem):
        offerings = run.offering_indexes[problem_key.weight_rank]
        by_demand = _group_by_demand(offerings, groups, assignments_by_problem[problem_key])
        demands = [_build_demand(offerings, key, members) for key, members in by_demand.items()]
        problem = PackingProblem(offerings, demands, max_nodes=max(nodes_allowed, 0), best_effort=best_effort)
        nodes = solve_exactly(problem)
        if nodes is None or len(nodes) > nodes_allowed:  # only the heuristics consider maxNodes
            nodes = solve_heuristically(problem)
        packings.append(Packing(problem_key.weight_rank, problem, list(by_demand.values()), nodes))
        nodes_allowed -= len(nodes)
    return packings


def _group_by_problem(
    groups: Sequence[PodGroup], assignments: Iterable[Assignment]
) -> dict[_ProblemKey, list[Assignment]]:
    """Group the assignments that are packed together. Those without pods are left out."""
    assignments_by_key: dict[_ProblemKey, list[Assignment]] = {}
    for assignment in assignments:
        if assignment.keys:
            provisioning_request = booked_request_of(groups[assignment.group_index].rules.tolerations)
            key = _ProblemKey(assignment.domain_offerings.weight_rank, provisioning_request)
            assignments_by_key.setdefault(key, []).append(assignment)
    return assignments_by_key


def _group_by_demand(
    offerings: OfferingIndex, groups: Sequence[PodGroup], assignments: Iterable[Assignment]
) -> dict[_DemandKey, list[Assignment]]:
    """Group the assignments whose pods are identical for bin packing, in the order of ``groups``: largest first."""

    def sort_key(assignment: Assignment) -> tuple[int, int, list[str]]:
        return assignment.group_index, assignment.level, [value or "" for value in assignment.domain_values]

    assignments_by_key: dict[_DemandKey, list[Assignment]] = {}
    for assignment in sorted(assignments, key=sort_key):
        requests = offerings.to_vector(groups[assignment.group_index].requests * assignment.pods_per_unit)
        domain = assignment.domain_offerings
        key = _DemandKey(requests, domain.mask, domain.requirements, assignment.host_rule, assignment.pods_per_unit)
        assignments_by_key.setdefault(key, []).append(assignment)
    return assignments_by_key


def _build_demand(offerings: OfferingIndex, key: _DemandKey, assignments: Iterable[Assignment]) -> PodDemand:
    # There is no remainder: an assignment with several pods per unit holds exactly one unit.
    units = sum(len(assignment.keys) for assignment in assignments) // key.pods_per_unit
    open_requirements = offerings.requirements_on_open_labels(key.requirements)
    return PodDemand(key.requests, units, key.mask, open_requirements, key.host_rule, key.pods_per_unit)
