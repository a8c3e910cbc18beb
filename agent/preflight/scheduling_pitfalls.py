"""Checks for mistakes in workloads and NodePools that Kubernetes accepts, but that make scheduling go wrong.

* A taint that a NodePool does not declare keeps pods off the nodes that were launched for them.
* A DaemonSet does not tolerate the taint of the nodes that Joinery dedicates to Jobs.
* kube-scheduler has default topology spread constraints that Joinery does not know, and so cannot plan for.
* Pods request no memory, so the nodes that are launched for them are too small.
* An annotation such as do-not-disrupt is set as a label, where it has no effect.
"""

import re
from collections.abc import Collection, Iterator
from typing import Final

from agent import wire
from agent.core.forecast.missing_requests import describe_missing_requests, pods_without_memory_request
from agent.core.provisioning.dedicated_job_nodes import JOB_NODE_TAINT, has_job_node_taint
from agent.core.provisioning.undeclared_taints.pool_warnings import recurring_taints
from agent.core.scheduling.do_not_disrupt import NODE_PROTECTIONS, POD_PROTECTIONS
from agent.core.scheduling.taints import tolerates
from agent.kube import api_paths
from agent.kube.raw_objects import list_raw_items
from agent.kube.state_configmap import read_state_configmap
from agent.manifests.scheduler_config import SPREAD_SETTING_NAME, SchedulerConfigError, config_path
from agent.model import names
from agent.model.commands import advise_editing_manifest
from agent.model.names import PodKey
from agent.model.reasons import pluralize
from agent.preflight.check_context import CheckContext
from agent.preflight.finding import Finding, FindingSummary, NoteFinding
from agent.preflight.list_formatting import format_name_list
from agent.preflight.pod_inspection import RunningPod

_CNI_POD_KEY: Final = re.compile(
    r"(calico-system|calico-apiserver|tigera-operator)/|kube-system/(calico|cilium|hubble)-"
)
"""Matches ``namespace/name`` of the small pods that Calico and Cilium install without requests.

Users did not write those, so they get no warning about them.
"""


def check_manifest_notes(context: CheckContext) -> Iterator[Finding]:
    """Yield the notes that `joinery check -f` would print for the cluster's NodePools and EC2NodeClasses."""
    for kind, manifests in (("NodePool", context.pools), ("EC2NodeClass", context.classes)):
        for manifest in manifests:
            for note in manifest.notes:
                # ``imds_access.check_hop_limits`` covers this note. Its wording is in ``ineffective_fields``.
                if "HopLimit" not in note:
                    yield NoteFinding("manifests", "ok", f"{kind} {manifest.meta.name}: {note}")


def check_taints(context: CheckContext) -> Iterator[Finding]:
    """Warn about taints that the daemon has seen on several new nodes although their NodePool does not declare them."""
    backoffs = read_state_configmap(context.api, context.settings.namespace).stored.backoffs
    generation_by_pool = {pool.name: pool.meta.generation for pool in context.pools}
    current_records = []
    for record in recurring_taints(backoffs).values():
        # An edit of the pool may have declared the taint since.
        is_pool_unchanged = generation_by_pool.get(record.pool) == record.pool_generation
        if is_pool_unchanged and record.until > context.clock():
            current_records.append(record)

    for record in current_records:
        fix = advise_editing_manifest("NodePool", record.pool)
        yield Finding("taints", "warn", f"{record.pool}: {record.reason}", fix)
    if not current_records:
        message = "Joinery knows of no taint that keeps appearing on new nodes and that their NodePool does not declare"
        yield Finding("taints", "ok", message)


def check_daemonset_tolerations(context: CheckContext) -> Iterator[Finding]:
    """Warn about DaemonSets whose pods run on a node that is dedicated to Jobs, but do not tolerate its taint."""
    nodes = map(wire.node, list_raw_items(context.api, api_paths.nodes()))
    job_nodes = {node.name for node in nodes if has_job_node_taint(node)}
    pods = (pod for pod in context.pods if pod.model.is_daemonset_pod and pod.model.node_name in job_nodes)
    daemonsets = {pod.workload for pod in pods if not tolerates(pod.model.tolerations, (JOB_NODE_TAINT,))}
    if daemonsets:
        message = (
            f"the pods of DaemonSet {', '.join(sorted(daemonsets))} do not tolerate the taint of nodes dedicated to "
            "Jobs; they keep running, but can trigger the alerts KubeDaemonSetMisScheduled and "
            "KubeDaemonSetRolloutStuck"
        )
        yield Finding("taints", "warn", message, f"add the toleration {{key: {JOB_NODE_TAINT.key}, operator: Exists}}")


