"""Parses the argument of `joinery explain` into a kind and a name, accepting the spellings that kubectl accepts.

The name of a namespaced object is always returned as ``namespace/name``.
"""

from enum import StrEnum

import click


class Kind(StrEnum):
    """A kind that can be explained. The value is its name in messages, and in the snapshot and the record.

    To add a kind, also extend ``_KIND_BY_SPELLING``, the sets below it, and the public functions of ``present``.
    """

    POD = "pod"
    DEPLOYMENT = "Deployment"
    STATEFUL_SET = "StatefulSet"
    JOB = "Job"
    CRON_JOB = "CronJob"
    NODE = "node"
    NODEPOOL = "NodePool"
    REQUEST = "ProvisioningRequest"


_KIND_BY_SPELLING = {
    **dict.fromkeys(("pod", "pods", "po"), Kind.POD),
    **dict.fromkeys(("deployment", "deployments", "deploy", "deployment.apps", "deployments.apps"), Kind.DEPLOYMENT),
    **dict.fromkeys(("statefulset", "statefulsets", "sts", "statefulset.apps", "statefulsets.apps"), Kind.STATEFUL_SET),
    **dict.fromkeys(("job", "jobs", "job.batch", "jobs.batch"), Kind.JOB),
    **dict.fromkeys(("cronjob", "cronjobs", "cj", "cronjob.batch", "cronjobs.batch"), Kind.CRON_JOB),
    **dict.fromkeys(("node", "nodes", "no"), Kind.NODE),
    **dict.fromkeys(("nodeclaim", "nodeclaims", "nodeclaim.karpenter.sh", "nodeclaims.karpenter.sh"), Kind.NODE),
    **dict.fromkeys(("nodepool", "nodepools", "nodepool.karpenter.sh", "nodepools.karpenter.sh"), Kind.NODEPOOL),
    **dict.fromkeys(("provreq", "provreqs", "provisioningrequest", "provisioningrequests"), Kind.REQUEST),
    "provisioningrequest.autoscaling.x-k8s.io": Kind.REQUEST,
    "provisioningrequests.autoscaling.x-k8s.io": Kind.REQUEST,
}
"""The spellings that kubectl accepts, in lower case. A NodeClaim stands for its node."""
WORKLOAD_KINDS = frozenset({Kind.DEPLOYMENT, Kind.STATEFUL_SET, Kind.JOB, Kind.CRON_JOB})
KINDS_WITH_HISTORY = frozenset({Kind.POD, Kind.NODE, *WORKLOAD_KINDS})
_NAMESPACED_KINDS = frozenset({Kind.POD, Kind.REQUEST, *WORKLOAD_KINDS})
TARGET_FORMS = (
    "pod/NAME, pod/NAMESPACE/NAME, deployment/NAME, statefulset/NAME, node/NAME, nodepool/NAME or provreq/NAME"
)


class ObjectArgument(click.ParamType[tuple[Kind, str]]):
    """An argument of the form ``KIND/NAME``, ``KIND/NAMESPACE/NAME`` for a namespaced kind, or a node's name."""

    name = "target"

    def convert(self, value: str, param: click.Parameter | None, ctx: click.Context | None) -> tuple[Kind, str]:
        """Split the argument into (kind, name), where the name may include its namespace.

        Fails with a usage error if the argument is malformed.
        """
        spelling, *name_parts = value.split("/")
        kind = _KIND_BY_SPELLING.get(spelling.lower())
        if spelling and kind is None and not name_parts:
            return Kind.NODE, value
        allowed_part_counts = {1, 2} if kind in _NAMESPACED_KINDS else {1}
        if kind is None or not all(name_parts) or len(name_parts) not in allowed_part_counts:
            self.fail(f'"{value}" is not {TARGET_FORMS}', param, ctx)
        return kind, "/".join(name_parts)


def parse_target(argument: str, namespace: str | None) -> tuple[Kind, str]:
    """Return the kind and the name of the object to explain. Raises ``UsageError``."""
    kind, name = ObjectArgument().convert(argument, None, click.get_current_context())
    if kind in _NAMESPACED_KINDS:
        return kind, _qualified_name(name, namespace)
    return kind, name


def _qualified_name(name: str, namespace: str | None) -> str:
    """Return a name as ``NAMESPACE/NAME``.

    If ``name`` has no namespace, ``namespace`` is used, or "default" if that is None. Raises ``UsageError`` if both
    give a namespace and they differ.
    """
    namespace_in_name, slash, _ = name.rpartition("/")
    if not slash:
        return f"{namespace or 'default'}/{name}"
    if namespace is not None and namespace != namespace_in_name:
        raise click.UsageError(f"{name} specifies the namespace {namespace_in_name}, but --namespace is {namespace}")
    return name
