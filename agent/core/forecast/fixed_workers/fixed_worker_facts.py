"""Holds what `joinery cost` knows about the fixed workers (nodes that Joinery did not launch) beyond the snapshot.

The command collects these facts from EC2, the kubelets and the workloads' manifests. All prices are in nano-dollars per
hour. Commitments are Reserved Instances and Savings Plans. Fixed *nodes* are the fixed workers and the control plane.
Mappings are keyed by node name, unless they say otherwise.

To price an edit, ``cost_reduction_steps`` makes copies with other values of ``running_share``, ``traffic_messages``,
``may_use_control_plane`` and ``measured``. Those fields may therefore hold assumptions.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence

import msgspec

from agent.core.forecast.fixed_workers.measured_usage import MeasuredUsage
from agent.core.forecast.scaled_to_zero_workloads import IdleWorkload
from agent.model.actions import Launch

LostCoverageFunction = Callable[[Collection[str], Sequence[Launch], float], int]
"""Returns how much commitment coverage, at list prices, is lost if some nodes are replaced by new ones.

The arguments are the names of the removed nodes, the launches, and the share of the time in which new nodes run.
"""


class FixedWorkerFacts(msgspec.Struct, frozen=True):
    """What the command has found out about the fixed nodes, beyond what the snapshot holds."""

    prices: Mapping[str, int]
    """The instance price by node name, or 0 if it is not known. The keys are exactly the fixed nodes."""
    data: Mapping[str, str] = {}
    """A message for each node that `joinery import node` skips because of an attached volume."""
    measured: MeasuredUsage = MeasuredUsage()
    """The current memory and CPU usage."""
    node_extras: Mapping[str, int] = {}
    """The price of each node's disks and public addresses."""
    class_extras: Mapping[str, int] = {}
    """The price of a new node's disks and public addresses, by EC2NodeClass."""
    running_share: float = 1.0
    """The share of the time in which new nodes run. It is below 1 if the pools are to shut down at night."""
    traffic_messages: Mapping[str, str] = {}
    """A message for each node that receives requests at its own address."""
    server_messages: Mapping[str, str] = {}
    """A message for each node whose instance runs a server that the cluster uses."""
    tolerations: Mapping[str, Sequence[Mapping[str, object]]] = {}
    """The tolerations in each workload's manifest, by the workload's UID. A patch must repeat them."""
    may_use_control_plane: bool = False
    """Whether applications may be rescheduled to control-plane nodes that have no taint."""
    autoscaled: frozenset[tuple[str, str, str]] | None = frozenset()
    """The kind, namespace and name of each workload that an HPA or KEDA scales. None if they are not known."""
    idle: Sequence[IdleWorkload] = ()
    """The workloads that have no pods at the moment."""
    lacks_metrics_api: bool = False
    """Whether countUsedMemory is on, but the cluster has no metrics API from which the daemon could read usage."""
    measured_floors: Mapping[str, int] = {}
    """By pool that is yet to be imported: its minimum instance memory in MiB, if metrics-server would lower that."""
    lost_cover: LostCoverageFunction = lambda _nodes, _launches, _open_share: 0
    """The default assumes that there are no commitments."""

    def price_of_launches(self, launches: Iterable[Launch]) -> int:
        """Return the average price of these new nodes over time, with their disks and addresses."""
        price_while_running = sum(
            launch.price_nano_usd + self.class_extras.get(launch.draft.node_class, 0) for launch in launches
        )
        return round(price_while_running * self.running_share)

    def price_of_nodes(self, nodes: Iterable[str]) -> int:
        """Return the price of these fixed nodes, with their disks and addresses."""
        return sum(self.prices[name] + self.node_extras.get(name, 0) for name in nodes)