def check_default_spread(context: CheckContext) -> Iterator[Finding]:
    """Check that Joinery knows kube-scheduler's default topology spread constraints.

    Warns if kube-scheduler has a configuration file but the setting defaultSpreadConstraints is unset.
    """
    constraints = context.settings.default_spread_constraints
    if constraints is not None:
        yield Finding("scheduler", "ok", f"Joinery applies {pluralize(len(constraints), 'default spread constraint')}")
        return

    scheduler_pods = context.list_objects(api_paths.pods("kube-system"), "component=kube-scheduler")
    if any(_may_have_config_file(pod) for pod in scheduler_pods):
        message = (
            "Joinery has not read kube-scheduler's configuration file, so it does not know the default "
            "topologySpreadConstraints, and may launch nodes that pods cannot use"
        )
        fix = (
            "if kube-scheduler's file is on the same host as Joinery's daemon, the daemon reads it at startup; if not, "
            f"first copy its defaultConstraints to {SPREAD_SETTING_NAME} in Joinery's settings file; to restart the "
            "daemon: `systemctl restart joinery`"
        )
        yield Finding("scheduler", "warn", message, fix)
    else:
        message = (
            "no kube-scheduler pod uses --config, so there are no custom default spread constraints for Joinery to "
            "follow"
        )
        yield Finding("scheduler", "ok", message)


def _may_have_config_file(scheduler_pod: dict[str, object]) -> bool:
    """Return whether a kube-scheduler pod names a configuration file; True if that cannot be determined."""
    try:
        return config_path(scheduler_pod) is not None
    except SchedulerConfigError:
        return True


def find_pods_without_memory_request(context: CheckContext, class_names: Collection[str]) -> list[PodKey]:
    """Return the keys of the pods that request no memory and may run on nodes of these EC2NodeClasses."""

    def may_run_on_any_class(pod: RunningPod) -> bool:
        return any(context.may_run_on(pod, name) for name in class_names)

    pods = (pod.model for pod in context.pods if may_run_on_any_class(pod))
    return [pod.key for pod in pods_without_memory_request(pods) if not _CNI_POD_KEY.match(pod.key)]


def check_requests(context: CheckContext) -> Iterator[Finding]:
    """Warn about pods that request no memory and may run on Joinery's nodes, which are sized by requests."""
    pod_keys = find_pods_without_memory_request(context, context.class_specs)
    if not pod_keys:
        return
    message = f"{describe_missing_requests(pod_keys)}, so nodes, which are sized by requests, may be far too small"
    fix = "set resources.requests.memory on their containers; to see their current usage: `kubectl top pods -A`"
    key_set = set(pod_keys)
    workloads = format_name_list(pod.workload for pod in context.pods if pod.model.key in key_set)
    summary = FindingSummary(f"without memory requests, {workloads} may get nodes that are far too small")
    yield Finding("requests", "warn", message, fix, summary)


def check_labels_meant_as_annotations(context: CheckContext) -> Iterator[Finding]:
    """Warn about pods and nodes on which an annotation such as do-not-disrupt was set as a label by mistake.

    Such a label does not protect against disruption.
    """
    has_warned = False
    for kind, path in (("pod", api_paths.pods()), ("node", api_paths.nodes())):
        # These are the annotations that protect against disruption, each with the value that turns it on.
        for key, value in sorted((POD_PROTECTIONS | NODE_PROTECTIONS).items()):
            labeled = [manifest["metadata"] for manifest in context.list_objects(path, f"{key}={value}")]
            unprotected = [metadata for metadata in labeled if key not in (metadata.get("annotations") or {})]
            if not unprotected:
                continue
            has_warned = True
            first_name = _qualified_name(unprotected[0])
            more = f" and of {len(unprotected) - 1} more" if len(unprotected) > 1 else ""
            message = (
                f"the label {key} of {kind} {first_name}{more} does not prevent eviction or removal, because it only "
                "works as an annotation"
            )
            yield Finding("marks", "warn", message, f'use the annotation {names.DO_NOT_DISRUPT}: "true"')
    if not has_warned:
        yield Finding(
            "marks", "ok", "no pod or node has do-not-disrupt or a similar annotation set as a label by mistake"
        )


def _qualified_name(metadata: dict[str, str]) -> str:
    """Return ``namespace/name`` for a pod, and the bare name for a node."""
    namespace = metadata.get("namespace")
    return f"{namespace}/{metadata['name']}" if namespace else metadata["name"]
