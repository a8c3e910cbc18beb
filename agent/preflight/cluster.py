"""Checks that the cluster itself is ready for Joinery's daemon, which runs as a systemd service on the control plane.

The checks are independent of each other, and cover three things:

* the API server: its version and its certificate;
* what `joinery install` sets up: CRDs, RBAC, admission policies, the daemon's token, and a running daemon;
* other software in the cluster: the pod network, the AWS cloud controller manager, and other autoscalers.
"""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Final, NamedTuple

from agent.core.lifecycle.pod_network_readiness import CNI_PLUGINS
from agent.join.existing_workers import MAX_NODECLASS_TAGS, find_cluster_tag
from agent.kube import api_paths
from agent.kube.access_review import is_allowed
from agent.kube.api_server_certificate import read_api_certificate
from agent.kube.api_server_versions import OLDEST_SUPPORTED_MINOR, control_plane_versions, parse_minor_version
from agent.kube.errors import Denied, NotFound
from agent.kube.installation.admission_policies import POD_POLICY, POLICY_API, SECRETS_POLICY
from agent.kube.installation.install import describe_running_karpenter, serves_admission_policies
from agent.kube.installation.rbac import WITHOUT_POLICY, RbacRule, grants
from agent.kube.kubeconfigs.connection import token_file
from agent.kube.raw_objects import read_object
from agent.kube.service_account_token import parse_token_claims, username, whoami
from agent.model.reasons import describe_os_error
from agent.preflight.check_context import CheckContext
from agent.preflight.finding import Finding, FindingSummary
from agent.preflight.list_formatting import format_node_classes
from agent.report.problems.expiring_dependencies import certificate_expiry_problem
from agent.report.problems.missing_leader import START_DAEMON_ADVICE, read_no_leader_message

_CLUSTER_AUTOSCALER_SELECTORS: Final = (
    "app=cluster-autoscaler",
    "k8s-app=cluster-autoscaler",
    "app.kubernetes.io/name=aws-cluster-autoscaler",
)
_TOKEN_WARNING_SECONDS = 3 * 3600
"""A token with less time left than this is long overdue, because the daemon renews it after half a day."""
_PARALLEL_ACCESS_REVIEWS: Final = 8
_INSTALL_COMMAND: Final = "`joinery install`"
_RENEWAL_ADVICE: Final = "to create a new one: `systemctl restart joinery`"


class _Permission(NamedTuple):
    """One verb on one resource, which is what a single access review can ask about."""

    namespace: str
    """Empty for the whole cluster."""
    rule: RbacRule
    resource: str
    verb: str
    object_name: str
    """Empty for all objects."""

    def describe(self) -> str:
        scope = f" in {self.namespace}" if self.namespace else ""
        return f"{self.verb} {self.resource}{scope} ({self.rule.reason})"


def check_api_server(context: CheckContext) -> Iterator[Finding]:
    """Check that the API server responds, and that no control-plane node runs a Kubernetes version that is too old."""
    versions = control_plane_versions(context.api)
    oldest_version = versions[0]
    if parse_minor_version(oldest_version) < OLDEST_SUPPORTED_MINOR:
        required = f"1.{OLDEST_SUPPORTED_MINOR} or newer"
        message = f"the control plane at {context.api.server} runs Kubernetes {', '.join(versions)}"
        fix = f"upgrade every control-plane node to {required}"
        yield Finding("api-server", "fail", f"{message}; {oldest_version} is too old for Joinery", fix)
    else:
        yield Finding("api-server", "ok", f"{context.api.server} responds, {', '.join(versions)}")


def check_api_certificate(context: CheckContext) -> Iterator[Finding]:
    """Warn if the API server's certificate expires soon. kubeadm renews it automatically only in an upgrade."""
    certificate = read_api_certificate(context.api)
    if certificate is None:
        return
    if problem := certificate_expiry_problem(certificate.ends_at, context.clock()):
        yield Finding.of("certificate", problem)
    else:
        yield Finding(
            "certificate", "ok", f"the API server's certificate is valid until {certificate.ends_at:%Y-%m-%d}"
        )


def check_crds(context: CheckContext) -> Iterator[Finding]:
    """Check that Joinery's CRDs are installed. Only Kueue needs ProvisioningRequest, so its absence is a warning."""
    path_by_kind = {
        "NodePool": api_paths.node_pools(),
        "NodeClaim": api_paths.node_claims(),
        "EC2NodeClass": api_paths.node_classes(),
        "ProvisioningRequest": api_paths.provisioning_requests(),
    }
    missing_kinds = []
    for kind, path in path_by_kind.items():
        try:
            context.api.get(path, {"limit": "1"})
        except NotFound:
            missing_kinds.append(kind)
        except Denied:
            continue  # ``check_rbac`` reports it

    if missing_kinds == ["ProvisioningRequest"]:
        message = "the cluster has no ProvisioningRequest CRD (autoscaling.x-k8s.io/v1), so Kueue cannot request nodes"
        yield Finding("crds", "warn", message, _INSTALL_COMMAND)
    elif missing_kinds:
        yield Finding("crds", "fail", f"the cluster has no {', '.join(missing_kinds)}", _INSTALL_COMMAND)
    else:
        yield Finding("crds", "ok", "the CRDs are installed")


