"""Helpers that test_laws.py shares with other tests."""

from typing import Any

from tests.core.checker import Case

Json = dict[str, Any]


def bought_again(found: Case, again: Json) -> list[str]:
    """Pods that a second plan buys for although it need not.

    A launch counts as the largest type that it may become. Once it is known, limits may allow what they did not. A pod
    that had room on a claim of before has no promise of it: whom the claim was bought for comes first.
    """
    pods = [pod for a in again["actions"] if a["action"] == "launch" for pod in a["pods"]]
    limited = any(o["kind"] == "NodePool" and o["spec"].get("limits") for o in found.objects)
    first = found.plan["placements"]
    pods = [pod for pod in pods if pod not in waiting(found.plan)]
    return [pod for pod in pods if ("nodeClaim" not in first[pod] if pod in first else not limited)]


def waiting(plan: Json) -> set[str]:
    """Pods that are told to wait for others, which they may turn out to be in the way of."""
    return {u["pod"] for u in plan["unschedulable"] if "places other pods first" in u["reasons"][0]["message"]}
