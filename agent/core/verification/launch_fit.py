"""Checks that the pods of each *launch*, a NodeClaim that the plan will create, fit on the node that it will get.

This repeats the scheduler's work by simpler means, so that a bug in the bin packing is caught before anything is
launched. A launch lists several instance types, of which EC2 picks one. So on every one of them, its pods must find the
right labels, no untolerated taint, and enough resources beside the DaemonSets. ``new_node_model`` predicts those.

A plan can have thousands of nearly equal pods and launches, so results are cached. Each key must cover all that is read
to compute its result:

    Result                          Key                                     Kept for
    a ``_NewNode``                  the launch's fields in ``predict``      one plan
    that a pod accepts that node    the pod's ``constraints_key``           one plan
    that an offering is launchable  the model and ``_PlannedOffering``      one plan
    a ``NewNodeModel``              its ``NewNodeSpec``                     as long as the catalog
    the guaranteed capacity         the model and the instance types        as long as the catalog
"""

from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property
from typing import NamedTuple

from agent.core.scheduling.daemonsets import build_daemonset_pods
from agent.core.scheduling.input_and_result import SchedulingInput
from agent.core.scheduling.node_affinity import required_node_alternatives
from agent.core.scheduling.offerings import is_exhausted
from agent.core.scheduling.taints import first_untolerated_taint
from agent.core.verification.errors import REPLAN_ADVICE, PlanInvalid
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


class _PlannedOffering(NamedTuple):
    """The offering that a launch is expected to get."""

    pool: str
    type_name: str
    zone: str
    capacity_type: str
    price_nano_usd: int


def check_launch_fit(inputs: SchedulingInput, launches: Iterable[Launch], pods: Mapping[PodKey, Pod]) -> None:
    """Raise ``PlanInvalid`` unless each launch can take its pods, and can get its planned offering."""
    predictor = _NodePredictor(inputs)
    offerings = _OfferingChecker(inputs.current_capacity_errors)
    for launch in launches:
        launch_pods = [pods[key] for key in launch.pods]
        node = predictor.predict(launch)
        node.check_pods_accept_it(launch, launch_pods)
        node.check_pods_fit(launch, launch_pods)
        offerings.check_planned_offering(launch, node.model)


class _NewNode:
    """The node of launches that have the same EC2NodeClass, requirements, labels, taints and instance types."""

    def __init__(self, model: NewNodeModel, guaranteed_capacity: Resources) -> None:
        self.model = model
        self._guaranteed_capacity = guaranteed_capacity
        self._accepted_constraints: set[object] = set()

    def check_pods_accept_it(self, launch: Launch, pods: Sequence[Pod]) -> None:
        pod_by_constraints = {constraints_key(pod): pod for pod in pods}
        for constraints, pod in pod_by_constraints.items():
            if constraints not in self._accepted_constraints:
                _check_taints(launch, pod)
                _check_labels(launch, self.model, pod)
                self._accepted_constraints.add(constraints)

    def check_pods_fit(self, launch: Launch, pods: Sequence[Pod]) -> None:
        total_requests = Resources.total(map(requests_with_pod_slot, pods))
        if not total_requests.fits_in(self._guaranteed_capacity):
            raise PlanInvalid(
                f"Joinery discarded a plan: the pods for a new node of NodePool {launch.draft.pool} do not fit on "
                f"at least one of the instance types that EC2 may choose{REPLAN_ADVICE}"
            )


def _check_taints(launch: Launch, pod: Pod) -> None:
    if (taint := first_untolerated_taint(pod.tolerations, launch.draft.taints)) is not None:
        raise PlanInvalid(
            f"Joinery discarded a plan: a new node of NodePool {launch.draft.pool} would have the taint "
            f"{taint.key}, which pod {pod.key} does not tolerate{REPLAN_ADVICE}"
        )


def _check_labels(launch: Launch, model: NewNodeModel, pod: Pod) -> None:
    if not depends_on_labels(pod):
        return
    alternatives = required_node_alternatives(pod)
    # No node is launched for a DaemonSet pod. If one is listed, it is judged as in ``NewNodeModel``.
    meets = might_meet if pod.is_daemonset_pod else surely_meets
    for type_name in launch.instance_types:
        if not meets(model.possible_labels(type_name), alternatives):
            raise PlanInvalid(
                f"Joinery discarded a plan: a new node of NodePool {launch.draft.pool} could be a {type_name}, "
                f"whose labels may not meet the requirements of pod {pod.key}{REPLAN_ADVICE}"
            )


class _OfferingChecker:
    def __init__(self, capacity_errors: Sequence[CapacityError]) -> None:
        self._capacity_errors = capacity_errors
        self._launchable: set[tuple[NewNodeModel, _PlannedOffering]] = set()

    def check_planned_offering(self, launch: Launch, model: NewNodeModel) -> None:
        planned = _PlannedOffering(
            launch.draft.pool, launch.instance_type, launch.zone, launch.capacity_type, launch.price_nano_usd
        )
        is_launchable = (model, planned) in self._launchable or self._is_launchable(model, planned)
        if not is_launchable or launch.instance_type not in launch.instance_types:
            raise PlanInvalid(
                f"Joinery discarded a plan: a new node of NodePool {launch.draft.pool} cannot be launched as "
                f"planned ({launch.instance_type}, {launch.capacity_type}, {launch.zone}) at the expected price"
                f"{REPLAN_ADVICE}"
            )
        self._launchable.add((model, planned))

    def _is_launchable(self, model: NewNodeModel, planned: _PlannedOffering) -> bool:
        """Return whether the offering exists, meets the model's requirements, and has no recent capacity error."""
        instance_type = model.types_by_name[planned.type_name]
        return any(
            (offering.zone, offering.capacity_type) == (planned.zone, planned.capacity_type)
            and offering.price_nano_usd == planned.price_nano_usd
            and model.allows(offering)
            and not is_exhausted(instance_type, offering, self._capacity_errors, planned.pool)
            for offering in instance_type.offerings
        )


def _guaranteed_capacity(launch: Launch, model: NewNodeModel) -> Resources:
    """Return the least capacity among the launch's instance types. Raises ``PlanInvalid`` if one cannot be launched."""
    capacities = []
    for type_name in launch.instance_types:
        capacity = model.capacity_after_daemonsets(type_name)
        if capacity is None:
            raise PlanInvalid(
                f"Joinery discarded a plan: a new node of NodePool {launch.draft.pool} lists the instance type "
                f"{type_name}, which is not offered as that node requires{REPLAN_ADVICE}"
            )
        capacities.append(capacity)
    return smallest_amounts(capacities)


class _NodePredictor:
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
        catalog = InstanceTypeCatalog.of(self._inputs.instance_types[launch.draft.node_class])
        spec = self._spec_of(launch.draft)
        model = catalog.once(spec, lambda: NewNodeModel(spec, catalog.by_name))
        capacity = catalog.once((model, launch.instance_types), lambda: _guaranteed_capacity(launch, model))
        return _NewNode(model, capacity)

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
