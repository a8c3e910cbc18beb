"""Checks the cluster: its API server, Joinery's CRDs, rights and credential, the pod network, and other autoscalers."""

from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from agent.core.lifecycle.pod_network_readiness import CNI_PLUGINS
from agent.join.existing_workers import MAX_NODECLASS_TAGS, find_cluster_tag
from agent.kube import api_paths
from agent.kube.access_review import is_allowed
from agent.kube.api_server_certificate import read_api_certificate
from agent.kube.api_server_versions import OLDEST_SUPPORTED_MINOR, control_plane_versions, parse_minor_version
from agent.kube.errors import Denied, NotFound
from agent.kube.installation.admission_policies import POD_POLICY, POLICY_API, SECRETS_POLICY
from agent.kube.installation.install import describe_running_karpenter, serves_admission_policies
from agent.kube.installation.object_kinds import read_object
from agent.kube.installation.rbac import WITHOUT_POLICY, RbacRule, grants
from agent.kube.kubeconfigs.connection import token_file
from agent.kube.service_account_token import parse_token_claims, username, whoami
from agent.model.reasons import describe_os_error
from agent.preflight.check_context import CheckContext
from agent.preflight.finding import Finding, FindingSummary
from agent.preflight.list_formatting import classes
from agent.report.problems.expiring_dependencies import certificate_ends
from agent.report.problems.missing_leader import START, no_leader_since

_AUTOSCALER: Final = (
    "app=cluster-autoscaler",
    "k8s-app=cluster-autoscaler",
    "app.kubernetes.io/name=aws-cluster-autoscaler",
)

_SOON_SECONDS = 3 * 3600
_REVIEWS_AT_A_TIME: Final = 8


def check_api_server(site: CheckContext) -> Iterator[Finding]:
    """Check that the API server answers, and that no control-plane node runs a Kubernetes version that is too old."""
    versions = control_plane_versions(site.api)
    if parse_minor_version(versions[0]) < OLDEST_SUPPORTED_MINOR:
        message = f"{site.api.server} is {', '.join(versions)}"
        yield Finding("api-server", "fail", message, f"upgrade to 1.{OLDEST_SUPPORTED_MINOR} or newer")
    else:
        yield Finding("api-server", "ok", f"{site.api.server} answers, {', '.join(versions)}")


def check_api_certificate(site: CheckContext) -> Iterator[Finding]:
    """Warn if the API server's certificate ends soon. kubeadm renews it only in an upgrade."""
    if (certificate := read_api_certificate(site.api)) is None:
        return
    if trouble := certificate_ends(certificate.ends_at, site.clock()):
        yield Finding.of("certificate", trouble)
    else:
        yield Finding("certificate", "ok", f"the API server's certificate lasts until {certificate.ends_at:%Y-%m-%d}")


def check_crds(site: CheckContext) -> Iterator[Finding]:
    """Check that the CRDs of NodePool, NodeClaim, EC2NodeClass and ProvisioningRequest are installed."""
    missing = []
    for name, path in (
        ("NodePool", api_paths.node_pools()),
        ("NodeClaim", api_paths.node_claims()),
        ("EC2NodeClass", api_paths.node_classes()),
        ("ProvisioningRequest", api_paths.provisioning_requests()),
    ):
        try:
            site.api.get(path, {"limit": "1"})
        except NotFound:
            missing.append(name)
        except Denied:
            continue  # The check of the rights reports it.
    if missing == ["ProvisioningRequest"]:
        sentence = "the cluster has no ProvisioningRequest of autoscaling.x-k8s.io/v1, so Kueue cannot ask for nodes"
        yield Finding("crds", "warn", sentence, "`joinery install`")
    elif missing:
        yield Finding("crds", "fail", f"the cluster has no {', '.join(missing)}", "`joinery install`")
    else:
        yield Finding("crds", "ok", "the CRDs are installed")


def check_rbac(site: CheckContext) -> Iterator[Finding]:
    """Check that the daemon's Kubernetes identity has every RBAC permission that `joinery install` grants.

    Sends one access review for each permission, several at a time. Whoever is not the daemon asks about its account.
    """
    namespace, hand_over = site.settings.namespace, site.settings.hand_over and serves_admission_policies(site.api)
    user = "" if whoami(site.api).username == username(namespace) else username(namespace)

    def refusal(where: str, rule: RbacRule, resource: str, verb: str, name: str) -> str:
        if is_allowed(site.api, verb, resource, group=rule.group, namespace=where, name=name, user=user):
            return ""
        return f"{verb} {resource}{f' in {where}' if where else ''} ({rule.reason})"

    rules = ((grant.namespace, rule) for grant in grants(namespace, hand_over=hand_over) for rule in grant.rules)
    rights = [(where, rule, *one) for where, rule in rules for one in _expand_rule(rule)]
    with ThreadPoolExecutor(_REVIEWS_AT_A_TIME) as pool:
        asked, refused = len(rights), list(filter(None, pool.map(lambda right: refusal(*right), rights)))
    if refused:
        more = f" and {len(refused) - 1} more" if len(refused) > 1 else ""
        yield Finding("rights", "fail", f"the daemon may not {refused[0]}{more}", "`joinery install`")
    else:
        yield Finding("rights", "ok", f"the daemon has all {asked} rights that it needs in the cluster")


