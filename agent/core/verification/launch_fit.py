"""Checks that the pods of each *launch*, a NodeClaim that the plan will create, fit on the node that it will get.

This repeats the scheduler's work by simpler means, so that a bug in the bin packing is caught before anything is
launched. A launch lists several instance types, of which EC2 picks one. So on every one of them, its pods must find the
right labels, no untolerated taint, and enough resources beside the DaemonSets.

A plan can have thousands of nearly equal pods and launches, so most results here are cached.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from agent.core.scheduling.daemonsets import build_daemonset_pods
from agent.core.scheduling.input_and_result import SchedulingInput
from agent.core.scheduling.node_affinity import required_node_alternatives
from agent.core.scheduling.offerings import is_exhausted, is_offering_allowed
from agent.core.scheduling.requirements import ABSENT, Requirements, ValueSet, type_labels
from agent.core.scheduling.taints import first_untolerated_taint
from agent.core.verification.errors import PlanInvalid
from agent.core.verification.node_fit import constraints_key, depends_on_labels, requests_with_pod_slot
from agent.model import names
from agent.model.actions import Launch
from agent.model.catalog import InstanceTypeCatalog
from agent.model.ec2 import InstanceType
from agent.model.kubernetes import Pod
from agent.model.names import InstanceTypeName, PodKey
from agent.model.resources import ZERO, Resources
from agent.model.scheduling_constraints import Requirement

_LABELS_AFTER_JOINING: Final = {names.REGISTERED: "true", names.INITIALIZED: "true", names.HOSTNAME: "*"}
"""Labels that a new node gets later. Its host name is not known yet, so "*" stands in, which no pod can select."""
_OFFERING_KEYS: Final = {names.ZONE, names.ZONE_ID, names.CAPACITY_TYPE}
"""The labels that differ between the offerings of one instance type."""
_ZoneAndCapacityType = tuple[str, str]


def check_launch_fit(inputs: SchedulingInput, launches: Iterable[Launch], pods: Mapping[PodKey, Pod]) -> None:
    """Raise ``PlanInvalid`` unless each launch can take its pods, and can get its planned offering."""
    _LaunchChecker(inputs, launches).check_all(pods)


class _NewNodeModel:
    """Describes the nodes of launches with the same requirements: their labels, and their capacity after DaemonSets.

    It is cached across decisions. If you give it another input, add that to ``model_key`` in ``_LaunchChecker``.
    """

    def __init__(
        self,
        types_by_name: Mapping[str, InstanceType],
        requirements: tuple[Requirement, ...],
        labels: Mapping[str, str],
        daemonset_pods: tuple[Pod, ...],
    ) -> None:
        """``daemonset_pods`` has one example pod of each DaemonSet that tolerates the launches' taints."""
        self.types_by_name = types_by_name
        self.requirements = Requirements.of(requirements)
        """What an offering must meet."""
        self.node_labels = self.requirements & Requirements.from_labels({**labels, **_LABELS_AFTER_JOINING})
        """The possible values of the node's labels, before the instance type narrows them."""
        self._daemonset_pods = daemonset_pods
        self._daemonsets_vary_by_offering = any(map(_selects_by_offering, daemonset_pods))
        self._capacity_by_type: dict[InstanceTypeName, Resources] = {}

    def guaranteed_capacity(self, launch: Launch) -> Resources:
        """Return the capacity that the launch's pods are sure to have, whichever instance type EC2 picks.

        Raises ``PlanInvalid`` if one of the launch's types has no offering that meets the requirements.
        """
        capacities = []
        for type_name in launch.instance_types:
            if type_name not in self._capacity_by_type:
                self._capacity_by_type[type_name] = self._capacity_after_daemonsets(launch, type_name)
            capacities.append(self._capacity_by_type[type_name])
        return _smallest_amounts(capacities)

    def _capacity_after_daemonsets(self, launch: Launch, type_name: InstanceTypeName) -> Resources:
        instance_type = self.types_by_name.get(type_name)
        if instance_type is None or not any(is_offering_allowed(self.requirements, o) for o in instance_type.offerings):
            raise PlanInvalid(f"launch {launch.id}: {type_name} is not offered as required")

        zones_and_capacity_types: set[_ZoneAndCapacityType | None] = {None}  # None stands for all offerings
        if self._daemonsets_vary_by_offering:
            # Which DaemonSets run depends on the zone and capacity type, so the pods must fit with each allowed pair.
            zones_and_capacity_types = {
                (offering.zone, offering.capacity_type)
                for offering in instance_type.offerings
                if is_offering_allowed(self.requirements, offering)
            }

        capacities = []
        for zone_and_capacity_type in zones_and_capacity_types:
            capacity = instance_type.allocatable
            for pod in self._daemonset_pods:
                if _may_run(instance_type, self.node_labels, pod, zone_and_capacity_type):
                    capacity -= requests_with_pod_slot(pod)
            capacities.append(capacity)
        return _smallest_amounts(capacities)


