"""Names the resources that stand for ResourceClaims and for a node's devices (its *inventory*).

Joinery's bin packing only adds up numbers, but a ResourceClaim selects devices with CEL expressions and constraints.
So Joinery invents *virtual resources*, whose sums give the right answer. For example, a claim for two GPUs of at
least 40 GiB requests 2 of ``devices.joinery.sh/gpu.nvidia.com``, and 1 of a resource that stands for this very claim.
A node with eight such GPUs provides 8 and 4. A node with eight small GPUs provides 8 and 0.

``claims_as_resources`` computes the requests, and ``device_supply`` the amounts on nodes. The virtual resources are:

* ``devices.joinery.sh/DRIVER`` counts the devices of a driver, or their shares. All claims compete for it.
* ``claims.joinery.sh/DIGEST`` counts how many times one set of claims can be allocated. This captures the claims'
  selectors and constraints. It is left out where counting devices gives the same result.
* ``claims.joinery.sh/all-DRIVER`` keeps other new claims for a driver off a node where one claim takes all devices.
* ``claims.joinery.sh/capacity-NAME`` counts a capacity of shared devices, such as their memory.
* ``claims.joinery.sh/counter-NAME`` counts a counter for which the partitions of a device compete, as with MIG.
* ``claims.joinery.sh/paused-DIGEST`` identifies claims for which a NodePool has paused its launches, because a node
  did not get the expected devices. Every inventory provides it; only that NodePool lists it as missing.
* An extended resource that a DeviceClass serves, such as ``nvidia.com/gpu``, counts the devices of that class.

A *shared* device serves several claims at once, each with one *share* of it. ``allocation`` defines capacities,
counters and variants. In this module, "claim" always means ResourceClaim.
"""

import hashlib
from functools import lru_cache
from typing import Final

import msgspec

from agent.model.devices import ResourceClaimSpec
from agent.model.resources import ALLOCATION_RESOURCE_PREFIX

MORE_THAN_MAX_PODS: Final = 1 << 10
"""A node with this amount of a resource never runs out if each pod requests 1. A pod that requests it all is alone."""

# These extend `ALLOCATION_RESOURCE_PREFIX`, by which `without_internal_resources` keeps them out of NodeClaims.
CAPACITY_PREFIX: Final = f"{ALLOCATION_RESOURCE_PREFIX}capacity-"
COUNTER_PREFIX: Final = f"{ALLOCATION_RESOURCE_PREFIX}counter-"
PAUSED_PREFIX: Final = f"{ALLOCATION_RESOURCE_PREFIX}paused-"


def digest_resource(content: object, prefix: str = ALLOCATION_RESOURCE_PREFIX) -> str:
    """Return a resource name that is the same for equal content, also in another process."""
    return prefix + hashlib.sha256(msgspec.json.encode(content, order="sorted")).hexdigest()[:12]


@lru_cache(maxsize=1024)
def pause_resource_for(specs: tuple[ResourceClaimSpec, ...]) -> str:
    """Return the ``paused-DIGEST`` name. Pauses are stored under it, so they stop applying if the digest changes."""
    return digest_resource(specs, PAUSED_PREFIX)


def all_devices_resource(driver: str) -> str:
    return f"{ALLOCATION_RESOURCE_PREFIX}all-{driver}"
