"""Explains the present state of a pod, workload, node, NodePool or ProvisioningRequest, for `joinery explain`.

The explanation comes from a snapshot (all objects and settings at one moment, from the cluster or from files) and from
the plan that the daemon would make for it. The ``name`` or ``key`` of a namespaced object is ``namespace/name``.
"""

import os
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import msgspec

from agent.cli.explaining.target import WORKLOAD_KINDS, Kind
from agent.cli.options import SETTINGS, SETTINGS_VARIABLE
from agent.cli.planning.plan_options import PlanInput, PlanResult
from agent.cli.printing import terminal_width
from agent.core.draining.workloads.workload_names import workload_name
from agent.core.explanations.nodepools import explain_pool
from agent.core.explanations.nodes import NodeExplanation, explain_node
from agent.core.explanations.pods import explain_pod
from agent.core.forecast.effects_on_workloads import WorkloadAssessment, assess_workloads
from agent.core.provisioning.provisioning_request_status import request_progress
from agent.core.scheduling.pod_classification import is_active
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Pod
from agent.model.messages.quoting import printable
from agent.model.names import PodKey
from agent.model.plan import Plan
from agent.model.reasons import pluralize
from agent.report.plans import explain as rendered
from agent.report.plans.explain import node_json, node_text

_HUGE_PRICE = 10**15
"""A node price (in nano-dollars) above that of any replacement, so that replacing the node always saves money."""


class Explanation(NamedTuple):
    """The present state of an object, in both output formats."""

    text: str
    json: bytes


@dataclass
class Absent(Exception):  # noqa: N818 - a state, not an error
    """The cluster has no such object, or the workload has no pods."""

    kind: Kind
    name: str
    existing_names: Sequence[str]
    """The names of the cluster's objects of that kind. They include ``name`` only for a workload without pods."""

    @property
    def message(self) -> str:
        state = "has no pods" if self.name in self.existing_names else "no longer exists"
        return f"{self.kind} {self.name} {state}"


def explain_present(plan_input: PlanInput, result: PlanResult, kind: Kind, name: str) -> Explanation:
    """Explain the object as it is now. Raises ``Absent``."""
    width = terminal_width()
    match kind:
        case Kind.POD:
            return _explain_single_pod(plan_input, result, name, width)
        case Kind.DEPLOYMENT | Kind.STATEFUL_SET | Kind.JOB | Kind.CRON_JOB:
            return _explain_workload(plan_input, result, kind, name, width)
        case Kind.REQUEST:
            return _explain_request(result.snapshot, result.plan, name, width)
        case Kind.NODE:
            return _explain_node_or_claim(result.snapshot, result.plan, name, width)
        case Kind.NODEPOOL:
            return _explain_nodepool(result.snapshot, result.plan, name, width)


def _explain_single_pod(plan_input: PlanInput, result: PlanResult, key: str, width: int | None) -> Explanation:
    snapshot = result.snapshot
    explained = explain_pod(snapshot, result.plan, PodKey(key))
    if explained is None:
        raise Absent(Kind.POD, key, [pod.key for pod in snapshot.pods])
    effects = _disruption_effects(plan_input, snapshot, {key}) if explained.state == "Running" else None
    return Explanation(rendered.pod_text(explained, width, effects), rendered.pod_json(explained, effects))


def _explain_workload(
    plan_input: PlanInput, result: PlanResult, kind: Kind, key: str, width: int | None
) -> Explanation:
    """Explain the workload's pod that is worst off, and what disruptions do to its pods."""
    snapshot = result.snapshot
    pods_by_workload = _pods_by_workload(snapshot, kind)
    pods = pods_by_workload.get(key)
    if not pods:
        raise Absent(kind, key, list(pods_by_workload))

    # Worst is an unschedulable pod, then one without a node, then one that is not ready.
    unschedulable = {failure.pod for failure in result.plan.scheduling_failures}
    worst_pod = min(pods, key=lambda pod: (pod.key not in unschedulable, pod.node_name is not None, pod.ready, pod.key))
    explained = explain_pod(snapshot, result.plan, worst_pod.key)
    assert explained is not None
    effects = _disruption_effects(plan_input, snapshot, {pod.key for pod in pods})

    pending_count = sum(pod.node_name is None for pod in pods)
    has_bound_pod = pending_count < len(pods)
    text = rendered.pod_text(explained, width, effects if has_bound_pod else None)
    if len(pods) > 1:
        heading = f"{kind} {key} has {pluralize(len(pods), 'pod')}"
        if pending_count:
            heading += f", {pending_count} without a node"
        text = f"{printable(heading)}.\n{text}"
    return Explanation(text, rendered.pod_json(explained, effects))


def _explain_request(snapshot: Snapshot, plan: Plan, key: str, width: int | None) -> Explanation:
    all_progress = request_progress(ClusterState.of(snapshot), plan.placements, plan.scheduling_failures)
    for progress in all_progress:
        if progress.request.key == key:
            text = rendered.wrap_long_lines(rendered.request_text(progress, snapshot, plan), width)
            return Explanation(text, rendered.request_json(progress, snapshot, plan))
    raise Absent(Kind.REQUEST, key, [progress.request.key for progress in all_progress])


def _explain_node_or_claim(snapshot: Snapshot, plan: Plan, name: str, width: int | None) -> Explanation:
    explained = explain_node(snapshot, plan, name)
    if explained is None:
        node_names = [node.name for node in snapshot.nodes]
        claim_names = [claim.name for claim in snapshot.claims]
        raise Absent(Kind.NODE, name, [*node_names, *claim_names])
    if explained.state == "Fixed":
        explained = _with_removal_blocker(snapshot, explained)
    return Explanation(rendered.wrap_long_lines(node_text(explained), width), node_json(explained))