class _SharedResults(NamedTuple):
    """What is computed only once for launches with the same requirements, labels, taints and instance types."""

    model: _NewNodeModel
    guaranteed_capacity: Resources
    accepted_constraints: set[object]
    """The ``constraints_key`` of each pod that has already passed the checks of taints and labels."""


class _LaunchChecker:
    """Checks launches, and reuses results between similar ones.

    Similar launches share the same objects, which are slow to hash. So the caches are keyed by ``id()``, and a miss
    only costs time. The checker holds all of its launches, so no other object can get one of those IDs.
    """

    def __init__(self, inputs: SchedulingInput, launches: Iterable[Launch]) -> None:
        self._launches = tuple(launches)
        self._capacity_errors = inputs.current_capacity_errors
        self._daemonset_pods = build_daemonset_pods(inputs.daemonsets, inputs.bound)
        self._instance_types = inputs.instance_types
        self._shared_results_cache: dict[object, _SharedResults] = {}
        self._valid_offerings: set[object] = set()

    def check_all(self, pods: Mapping[PodKey, Pod]) -> None:
        for launch in self._launches:
            self._check(launch, [pods[key] for key in launch.pods])

    def _check(self, launch: Launch, pods: Sequence[Pod]) -> None:
        """Raise ``PlanInvalid`` if the launch is not valid for these pods.

        On every instance type of the launch, the pods must be allowed to run and must fit beside the DaemonSets. The
        planned offering must exist at the planned price.
        """
        pod_by_constraints = {constraints_key(pod): pod for pod in pods}
        shared = self._shared_results(launch)
        for constraints, pod in pod_by_constraints.items():
            if constraints not in shared.accepted_constraints:
                _check_launch_taints_and_labels(launch, shared.model, pod)
                shared.accepted_constraints.add(constraints)

        total_requests = Resources.total(map(requests_with_pod_slot, pods))
        if not total_requests.fits_in(shared.guaranteed_capacity):
            raise PlanInvalid(
                f"launch {launch.id}: its pods do not fit on every instance type that EC2 may choose for the node"
            )
        self._check_planned_offering(launch, shared.model)

    def _shared_results(self, launch: Launch) -> _SharedResults:
        draft = launch.draft
        key = (draft.node_class, id(draft.requirements), id(draft.labels), id(draft.taints), id(launch.instance_types))
        if key in self._shared_results_cache:
            return self._shared_results_cache[key]

        # A type's capacity does not depend on the list of types. Without that requirement, more launches share a model.
        requirements = tuple(
            requirement for requirement in draft.requirements if requirement.key != names.INSTANCE_TYPE
        )
        daemonset_pods = tuple(
            pod for pod in self._daemonset_pods if first_untolerated_taint(pod.tolerations, draft.taints) is None
        )

        # The catalog's cache outlives this decision, so its keys must include everything that the results depend on.
        catalog = InstanceTypeCatalog.of(self._instance_types[draft.node_class])
        daemonsets_key = tuple((pod.requests, pod.is_daemonset_pod, constraints_key(pod)) for pod in daemonset_pods)
        model_key = (_NewNodeModel, requirements, tuple(draft.labels.items()), daemonsets_key)
        model = catalog.once(
            model_key, lambda: _NewNodeModel(catalog.by_name, requirements, draft.labels, daemonset_pods)
        )
        capacity = catalog.once((model, launch.instance_types), lambda: model.guaranteed_capacity(launch))

        shared = _SharedResults(model, capacity, accepted_constraints=set())
        self._shared_results_cache[key] = shared
        return shared

    def _check_planned_offering(self, launch: Launch, model: _NewNodeModel) -> None:
        """Raise ``PlanInvalid`` unless the offering that the plan expects to get can be launched at the planned price.

        The offering must meet the launch's requirements, and must have no recent capacity error.
        """
        planned = (launch.zone, launch.capacity_type, launch.price_nano_usd)
        key = (launch.draft.node_class, id(launch.draft.requirements), launch.instance_type, planned)
        if key in self._valid_offerings:
            return

        instance_type = model.types_by_name[launch.instance_type]
        is_launchable = launch.instance_type in launch.instance_types and any(
            (offering.zone, offering.capacity_type, offering.price_nano_usd) == planned
            and is_offering_allowed(model.requirements, offering)
            and not is_exhausted(instance_type, offering, self._capacity_errors, launch.draft.pool)
            for offering in instance_type.offerings
        )
        if not is_launchable:
            raise PlanInvalid(f"launch {launch.id}: the expected offering does not exist")
        self._valid_offerings.add(key)


