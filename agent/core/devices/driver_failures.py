"""Finds the nodes that did not get the DRA devices for which they were launched, and pauses further such launches.

A GPU node whose DRA driver does not work is expensive and useless: the pod stays Pending, and Joinery would launch one
such node after another. ``missing_drivers`` predicts some of these cases. This module detects the others afterwards:

* Devices are *overdue* if a ready node has not published them in time.
* Devices are *mismatched* if they are published, but do not suit the pod for which the node was launched.

Either *pauses* the NodePool's launches for those devices, which are identified by one of the ``virtual_resources``. A
pause is stored as a launch back-off, so it outlasts the node and a restart.

Here, ``claim`` is a NodeClaim, whereas ``ClaimRegistry`` and ``PodClaimsIndex`` hold ResourceClaims.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from typing import Final, NamedTuple

from msgspec.structs import replace

from agent.core.devices.allocation import ClaimVariant, DeviceInventory
from agent.core.devices.claim_registry import ClaimRegistry
from agent.core.devices.device_index import DeviceIndex
from agent.core.devices.pod_claims import PodClaimsIndex
from agent.core.scheduling.pod_classification import pods_launched_for
from agent.core.scheduling.taints import READY_TIMEOUT
from agent.core.state import backoffs
from agent.core.state.backoffs import BackoffKind
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.devices import Device
from agent.model.inputs.stored_state import Backoff
from agent.model.kubernetes import Node, NodeClaim, NodePool
from agent.model.names import ClaimName
from agent.model.reasons import Reason, format_duration
from agent.model.resources import DEVICE_RESOURCE_PREFIX

_SHORT_PAUSE: Final = BackoffKind.MISSING_DEVICES.first_delay
"""How long a pool pauses (an hour) if another of its nodes shows that the driver can work."""
_INDEFINITE_PAUSE: Final = timedelta(days=3650)
"""In effect, until the user runs `joinery resume`, or edits the NodePool or its EC2NodeClass."""


class DriverFailure(NamedTuple):
    """A node that does not offer the devices for which it was launched."""

    claim: NodeClaim
    resource: str
    """The resource for which the pool pauses: one that counts devices if overdue, a ``paused-DIGEST`` if mismatched."""
    failed_at: datetime
    """The same in every cycle, which is how a failure is recognized as already recorded."""
    message: str


class _RegisteredNode(NamedTuple):
    claim: NodeClaim
    node: Node
    registered_at: datetime


class _DeviceNeed(NamedTuple):
    """A resource, and the ways in which devices can provide it."""

    resource: str
    variants: tuple[ClaimVariant, ...]
    """Empty for a driver's device count, and for a ``DIGEST`` that stands for no known ResourceClaims."""


