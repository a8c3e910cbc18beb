"""Warns about data that would block the removal of Joinery's nodes."""

from collections.abc import Iterator
from typing import Final

import msgspec

from agent import wire
from agent.core.draining.workloads.lost_data import nodes_with_data_left_behind
from agent.core.provisioning.nodepool_fit import may_run_in
from agent.core.state.host_path_directories import has_host_path_data
from agent.core.state.local_volumes import NODE_STORAGE
from agent.kube import api_paths
from agent.kube.list_objects import read_disposable_marks
from agent.kube.state_configmap import read_state_configmap
from agent.model import names
from agent.model.kubernetes import NodePool
from agent.preflight.check_context import CheckContext
from agent.preflight.finding import Finding, FindingSummary
from agent.preflight.list_formatting import listing
from agent.preflight.pod_inspection import RunningPod

_TIE_OR_GIVE_UP: Final = (
    f"tie each to the node that has its data, by {names.HOSTNAME}; if a pod's own hostPath may be lost, annotate "
    f'its workload {names.DISPOSABLE}: "true"'
)


def check_data_on_nodes(site: CheckContext) -> Iterator[Finding]:
    """Warn about data that may come onto Joinery's nodes, each of which it would keep for ever."""
    check = "node-data"
    pools = [pool for pool in site.pools if pool.annotations.get(names.DISPOSABLE) != "true"]
    for storage in NODE_STORAGE.values():
        selectors = [pod.model.node_selector for pod in site.pods if storage.runs_in(pod.model)]
        if exposed := [pool.name for pool in pools if any(_may_select(selector, pool) for selector in selectors)]:
            message = (
                f"{storage.name} may put the only copy of a volume on a node of NodePool {listing(exposed)}, so none "
                "of them is ever removed"
            )
            fix = (
                f'{storage.keep_off_advice}; then add the annotation {names.DISPOSABLE}: "true" to the pools\' '
                "spec.template.metadata"
            )
            yield Finding(check, "warn", message, fix)
    host_paths = (wire.volume(msgspec.json.encode(one)) for one in site.listed(api_paths.persistent_volumes()))
    claims = {volume.claim for volume in host_paths if volume.host_folder and not volume.terms}
    marks = read_disposable_marks(site.api)
    writing = list[RunningPod]()
    for pod in site.all_pods:  # a Job that has finished stands for its CronJob
        model = pod.model
        has_folder = has_host_path_data(model, marks)
        has_volume = any(f"{model.meta.namespace}/{claim}" in claims for claim in model.claims)
        if (has_folder or has_volume) and not model.is_tied_to_node and any(may_run_in(model, p) for p in site.pools):
            writing.append(pod)
    if writing:
        workloads = listing(pod.workload for pod in writing)
        message = (
            f"pods of {workloads} keep data in a hostPath, and nothing ties them to its "
            "node. On a node of Joinery's they would start without their files, and keep that node for ever"
        )
        brief = (
            f"pods of {workloads} would lack their hostPath files on a new node, which then stays for ever; "
            "set a nodeSelector"
        )
        yield Finding(check, "warn", message, _selector_advice(site, writing), FindingSummary(brief))


def _selector_advice(site: CheckContext, pods: list[RunningPod]) -> str:
    """Return advice that names the nodeSelector for each workload whose files are all on one node."""
    homes = nodes_with_data_left_behind(read_state_configmap(site.api, site.settings.namespace).stored)
    nodes = (wire.node(msgspec.json.encode(node)) for node in site.listed(api_paths.nodes()))
    host_names = {str(node.name): node.meta.labels.get(names.HOSTNAME, node.name) for node in nodes}
    hosts = dict[str, set[str]]()
    for pod in pods:
        # A pod that has left its folder must not be tied to its new node.
        node = homes.get(pod.model.key) or homes.get(pod.workload)
        if node not in host_names:
            node = pod.model.node_name
        if node is not None:
            hosts.setdefault(pod.workload, set()).add(host_names.get(node, node))
    selectors = list[str]()
    for workload, (host, *others) in sorted(hosts.items()):
        if not others:
            selectors.append(f"the nodeSelector for {workload} is {names.HOSTNAME}={host}")
    return "; ".join((_TIE_OR_GIVE_UP, "first make sure that the files are on that node", *selectors))


def _may_select(selector: dict[str, str], pool: NodePool) -> bool:
    """Return whether a node selector may select nodes of the pool. Kubernetes' own labels count as there."""
    return all(pool.labels.get(key) == value or key.startswith("kubernetes.io/") for key, value in selector.items())