def _check_launch_taints_and_labels(launch: Launch, model: _NewNodeModel, pod: Pod) -> None:
    """Raise ``PlanInvalid`` if the launch's taints, or the labels of one of its instance types, keep the pod away."""
    if (taint := first_untolerated_taint(pod.tolerations, launch.draft.taints)) is not None:
        raise PlanInvalid(f"launch {launch.id}: pod {pod.key} does not tolerate {taint.key}")
    if not depends_on_labels(pod):
        return
    for type_name in launch.instance_types:
        if not _may_run(model.types_by_name[type_name], model.node_labels, pod):
            raise PlanInvalid(f"launch {launch.id}: pod {pod.key} may not run on {type_name}")


def _may_run(
    instance_type: InstanceType,
    node_labels: Requirements,
    pod: Pod,
    zone_and_capacity_type: _ZoneAndCapacityType | None = None,
) -> bool:
    """Return whether a new node of this type, with these labels, meets the pod's node requirements.

    For a DaemonSet's pod, it is enough that the node might meet them. Any other pod must be sure of it.
    If ``zone_and_capacity_type`` is given, only those offerings are considered.
    """
    if not depends_on_labels(pod):
        return True
    offerings = [
        offering
        for offering in instance_type.offerings
        if zone_and_capacity_type is None or (offering.zone, offering.capacity_type) == zone_and_capacity_type
    ]
    offering_labels = Requirements(
        {
            names.INSTANCE_TYPE: ValueSet(frozenset({instance_type.name})),
            names.ZONE: ValueSet(frozenset(offering.zone for offering in offerings)),
            names.ZONE_ID: ValueSet(frozenset(offering.zone_id for offering in offerings if offering.zone_id)),
            names.CAPACITY_TYPE: ValueSet(frozenset(offering.capacity_type for offering in offerings)),
        }
    )
    possible_values = (type_labels(instance_type.requirements) & offering_labels & node_labels).by_key

    # A label such as the zone may still have several possible values, so assume the worst. A DaemonSet takes up
    # capacity if it accepts any of them. An ordinary pod is only sure to run if they are a subset of what it accepts.
    satisfies = ValueSet.intersects if pod.is_daemonset_pod else ValueSet.__le__
    for term in required_node_alternatives(pod):
        if all(satisfies(possible_values.get(key, ABSENT), accepted) for key, accepted in term):
            return True
    return False


def _selects_by_offering(pod: Pod) -> bool:
    """Return whether the pod's node requirements mention the zone or the capacity type."""
    return any(_OFFERING_KEYS & term.by_key.keys() for term in required_node_alternatives(pod))


def _smallest_amounts(capacities: Sequence[Resources]) -> Resources:
    """Return the smallest amount of each resource. A missing resource counts as 0."""
    if not capacities:
        return ZERO
    extended_names = set()
    for capacity in capacities:
        for name, _ in capacity.extended:
            extended_names.add(name)
    extended = []
    for name in sorted(extended_names):
        extended.append((name, min(capacity.amount(name) for capacity in capacities)))
    return Resources(
        min([capacity.cpu_milli for capacity in capacities]),
        min([capacity.memory_bytes for capacity in capacities]),
        min([capacity.pods for capacity in capacities]),
        min([capacity.ephemeral_storage_bytes for capacity in capacities]),
        tuple(extended),
    )
