"""Helpers that test_removable_workers.py shares with other tests."""

from agent.model.kubernetes import Node, Taint
from tests.build import amounts, meta


def fixed(name: str, domain: str = "", **labels: str) -> Node:
    taints = (Taint("domain", "NoSchedule", domain),) if domain else ()
    about = meta(name, labels=labels | ({"domain": domain} if domain else {}))
    return Node(about, taints=taints, allocatable=amounts("2", "4Gi", pods="110"), ready="True")
