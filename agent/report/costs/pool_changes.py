"""Computes which fields of NodePools and EC2NodeClasses a step of `joinery cost` changes.

A step is a recommended edit, such as allowing spot instances. It must be applied both to the cluster and to the user's
pools.yaml, and those two may differ, because of an overlay or a colleague's change. So a step is described by the
fields that it changes, and never by whole objects or whole lists, which would overwrite such differences.

The step `close` shuts pools down at night. It does so with annotations, which come from ``closing_hours``.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

from agent.core.provisioning.nodepool_fit import may_run_in
from agent.core.scheduling.pod_classification import is_reschedulable
from agent.manifests.yaml_writer import dump_manifest
from agent.model.kubernetes import NodePool
from agent.report.costs.advice import CLOSE, SavingStep
from agent.report.costs.closing_hours import closing_annotations, closing_time_zone
from agent.report.costs.cost_report import CostReport

ObjectKey = tuple[str, str]
"""The kind and name of a NodePool or EC2NodeClass."""


class WidenedRequirement(NamedTuple):
    """A requirement with the operator In to which values are added."""

    position: int
    """Its index in the requirements of the cluster's NodePool."""
    key: str
    old_values: list[str]
    new_values: list[str]
    """The old values, followed by the added ones. ``step_script`` relies on this order."""


class PoolChanges(NamedTuple):
    """What a step does to NodePools and EC2NodeClasses. No object has more than one of these changes."""

    added: Mapping[ObjectKey, dict[str, Any]]
    """The manifests of new NodePools."""
    patches: Mapping[ObjectKey, Mapping[str, Any]]
    """JSON merge patches."""
    requirements: Mapping[ObjectKey, Sequence[WidenedRequirement]]
    """The requirements of existing NodePools that get more values."""

    @property
    def objects(self) -> list[ObjectKey]:
        """Every object that is added or changed."""
        return [*self.added, *self.patches, *self.requirements]


def pool_changes(report: CostReport, step: SavingStep) -> PoolChanges:
    """Return the step's changes. Requirements are widened only in the NodePools that have nodes or will get some."""
    patches: dict[ObjectKey, Mapping[str, Any]] = {}
    for pool in closed_pools(report, step):
        annotations = closing_annotations(pool, report.time_zone, report.snapshot.now)
        patches["NodePool", pool.name] = {"metadata": {"annotations": annotations}}
    for name, patch in step.edit.class_patches.items():
        patches["EC2NodeClass", name] = patch

    used_pools = _pools_with_nodes(report, step)
    edited_pools = {pool.name: pool for pool in step.edit.snapshot.pools}
    requirements: dict[ObjectKey, Sequence[WidenedRequirement]] = {}
    for pool in report.snapshot.pools:
        widened = _widened_requirements(pool, edited_pools[pool.name])
        if widened and pool.name in used_pools:
            requirements["NodePool", pool.name] = widened

    added = {(manifest["kind"], manifest["metadata"]["name"]): manifest for manifest in step.edit.manifests}
    return PoolChanges(added, patches, requirements)


def closed_pools(report: CostReport, step: SavingStep) -> list[NodePool]:
    """Return the NodePools that the step closes at night. Only the step `close` has any."""
    if step.name != CLOSE:
        return []
    snapshot = step.edit.snapshot
    own_nodes = {node.name for node in snapshot.nodes if not node.is_fixed}
    affected_nodes = {*step.removal.nodes, *own_nodes}  # the fixed workers that the step removes, and Joinery's nodes
    pods = [pod for pod in snapshot.pods if pod.node_name in affected_nodes and is_reschedulable(pod)]
    used_pools = _pools_with_nodes(report, step)
    # Any pool that could run these pods must close too, or they would move there at closing time.
    return [pool for pool in snapshot.pools if pool.name in used_pools or any(may_run_in(pod, pool) for pod in pods)]


def lacks_time_zone(report: CostReport, step: SavingStep) -> bool:
    """Return whether the step closes a NodePool at night, but neither the pool nor the user has a known time zone."""
    return any(not closing_time_zone(pool, report.time_zone) for pool in closed_pools(report, step))


def edit_to_copy(changes: PoolChanges, objects: Collection[ObjectKey]) -> str:
    """Return the changes of these objects as YAML documents, for a user to copy into their manifests."""
    documents: list[str] = []
    for key in objects:
        kind, name = key
        if key in changes.added:
            documents.append(f"# Add this {kind}:\n{dump_manifest(changes.added[key])}")
        elif key in changes.patches:
            documents.append(f"# In {kind} {name}, set:\n{dump_manifest(changes.patches[key])}")
        else:
            entries = [
                {"key": widened.key, "operator": "In", "values": widened.new_values}
                for widened in changes.requirements[key]
            ]
            location = f"spec.template.spec.requirements of {kind} {name}"
            documents.append(f"# In {location}, set these values and keep the rest:\n{dump_manifest(entries)}")
    return "---\n".join(documents)


def _pools_with_nodes(report: CostReport, step: SavingStep) -> set[str | None]:
    """Return the names of the NodePools that have nodes now, or that launch some in this step."""
    return {claim.pool for claim in report.snapshot.claims} | {launch.draft.pool for launch in step.removal.launches}


def _widened_requirements(pool: NodePool, edited_pool: NodePool) -> list[WidenedRequirement]:
    """Return the requirements whose values differ. An edit must not add, remove or reorder requirements."""
    widened: list[WidenedRequirement] = []
    for position, (old, new) in enumerate(zip(pool.requirements, edited_pool.requirements, strict=True)):
        if old.values != new.values:
            widened.append(WidenedRequirement(position, old.key, list(old.values), list(new.values)))
    return widened
