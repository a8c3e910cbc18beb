"""Checks the SSH key pair, kubelet fields and serving certificates of new nodes."""

from collections.abc import Iterator

from agent.kube import api_paths
from agent.manifests.kinds.kubelet_config import fields_too_new
from agent.model import names
from agent.model.reasons import pluralize
from agent.preflight.check_context import CheckContext
from agent.preflight.finding import Finding
from agent.preflight.list_formatting import classes, listing
from agent.preflight.pod_inspection import setting


def check_workers(site: CheckContext) -> Iterator[Finding]:
    """Report how many of the cluster's own nodes the classes are compared with, and which SSH key only they have."""
    own = len(site.listed(api_paths.nodes(), f"!{names.NODEPOOL}"))
    if own and not site.workers:
        message = (
            f"EC2 shows no instance for the cluster's {pluralize(own, 'node')}, "
            "so the classes are not compared with them"
        )
        yield Finding("workers", "unknown", message, "see that the setting region is theirs")
    else:
        yield Finding(
            "workers", "ok", f"the classes are compared with {pluralize(len(site.workers), 'node')} of your own"
        )
    keys = [worker.key_name for worker in site.workers if worker.key_name and not worker.is_control_plane]
    if keys and (without := [name for name, spec in site.specs.items() if not spec.key_name]):
        message = f"your workers have the SSH key pair {listing(keys)}, and {classes(without)} has none"
        yield Finding(
            "ssh-key", "warn", message, f"to log in to its nodes, set spec.keyName: {max(keys, key=keys.count)}"
        )


def check_kubelet_fields(site: CheckContext) -> Iterator[Finding]:
    """Check that the cluster's kubelets know every field that a class sets."""
    for name, spec in site.specs.items():
        if ignored := fields_too_new(spec.kubelet, site.facts.minor_number):
            fields = ", ".join(f"{field} (from 1.{since})" for field, since in ignored.items())
            message = f"{classes([name])}: a kubelet of {site.facts.minor} ignores {fields}"
            yield Finding("kubelet-fields", "warn", message, "take that out of spec.kubelet, or upgrade Kubernetes")


def check_other_approver(site: CheckContext) -> Iterator[Finding]:
    """Check that no other approver denies the serving certificates of new nodes, whose names it does not expect."""
    default = site.facts.kubelet.get("serverTLSBootstrap")
    asking = [name for name, spec in site.specs.items() if spec.kubelet.get("serverTLSBootstrap", default)]
    denying = [
        pod.workload
        for pod in site.pods
        if pod.runs("kubelet-csr-approver")
        and "true" not in {setting(pod.spec, "SKIP_DENY_STEP"), setting(pod.spec, "skip-deny-step")}
    ]
    if asking and denying:
        message = (
            f"{listing(denying)} denies the serving certificate of a node whose name it does not expect or cannot "
            f"resolve; kubectl logs and exec then fail on nodes of {classes(asking)}"
        )
        yield Finding("approver", "warn", message, "give it the variable SKIP_DENY_STEP=true, so that it only approves")
