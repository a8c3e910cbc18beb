"""Checks that the pods of each *launch*, a NodeClaim that the plan will create, fit on the node that it will get.

This repeats the scheduler's work by simpler means, so that a bug in the bin packing is caught before anything is
launched. A launch lists several instance types, of which EC2 picks one. So on every one of them, its pods must find the
right labels, no untolerated taint, and enough resources beside the DaemonSets. ``new_node_model`` predicts those.

A plan can have thousands of nearly equal pods and launches. ``_NewNodes`` predicts the node only once for all of them.
"""

from collections.abc import Iterable, Mapping, Sequence
from functools import cache, cached_property, partial
from typing import NamedTuple

from agent.core.scheduling.daemonsets import build_daemonset_pods
from agent.core.scheduling.input_and_result import SchedulingInput
from agent.core.scheduling.node_affinity import required_node_alternatives
from agent.core.scheduling.offerings import is_exhausted
from agent.core.scheduling.taints import first_untolerated_taint
from agent.core.verification.errors import PlanInvalid
from agent.core.verification.new_node_model import (
    DaemonSetDemand,
    NewNodeModel,
    NewNodeSpec,
    might_meet,
    smallest_amounts,
    surely_meets,
)
from agent.core.verification.node_fit import constraints_key, depends_on_labels, requests_with_pod_slot
from agent.model import names
from agent.model.actions import Launch, NodeClaimDraft
from agent.model.catalog import InstanceTypeCatalog
from agent.model.ec2 import CapacityError
from agent.model.kubernetes import Pod
from agent.model.names import PodKey
from agent.model.resources import Resources


class _NewNode(NamedTuple):
    """The node of launches that have the same EC2NodeClass, requirements, labels, taints and instance types."""

    model: NewNodeModel
    guaranteed_capacity: Resources
    """What is left beside the DaemonSets, whichever instance type EC2 picks."""
    accepted_constraints: set[object]
    """The ``constraints_key`` of the pods that are already known to accept its taints and labels."""


def check_launch_fit(inputs: SchedulingInput, launches: Iterable[Launch], pods: Mapping[PodKey, Pod]) -> None:
    """Raise ``PlanInvalid`` unless each launch can take its pods, and can get its planned offering."""
    new_nodes = _NewNodes(inputs)
    is_launchable = cache(partial(_is_launchable, inputs.current_capacity_errors))
    for launch in launches:
        launch_pods = [pods[key] for key in launch.pods]
        node = new_nodes.predict(launch)
        _check_pods_accept_node(launch, node, launch_pods)
        _check_pods_fit(launch, node, launch_pods)

        is_planned_offering_launchable = is_launchable(
            node.model,
            launch.draft.pool,
            launch.instance_type,
            launch.zone,
            launch.capacity_type,
            launch.price_nano_usd,
        )
        if not is_planned_offering_launchable or launch.instance_type not in launch.instance_types:
            raise PlanInvalid(f"launch {launch.id}: the expected offering does not exist")


def _check_pods_accept_node(launch: Launch, node: _NewNode, pods: Sequence[Pod]) -> None:
    """Raise ``PlanInvalid`` if the launch's taints, or the labels of one of its instance types, keep a pod away."""
    pod_by_constraints = {constraints_key(pod): pod for pod in pods}
    for constraints, pod in pod_by_constraints.items():
        if constraints not in node.accepted_constraints:
            _check_taints(launch, pod)
            _check_labels(launch, node.model, pod)
            node.accepted_constraints.add(constraints)


def _check_taints(launch: Launch, pod: Pod) -> None:
    if (taint := first_untolerated_taint(pod.tolerations, launch.draft.taints)) is not None:
        raise PlanInvalid(f"launch {launch.id}: pod {pod.key} does not tolerate {taint.key}")


def _check_labels(launch: Launch, model: NewNodeModel, pod: Pod) -> None:
    if not depends_on_labels(pod):
        return
    alternatives = required_node_alternatives(pod)
    meets = might_meet if pod.is_daemonset_pod else surely_meets
    for type_name in launch.instance_types:
        if not meets(model.possible_labels(type_name), alternatives):
            raise PlanInvalid(f"launch {launch.id}: pod {pod.key} may not run on {type_name}")


