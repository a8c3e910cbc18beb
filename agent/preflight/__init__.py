"""The checks of a live installation, which `joinery check` runs when it is given no files.

Each check is a function that takes the ``Site`` and yields findings. It only reads, or calls EC2 with DryRun. A check
that cannot be completed is reported as unknown, with the cause, and never stops the others.
"""

from collections.abc import Callable, Iterable, Iterator

from agent.aws.errors import AwsError, Denied
from agent.join.errors import JoinError
from agent.kube.errors import KubeError
from agent.preflight import (
    admission,
    cluster,
    credential,
    isolation,
    joining,
    launching,
    pools,
    queue,
    quotas,
    scheduling,
    simulated,
)
from agent.preflight.finding import Finding, Level
from agent.preflight.site import Site
from agent.preflight.statements import fix_for

__all__ = ["QUESTIONS", "Finding", "Level", "Site", "run_checks"]

QUESTIONS: tuple[tuple[str, Callable[[Site], Iterable[Finding]]], ...] = (
    ("api-server", cluster.answers),
    ("crds", cluster.kinds),
    ("rights", cluster.rights),
    ("credential", credential.life),
    ("daemon", cluster.daemon),
    ("kubeadm", joining.configuration),
    ("discovery", joining.discovery),
    ("endpoint", joining.endpoint),
    ("aws", joining.account),
    ("token", joining.published),
    ("token-rights", simulated.writing),
    (admission.CHECK, admission.proofs),
    ("nodeclass", launching.classes),
    ("node-role", simulated.nodes),
    ("node-trust", isolation.trust_policies),
    ("hop-limit", isolation.hop_limits),
    ("kubelets", isolation.node_restriction),
    ("launch", launching.rights),
    ("baking", launching.baking),
    ("nodepool", pools.usable),
    ("quota", quotas.enough),
    (queue.CHECK, queue.read),
    ("network", cluster.plugin),
    ("cloud-provider", cluster.cloud_provider),
    ("neighbours", cluster.others),
    ("marks", scheduling.ignored),
    ("taints", scheduling.taints),
    ("scheduler", scheduling.default_spread),
)
"""Every check with its name, ordered so that later checks build on earlier ones."""


_ESSENTIAL = frozenset({"api-server", "aws"})
"""The checks for which an error counts as "fail", not "unknown": Joinery can do nothing without these services."""


def run_checks(site: Site) -> Iterator[Finding]:
    """Run every check and yield its findings.

    If a check fails with a Kubernetes, AWS or join error, that error becomes a finding and the other checks still run.
    An error that stops several checks is spelled out only once.
    """
    told: dict[str, str] = {}
    for name, question in QUESTIONS:
        try:
            yield from question(site)
        except (KubeError, AwsError, JoinError) as error:
            fix = fix_for(error, site) if isinstance(error, Denied) else ""
            first = told.setdefault(str(error), name)
            if name in _ESSENTIAL:
                yield Finding(name, "fail", str(error), fix)
            elif first != name:
                yield Finding(name, "unknown", f"could not be checked, for the same reason as {first}")
            else:
                yield Finding(name, "unknown", f"could not be checked: {error}", fix)
