"""Holds what `joinery cost` knows about the fixed workers (nodes that Joinery did not launch) beyond the snapshot.

The command collects these facts from EC2, the kubelets and the workloads' manifests. All prices are in nano-dollars per
hour. Commitments are Reserved Instances and Savings Plans. Fixed *nodes* are the fixed workers and the control plane.
A node's *extras* are its disks and public addresses. Mappings are keyed by node name, unless they say otherwise.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Protocol

import msgspec

from agent.core.forecast.fixed_workers.measured_usage import MeasuredUsage
from agent.core.forecast.scaled_to_zero_workloads import IdleWorkload
from agent.model.actions import Launch


class LostCoverageFunction(Protocol):
    """Returns how much less usage, at list prices, commitments pay for if the launches replace the nodes."""

    def __call__(self, removed_nodes: Collection[str], launches: Sequence[Launch], running_share: float, /) -> int: ...


def no_commitments(_removed_nodes: Collection[str], _launches: Sequence[Launch], _running_share: float) -> int:
    """The ``LostCoverageFunction`` of an account that pays list prices."""
    return 0


class FixedWorkerFacts(msgspec.Struct, frozen=True):
    """What the command has found out about the fixed nodes, beyond what the snapshot holds."""

    # Prices
    prices: Mapping[str, int]
    """The price of each node's instance, without extras, or 0 if unknown. The keys are exactly the fixed nodes."""
    extras_price_by_node: Mapping[str, int] = {}
    extras_price_by_class: Mapping[str, int] = {}
    """For a new node, by the name of its EC2NodeClass."""
    compute_lost_coverage: LostCoverageFunction = no_commitments

    # Reasons to keep a node, as messages for the user
    data_messages: Mapping[str, str] = {}
    """For each node that `joinery import node` skips because of an attached volume."""
    server_messages: Mapping[str, str] = {}
    """For each node whose instance runs a server that the cluster uses."""

    # Workloads
    tolerations: Mapping[str, Sequence[Mapping[str, object]]] = {}
    """The tolerations in each workload's manifest, by the workload's UID. A patch must repeat them."""
    autoscaled: frozenset[tuple[str, str, str]] | None = frozenset()
    """The kind, namespace and name of each workload that an HPA or KEDA scales. None if they are not known."""
    idle_workloads: Sequence[IdleWorkload] = ()

    # What metrics-server would change
    lacks_metrics_api: bool = False
    """Whether countUsedMemory is on, but the cluster has no metrics API from which the daemon could read usage."""
    min_memory_mib_with_metrics: Mapping[str, int] = {}
    """The lower minimum instance memory that metrics-server would allow, by NodePool that is yet to be imported."""

    # What ``cost_reduction_steps`` replaces with assumptions, in a copy, to price an edit
    measured: MeasuredUsage = MeasuredUsage()
    traffic_messages: Mapping[str, str] = {}
    """A reason to keep each node that receives requests at its own address."""
    running_share: float = 1.0
    """The share of the time in which new nodes run. It is below 1 if the pools are to shut down at night."""
    may_use_control_plane: bool = False
    """Whether applications may be rescheduled to control-plane nodes that have no taint."""

    def price_of_launches(self, launches: Iterable[Launch]) -> int:
        """Return the average price of these new nodes over time, with their extras."""
        price_while_running = sum(
            launch.price_nano_usd + self.extras_price_by_class.get(launch.draft.node_class, 0) for launch in launches
        )
        return round(price_while_running * self.running_share)

    def price_of_nodes(self, nodes: Iterable[str]) -> int:
        """Return the price of these fixed nodes, with their extras."""
        return sum(self.prices[name] + self.extras_price_by_node.get(name, 0) for name in nodes)

    def coverage_lost_by(self, removed_nodes: Collection[str], launches: Sequence[Launch]) -> int:
        """Return how much of the commitments is left unused if the launches replace these nodes."""
        return self.compute_lost_coverage(removed_nodes, launches, self.running_share)
