"""Reads whether a node is closed, and what the daemon says of it."""

from agent.model import names
from agent.report.status_problems import problems_needing_attention
from tests.virtual.models.api_server import NODES
from tests.virtual.models.controllers import label

DRAIN_TAINTS = {names.DISRUPTED_TAINT, names.DISRUPTING_TAINT}


def closures(s, name):
    """Return all that keeps pods or requests from the node."""
    node = s.cluster.get(f"/{NODES}/{name}")
    found = {"taint" for taint in node["spec"].get("taints") or () if taint["key"] in DRAIN_TAINTS}
    found |= {"cordon"} if node["spec"].get("unschedulable") else set()
    return found | ({"exclusion"} if label(node, names.EXCLUDE_FROM_LOAD_BALANCERS) else set())


def told(s):
    return {one.code: one.message for one in problems_needing_attention(s.world.processes[-1].status())}
