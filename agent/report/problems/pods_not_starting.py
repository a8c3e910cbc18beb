"""Reports nodes that are Ready, but on which pods do not start, or crash although they run elsewhere.

A new node may lack something that older ones have, such as a cached image, a sysctl or a security group. Kubernetes
then shows only failing pods. But most failing pods are not their node's fault, so a node is blamed only if:

* a pod fails on it, while pods of the same template work on other nodes and not on this one; or
* Joinery launched it, and nothing but DaemonSet pods has started on it.

The nodes of one NodePool share one problem, which quotes the kubelet's error.
"""

from collections import defaultdict
from collections.abc import Iterator
from datetime import timedelta
from typing import Final, NamedTuple

from agent.core.provisioning import failing_workloads
from agent.core.scheduling.pod_classification import is_expendable
from agent.core.state.cluster import ClusterState
from agent.core.state.failing_pods import describe_pod_failure, has_start_error, is_crash_looping, is_stably_ready
from agent.core.state.pod_owners import TopOwner, revision_of, top_owner
from agent.model.kubernetes import Node, Pod
from agent.model.messages.quoting import quote_output, shell_quote
from agent.model.plan import Plan
from agent.report.problems.node_problem_parts import (
    build_node_problem,
    describe_failing_daemonset,
    format_node_and_others,
    has_kubelet_error,
    pool_name_of_node,
)
from agent.report.status_document import Problem

SLOW_START_TIMEOUT: Final = timedelta(minutes=10)
"""How long a pod may wait on its node without an error from the kubelet. A large image takes minutes."""
READY_GRACE_PERIOD: Final = timedelta(minutes=3)
"""How long after a node has become Ready its pods may still fail, as they do after a reboot until the network is up."""
_POD_SPEC_ERRORS: Final = ("CreateContainerConfigError", "InvalidImageName", "OOMKilled")
"""Errors that the pod would have on any node."""
_IMAGE_NEVER_PULLED: Final = "ErrImageNeverPull"
_IMAGE_ERRORS: Final = ("ErrImagePull", "ImagePullBackOff", "RegistryUnavailable", _IMAGE_NEVER_PULLED)


class _FailingPod(NamedTuple):
    """A pod whose failure may be caused by its node."""

    node_name: str
    pod: Pod
    working_node: str
    """A node on which a pod of the same template works, or "" if there is none."""


class _WorkingPods(NamedTuple):
    """An index of the pods that work, to compare failing ones with."""

    nodes_by_revision: dict[tuple[str, str], dict[str, None]]
    """The nodes on which each pod template (see ``revision_of``) works. The inner dict is an ordered set."""
    owner_uids: set[str]
    """The UIDs of the topmost owners, such as Deployments, that have a working pod."""


def find_pod_start_problems(cluster: ClusterState, plan: Plan) -> Iterator[Problem]:
    """Yield one problem for each NodePool with Ready nodes on which pods fail.

    Also yields one for each workload for which Joinery launches no more nodes, because its pods fail on them.
    """
    # Problems with the same topic are posted to the webhook only once.
    topic_by_owner: dict[TopOwner, str] = {}
    failures_by_topic: dict[str, list[_FailingPod]] = defaultdict(list)
    halted_owner_uids = _owners_with_halted_move(cluster, plan)
    for failing in _failing_pods_on_ready_nodes(cluster):
        if failing.pod.owner_uid in halted_owner_uids:
            continue  # the warning MoveHalted already gives the same error, and how to roll back
        owner = top_owner(cluster.snapshot, failing.pod)
        # If the pod works nowhere, the cause may lie in its workload. The topic then names the workload, not the pool,
        # so that it is the same if Joinery later stops launching nodes for that workload (see below).
        may_be_workload_error = has_start_error(failing.pod) and not failing.working_node
        subject = owner if may_be_workload_error else pool_name_of_node(cluster, failing.node_name)
        topic = f"pods fail/{subject}"
        topic_by_owner[owner] = topic
        failures_by_topic[topic].append(failing)

    rejected_workloads = _workloads_denied_new_nodes(cluster, plan)
    for owner, message in rejected_workloads.items():
        name = f"{owner.namespace}/{owner.name}"
        title = f"{owner} gets no more nodes"
        topic = topic_by_owner.get(owner, f"pods fail/{owner}")
        yield Problem("Workload", name, failing_workloads.WORKLOAD_FAILS_CODE, message, title, topic=topic)

    # There is one failing pod for each node, sorted by node name, so ``others`` counts nodes.
    for topic, (first, *others) in sorted(failures_by_topic.items()):
        if not first.working_node and top_owner(cluster.snapshot, first.pod) in rejected_workloads:
            continue  # reported above, as a problem of the workload
        verb = "crash" if first.pod.crash else "cannot start"
        title = f"pods {verb} on {format_node_and_others(first.node_name, len(others))}"
        yield build_node_problem(cluster, first.node_name, title, _cause_and_advice(cluster, first), topic)


