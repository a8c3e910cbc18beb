"""Decides which pods get new nodes first when limits do not allow nodes for all.

Higher priorities come first. Workloads of equal priority take turns, and the next pod is always of the one that will
then have cost least. So a small workload is served in full beside a burst, and two bursts get equal shares.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from typing import Final

from msgspec.structs import replace

from agent.core.scheduling.gangs import gang_name
from agent.model.actions import Launch
from agent.model.kubernetes import Pod
from agent.model.names import PodKey

MOST_TIERS: Final = 4
"""Each tier of launches delays the next by one call to EC2."""
_LAST: Final = (2**31, 0, 0)
"""The rank of a launch for which no pod waits."""


def in_turn(costs: Sequence[tuple[Pod, float]]) -> list[PodKey]:
    """Return the keys of the pods in the order in which they are served. Each pod comes with its estimated cost.

    The pods of a workload keep their order. Those of a gang have one turn together, because a part of them is useless.
    """
    spent, shares = defaultdict[object, float](float), list[float]()
    for pod, cost in costs:
        spent[_workload(pod)] += cost
        shares.append(spent[_workload(pod)])
    turns = (
        (-pod.priority, spent[_workload(pod)] if pod.gang else share, pod.gang, number, pod.key)
        for number, ((pod, _), share) in enumerate(zip(costs, shares, strict=True))
    )
    return [turn[-1] for turn in sorted(turns)]


def with_turns(launches: Sequence[Launch], pods: Iterable[Pod]) -> tuple[Launch, ...]:
    """Return the launches with their turns, by which they get what is left of an EC2 quota that no plan knows.

    Higher priorities come first, then the workloads that need fewer nodes. Those that need about equally many share a
    tier and alternate in it. A launch goes by the best of its pods.
    """
    if len(launches) <= 1:
        return tuple(launches)
    by_key = {pod.key: pod for pod in pods}
    carried = [{(pod.priority, _workload(pod)) for key in x.pods if (pod := by_key.get(key))} for x in launches]
    needed, served, ranks = Counter(one for each in carried for one in each), Counter[object](), []
    for each in carried:
        served.update(each)
        ranks.append(min(((-one[0], needed[one].bit_length(), served[one]) for one in each), default=_LAST))
    tiers = sorted({rank[:2] for rank in ranks})
    return tuple(
        replace(launch, turn=(min(tiers.index(rank[:2]), MOST_TIERS - 1), rank[2]))
        for launch, rank in zip(launches, ranks, strict=True)
    )


def _workload(pod: Pod) -> object:
    """Return a key that is equal for the pods of one workload. Pods in files may have no owner, only labels."""
    if pod.gang:
        return gang_name(pod)
    return pod.owner_uid or (pod.meta.namespace, pod.priority, pod.requests, *sorted(pod.meta.labels.items()))