def _explain_nodepool(snapshot: Snapshot, plan: Plan, name: str, width: int | None) -> Explanation:
    explained = explain_pool(snapshot, plan, name)
    if explained is None:
        raise Absent(Kind.NODEPOOL, name, [pool.name for pool in snapshot.pools])
    return Explanation(rendered.wrap_long_lines(rendered.pool_text(explained), width), rendered.pool_json(explained))


def _with_removal_blocker(snapshot: Snapshot, explained: NodeExplanation) -> NodeExplanation:
    """Add to the explanation of a fixed node (one that Joinery did not launch) what would block its removal.

    This runs the same search as `joinery cost`, but ignores whether the removal would save money.
    """
    from agent.cli.fixed_workers.cost_inputs import cost_inputs_from_snapshot  # noqa: PLC0415 - slow import, needed only for fixed nodes
    from agent.core.forecast.fixed_workers.keep_reasons import KeepCause  # noqa: PLC0415
    from agent.core.forecast.fixed_workers.removable_workers import find_removable_workers  # noqa: PLC0415

    is_being_replaced = any(
        node.name == explained.node and names.REPLACE_LABEL in node.meta.labels for node in snapshot.nodes
    )
    if is_being_replaced:
        return explained
    search_result = find_removable_workers(
        snapshot, cost_inputs_from_snapshot(snapshot, {explained.node: _HUGE_PRICE}).facts
    )
    cause, blocker = search_result.keep_reasons.get(explained.node, (KeepCause.UNKNOWN, ""))
    if cause in {KeepCause.UNKNOWN, KeepCause.CPU}:  # only `joinery cost` measures CPU use
        addition = "To see whether you can safely remove this node to save money: `joinery cost -v`"
    else:
        addition = f"You cannot safely remove it now either: {blocker}"
    return msgspec.structs.replace(explained, message=f"{explained.message}. {addition}")


def _pods_by_workload(snapshot: Snapshot, kind: Kind) -> dict[str, list[Pod]]:
    """Return the active pods of each workload of this kind, by ``namespace/name``. A list may be empty."""
    cluster = ClusterState.of(snapshot)
    pods_by_workload: dict[str, list[Pod]] = {}
    for workload in snapshot.workloads.values():
        if workload.kind == kind:
            pods_by_workload[f"{workload.meta.namespace}/{workload.meta.name}"] = []
    # A Job that has an owner, such as a CronJob, counts as that owner.
    for job in snapshot.jobs.values():
        if kind == (job.owner_kind or "Job"):
            pods_by_workload[f"{job.meta.namespace}/{job.owner_name or job.meta.name}"] = []

    for pod in filter(is_active, snapshot.pods):
        owner = workload_name(cluster, pod)
        # In files, a Deployment is read as the ReplicaSet that it would create.
        is_deployment_from_file = owner.kind == "ReplicaSet" and not pod.owner_uid
        owner_kind = "Deployment" if is_deployment_from_file else owner.kind
        if owner_kind == kind:
            pods_by_workload.setdefault(owner.key, []).append(pod)
    return pods_by_workload


def _disruption_effects(
    plan_input: PlanInput, snapshot: Snapshot, pod_keys: Collection[str]
) -> WorkloadAssessment | None:
    """Return what consolidation and drift would do to these pods of one workload.

    Returns None if a drain does not evict the pods, as with a DaemonSet. Also returns None if the input is files,
    whose snapshot has no Deployments.
    """
    if plan_input.files:
        return None
    # The effects depend on the setting handOver, which lets a pod's replacement start before the pod is evicted. For a
    # live cluster, look up the daemon's value, unless the user has overridden it.
    overrides_hand_over = any(override.startswith("handOver=") for override in plan_input.settings)
    if not plan_input.snapshot and not overrides_hand_over:
        from agent.cli.daemon_settings import with_cluster_hand_over_setting  # noqa: PLC0415 - slow import, not needed for files

        settings_path = os.environ.get(SETTINGS_VARIABLE) or SETTINGS
        snapshot = with_cluster_hand_over_setting(snapshot, settings_path, plan_input.kubeconfig)
    effects = assess_workloads(snapshot, lambda pod: pod.key in pod_keys)
    return next(iter(effects), None)  # there is one entry per workload


def relevant_plan(result: PlanResult, kind: Kind, name: str) -> Plan:
    """Return the part of the plan that concerns the explained object, so that no note is about another one."""
    plan = result.plan
    if kind is Kind.REQUEST:
        return plan
    pod_keys: set[str] = set()
    if kind is Kind.POD:
        pod_keys = {name}
    elif kind in WORKLOAD_KINDS:
        pod_keys = {pod.key for pod in _pods_by_workload(result.snapshot, kind).get(name, ())}

    launches = [launch for launch in plan.launches if launch.draft.pool == name or not pod_keys.isdisjoint(launch.pods)]
    placements = [placement for placement in plan.placements if placement.pod in pod_keys]
    failures = [failure for failure in plan.scheduling_failures if failure.pod in pod_keys or kind is Kind.NODEPOOL]
    notices = []
    for notice in plan.notices:
        subject = "/".join(part for part in (notice.namespace, notice.name) if part)
        if subject == name or subject in pod_keys:
            notices.append(notice)
    return msgspec.structs.replace(
        plan,
        actions=tuple(launches),
        placements=tuple(placements),
        scheduling_failures=tuple(failures),
        notices=tuple(notices),
    )
