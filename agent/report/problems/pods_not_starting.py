"""Finds nodes that look healthy, but on which pods do not start, or crash although they run elsewhere."""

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
from agent.model.plan import Plan
from agent.model.reasons import pluralize
from agent.model.user_messages import quote_output, shell_quote
from agent.report.status_document import Problem

CODE: Final = "PodsCannotStart"
"""The code of all troubles that judge a node by its pods."""
WITHOUT_AN_ERROR: Final = timedelta(minutes=10)
"""How long a pod may wait on its node without an error from the kubelet. A large image takes minutes."""
SETTLED_AFTER: Final = timedelta(minutes=3)
"""How long after a node has become ready its pods may still fail, as they do after a reboot until the network is up."""
_OF_THE_POD: Final = ("CreateContainerConfigError", "InvalidImageName", "OOMKilled")
"""Failures that another node would not change."""
_NEVER_PULLED: Final = "ErrImageNeverPull"
_OF_THE_IMAGE: Final = ("ErrImagePull", "ImagePullBackOff", "RegistryUnavailable", _NEVER_PULLED)


class _Failing(NamedTuple):
    """A pod that fails on its node."""

    node: str
    pod: Pod
    elsewhere: str
    """A node on which a pod of the same template works; empty if there is none."""


def unstarted_troubles(cluster: ClusterState, plan: Plan) -> Iterator[Problem]:
    """Yield one trouble for each NodePool with Ready nodes on which pods fail, in the kubelet's words.

    Also yields one for each workload that gets no more nodes because its pods fail on them.
    """
    topics = dict[TopOwner, str]()
    by_topic = defaultdict[str, list[_Failing]](list)
    halted = {notice.uid for notice in plan.notices if notice.reason.code == "MoveHalted"}
    told = {pod.owner_uid for pod in cluster.bound_pods if pod.meta.uid in halted} if halted else set()
    for one in _failing_on_ready_nodes(cluster):
        if one.pod.owner_uid in told:
            continue  # the warning about its move has the same error, and the way back
        owner = top_owner(cluster.snapshot, one.pod)
        # An error of a pod that works nowhere may lie in its workload, which then gets no second message.
        is_of_workload = has_start_error(one.pod) and not one.elsewhere
        topics[owner] = f"pods fail/{owner if is_of_workload else pool_of(cluster, one.node)}"
        by_topic[topics[owner]].append(one)
    refused = _refused_workloads(cluster, plan)
    for owner, message in refused.items():
        title, topic = f"{owner} gets no more nodes", topics.get(owner, f"pods fail/{owner}")
        yield Problem(
            "Workload",
            f"{owner.namespace}/{owner.name}",
            failing_workloads.WORKLOAD_FAILS_CODE,
            message,
            title,
            topic=topic,
        )
    for topic, (first, *others) in sorted(by_topic.items()):
        if first.elsewhere or top_owner(cluster.snapshot, first.pod) not in refused:
            title = f"pods {'crash' if first.pod.crash else 'cannot start'} on {and_others(first.node, len(others))}"
            yield node_trouble(cluster, first.node, title, _cause_and_advice(cluster, first), topic)


def node_trouble(cluster: ClusterState, node: str, title: str, rest: str, topic: str) -> Problem:
    """Return a trouble about a node. Its object is the node's pool, if it has one."""
    pool = pool_of(cluster, node)
    kind, name = ("NodePool", pool) if pool else ("Node", node)
    return Problem(kind, name, CODE, f"{title}; {rest}", title, topic=topic)


def pool_of(cluster: ClusterState, node: str) -> str:
    """Return the name of the node's NodePool; empty for a fixed node, or one that is gone."""
    claim = cluster.claim_of(node)
    return claim.pool or "" if claim is not None else ""


def and_others(node: str, others: int) -> str:
    """Return a node's name, and how many other nodes are meant too."""
    return f"{node} and {pluralize(others, 'other node')}" if others else node


def failing_daemon_clause(cluster: ClusterState, node: Node) -> str:
    """Return "; " and a clause about a DaemonSet whose pod fails on the node, or "". Other pods may depend on it."""
    daemons = (pod for pod in cluster.pods_by_node.get(node.name, ()) if pod.is_daemonset_pod)
    for pod in sorted(daemons, key=lambda pod: (not (pod.crash or has_start_error(pod)), pod.key)):
        if words := describe_pod_failure(pod, cluster.snapshot.now, timedelta.max):
            daemonset = f"{pod.meta.namespace}/{daemonset_name(cluster, pod)}"
            return f"; the pod of DaemonSet {daemonset} fails there with {quote_output(words)}"
    return ""


def daemonset_name(cluster: ClusterState, pod: Pod) -> str:
    """Return the name of the DaemonSet that owns the pod."""
    known = (one.meta.name for one in cluster.snapshot.daemonsets if one.meta.uid == pod.owner_uid)
    return next(known, top_owner(cluster.snapshot, pod).name)


def _refused_workloads(cluster: ClusterState, plan: Plan) -> dict[TopOwner, str]:
    """Return the message for each workload that is refused because its pods fail."""
    refused = {
        r.pod: why.message
        for r in plan.scheduling_failures
        for _, why in r.reasons
        if why.code == failing_workloads.WORKLOAD_FAILS_CODE
    }
    return {top_owner(cluster.snapshot, pod): refused[pod.key] for pod in cluster.unbound_pods if pod.key in refused}


