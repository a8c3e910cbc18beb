"""Supports pods that claim devices through Dynamic Resource Allocation (DRA).

The rest of Joinery only understands countable resources, such as CPU or ``nvidia.com/gpu``. So before each decision,
this package turns ResourceClaims into resource requests, and devices into capacity.

Start with ``snapshot_with_device_resources``, which does that for a whole snapshot. It uses:

* ``dra_usage``: finds out whether anything uses DRA.
* ``drivers``: predicts the devices of an instance type that has not been launched yet.
* ``inventories``: collects the devices of all nodes and instance types.
* ``allocation``: counts how many times one node's devices can satisfy a set of ResourceClaims.
* ``device_index``: answers questions about those devices, such as which driver is behind a DeviceClass.
* ``device_shares``: counts how many requests a shared device can serve.
* ``virtual_resources``: names the resources that stand for ResourceClaims and devices.
* ``claims_as_resources``: converts ResourceClaims into requests for those resources.
* ``variant_requests``: computes the amounts of those requests.
* ``claim_registry``: collects what all converted ResourceClaims request.
* ``device_supply``: converts a node's devices into amounts of those resources.
* ``device_capacity``: adds those amounts to instance types, Nodes and NodeClaims.
* ``pod_claims``: looks up each pod's ResourceClaims.
* ``pod_requests``: rewrites the pods to request the resources.
* ``missing_drivers``: stops launches for devices whose driver would not run on a new node.
* ``device_needs``: checks whether a node has the devices that a resource stands for.
* ``driver_failures``: finds the nodes that did not get their devices.
* ``driver_pauses``: pauses launches after such a failure.
* ``unschedulable_reasons``: explains why no instance type satisfies a ResourceClaim.
"""