def check_rbac(context: CheckContext) -> Iterator[Finding]:
    """Check with access reviews that the daemon has every RBAC permission that `joinery install` grants."""
    namespace = context.settings.namespace
    # A hand-over releases a pod from its ReplicaSet by changing its labels. The permission to patch pods is granted
    # only where an admission policy can limit it.
    hand_over = context.settings.hand_over and serves_admission_policies(context.api)
    daemon_user = username(namespace)
    is_logged_in_as_daemon = whoami(context.api).username == daemon_user
    reviewed_user = "" if is_logged_in_as_daemon else daemon_user  # "" asks about the caller itself

    def is_granted(permission: _Permission) -> bool:
        return is_allowed(
            context.api,
            permission.verb,
            permission.resource,
            group=permission.rule.group,
            namespace=permission.namespace,
            name=permission.object_name,
            user=reviewed_user,
        )

    permissions: list[_Permission] = []
    for grant in grants(namespace, hand_over=hand_over):
        for rule in grant.rules:
            permissions += _expand_rule(grant.namespace, rule)
    with ThreadPoolExecutor(_PARALLEL_ACCESS_REVIEWS) as executor:
        results = list(executor.map(is_granted, permissions))

    missing = [permission for permission, granted in zip(permissions, results, strict=True) if not granted]
    if missing:
        more = f" and {len(missing) - 1} more" if len(missing) > 1 else ""
        yield Finding(
            "rights", "fail", f"the daemon lacks the RBAC permission to {missing[0].describe()}{more}", _INSTALL_COMMAND
        )
    else:
        yield Finding("rights", "ok", f"the daemon has all {len(permissions)} permissions that it needs in the cluster")


def _expand_rule(namespace: str, rule: RbacRule) -> Iterator[_Permission]:
    for resource in rule.resources:
        for verb in rule.verbs:
            for object_name in rule.names or ("",):
                yield _Permission(namespace, rule, resource, verb, object_name)


def check_secrets_policy(context: CheckContext) -> Iterator[Finding]:
    """Check for the admission policies that limit the daemon's writes to Secrets and pods, which RBAC cannot do."""
    bindings_path = f"/apis/{POLICY_API}/validatingadmissionpolicybindings"
    if not serves_admission_policies(context.api):
        message = f"this cluster has no ValidatingAdmissionPolicy, so {WITHOUT_POLICY}"
        yield Finding("secrets", "warn", message, "upgrade Kubernetes to 1.30 or newer, then: `joinery install`")
    elif read_object(context.api, f"{bindings_path}/{SECRETS_POLICY}") is None:
        message = f"ValidatingAdmissionPolicy {SECRETS_POLICY} or its binding is not installed, so {WITHOUT_POLICY}"
        yield Finding("secrets", "warn", message, _INSTALL_COMMAND)
    elif read_object(context.api, f"{bindings_path}/{POD_POLICY}") is None:
        message = (
            f"ValidatingAdmissionPolicy {POD_POLICY} or its binding is not installed, so with the setting handOver "
            "on, the daemon can change the labels of any pod"
        )
        yield Finding("secrets", "warn", message, _INSTALL_COMMAND)
    else:
        message = f"ValidatingAdmissionPolicy {SECRETS_POLICY} lets the daemon write no Secrets except bootstrap tokens"
        yield Finding("secrets", "ok", message)


def check_credential(context: CheckContext) -> Iterator[Finding]:
    """Check that the daemon's ServiceAccount token is readable and not about to expire.

    The result is "unknown" if the kubeconfig names no token file, because only a token's expiry can be read here.
    """
    path = token_file(context.kubeconfig)
    if path is None:
        message = (
            f"the expiry of the daemon's token was not checked, because {context.kubeconfig} is not the daemon's "
            "kubeconfig (it has no tokenFile); to check it, run this check with the daemon's kubeconfig"
        )
        yield Finding("credential", "unknown", message)
        return
    try:
        text = path.read_text()
    except OSError as error:
        yield Finding("credential", "fail", f"{path}: {describe_os_error(error)}", _RENEWAL_ADVICE)
        return
    token = parse_token_claims(text.strip())
    if token is None:
        yield Finding("credential", "fail", f"{path} does not contain a ServiceAccount token", _RENEWAL_ADVICE)
        return

    seconds_left = token.remaining_seconds(context.clock())
    validity = f"{token.sub}: valid for another {seconds_left // 3600} h {seconds_left % 3600 // 60} min"
    if seconds_left <= 0:
        yield Finding("credential", "fail", f"{token.sub}: expired", _RENEWAL_ADVICE)
    elif seconds_left < _TOKEN_WARNING_SECONDS:
        message = f"{validity}; the daemon should have renewed this ServiceAccount token when it was half a day old"
        yield Finding("credential", "warn", message, "check the daemon's log")
    else:
        yield Finding("credential", "ok", validity)