class DriverFailureDetector:
    """Finds the nodes that did not get their devices, and works out the pauses of their NodePools."""

    def __init__(
        self,
        cluster: ClusterState,
        index: DeviceIndex,
        registry: ClaimRegistry,
        pod_claims: PodClaimsIndex,
    ) -> None:
        """Check every registered node whose NodeClaim is not being deleted, and collect the failures."""
        self._cluster = cluster
        self._index = index
        self._inventories = index.inventories
        self._registry = registry
        self._pod_claims = pod_claims
        self._nodes = list(_registered_nodes(cluster))

        self._overdue: list[DriverFailure] = []
        self._mismatched: list[DriverFailure] = []
        for claim, node, registered_at in self._nodes:
            self._overdue += self._find_overdue_devices(claim, node, registered_at)
        for claim, node, registered_at in self._nodes:
            self._mismatched += self._find_mismatched_devices(claim, node, registered_at)

    def nodeclaims_with_wrong_devices(self) -> set[ClaimName]:
        """Return the NodeClaims whose nodes published devices that do not suit the pods they were launched for."""
        return {failure.claim.name for failure in self._mismatched}

    def overdue_resources(self) -> dict[ClaimName, set[str]]:
        """Return, for each NodeClaim whose node has waited too long for devices, the resources that it lacks."""
        resources_by_claim: dict[ClaimName, set[str]] = defaultdict(set)
        for failure in self._overdue:
            resources_by_claim[failure.claim.name].add(failure.resource)
        return resources_by_claim

    def updated_pauses(self, existing_backoffs: Mapping[str, Backoff]) -> dict[str, Backoff]:
        """Return the existing and the new pauses, keyed by ``pool/resource``. Some of them may have ended.

        In a pause, ``failed_at`` is when the node failed, and ``until`` is when the pause ends.
        ``existing_backoffs`` must have passed ``backoffs.without_forgotten``, which drops those of deleted pools.
        """
        pauses = backoffs.of_kind(existing_backoffs, BackoffKind.MISSING_DEVICES)
        self._add_new_pauses(pauses)
        self._end_obsolete_pauses(pauses)
        return pauses

    def _add_new_pauses(self, pauses: dict[str, Backoff]) -> None:
        """Add a pause for each new failure. An ended pause stays in ``pauses``, so its failure does not pause again."""
        cluster = self._cluster
        for failure in (*self._overdue, *self._mismatched):
            pool = cluster.pools_by_name.get(failure.claim.pool) if failure.claim.pool is not None else None
            # An edit of the pool or its class may have fixed the problem, so a node from before it proves nothing.
            if pool is None or not self._is_up_to_date(failure.claim, pool):
                continue
            key = _pause_key(failure)
            is_recorded = key in pauses and pauses[key].failed_at >= failure.failed_at
            if is_recorded:
                continue

            need = self._register_need(failure.resource)
            has_working_node = any(self._node_provides(other.node, need) for other in self._up_to_date_nodes(pool))
            if has_working_node and cluster.snapshot.now >= failure.failed_at + _SHORT_PAUSE:
                continue  # the pause would already be over
            pauses[key] = _new_pause(cluster, pool, failure, has_working_node=has_working_node)

    def _end_obsolete_pauses(self, pauses: dict[str, Backoff]) -> None:
        """End each pause whose failed node has got its devices after all, or that a newer node has disproved."""
        now = self._cluster.snapshot.now
        for key, pause in pauses.items():
            if pause.until <= now:
                continue
            pool_nodes = self._up_to_date_nodes(self._cluster.pools_by_name[pause.pool])
            if not pool_nodes:
                continue
            need = self._register_need(resource_of_pause_key(key))
            working_nodes = [registered for registered in pool_nodes if self._node_provides(registered.node, need)]
            has_recovered = any(working.claim.name == pause.claim for working in working_nodes)
            has_newer_working_node = any(working.registered_at > pause.failed_at for working in working_nodes)
            if has_recovered or has_newer_working_node:
                pauses[key] = replace(pause, until=now)

    def _find_overdue_devices(self, claim: NodeClaim, node: Node, registered_at: datetime) -> Iterator[DriverFailure]:
        """Yield a failure for each kind of device that a ready node has not published within ``READY_TIMEOUT``."""
        deadline = registered_at + READY_TIMEOUT
        if claim.is_true("Initialized") or node.ready != "True" or self._cluster.snapshot.now < deadline:
            return

        expected = self._expected_inventory(claim).free
        tainted_resources = {DEVICE_RESOURCE_PREFIX + device.driver for device in expected if device.taints}
        for resource, _ in claim.requests.extended:
            comes_from_driver = (
                resource.startswith(DEVICE_RESOURCE_PREFIX) or resource in self._index.class_by_extended_resource
            )
            if not comes_from_driver:
                continue
            need = self._register_need(resource)
            # A DeviceTaintRule for all new nodes stops launches by itself. A pause would outlast the rule.
            if resource in tainted_resources and not self._devices_provide(need, expected):
                continue
            if not self._node_provides(node, need):
                message = (
                    f"its node {node.name} had no device of {resource.removeprefix(DEVICE_RESOURCE_PREFIX)} in its "
                    f"ResourceSlices after {format_duration(READY_TIMEOUT.total_seconds())}; make sure that the DRA "
                    "driver runs and works there"
                )
                yield DriverFailure(claim, resource, deadline, message)

    def _find_mismatched_devices(
        self, claim: NodeClaim, node: Node, registered_at: datetime
    ) -> Iterator[DriverFailure]:
        """Yield a failure for each pod whose ResourceClaims match the node's predicted devices, but not its real ones.

        The failure's resource stands for exactly those ResourceClaims, so the pool can still launch nodes for others.
        """
        published = self._inventories.published.get(node.name, ())
        needed_drivers = {
            name.removeprefix(DEVICE_RESOURCE_PREFIX)
            for name, _ in claim.requests.extended
            if name.startswith(DEVICE_RESOURCE_PREFIX)
        }
        if not needed_drivers or not needed_drivers <= {device.driver for device in published}:
            return  # there is nothing to compare until all the drivers have published

        expected = self._expected_inventory(claim).free
        for pod_key, resource in self._pod_claims.pods_waiting_for_devices(pods_launched_for(claim), node.name):
            need = self._register_need(resource)
            if self._devices_provide(need, expected) and not self._node_provides(node, need):
                message = (
                    f"its node {node.name} was launched for pod {pod_key}, but published other devices than expected; "
                    "compare the node's ResourceSlices with the pod's ResourceClaim, and correct the claim, the "
                    "driver or a NodeOverlay"
                )
                yield DriverFailure(claim, resource, registered_at, message)

    def _expected_inventory(self, claim: NodeClaim) -> DeviceInventory:
        """Return the predicted devices of the NodeClaim's instance type."""
        type_name = claim.meta.labels.get(names.INSTANCE_TYPE, "")
        return self._inventories.by_instance_type.get((claim.node_class, type_name), DeviceInventory())

    def _register_need(self, resource: str) -> _DeviceNeed:
        """Return what the resource stands for. The claims of a ``paused-DIGEST`` resource are added to the registry."""
        specs = self._pod_claims.specs_by_pause_resource.get(resource)
        variants = self._registry.variants_of(resource) if specs is None else self._registry.register(specs).variants
        return _DeviceNeed(resource, variants)

    def _node_provides(self, node: Node, need: _DeviceNeed) -> bool:
        """Return whether a device plugin or a DRA driver provides the resource on the node, allocated or not."""
        if node.allocatable.amount(need.resource):
            return True
        return self._devices_provide(need, self._inventories.published.get(node.name, ()))

    def _devices_provide(self, need: _DeviceNeed, devices: Sequence[Device]) -> bool:
        """Return whether a node with these devices, all of them free, has any of the resource."""
        if need.resource.startswith(DEVICE_RESOURCE_PREFIX):
            driver = need.resource.removeprefix(DEVICE_RESOURCE_PREFIX)
            return any(device.driver == driver and self._index.is_usable(device) for device in devices)
        return self._index.fits_any(need.variants, [DeviceInventory(tuple(devices))])

    def _up_to_date_nodes(self, pool: NodePool) -> list[_RegisteredNode]:
        return [
            registered
            for registered in self._nodes
            if registered.claim.pool == pool.name and self._is_up_to_date(registered.claim, pool)
        ]

    def _is_up_to_date(self, claim: NodeClaim, pool: NodePool) -> bool:
        """Return whether the NodeClaim was made from the current versions of the pool and its EC2NodeClass.

        A hash that is missing on either side counts as unchanged.
        """
        node_class = self._cluster.node_classes_by_name.get(pool.node_class)
        current_hashes = {
            names.NODEPOOL_HASH: pool.hash,
            names.NODECLASS_HASH: node_class.hash if node_class else "",
        }
        for annotation, current_hash in current_hashes.items():
            if current_hash and claim.meta.annotations.get(annotation, current_hash) != current_hash:
                return False
        return True


