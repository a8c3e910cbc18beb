"""Finds the AWS region of a cluster when no settings name it, as before Joinery is installed.

There are two ways. ``infer_region_from_names`` looks for the region in the Nodes' labels and names, and needs
no AWS credentials. If that fails, ``search_region_in_ec2`` asks EC2 in which region their instances are.
"""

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
from agent.kube.raw_objects import Manifest
from agent.model import names

_REGION: Final = r"[a-z]{2,4}(?:-[a-z]+)+-[0-9]+"
"""Matches a region such as ``eu-west-1`` or ``us-gov-east-1``, and therefore also the start of a zone's name."""
_REGION_IN_TEXT: Final = re.compile(rf"(?:aws:///|\.)({_REGION})(?:[a-z]/|\.(?:compute\.|elb\.|amazonaws\.))")
"""Finds a region, as group 1, in a provider ID or in the DNS name of an instance or a load balancer.

Examples are ``aws:///eu-west-1a/i-0abc`` and ``ip-10-0-0-1.eu-west-1.compute.internal``.
"""
_US_EAST_1: Final = "us-east-1"
_MAX_PARALLEL_REGIONS: Final = 4
"""Each region needs a session of its own, which takes 20 MB of memory."""


def infer_region_from_names(nodes: Sequence[Manifest], server: str) -> str:
    """Return the region in the nodes' labels, provider IDs or names, or in the API server's URL, or else ""."""
    texts = [server]
    for node in nodes:
        labels = node["metadata"].get("labels") or {}
        region_or_zone = labels.get(names.REGION) or labels.get(names.ZONE) or ""
        if match := re.match(_REGION, region_or_zone):
            return match[0]
        texts.append(node["metadata"]["name"])
        texts.append((node.get("spec") or {}).get("providerID") or "")
        texts += [entry["address"] for entry in (node.get("status") or {}).get("addresses") or ()]

    if match := _REGION_IN_TEXT.search(" ".join(texts)):
        return match[1]
    # Only in us-east-1 do private DNS names not contain the region.
    return _US_EAST_1 if any(text.endswith(".ec2.internal") for text in texts) else ""


def search_region_in_ec2(nodes: Sequence[Manifest]) -> str:
    """Return the region that has the instances of most nodes, or "" if none has any. Raises ``AwsError``."""
    default_region = _US_EAST_1
    with suppress(BotoCoreError):  # if the AWS configuration is broken, the session in ``_count_instances`` reports it
        default_region = botocore.session.get_session().get_config_variable("region") or _US_EAST_1
    counts_by_region = {default_region: _count_instances(nodes, default_region)}
    if counts_by_region[default_region] == len(nodes):
        return default_region  # the user then needs no permission to list the other regions

    with closing(AwsSession(default_region)) as session, translate_errors("ec2:DescribeRegions"):
        regions = {region["RegionName"] for region in session.client("ec2").describe_regions()["Regions"]}
    other_regions = sorted(regions - {default_region})
    with ThreadPoolExecutor(_MAX_PARALLEL_REGIONS) as executor:
        counts = executor.map(lambda region: _count_instances(nodes, region), other_regions)
        counts_by_region.update(zip(other_regions, counts, strict=True))

    best_region = max(counts_by_region, key=lambda region: counts_by_region[region])
    return best_region if counts_by_region[best_region] else ""


def _count_instances(nodes: Sequence[Manifest], region: str) -> int:
    """Return how many of the nodes have an instance in a region; 0 if the organization forbids that region."""
    with closing(AwsSession(region)) as session, suppress(Denied):
        return len(find_node_instances(nodes, session))
    return 0  # the request was denied
