"""Holds a cluster as it would be after the edits that `joinery cost` recommends, and the means to make those edits.

To say what an edit saves, the command needs the cluster as it would be afterwards. To let the user apply the edit, it
needs manifests and kubectl commands. An ``EditedCluster`` holds both, so that the two stay consistent. Nothing is
written to the cluster.

The edits themselves are in ``cost_reduction_steps``, ``shared_nodes`` and ``declared_needs``. A fixed worker is a node
that Joinery did not launch.
"""

from collections.abc import Iterable, Mapping
from typing import Any

import msgspec
from msgspec.structs import replace

from agent.core.draining.workloads.pod_storage import loses_data_on_eviction
from agent.core.draining.workloads.workload_replicas import topmost_owner
from agent.core.forecast.fixed_workers.fixed_worker_facts import FixedWorkerFacts
from agent.core.forecast.fixed_workers.keep_reasons import why_never_removable
from agent.core.state.cluster import ClusterState
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Node, Workload
from agent.model.scheduling_constraints import Requirement

KubectlArguments = tuple[str, ...]
"""The arguments of a kubectl command, without the word "kubectl"."""


class EditedCluster(msgspec.Struct, frozen=True):
    """A cluster after some changes, with the manifests and commands that make those changes.

    Changed requirements of existing NodePools appear only in ``snapshot``.
    """

    snapshot: Snapshot
    facts: FixedWorkerFacts
    """What is known or assumed about the fixed workers, beyond the snapshot."""
    manifests: tuple[dict[str, Any], ...] = ()
    """New objects to apply."""
    commands: tuple[KubectlArguments, ...] = ()
    """The changes to workloads and nodes, in the order in which to run them."""
    class_patches: dict[str, dict[str, Any]] = {}
    """Merge patches, by the name of the EC2NodeClass. ``with_declared_needs`` overwrites all earlier ones."""
    changed_workload_uids: frozenset[str] = frozenset()
    """The UIDs of the workloads that are changed, and whose pods therefore restart."""


def is_unremovable_fixed_node(cluster: ClusterState, node: Node, facts: FixedWorkerFacts) -> bool:
    """Return whether this is a fixed node that cannot be removed, however much capacity there is for its pods."""
    is_fixed = node.name in facts.prices
    return is_fixed and why_never_removable(cluster, node, facts) is not None


def find_editable_workloads(cluster: ClusterState) -> dict[str, Workload]:
    """Return the Deployments and StatefulSets that can be edited, by the UID of their pods' direct owner.

    Look them up by ``Pod.owner_uid``. A Deployment appears under its own UID and under that of each of its ReplicaSets.
    """
    workloads = cluster.snapshot.workloads
    uids_with_data: set[str] = set()
    for pod in cluster.bound_pods:
        if loses_data_on_eviction(cluster, pod):
            owner = topmost_owner(pod, workloads)
            if owner is not None:
                uids_with_data.add(owner.meta.uid)

    editable_workloads: dict[str, Workload] = {}
    for uid, controller in workloads.items():
        workload = workloads.get(controller.owner_uid, controller)  # for a ReplicaSet, its Deployment
        if workload.kind == "ReplicaSet":
            continue  # an edit would not reach its running pods
        if workload.owner_uid:
            continue  # its operator would undo the edit
        if workload.meta.uid in uids_with_data:
            continue  # the restart after an edit would lose its data
        editable_workloads[uid] = workload
    return editable_workloads


def with_workload_change(
    edit: EditedCluster,
    workload: Workload,
    command: KubectlArguments,
    **pod_fields: Any,  # noqa: ANN401 - those of a Pod
) -> EditedCluster:
    """Add a command that changes a workload, and simulate its effect by setting ``pod_fields`` on the pods.

    The two must agree, or the user is promised a saving that the command does not bring.
    """
    uid = workload.meta.uid
    # A Deployment owns its pods through its ReplicaSets.
    child_uids = {child_uid for child_uid, child in edit.snapshot.workloads.items() if child.owner_uid == uid}
    owner_uids = {uid} | child_uids
    pods = tuple(replace(pod, **pod_fields) if pod.owner_uid in owner_uids else pod for pod in edit.snapshot.pods)
    snapshot = replace(edit.snapshot, pods=pods)
    commands = tuple(dict.fromkeys((*edit.commands, command)))  # two ReplicaSets may lead to the same command
    return replace(edit, snapshot=snapshot, commands=commands, changed_workload_uids=edit.changed_workload_uids | {uid})


def node_affinity_patch(terms: Iterable[Iterable[Requirement]]) -> dict[str, Any]:
    """Return the patch of a pod's spec that sets its required node affinity, or removes it if there are no terms."""
    selector_terms = [{"matchExpressions": match_expressions(term)} for term in terms]
    required = {"nodeSelectorTerms": selector_terms} if selector_terms else None
    return {"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": required}}}


def match_expressions(requirements: Iterable[Requirement]) -> list[dict[str, Any]]:
    """Return the requirements in the form that they have in a manifest."""
    expressions: list[dict[str, Any]] = []
    for requirement in requirements:
        expression: dict[str, Any] = {"key": requirement.key, "operator": requirement.operator}
        if requirement.values:
            expression["values"] = list(requirement.values)
        if requirement.min_values:
            expression["minValues"] = requirement.min_values
        expressions.append(expression)
    return expressions


def patch_command(workload: Workload, spec_patch: Mapping[str, Any], patch_type: str = "merge") -> KubectlArguments:
    """Return the command that patches the spec of a workload's pod template."""
    patch = msgspec.json.encode({"spec": {"template": {"spec": spec_patch}}}).decode()
    return ("patch", *workload_arguments(workload), "--type", patch_type, "-p", patch)


def workload_arguments(workload: Workload) -> KubectlArguments:
    """Return the arguments by which kubectl finds the workload."""
    return (workload.kind.lower(), workload.meta.name, "-n", workload.meta.namespace)