def _failing_on_ready_nodes(cluster: ClusterState) -> Iterator[_Failing]:
    """Yield the most telling pod of each Ready node that may be the cause of its pods' failure."""
    snapshot, now = cluster.snapshot, cluster.snapshot.now
    failing = defaultdict[str | None, list[Pod]](list)
    for pod in cluster.bound_pods:
        words = describe_pod_failure(pod, now, WITHOUT_AN_ERROR)
        if words and not words.startswith(_OF_THE_POD) and not is_expendable(snapshot, pod):
            failing[pod.node_name].append(pod)
    for node in sorted((node for node in snapshot.nodes if node.name in failing), key=lambda node: node.name):
        claim = cluster.claim_of(node.name)
        if node.ready != "True" or (node.ready_since is not None and now - node.ready_since < SETTLED_AFTER):
            continue
        if claim is None or not (claim.is_test_node or claim.meta.deleted_at is not None):
            suspects = filter(None, (_suspect(cluster, node, pod) for pod in failing[node.name]))
            if found := max(suspects, key=_how_telling, default=None):
                yield found


def _how_telling(one: _Failing) -> tuple[bool, bool, str]:
    return bool(one.pod.crash) or has_start_error(one.pod), bool(one.elsewhere), one.pod.key


def _suspect(cluster: ClusterState, node: Node, pod: Pod) -> _Failing | None:
    """Return the failing pod if its node may be the cause, else None.

    That is so if its template works on another node and not on this one. It is also so if nothing but DaemonSets has
    started on a node that Joinery bought, unless the pod belongs to a rollout whose new image cannot be pulled.
    """
    is_bought = cluster.claim_of(node.name) is not None
    if pod.is_mirror or (pod.is_daemonset_pod and not is_bought) or (pod.crash and pod.restart_policy != "Always"):
        return None  # fixed nodes differ from each other, and so do the tasks of a Job
    working_on, working_owners = cluster.once(_working_pods)
    if nodes := working_on.get(revision_of(pod)):
        return None if node.name in nodes else _Failing(node.name, pod, next(iter(nodes)))
    if not is_bought or pod.is_daemonset_pod or is_crash_looping(pod, cluster.snapshot.now):
        return None
    if pod.waiting.startswith(_OF_THE_IMAGE) and top_owner(cluster.snapshot, pod).uid in working_owners:
        return None
    has_started = any(one.phase != "Pending" and not one.is_tied_to_node for one in cluster.pods_by_node[node.name])
    return None if has_started else _Failing(node.name, pod, "")


def _working_pods(cluster: ClusterState) -> tuple[dict[tuple[str, str], dict[str, None]], set[str]]:
    """Return the nodes on which each template works, and the UIDs of the topmost owners of those templates."""
    nodes, owners = defaultdict[tuple[str, str], dict[str, None]](dict), set[str]()
    for pod in cluster.bound_pods:
        if is_stably_ready(pod, cluster.snapshot.now):
            nodes[revision_of(pod)][pod.node_name or ""] = None
            owners.add(top_owner(cluster.snapshot, pod).uid)
    return dict(nodes), owners


def _cause_and_advice(cluster: ClusterState, one: _Failing) -> str:
    pod, pool = one.pod, pool_of(cluster, one.node)
    named = ("-n", pod.meta.namespace, pod.meta.name)
    cause = f"the kubelet says of {pod.key}: {quote_output(describe_pod_failure(pod, cluster.snapshot.now, WITHOUT_AN_ERROR))}"
    if not (pod.crash or has_start_error(pod)):
        cause += failing_daemon_clause(cluster, next(n for n in cluster.snapshot.nodes if n.name == one.node))
    look = (
        f"to see more: `kubectl logs --previous {shell_quote(*named)}`"
        if pod.crash
        else f"see: `kubectl describe pod {shell_quote(*named)}`"
    )
    if pod.waiting.startswith(_OF_THE_IMAGE) and not pod.crash:
        return f"{cause}; {look}; {_pull_advice(one)}"
    if not one.elsewhere:
        return f"{cause}; {look}; to test what new nodes need: `joinery check`"
    cause += f"; the same pod works on node {one.elsewhere}; {look}"
    if pool and pool != pool_of(cluster, one.elsewhere):
        return (
            f"{cause}; give the nodes of NodePool {pool} what that node has (architecture, sysctls, rights, security "
            "groups), or keep the pod off them with a nodeSelector"
        )
    return f"{cause}; fix the node, or move its pods to others: `kubectl drain --ignore-daemonsets {shell_quote(one.node)}`"


def _pull_advice(one: _Failing) -> str:
    """Return what helps a pod whose image its node cannot get. A node on which it works may have pulled it long ago."""
    cached = (
        f"the same pod works on node {one.elsewhere}, which may only have kept the image; " if one.elsewhere else ""
    )
    if one.pod.waiting.startswith(_NEVER_PULLED):
        return f"{cached}put the image in a registry, and remove imagePullPolicy: Never"
    return (
        f"{cached}check that the image still exists for this node's architecture, that the pull secret has not "
        "expired, and that the node can reach the registry; to test what new nodes need: `joinery check`"
    )
