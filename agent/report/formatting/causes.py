"""The names of causes of cost. A *cause* is what a node's price is charged to.

A cause is a string, because the history stores it as a JSON key. It is a kind, followed by a space and a key if the
kind has one: ``Deployment shop/cart``, ``NodePool gpu`` or ``Baking``. A workload has its own Kubernetes kind, and the
other kinds are below. They are stored, so their values must not change.
"""

from typing import Final

type Cause = str

NODE_POOL: Final = "NodePool"
CAPACITY_BUFFER: Final = "CapacityBuffer"
"""These two pay for the headroom that they request, which is spare capacity for future pods."""
PROVISIONING_REQUEST: Final = "ProvisioningRequest"
BAKING: Final = "Baking"
"""The instances that prepare an AMI (builders), and the nodes that test it. It has no key."""
TRY: Final = "Try"
"""The test node of `joinery try`. It has no key."""
EMPTY_NODES: Final = "EmptyNodes"
"""The nodes that have no pods, and were not launched for any. The key is their NodePool."""
OTHERS: Final = "Others"
"""A sum of small causes. With a key such as ``ci/*``, it has only those of one namespace."""
UNRECORDED: Final = "Unrecorded"
"""The cost that a line of the history does not attribute. Version 0.13.0 stored only the largest causes."""


def make_cause(kind: str, key: str) -> Cause:
    """Return the cause with this kind and key. The key is ``namespace/name``, or a name without a namespace."""
    return f"{kind} {key}"


def split_cause(cause: Cause) -> tuple[str, str]:
    """Return the kind and the key, which is empty for a kind that has none."""
    kind, _, key = cause.partition(" ")
    return kind, key
