"""Checks who can use the IAM roles of the cluster's machines, and that the pods which need one keep it."""

from collections.abc import Iterator
from typing import Final

from agent.aws.errors import AwsError
from agent.join.existing_workers import ExistingWorker
from agent.kube import api_paths
from agent.kube.errors import Denied
from agent.kube.installation.object_kinds import read_object
from agent.manifests import EC2NodeClassSpec
from agent.manifests.userdata_checks.cloud_init import whole_text
from agent.preflight.account.iam_simulation import ANY_INSTANCE, GRANT, may_write_token
from agent.preflight.check_context import CheckContext
from agent.preflight.finding import Finding
from agent.preflight.list_formatting import classes, listing
from agent.preflight.pod_inspection import RunningPod

_METADATA_SERVICE: Final = "169.254.169.254/latest/"
_FROM_A_POD: Final = 2
"""The hop limit with which a pod of most pod networks gets an answer."""


def exposure(endpoint: str | None, tokens: str | None, hop_limit: int) -> str:
    """Return a phrase that names the metadata option by which all pods can use the instance's role, or "" if none."""
    if endpoint == "disabled":
        return ""
    if tokens == "optional":
        return "IMDSv1, to which no hop limit applies"
    return f"the hop limit {hop_limit}" if hop_limit > 1 else ""


def class_exposure(spec: EC2NodeClassSpec) -> str:
    """Return the ``exposure`` of a class's instances."""
    options = spec.metadata_options
    return exposure(options.http_endpoint, options.http_tokens, options.http_put_response_hop_limit)


def role_users(site: CheckContext) -> list[RunningPod]:
    """Return the pods that seem to use their node's role. One on a worker that keeps pods from its role does not."""
    closed = {worker.node for worker in site.workers if not _is_open(worker)}
    users = (pod for pod in site.pods if pod.needs_node_role and pod.model.node_name not in closed)
    return [pod for pod in users if not _has_key(site, pod)]


def _has_key(site: CheckContext, pod: RunningPod) -> bool:
    """Return whether the pod's optional Secret with an access key exists; False if that may not be read."""
    if pod.optional_key is None:
        return False
    name, entry = pod.optional_key
    try:
        secret = read_object(site.api, api_paths.secrets(pod.model.meta.namespace, name))
    except Denied:
        return False
    return secret is not None and entry in (secret.get("data") or {})


def check_pod_roles(site: CheckContext) -> Iterator[Finding]:
    """Check that the pods which use their node's role would have one on each class's nodes where they may run."""
    check, users = "pod-role", role_users(site)
    homes = [worker for worker in site.workers if worker.node in {pod.model.node_name for pod in users}]
    theirs = {worker.instance_profile for worker in homes}
    cut_off: dict[str, list[str]] = {}
    for manifest, resolved in site.resolved:
        name, spec = manifest.meta.name, manifest.spec
        if spec is None or not (coming := listing(pod.workload for pod in users if site.may_run_on(pod, name))):
            continue
        if not class_exposure(spec):
            cut_off.setdefault(coming, []).append(name)
        elif theirs and resolved.instance_profile not in theirs:
            message = (
                f"{coming} can move from nodes with profile {listing(theirs)} to those of {classes([name])}, "
                f"which have {resolved.instance_profile}"
            )
            yield Finding(check, "unknown", message, "see that its role has the rights that these pods use")
    hops = max((_FROM_A_POD, *(worker.hop_limit for worker in homes)))
    for coming, closed in cut_off.items():
        where = ", which your workers give them" * bool(homes)
        message = f"pods of {coming} seem to need their node's role{where}, and {classes(closed)} keeps pods from it"
        fix = (
            "give them AWS credentials of their own; or keep them off these nodes with a nodeSelector; or set "
            f"spec.metadataOptions.httpPutResponseHopLimit: {hops} and give the class's role their rights"
        )
        yield Finding(check, "warn", message, fix)
    if failing := [name for name, spec in site.specs.items() if _asks_without_token(spec)]:
        message = (
            f"the userData of {classes(failing)} asks the metadata service without a token, which the class requires"
        )
        yield Finding(
            check, "warn", message, "use IMDSv2 in the script, or set spec.metadataOptions.httpTokens: optional"
        )


def _is_open(worker: ExistingWorker) -> bool:
    """Return whether all pods on the worker can use its role."""
    return bool(worker.instance_profile and exposure(worker.http_endpoint, worker.http_tokens, worker.hop_limit))


def _asks_without_token(spec: EC2NodeClassSpec) -> bool:
    script = whole_text(spec.user_data or "").lower()
    is_required = spec.metadata_options.http_tokens == "required"
    return is_required and _METADATA_SERVICE in script and "x-aws-ec2-metadata-token" not in script


def check_shared_role(site: CheckContext) -> Iterator[Finding]:
    """Check that workers and classes which have the control plane's role do not get the daemon's rights with it."""
    for shared in site.shared_roles:
        workers = listing(worker.node for worker in shared.workers)
        who = " and of ".join(filter(None, (workers, classes(shared.classes) if shared.classes else "")))
        fact = f"the control plane's role {shared.role.rpartition('/')[2]} is also that of {who}"
        danger = "whoever can use it there has the daemon's rights, to buy machines and to replace the token"
        fix = f"let the daemon's policy name the control plane's instances; {GRANT}"
        try:
            if may_write_token(site, shared.role, ANY_INSTANCE):
                yield Finding("shared-role", "warn", f"{fact}: {danger}", f"{fix}; no other policy may allow these")
        except AwsError:
            # The policy that names the instances lets them simulate.
            here = f", and among them this one, {site.own_instance}" * bool(site.own_instance)
            doubt = f"IAM does not confirm that the daemon's policy names only the control plane's instances{here}"
            message = f"{fact}, and {doubt}"
            yield Finding("shared-role", "warn", message, fix)