def _check_pods_fit(launch: Launch, node: _NewNode, pods: Sequence[Pod]) -> None:
    total_requests = Resources.total(map(requests_with_pod_slot, pods))
    if not total_requests.fits_in(node.guaranteed_capacity):
        raise PlanInvalid(
            f"launch {launch.id}: its pods do not fit on every instance type that EC2 may choose for the node"
        )


def _is_launchable(
    capacity_errors: Sequence[CapacityError],
    model: NewNodeModel,
    pool: str,
    type_name: str,
    zone: str,
    capacity_type: str,
    price_nano_usd: int,
) -> bool:
    """Return whether such an offering exists, meets the model's requirements, and has no recent capacity error."""
    instance_type = model.types_by_name[type_name]
    return any(
        (offering.zone, offering.capacity_type, offering.price_nano_usd) == (zone, capacity_type, price_nano_usd)
        and model.allows(offering)
        and not is_exhausted(instance_type, offering, capacity_errors, pool)
        for offering in instance_type.offerings
    )


def _guaranteed_capacity(launch: Launch, model: NewNodeModel) -> Resources:
    """Return the least capacity among the launch's instance types. Raises ``PlanInvalid`` if one cannot be launched."""
    capacities = []
    for type_name in launch.instance_types:
        capacity = model.capacity_after_daemonsets(type_name)
        if capacity is None:
            raise PlanInvalid(f"launch {launch.id}: {type_name} is not offered as required")
        capacities.append(capacity)
    return smallest_amounts(capacities)


class _NewNodes:
    """Predicts the nodes of one plan's launches, and reuses the predictions."""

    def __init__(self, inputs: SchedulingInput) -> None:
        self._inputs = inputs
        self._node_by_ids: dict[tuple[str, int, int, int, int], _NewNode] = {}
        self._launches_in_keys: list[Launch] = []
        """Keeps their parts alive, so that no other object can get an ``id()`` that is in a key."""

    def predict(self, launch: Launch) -> _NewNode:
        """Return the launch's node. Raises ``PlanInvalid`` if one of its instance types cannot be launched."""
        # Similar launches share these very objects, which are slow to hash. A miss only costs time.
        draft = launch.draft
        ids = (draft.node_class, id(draft.requirements), id(draft.labels), id(draft.taints), id(launch.instance_types))
        if ids not in self._node_by_ids:
            self._node_by_ids[ids] = self._build_node(launch)
            self._launches_in_keys.append(launch)
        return self._node_by_ids[ids]

    def _build_node(self, launch: Launch) -> _NewNode:
        # ``once`` caches by value, and keeps its results for later decisions.
        catalog = InstanceTypeCatalog.of(self._inputs.instance_types[launch.draft.node_class])
        spec = self._spec_of(launch.draft)
        model = catalog.once(spec, lambda: NewNodeModel(spec, catalog.by_name))
        capacity = catalog.once((model, launch.instance_types), lambda: _guaranteed_capacity(launch, model))
        return _NewNode(model, capacity, accepted_constraints=set())

    def _spec_of(self, draft: NodeClaimDraft) -> NewNodeSpec:
        # A type's capacity does not depend on the list of types. Without that requirement, more launches share a model.
        requirements = tuple(
            requirement for requirement in draft.requirements if requirement.key != names.INSTANCE_TYPE
        )
        daemonsets = tuple(
            demand for pod, demand in self._daemonsets if first_untolerated_taint(pod.tolerations, draft.taints) is None
        )
        return NewNodeSpec(requirements, tuple(draft.labels.items()), daemonsets)

    @cached_property
    def _daemonsets(self) -> list[tuple[Pod, DaemonSetDemand]]:
        """An example pod of each DaemonSet, with its demand."""
        pods = build_daemonset_pods(self._inputs.daemonsets, self._inputs.bound)
        return [(pod, DaemonSetDemand(requests_with_pod_slot(pod), required_node_alternatives(pod))) for pod in pods]