def _owners_with_halted_move(cluster: ClusterState, plan: Plan) -> set[str]:
    """Return the UIDs of the controllers of the pods for which the plan has the warning MoveHalted."""
    pod_uids = {notice.uid for notice in plan.notices if notice.reason.code == "MoveHalted"}
    if not pod_uids:
        return set()
    return {pod.owner_uid for pod in cluster.bound_pods if pod.meta.uid in pod_uids}


def _workloads_denied_new_nodes(cluster: ClusterState, plan: Plan) -> dict[TopOwner, str]:
    """Return the plan's message for each workload that gets no new nodes because its pods keep failing."""
    message_by_pod: dict[str, str] = {}
    for scheduling_failure in plan.scheduling_failures:
        for _, reason in scheduling_failure.reasons:
            if reason.code == failing_workloads.WORKLOAD_FAILS_CODE:
                message_by_pod[scheduling_failure.pod] = reason.message
    return {
        top_owner(cluster.snapshot, pod): message_by_pod[pod.key]
        for pod in cluster.unbound_pods
        if pod.key in message_by_pod
    }


def _failing_pods_on_ready_nodes(cluster: ClusterState) -> Iterator[_FailingPod]:
    """Yield, for each Ready node that may be making its pods fail, the pod that is the best evidence."""
    snapshot = cluster.snapshot
    now = snapshot.now
    failing_pods_by_node: dict[str | None, list[Pod]] = defaultdict(list)
    for pod in cluster.bound_pods:
        error = describe_pod_failure(pod, now, SLOW_START_TIMEOUT)
        if error and not error.startswith(_POD_SPEC_ERRORS) and not is_expendable(snapshot, pod):
            failing_pods_by_node[pod.node_name].append(pod)

    affected_nodes = (node for node in snapshot.nodes if node.name in failing_pods_by_node)
    for node in sorted(affected_nodes, key=lambda node: node.name):
        has_just_become_ready = node.ready_since is not None and now - node.ready_since < READY_GRACE_PERIOD
        if node.ready != "True" or has_just_become_ready:
            continue
        claim = cluster.claim_of(node.name)
        if claim is not None and (claim.is_test_node or claim.meta.deleted_at is not None):
            continue  # a test node, or one that is being removed

        verdicts = (_blame_on_node(cluster, node, pod) for pod in failing_pods_by_node[node.name])
        evidence = [failing for failing in verdicts if failing is not None]
        if evidence:
            yield max(evidence, key=_strength_of_evidence)


def _strength_of_evidence(failing: _FailingPod) -> tuple[bool, bool, str]:
    return has_kubelet_error(failing.pod), bool(failing.working_node), failing.pod.key