def _pause_key(failure: DriverFailure) -> str:
    """Return the key under which the failure's pause is stored."""
    return f"{failure.claim.pool}/{failure.resource}"


def resource_of_pause_key(key: str) -> str:
    """Return the resource from a pause's key, ``pool/resource``."""
    return key.partition("/")[2]


def _registered_nodes(cluster: ClusterState) -> Iterator[_RegisteredNode]:
    for claim in cluster.snapshot.claims:
        if not claim.is_true("Registered") or claim.meta.deleted_at is not None:
            continue
        node = cluster.node_of(claim)
        registered_at = claim.changed_at("Registered")
        if node is not None and registered_at is not None:
            yield _RegisteredNode(claim, node, registered_at)


def _new_pause(cluster: ClusterState, pool: NodePool, failure: DriverFailure, *, has_working_node: bool) -> Backoff:
    """Return the pool's pause after the failure. It is short if another node of the pool has the devices."""
    if has_working_node:
        until = failure.failed_at + _SHORT_PAUSE
        until_text = f"{until:%H:%M} UTC"
    else:
        until = failure.failed_at + _INDEFINITE_PAUSE
        until_text = "the NodePool or its EC2NodeClass is changed"
    message = (
        f"{failure.message}. The NodePool launches no more nodes for such devices until {until_text}, or until that "
        "node is gone and you run `joinery resume`"
    )
    kind = BackoffKind.MISSING_DEVICES
    reason = Reason(kind.code, message)
    backoff = backoffs.after_failure(
        cluster, kind, None, reason, pool=pool, claim=failure.claim.name, failed_at=failure.failed_at
    )
    return replace(backoff, until=until)  # in place of the back-off's usual delay
