"""Supports pods that claim devices through Dynamic Resource Allocation (DRA).

The rest of Joinery only understands countable resources, such as CPU or ``nvidia.com/gpu``. So before each decision,
this package turns ResourceClaims into resource requests, and devices into capacity.

Start with ``snapshot_with_device_resources``, which does that for a whole snapshot. It uses:

* ``drivers``: predicts the devices of an instance type that has not been launched yet.
* ``inventories``: collects the devices of all nodes and instance types.
* ``allocation``: counts how many times one node's devices can satisfy a set of ResourceClaims.
* ``claims_as_resources``: defines the virtual resources, and computes their amounts.
* ``pod_requests``: rewrites the pods to request those resources.
* ``missing_drivers``: stops launches for devices whose driver is missing or broken.
* ``unschedulable_reasons``: explains why no instance type satisfies a ResourceClaim.
"""
