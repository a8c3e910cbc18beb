"""Finds the AWS region of a cluster that does not say it in any settings."""

import re
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from typing import Final

import botocore.session
from botocore.exceptions import BotoCoreError

from agent.aws.errors import Denied, translate_errors
from agent.aws.session import AwsSession
from agent.join.existing_workers import find_node_instances
from agent.kube.installation.object_kinds import Manifest
from agent.model import names

_REGION: Final = r"[a-z]{2,4}(?:-[a-z]+)+-[0-9]+"
_IN_TEXT: Final = re.compile(rf"(?:aws:///|\.)({_REGION})(?:[a-z]/|\.(?:compute\.|elb\.|amazonaws\.))")
"""Matches a region in a provider ID, or in the DNS name of an instance or a load balancer."""
_FIRST: Final = "us-east-1"


def named_region(nodes: Sequence[Manifest], server: str) -> str:
    """Return the region that the nodes' labels, provider IDs or names, or the API server's URL give away; else ""."""
    texts = [server]
    for node in nodes:
        labels = node["metadata"].get("labels") or {}
        if found := re.match(_REGION, labels.get(names.REGION) or labels.get(names.ZONE) or ""):
            return found[0]
        texts += [node["metadata"]["name"], (node.get("spec") or {}).get("providerID") or ""]
        texts += [one["address"] for one in (node.get("status") or {}).get("addresses") or ()]
    if found := _IN_TEXT.search(" ".join(texts)):
        return found[1]
    return _FIRST if any(text.endswith(".ec2.internal") for text in texts) else ""


def searched_region(nodes: Sequence[Manifest]) -> str:
    """Return the region that has the instances of most nodes, or "" if none has any. Raises ``AwsError``.

    The others are asked only if the user's default region lacks some.
    """
    default = _FIRST
    with suppress(BotoCoreError):  # the session below reports it
        default = botocore.session.get_session().get_config_variable("region") or _FIRST
    found = {default: _count(nodes, default)}
    if found[default] == len(nodes):
        return default
    with closing(AwsSession(default)) as session, translate_errors("ec2:DescribeRegions"):
        regions = [one["RegionName"] for one in session.client("ec2").describe_regions()["Regions"]]
    others = sorted(set(regions) - {default})
    # A session takes 20 MB.
    with ThreadPoolExecutor(4) as threads:
        found |= zip(others, threads.map(lambda region: _count(nodes, region), others), strict=True)
    best = max(found, key=found.__getitem__)
    return best if found[best] else ""


def _count(nodes: Sequence[Manifest], region: str) -> int:
    """Return how many of the nodes have an instance in a region; 0 if the organization forbids that region."""
    with closing(AwsSession(region)) as session, suppress(Denied):
        return len(find_node_instances(nodes, session))
    return 0