def check_secrets_policy(site: CheckContext) -> Iterator[Finding]:
    """Check that the admission policies are installed which limit what the daemon does to Secrets and pods."""
    bindings = f"/apis/{POLICY_API}/validatingadmissionpolicybindings"
    if not serves_admission_policies(site.api):
        message = f"this cluster has no ValidatingAdmissionPolicy, so {WITHOUT_POLICY}"
        yield Finding("secrets", "warn", message, "upgrade Kubernetes to 1.30 or newer, then: `joinery install`")
    elif read_object(site.api, f"{bindings}/{SECRETS_POLICY}") is None:
        yield Finding(
            "secrets", "warn", f"the policy {SECRETS_POLICY} is not installed, so {WITHOUT_POLICY}", "`joinery install`"
        )
    elif read_object(site.api, f"{bindings}/{POD_POLICY}") is None:
        message = f"the policy {POD_POLICY} is not installed, so the daemon can change the labels of any pod"
        yield Finding("secrets", "warn", message, "`joinery install`")
    else:
        yield Finding(
            "secrets", "ok", f"the policy {SECRETS_POLICY} lets the daemon write no Secrets but bootstrap tokens"
        )


def _expand_rule(rule: RbacRule) -> Iterable[tuple[str, str, str]]:
    """Return each (resource, verb, object name) that a rule allows. An empty name stands for all objects."""
    return ((r, v, n) for r in rule.resources for v in rule.verbs for n in (rule.names or ("",)))


def check_daemon(site: CheckContext) -> Iterator[Finding]:
    """Check that some Joinery daemon is the leader, on any control-plane node. Warns if none is."""
    since = no_leader_since(site.api, site.settings.namespace, site.clock())
    if since:
        yield Finding("daemon", "warn", f"{since}, so no node is launched, joined or removed", START)
    else:
        yield Finding("daemon", "ok", "a daemon leads")


def check_other_autoscalers(site: CheckContext) -> Iterator[Finding]:
    """Check that no other autoscaler is running. Karpenter is a failure; Cluster Autoscaler is a warning.

    Karpenter is detected by its Lease, and Cluster Autoscaler by the labels of its pods.
    """
    karpenter = describe_running_karpenter(site.api, site.clock())
    if karpenter is not None:
        message = f"Karpenter is running ({karpenter}); the daemon does not start beside it"
        yield Finding("neighbours", "fail", message, "scale its Deployment to 0")
    if any(site.listed(api_paths.pods(), selector) for selector in _AUTOSCALER):
        message = "Cluster Autoscaler is running; it buys nodes for the same pods"
        yield Finding("neighbours", "warn", message, "separate its pods with taints, or scale it to 0")
    elif karpenter is None:
        yield Finding("neighbours", "ok", "neither Karpenter nor Cluster Autoscaler is running")


def check_pod_network(site: CheckContext) -> Iterator[Finding]:
    """Check that the DaemonSet of a known pod network exists. Without a pod network no node becomes Ready."""
    found = sorted(CNI_PLUGINS[name] for name in site.daemonsets.keys() & CNI_PLUGINS.keys())
    if found:
        yield Finding("network", "ok", f"pods get addresses from {', '.join(found)}")
    else:
        message = "no known pod network was found"
        fix = "without one, no new node becomes Ready; install Flannel, Calico or another"
        yield Finding(
            "network",
            "warn",
            message,
            fix,
            FindingSummary("no new node becomes Ready without a pod network, and none was found"),
        )


def check_cloud_provider(site: CheckContext) -> Iterator[Finding]:
    """Check that new nodes get the tag by which the AWS cloud controller finds the targets of load balancers."""
    check, named = "cloud-provider", f"nodes are named by their {site.settings.node_name}"
    tag = "".join(f"{key}={value}" for key, value in find_cluster_tag(site.workers).items())
    runs = "the AWS cloud controller manager is running" if site.facts.cloud_provider else "none"
    if tag and (full := [name for name, spec in site.specs.items() if len(spec.tags) > MAX_NODECLASS_TAGS]):
        message = f"your machines have the tag {tag}, for which the tags of {classes(full)} leave no room"
        yield Finding(check, "warn", message, f"keep at most {MAX_NODECLASS_TAGS} in spec.tags")
    elif tag:
        yield Finding(check, "ok", f"{runs}; new nodes get the tag {tag}, as your machines have it; {named}")
    elif site.facts.cloud_provider:
        message = f"{runs}, but no machine of the cluster has its tag, so new nodes are in none of its load balancers"
        yield Finding(check, "warn", message, "tag the control plane's instances kubernetes.io/cluster/NAME=owned")
    else:
        yield Finding(check, "ok", f"{runs}; {named}")


def check_credential(site: CheckContext) -> Iterator[Finding]:
    """Check that the daemon's ServiceAccount token is readable and not about to expire.

    The result is "unknown" if the kubeconfig names no token file, because only a token's expiry can be read here.
    """
    path = token_file(site.kubeconfig)
    if path is None:
        yield Finding("credential", "unknown", f"{site.kubeconfig} names no token file, so it is not the daemon's own")
        return
    try:
        text = path.read_text()
    except OSError as error:
        yield Finding("credential", "fail", f"{path}: {describe_os_error(error)}", _renewal_advice())
        return
    found = parse_token_claims(text.strip())
    if found is None:
        yield Finding("credential", "fail", f"{path} does not contain a ServiceAccount token", _renewal_advice())
        return
    left = found.remaining_seconds(site.clock())
    sentence = f"{found.sub}: valid for another {left // 3600} h {left % 3600 // 60} min"
    if left <= 0:
        yield Finding("credential", "fail", f"{found.sub}: expired", _renewal_advice())
    elif left < _SOON_SECONDS:
        yield Finding(
            "credential", "warn", f"{sentence}; the daemon should have renewed it after half a day", "check its log"
        )
    else:
        yield Finding("credential", "ok", sentence)


def _renewal_advice() -> str:
    return "to create a new one: `systemctl restart joinery`"
