"""Says what to change if no instance type of a NodePool meets a pod's requirement on a node label."""

import re
from typing import Final

from agent.core.provisioning.bin_packing.offering_index import (
    OfferingIndex,
)
from agent.core.provisioning.instance_type_mismatches.class_offerings import ClassOfferings
from agent.core.provisioning.instance_type_mismatches.constraints import (
    Constraint,
    explained_requirements,
    requirements_of_pool,
)
from agent.core.provisioning.instance_type_mismatches.wording import (
    describe_requirement,
    describe_volume,
    list_if_few,
)
from agent.core.scheduling.equivalent_pods import PodGroup
from agent.core.scheduling.requirements import Requirements, ValueSet
from agent.model import names
from agent.model.kubernetes import NodePool
from agent.model.messages.quoting import shell_quote

NODE_NAME_LABEL: Final = re.compile(r"/(hostname|node|nodename|nodeid)$")
"""Matches the labels by which storage drivers tie a volume to one node."""
_LEGACY_NODEPOOL_LABEL: Final = "karpenter.sh/provisioner-name"


def advice_for_label(offerings: OfferingIndex, pool: NodePool, constraint: Constraint, group: PodGroup) -> str:
    """Return advice for a pod with a requirement on a label that none of the pool's remaining offerings meets.

    The causes go from the most specific to the most general, and the first that applies decides.
    """
    key = constraint.key
    pod_requirements = explained_requirements(group)
    values = pod_requirements.get(key)
    if advice := _advice_for_special_label(key, values, group):
        return advice

    class_offerings = ClassOfferings.of(offerings, pool)
    pool_requirements = requirements_of_pool(pool)
    if not pool_requirements.get(key).intersects(values):
        pool_text = describe_requirement(key, pool_requirements.get(key))
        return f"the NodePool has {pool_text}; remove {constraint.text} from the pod, or allow it in the NodePool"
    if advice := advice_for_missing_reservation(class_offerings, key, pod_requirements):
        return advice

    if (pool_requirement_text := class_offerings.requirement_against_label(key, values)) is not None:
        return (
            f"no type matches both this requirement of the pod and the NodePool's {pool_requirement_text}; remove this "
            "requirement from the pod, or relax the NodePool's requirements"
        )

    pool_values = offerings.label_values(offerings.mask_of_pool(pool.name), key)
    is_custom_label = not pool_values and not class_offerings.label_values(key)
    if is_custom_label:
        return f"remove this requirement from the pod, or set {key} in the NodePool's spec.template.metadata.labels"
    known_values = list_if_few(pool_values)
    hint = f" (its types have {known_values})" if known_values is not None else ""
    return f"remove this requirement from the pod, or let the NodePool launch nodes with {constraint.text}{hint}"


def explain_unknown_zone_ids(offerings: OfferingIndex, pool: NodePool, constraint: Constraint) -> str:
    """Return a whole message if the pod's requirement cannot be checked without the IDs of the zones, or else ""."""
    if not _lacks_zone_ids(ClassOfferings.of(offerings, pool), constraint.key, requirements_of_pool(pool)):
        return ""
    return (
        f"Joinery cannot tell whether it offers {constraint.text}, which the pod requires, because the status of "
        f"EC2NodeClass {pool.node_class} is missing. Use only zone names or only zone IDs in the pod and the NodePool, "
        "or add the EC2NodeClass with its status to your input files: "
        f"`kubectl get ec2nodeclass {shell_quote(pool.node_class)} -o yaml`"
    )


def _advice_for_special_label(key: str, values: ValueSet, group: PodGroup) -> str:
    """Return advice for a well-known mistake, or for a label that only the pod's volume needs; or else ""."""
    if key == names.OS and values.only_value == "windows":
        return "it is a Windows pod, and Joinery launches only Linux nodes"
    if key in {names.CONTROL_PLANE, "node-role.kubernetes.io/master"}:
        return (
            "Joinery launches no control plane nodes: free up capacity on the existing ones, or remove this "
            "requirement from the pod"
        )
    if key == _LEGACY_NODEPOOL_LABEL:
        return f"since Karpenter 0.32 that label is called {names.NODEPOOL}; use that name in the pod"
    if volume := describe_volume(group, key):
        if key == names.NODEPOOL:  # Joinery adds such requirements too, as for a hostPath, so it may be no volume's
            return "the pod needs a NodePool whose name meets this requirement"
        if NODE_NAME_LABEL.search(key):
            return f"{volume} is tied to an existing node, so a new node cannot use it"
        return (
            f"{volume} can only be used in that location; allow the location in the NodePool's requirements and in "
            "the subnets of its EC2NodeClass"
        )
    if key == names.HOSTNAME:
        return "the name of a new node is not known in advance; remove this requirement from the pod"
    if key == names.NODEPOOL:
        return "the pod selects another NodePool"
    return ""


def _lacks_zone_ids(class_offerings: ClassOfferings, key: str, pool_requirements: Requirements) -> bool:
    """Return whether the pod's requirement on ``key`` cannot be checked because the IDs of the zones are unknown.

    That happens with manifest files that lack the EC2NodeClass's status. They give no IDs, or IDs in place of names.
    """
    needs_zone_ids = key == names.ZONE_ID or (key == names.ZONE and names.ZONE_ID in pool_requirements.by_key)
    if not needs_zone_ids:
        return False
    zone_ids = class_offerings.label_values(names.ZONE_ID)
    zone_names = class_offerings.label_values(names.ZONE)
    return zone_ids <= zone_names  # true if there are no IDs, or if the IDs also serve as the names


def advice_for_missing_reservation(class_offerings: ClassOfferings, key: str, requirements: Requirements) -> str:
    """Return advice if the requirement on ``key`` asks for a capacity reservation that the class lacks, or else ""."""
    values = requirements.get(key)
    asks_for_reservation = key in names.RESERVATION_LABELS or (key == names.CAPACITY_TYPE and values.allows("reserved"))
    if not asks_for_reservation or class_offerings.has_label(key, values):
        return ""
    cause = f"EC2NodeClass {class_offerings.pool.node_class} selects no active capacity reservation that fits"
    return f"{cause}; if your reservation has not started yet, pods that need it stay pending until its start time"


def advice_for_label_conflict(earlier: Constraint, later: Constraint, group: PodGroup) -> str:
    """Return advice for a pod with two requirements on labels that no instance type meets together."""
    cause = f"the pod requires {earlier.text} and {later.text}, but no instance type of the NodePool has both"
    # A constraint that comes from a volume cannot be removed from the pod, so the other one has to be.
    for of_volume, removable in ((earlier, later), (later, earlier)):
        if volume := describe_volume(group, of_volume.key):
            return f"{cause}; {volume} needs {of_volume.text}: remove {removable.text} from the pod"
    return f"{cause}; remove one of them from the pod"