def _blame_on_node(cluster: ClusterState, node: Node, pod: Pod) -> _FailingPod | None:
    """Return the failing pod as evidence against its node, or None if the node is probably not the cause."""
    is_launched_by_joinery = cluster.claim_of(node.name) is not None
    # Comparing these pods proves nothing: nodes that Joinery did not launch differ, and so do the tasks of a Job.
    is_daemon_on_fixed_worker = pod.is_daemonset_pod and not is_launched_by_joinery
    is_crashed_task = bool(pod.crash) and pod.restart_policy != "Always"
    if pod.is_mirror or is_daemon_on_fixed_worker or is_crashed_task:
        return None

    working = cluster.once(_index_working_pods)  # computed once for each snapshot
    if working_nodes := working.nodes_by_revision.get(revision_of(pod)):
        if node.name in working_nodes:
            return None
        return _FailingPod(node.name, pod, working_node=next(iter(working_nodes)))

    # The pod's template works nowhere. That points to the node only if no ordinary pod has started there.
    if not is_launched_by_joinery or pod.is_daemonset_pod or is_crash_looping(pod, cluster.snapshot.now):
        return None
    if pod.waiting.startswith(_IMAGE_ERRORS) and top_owner(cluster.snapshot, pod).uid in working.owner_uids:
        return None  # an older revision works, so this is a rollout to an image that cannot be pulled
    has_started_a_pod = any(
        other.phase != "Pending" and not other.is_tied_to_node for other in cluster.pods_by_node[node.name]
    )
    return None if has_started_a_pod else _FailingPod(node.name, pod, working_node="")


def _index_working_pods(cluster: ClusterState) -> _WorkingPods:
    nodes_by_revision: dict[tuple[str, str], dict[str, None]] = defaultdict(dict)
    owner_uids: set[str] = set()
    for pod in cluster.bound_pods:
        if is_stably_ready(pod, cluster.snapshot.now):
            nodes_by_revision[revision_of(pod)][pod.node_name or ""] = None
            owner_uids.add(top_owner(cluster.snapshot, pod).uid)
    return _WorkingPods(dict(nodes_by_revision), owner_uids)


def _cause_and_advice(cluster: ClusterState, failing: _FailingPod) -> str:
    """Return the kubelet's error, the command that shows more, and the likely fix."""
    pod = failing.pod
    error = describe_pod_failure(pod, cluster.snapshot.now, SLOW_START_TIMEOUT)
    if has_kubelet_error(pod):
        cause = f"pod {pod.key} fails with {quote_output(error)}"
    else:
        cause = f"pod {pod.key} is stuck in {quote_output(error)}"
        node = next(node for node in cluster.snapshot.nodes if node.name == failing.node_name)
        cause += describe_failing_daemonset(cluster, node)

    pod_arguments = ("-n", pod.meta.namespace, pod.meta.name)
    if pod.crash:
        how_to_inspect = f"to see more: `kubectl logs --previous {shell_quote(*pod_arguments)}`"
    else:
        how_to_inspect = f"see: `kubectl describe pod {shell_quote(*pod_arguments)}`"

    if pod.waiting.startswith(_IMAGE_ERRORS) and not pod.crash:
        return f"{cause}; {how_to_inspect}; {_image_pull_advice(failing)}"
    if not failing.working_node:
        return f"{cause}; {how_to_inspect}; to check the prerequisites of new nodes: `joinery check`"

    cause += f"; the same pod works on node {failing.working_node}; {how_to_inspect}"
    pool_name = pool_name_of_node(cluster, failing.node_name)
    if pool_name and pool_name != pool_name_of_node(cluster, failing.working_node):
        return (
            f"{cause}; compare the nodes of NodePool {pool_name} with the working node (architecture, sysctls, "
            "permissions, security groups) and fix the difference, or keep the pod off that NodePool with a "
            "nodeSelector"
        )
    return (
        f"{cause}; fix node {failing.node_name}, or drain it: `kubectl drain --ignore-daemonsets "
        f"{shell_quote(failing.node_name)}`"
    )


def _image_pull_advice(failing: _FailingPod) -> str:
    cache_caveat = ""
    if failing.working_node:
        cache_caveat = f"the same pod works on node {failing.working_node}, which may have the image cached; "
    if failing.pod.waiting.startswith(_IMAGE_NEVER_PULLED):
        return f"{cache_caveat}put the image in a registry, and remove imagePullPolicy: Never"
    return (
        f"{cache_caveat}check that the image still exists for this node's architecture, that the pull secret has not "
        "expired, and that the node can reach the registry; to check the prerequisites of new nodes: `joinery check`"
    )
