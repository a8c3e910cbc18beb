"""Warns about protective annotations that have no effect, and about pods that would not survive an expiring node."""

from collections.abc import Iterable, Iterator
from datetime import timedelta
from typing import Final

from agent.core.cluster import ClusterState
from agent.core.disruption.candidates import Candidate
from agent.core.disruption.expiration import expires_at
from agent.core.disruption.stranded import stranded_pod
from agent.core.scheduling.marks import KEEPS_NODE, KEEPS_POD, ineffective_mark_warnings
from agent.core.scheduling.pods import is_active
from agent.model.kubernetes import Pod
from agent.model.plan import Notice
from agent.model.reasons import Reason, count

AHEAD: Final = timedelta(days=1)
"""A node whose pods will have no other place is reported this long before it expires."""


def warnings(cluster: ClusterState, candidates: Iterable[Candidate]) -> tuple[Notice, ...]:
    """Return warnings about protective annotations that have no effect.

    Also warns about each candidate that expires soon and has a pod that would not survive the node.
    """
    return (*_ignored_mark_warnings(cluster), *_expiry_warnings(cluster, candidates))


def _ignored_mark_warnings(cluster: ClusterState) -> Iterator[Notice]:
    """Yield a warning for each protective annotation, such as do-not-disrupt, that has no effect on its node or pod.

    Pods of the same controller share one warning.
    """
    pairs = [(claim, cluster.node_of(claim)) for claim in cluster.snapshot.claims]
    for claim, node in pairs:
        for one in (node.meta,) if node is not None else (claim.meta,):
            for sentence in ineffective_mark_warnings(one, KEEPS_NODE):
                yield Notice("Node", one.name, Reason("MarkIgnored", sentence), uid=one.uid)
    ours = {node.name for _, node in pairs if node is not None}
    alike = dict[tuple[str, str], list[Pod]]()
    for pod in cluster.snapshot.pods:
        if pod.node_name is not None and pod.node_name not in ours:
            continue
        for sentence in ineffective_mark_warnings(pod.meta, KEEPS_POD) if is_active(pod) else ():
            alike.setdefault((pod.owner_uid or pod.key, sentence), []).append(pod)
    for (_, sentence), pods in alike.items():
        first = min(pods, key=lambda pod: pod.key)
        more = f" (the same is so of {count(len(pods) - 1, 'other pod')} of its controller)" if len(pods) > 1 else ""
        about = first.meta
        yield Notice("Pod", about.name, Reason("MarkIgnored", sentence + more), about.namespace, about.uid)


def _expiry_warnings(cluster: ClusterState, candidates: Iterable[Candidate]) -> Iterator[Notice]:
    """Yield a warning for each node that expires within ``AHEAD`` and has a pod that would not survive it."""
    now = cluster.snapshot.now
    for c in candidates:
        end = expires_at(c)
        if end is None or not now < end <= now + AHEAD:
            continue
        if (one := stranded_pod(cluster, c.pods, c.node.name)) is not None:
            when = f"node {c.node.name} expires at {end:%Y-%m-%d %H:%M} UTC"
            sentence = f"{when}, and its pod {one.pod} {one.why}; {one.advice}"
            yield Notice("Node", c.node.name, Reason("ExpiresSoon", sentence), uid=c.node.meta.uid)
