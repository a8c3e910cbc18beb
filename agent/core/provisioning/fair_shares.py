"""Decides which pods get new nodes first when there cannot be nodes for all.

Without an order, one workload's burst could use up a limit, and leave every other workload's pods pending. So higher
priorities come first, and workloads of equal priority take turns. A small workload is then served in full beside a
burst, and two bursts get equal shares.

* ``order_pods_fairly`` orders pods, for the limits that Joinery knows.
* ``with_launch_order`` orders launches, for EC2's quotas, which only show when a launch fails.

A *gang* is a set of pods that is useful only if all of them run, such as the workers of one training job.
"""

from collections import Counter, defaultdict
from collections.abc import Hashable, Iterable, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from agent.core.scheduling.gangs import gang_name
from agent.model.actions import Launch
from agent.model.kubernetes import Pod
from agent.model.names import PodKey

_MAX_LAUNCH_TIERS: Final = 4
"""Each tier of launches delays the next by one call to EC2. So all further tiers are merged into the last one."""


_Workload = tuple[int, Hashable]
"""The pods of one workload that have the same priority, as (priority, workload key)."""


class _LaunchRank(NamedTuple):
    """Sorts launches. Lower is earlier."""

    negated_priority: int
    size_class: int
    """The number of binary digits of the workload's number of launches, so that 4 to 7 launches count as equal."""
    position: int
    """1 for the workload's first launch, 2 for its second, and so on."""

    @property
    def tier_key(self) -> tuple[int, int]:
        return self.negated_priority, self.size_class


_RANK_WITHOUT_PODS: Final = _LaunchRank(2**31, 0, 0)
"""A launch for which no pod waits ranks below every pod priority."""


def order_pods_fairly(pods_and_costs: Sequence[tuple[Pod, float]]) -> list[PodKey]:
    """Return the keys of the pods in the order in which they get nodes. Each pod comes with its estimated cost.

    Within one priority, pods are sorted by what their workload has cost up to and including them. For example, if the
    pods of workload a cost 5 each and those of b cost 2 each, the order is b1 (2), b2 (4), a1 (5), b3 (6).
    """
    cost_by_workload: defaultdict[Hashable, float] = defaultdict(float)
    running_costs = []
    for pod, cost in pods_and_costs:
        workload = _workload_key(pod)
        cost_by_workload[workload] += cost
        running_costs.append(cost_by_workload[workload])

    sort_keys = []
    for position, (pod, _) in enumerate(pods_and_costs):
        # A part of a gang is useless, so its pods are kept together: all are sorted by its total cost and its name.
        cost_so_far = cost_by_workload[_workload_key(pod)] if pod.gang else running_costs[position]
        sort_keys.append((-pod.priority, cost_so_far, pod.gang, position, pod.key))
    return [pod_key for *_, pod_key in sorted(sort_keys)]


def with_launch_order(launches: Sequence[Launch], pods: Iterable[Pod]) -> tuple[Launch, ...]:
    """Return the launches with ``launch_order`` set to (tier, position), the order in which they are sent to EC2.

    A tier waits for EC2's responses to the earlier ones, so the early tiers get what is left of a quota. Higher
    priorities come first, then the workloads that need fewer nodes. Workloads that need about equally many share a
    tier, and alternate in it. For example, if workloads a, b and c of equal priority need 1, 2 and 3 nodes, tier 0 is
    a1, and tier 1 is b1 and c1, then b2 and c2, then c3.
    """
    if len(launches) <= 1:
        return tuple(launches)
    ranks = _rank_launches(launches, pods)
    tier_keys = sorted({rank.tier_key for rank in ranks})
    ordered = []
    for launch, rank in zip(launches, ranks, strict=True):
        tier = min(tier_keys.index(rank.tier_key), _MAX_LAUNCH_TIERS - 1)
        ordered.append(replace(launch, launch_order=(tier, rank.position)))
    return tuple(ordered)


def _rank_launches(launches: Sequence[Launch], pods: Iterable[Pod]) -> list[_LaunchRank]:
    """Return the rank of each launch. A launch with pods of several workloads gets the best of their ranks."""
    pod_by_key = {pod.key: pod for pod in pods}
    workloads_by_launch = []
    total_launches: Counter[_Workload] = Counter()
    for launch in launches:
        launch_pods = [pod_by_key[key] for key in launch.pods if key in pod_by_key]
        workloads = {(pod.priority, _workload_key(pod)) for pod in launch_pods}
        workloads_by_launch.append(workloads)
        total_launches.update(workloads)

    ranks = []
    launches_so_far: Counter[_Workload] = Counter()
    for workloads in workloads_by_launch:
        launches_so_far.update(workloads)
        workload_ranks = []
        for workload in workloads:
            priority, _ = workload
            size_class = total_launches[workload].bit_length()
            workload_ranks.append(_LaunchRank(-priority, size_class, launches_so_far[workload]))
        ranks.append(min(workload_ranks, default=_RANK_WITHOUT_PODS))
    return ranks


def _workload_key(pod: Pod) -> Hashable:
    """Return a key that is equal for the pods of one workload."""
    if pod.gang:
        return gang_name(pod)
    if pod.owner_uid:
        return pod.owner_uid
    # Pods that were read from files may have no owner. They count as one workload if they look alike.
    return (pod.meta.namespace, pod.priority, pod.requests, *sorted(pod.meta.labels.items()))