def check_daemon(context: CheckContext) -> Iterator[Finding]:
    """Warn unless a Joinery daemon, on any control-plane node, holds the leader Lease."""
    problem = read_no_leader_message(context.api, context.settings.namespace, context.clock())
    if problem:
        yield Finding("daemon", "warn", f"{problem}, so no node is launched, joined or removed", START_DAEMON_ADVICE)
    else:
        yield Finding("daemon", "ok", "a daemon is the leader")


def check_other_autoscalers(context: CheckContext) -> Iterator[Finding]:
    """Check that no other autoscaler is running. Karpenter is a failure; Cluster Autoscaler is a warning.

    Karpenter is detected by its Lease, and Cluster Autoscaler by the labels of its pods.
    """
    karpenter = describe_running_karpenter(context.api, context.clock())
    if karpenter is not None:
        message = f"Karpenter is running ({karpenter}); the daemon does not start while Karpenter runs"
        yield Finding("neighbours", "fail", message, "scale its Deployment to 0")
    if any(context.list_objects(api_paths.pods(), selector) for selector in _CLUSTER_AUTOSCALER_SELECTORS):
        message = "Cluster Autoscaler is running; it and Joinery can both launch nodes for the same pods"
        yield Finding(
            "neighbours",
            "warn",
            message,
            "use taints and tolerations so that each pod fits only one autoscaler's nodes, or scale Cluster "
            "Autoscaler to 0",
        )
    elif karpenter is None:
        yield Finding("neighbours", "ok", "neither Karpenter nor Cluster Autoscaler is running")


def check_pod_network(context: CheckContext) -> Iterator[Finding]:
    """Check that the DaemonSet of a known CNI plugin exists. Without a pod network, no node becomes Ready."""
    plugins = sorted(CNI_PLUGINS[name] for name in context.daemonsets.keys() & CNI_PLUGINS.keys())
    if plugins:
        yield Finding("network", "ok", f"pods get addresses from {', '.join(plugins)}")
    else:
        fix = "without one, no new node becomes Ready; install Flannel, Calico or another"
        summary = FindingSummary("no known CNI plugin was found; new nodes need one to become Ready")
        yield Finding("network", "warn", "no known pod network was found", fix, summary)


def check_cloud_provider(context: CheckContext) -> Iterator[Finding]:
    """Check that new instances get the tag by which the AWS cloud controller finds the targets of load balancers.

    Joinery copies that tag, ``kubernetes.io/cluster/NAME``, from the cluster's existing instances.
    """
    check = "cloud-provider"
    name_source = "EC2 instance ID" if context.settings.node_name == "instance-id" else "private DNS name"
    naming = f"new nodes are named after their {name_source}"
    cluster_tags = find_cluster_tag(context.workers)  # has at most one entry
    tag = "".join(f"{key}={value}" for key, value in cluster_tags.items())
    controller_state = (
        "the AWS cloud controller manager is running"
        if context.facts.cloud_provider
        else "no AWS cloud controller manager was found, and Joinery does not need one"
    )

    if tag:
        # EC2 allows 50 tags on an instance. A class with more than this leaves none for the cluster's tag.
        full_classes = [name for name, spec in context.class_specs.items() if len(spec.tags) > MAX_NODECLASS_TAGS]
        if full_classes:
            classes = format_node_classes(full_classes)
            message = (
                f"your instances have the tag {tag}, but new nodes do not get it, because {classes} has too many tags"
            )
            yield Finding(check, "warn", message, f"keep at most {MAX_NODECLASS_TAGS} tags in spec.tags")
        else:
            message = f"{controller_state}; new nodes get the tag {tag}, like your instances; {naming}"
            yield Finding(check, "ok", message)
    elif context.facts.cloud_provider:
        message = (
            f"{controller_state}, but no instance of the cluster has the tag kubernetes.io/cluster/NAME, so new nodes "
            "are not added to the load balancers of Services"
        )
        yield Finding(check, "warn", message, "tag the control plane's instances kubernetes.io/cluster/NAME=owned")
    else:
        yield Finding(check, "ok", f"{controller_state}; {naming}")
