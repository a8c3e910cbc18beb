"""Checks for scheduling surprises: undeclared taints, kube-scheduler's own configuration, and misplaced annotations."""

import re
from collections.abc import Collection, Iterator
from typing import Final

from agent import wire
from agent.core.forecast.missing_requests import describe_missing_requests, pods_without_memory_request
from agent.core.provisioning.dedicated_job_nodes import JOB_NODE_TAINT, has_job_node_taint
from agent.core.provisioning.runaway_launches import recurring_taints
from agent.core.scheduling.do_not_disrupt import NODE_PROTECTIONS, POD_PROTECTIONS
from agent.core.scheduling.taints import tolerates
from agent.kube import api_paths
from agent.kube.installation.object_kinds import list_raw_items
from agent.kube.state_configmap import read_state_configmap
from agent.manifests.scheduler_config import SETTING, SchedulerConfigError, config_path
from agent.model import names
from agent.model.commands import advise_editing_manifest
from agent.model.names import PodKey
from agent.model.reasons import pluralize
from agent.preflight.check_context import CheckContext
from agent.preflight.finding import Finding, FindingSummary, NoteFinding
from agent.preflight.list_formatting import listing

_NETWORK_POD: Final = re.compile(
    r"(calico-system|calico-apiserver|tigera-operator)/|kube-system/(calico|cilium|hubble)-"
)
"""Matches the keys of the small pods that Calico and Cilium install without requests. Users did not write those."""


def check_manifest_notes(site: CheckContext) -> Iterator[Finding]:
    """Repeat the notes of `joinery check -f` on the cluster's pools and classes."""
    for kind, objects in (("NodePool", site.pools), ("EC2NodeClass", site.classes)):
        notes = ((one.meta.name, note) for one in objects for note in one.notes)
        # The hop limit has a check of its own.
        yield from (
            NoteFinding("manifests", "ok", f"{kind} {name}: {note}") for name, note in notes if "HopLimit" not in note
        )


def check_taints(site: CheckContext) -> Iterator[Finding]:
    """Warn about taints that the daemon has seen on several new nodes although their NodePool does not declare them."""
    stored = read_state_configmap(site.api, site.settings.namespace).stored.backoffs
    generations = {pool.name: pool.meta.generation for pool in site.pools}
    records = [
        record
        for record in recurring_taints(stored).values()
        if generations.get(record.pool) == record.pool_generation and record.until > site.clock()
    ]
    for record in records:
        yield Finding(
            "taints", "warn", f"{record.pool}: {record.reason}", advise_editing_manifest("NodePool", record.pool)
        )
    if not records:
        yield Finding("taints", "ok", "no undeclared taint has kept pods off new nodes repeatedly")


def check_daemonset_tolerations(site: CheckContext) -> Iterator[Finding]:
    """Name the DaemonSets whose pods run on a node of Jobs, and do not tolerate its taint."""
    nodes = {
        node.name for node in map(wire.node, list_raw_items(site.api, api_paths.nodes())) if has_job_node_taint(node)
    }
    daemons = (pod for pod in site.pods if pod.model.is_daemonset_pod and pod.model.node_name in nodes)
    if lacking := sorted({pod.workload for pod in daemons if not tolerates(pod.model.tolerations, (JOB_NODE_TAINT,))}):
        message = (
            f"the pods of DaemonSet {', '.join(lacking)} do not tolerate the taint of the nodes of Jobs; "
            "they keep running, but can set off the alerts KubeDaemonSetMisScheduled and KubeDaemonSetRolloutStuck"
        )
        yield Finding("taints", "warn", message, f"add the toleration {{key: {JOB_NODE_TAINT.key}, operator: Exists}}")


def check_default_spread(site: CheckContext) -> Iterator[Finding]:
    """Check that Joinery knows kube-scheduler's default topology spread constraints.

    Warns if kube-scheduler has a configuration file but the setting defaultSpreadConstraints is unset.
    """
    known = site.settings.default_spread_constraints
    if known is not None:
        yield Finding("scheduler", "ok", f"Joinery counts {pluralize(len(known), 'default spread constraint')}")
    elif any(map(_is_configured, site.listed(api_paths.pods("kube-system"), "component=kube-scheduler"))):
        message = "kube-scheduler has a configuration file, and its default spread constraints are not known"
        yield Finding(
            "scheduler", "warn", message, f"set {SETTING}, or let the daemon read them: `systemctl restart joinery`"
        )
    else:
        yield Finding("scheduler", "ok", "no pod of kube-scheduler names a configuration file")


def _is_configured(pod: dict[str, object]) -> bool:
    """Return whether a kube-scheduler pod names a configuration file; True if that cannot be determined."""
    try:
        return config_path(pod) is not None
    except SchedulerConfigError:
        return True


def unsized_pods(site: CheckContext, classes: Collection[str]) -> list[PodKey]:
    """Return the pods that request no memory and may run on the nodes of these classes."""
    pods = (pod.model for pod in site.pods if any(site.may_run_on(pod, name) for name in classes))
    return [pod.key for pod in pods_without_memory_request(pods) if not _NETWORK_POD.match(pod.key)]


def check_requests(site: CheckContext) -> Iterator[Finding]:
    """Warn about pods that request no memory and may run on Joinery's nodes, which are sized by requests."""
    if unsized := unsized_pods(site, site.specs):
        message = f"{describe_missing_requests(unsized)}, so their nodes may be far too small"
        fix = "give them resources.requests.memory; to see how much: `kubectl top pods -A`"
        keys = set(unsized)
        workloads = listing(pod.workload for pod in site.pods if pod.model.key in keys)
        brief = FindingSummary(f"without memory requests, {workloads} may get far too small nodes")
        yield Finding("requests", "warn", message, fix, brief)


def check_marks(site: CheckContext) -> Iterator[Finding]:
    """Warn about pods and nodes on which an annotation such as do-not-disrupt was set as a label by mistake.

    Such a label does not protect against disruption.
    """
    found = False
    for kind, path in (("pod", api_paths.pods()), ("node", api_paths.nodes())):
        for key, value in sorted((POD_PROTECTIONS | NODE_PROTECTIONS).items()):
            own = [obj["metadata"] for obj in site.listed(path, f"{key}={value}")]
            own = [one for one in own if key not in (one.get("annotations") or {})]
            if own:
                found = True
                first = "/".join(filter(None, (own[0].get("namespace"), own[0]["name"])))
                more = f" and of {len(own) - 1} more" if len(own) > 1 else ""
                message = f"the label {key} of {kind} {first}{more} does not keep it from being evicted or removed"
                yield Finding("marks", "warn", message, f'use the annotation {names.DO_NOT_DISRUPT}: "true"')
    if not found:
        yield Finding("marks", "ok", "no pod or node has a label in place of an annotation that would keep it")
