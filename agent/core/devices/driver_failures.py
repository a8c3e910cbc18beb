"""Finds the nodes that did not get the DRA devices for which they were launched.

A GPU node whose DRA driver does not work is expensive and useless: the pod stays Pending, and Joinery would launch one
such node after another. ``missing_drivers`` predicts some of these cases. This module detects the others afterwards,
and ``driver_pauses`` then stops further launches.

Here, ``claim`` is a NodeClaim, whereas ``pod_claims`` holds the ResourceClaims of pods.
"""

from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime
from typing import NamedTuple

from agent.core.devices.allocation import DeviceInventory
from agent.core.devices.device_index import DeviceIndex
from agent.core.devices.device_needs import DeviceChecker, DeviceNeed, DriverNeed
from agent.core.devices.pod_claims import PodClaims, PodClaimsIndex
from agent.core.scheduling.pod_classification import pods_launched_for
from agent.core.scheduling.taints import READY_TIMEOUT
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.devices import Device
from agent.model.kubernetes import Node, NodeClaim
from agent.model.reasons import format_duration
from agent.model.resources import DEVICE_RESOURCE_PREFIX


class DriverFailure(NamedTuple):
    """A node that does not offer the devices for which it was launched."""

    claim: NodeClaim
    need: DeviceNeed
    """The devices that it lacks."""
    failed_at: datetime
    """The same in every cycle, which is how a failure is recognized as already recorded."""
    message: str


class DriverFailures(NamedTuple):
    """The failures of all nodes, by kind."""

    overdue: list[DriverFailure]
    """A ready node has not published its devices in time."""
    mismatched: list[DriverFailure]
    """The devices are published, but do not suit the pod for which the node was launched."""


class RegisteredNode(NamedTuple):
    """A node that has joined the cluster, and whose NodeClaim is not being deleted."""

    claim: NodeClaim
    node: Node
    registered_at: datetime


def registered_nodes(cluster: ClusterState) -> Iterator[RegisteredNode]:
    """Yield the nodes whose devices can be checked."""
    for claim in cluster.snapshot.claims:
        if not claim.is_true("Registered") or claim.meta.deleted_at is not None:
            continue
        node = cluster.node_of(claim)
        registered_at = claim.changed_at("Registered")
        if node is not None and registered_at is not None:
            yield RegisteredNode(claim, node, registered_at)


def find_driver_failures(nodes: Iterable[RegisteredNode], checker: DeviceChecker, now: datetime) -> DriverFailures:
    """Compare each node's published devices with those for which it was launched."""
    overdue: list[DriverFailure] = []
    mismatched: list[DriverFailure] = []
    for registered in nodes:
        overdue += _find_overdue(registered, checker, now)
        mismatched += _find_mismatched(registered, checker)
    return DriverFailures(overdue, mismatched)


def _find_overdue(registered: RegisteredNode, checker: DeviceChecker, now: datetime) -> Iterator[DriverFailure]:
    """Yield a failure for each kind of device that a ready node has not published within ``READY_TIMEOUT``."""
    claim, node, registered_at = registered
    deadline = registered_at + READY_TIMEOUT
    if claim.is_true("Initialized") or node.ready != "True" or now < deadline:
        return

    expected = _expected_devices(claim, checker.index)
    for need in _requested_devices(claim, checker):
        if _is_ruled_out_by_taints(need, expected, checker):
            continue  # a DeviceTaintRule is the cause, not the driver; launches must resume when the rule is deleted
        if not checker.is_met_on(need, node):
            message = (
                f"node {node.name} published no {need.resource.removeprefix(DEVICE_RESOURCE_PREFIX)} devices in its "
                f"ResourceSlices within {format_duration(READY_TIMEOUT.total_seconds())}; check the DRA driver on "
                "that node"
            )
            yield DriverFailure(claim, need, deadline, message)


def _find_mismatched(registered: RegisteredNode, checker: DeviceChecker) -> Iterator[DriverFailure]:
    """Yield a failure for each pod whose ResourceClaims match the node's expected devices, but not its real ones.

    The failure's need stands for exactly those ResourceClaims, so the pool can still launch nodes for others.
    """
    claim, node, registered_at = registered
    needed_drivers = {need.driver for need in _requested_devices(claim, checker) if isinstance(need, DriverNeed)}
    published = checker.index.inventories.published.get(node.name, ())
    if not needed_drivers or not needed_drivers <= {device.driver for device in published}:
        return  # there is nothing to compare until all the drivers have published

    expected = _expected_devices(claim, checker.index)
    for waiting in _pods_waiting_for_devices(registered, checker.pod_claims):
        need = checker.register_claims(waiting.specs)
        if checker.is_met_by(need, expected) and not checker.is_met_on(need, node):
            message = (
                f"node {node.name} was launched for pod {waiting.pod.key}, but its devices do not match the pod's "
                "ResourceClaim; compare the claim with the node's ResourceSlices, and correct the claim, the DRA "
                "driver or a NodeOverlay"
            )
            yield DriverFailure(claim, need, registered_at, message)


def _requested_devices(claim: NodeClaim, checker: DeviceChecker) -> Iterator[DeviceNeed]:
    """Yield a need for each of the NodeClaim's requests that a DRA driver serves."""
    for resource, _ in claim.requests.extended:
        if resource.startswith(DEVICE_RESOURCE_PREFIX) or resource in checker.index.class_by_extended_resource:
            yield checker.need_for(resource)


def _expected_devices(claim: NodeClaim, index: DeviceIndex) -> tuple[Device, ...]:
    """Return the predicted devices of the NodeClaim's instance type, with the taints of DeviceTaintRules."""
    type_name = claim.meta.labels.get(names.INSTANCE_TYPE, "")
    return index.inventories.by_instance_type.get((claim.node_class, type_name), DeviceInventory()).free


def _is_ruled_out_by_taints(need: DeviceNeed, devices: Sequence[Device], checker: DeviceChecker) -> bool:
    """Return whether the driver has devices here, but each has a taint that no ResourceClaim tolerates."""
    if not isinstance(need, DriverNeed):
        return False
    has_tainted_device = any(device.taints for device in devices if device.driver == need.driver)
    return has_tainted_device and not checker.is_met_by(need, devices)


def _pods_waiting_for_devices(registered: RegisteredNode, pod_claims: PodClaimsIndex) -> Iterator[PodClaims]:
    """Yield the pods for which the node was launched, if they need devices and are not on it."""
    for pod_key in pods_launched_for(registered.claim):
        claims = pod_claims.by_pod.get(pod_key)
        if claims is not None and claims.to_allocate and claims.pod.node_name != registered.node.name:
            yield claims
