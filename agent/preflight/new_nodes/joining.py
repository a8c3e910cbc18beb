"""Checks what a new instance needs in order to join the cluster.

The instance reads a bootstrap token from SSM Parameter Store, where the daemon publishes it, and runs `kubeadm join`.
That connects to the API server's endpoint, and reads ConfigMaps that `kubeadm init` has created. A second parameter has
the "join facts": the endpoint, the CA hashes and so on. The fixed workers that Terraform launches ("base workers") read
those from there.
"""

import ipaddress
import socket
import ssl
from collections.abc import Iterator
from email.utils import parsedate_to_datetime
from typing import Final
from urllib.parse import urlsplit

from agent.aws.ssm import Ssm
from agent.join.cluster_info import read_cluster_ca_pem
from agent.join.ssm_token import PublishedToken, TokenPolicy
from agent.kube import api_paths
from agent.kube.errors import Denied, NotFound
from agent.kube.kubeconfigs.connection import tls_context_trusting
from agent.manifests.userdata_checks.cloud_init import whole_text
from agent.manifests.userdata_checks.shell_scripts import calls_kubeadm_join
from agent.preflight.account.suggested_iam_statements import statements_for
from agent.preflight.check_context import CheckContext
from agent.preflight.finding import Finding, UntestedFinding
from agent.preflight.list_formatting import format_node_classes

_KUBEADM_CONFIG_MAPS: Final = ("kubeadm-config", "kubelet-config")
_MAX_CLOCK_SKEW_SECONDS: Final = 30
"""A larger clock error causes a warning.

AWS rejects signatures that are five minutes off, and certificates and tokens depend on the same clock.
"""
_CONNECT_TIMEOUT_SECONDS: Final = 5.0


def check_kubeadm_config(context: CheckContext) -> Iterator[Finding]:
    """Check that the ConfigMaps kubeadm-config and kubelet-config exist.

    `kubeadm init` creates them, but some users delete them or build the cluster without kubeadm.
    """
    missing = []
    for name in _KUBEADM_CONFIG_MAPS:
        try:
            context.api.get(api_paths.config_maps("kube-system", name))
        except NotFound:
            missing.append(name)
    if missing:
        message = f"kube-system has no ConfigMap {' and no '.join(missing)}, which kubeadm join reads"
        fix = (
            "on a control-plane node, run kubeadm init phase upload-config all, with the same --config file that you "
            "gave to kubeadm init"
        )
        yield Finding("kubeadm", "fail", message, fix)
    else:
        yield Finding("kubeadm", "ok", f"{' and '.join(_KUBEADM_CONFIG_MAPS)} exist")


def check_discovery(context: CheckContext) -> Iterator[Finding]:
    """Check that joining nodes can discover the cluster through the ConfigMap kube-public/cluster-info.

    The ConfigMap is requested without credentials, as `kubeadm join` normally does.
    """
    try:
        with context.api.anonymous() as anonymous_api:
            anonymous_api.get(api_paths.config_maps("kube-public", "cluster-info"))
    except NotFound:
        message = "the ConfigMap kube-public/cluster-info is missing: no instance can join"
        yield Finding("discovery", "fail", message, "on a control-plane node: kubeadm init phase bootstrap-token")
    except Denied as error:
        yield _anonymous_access_denied_finding(context, error)
    else:
        yield Finding("discovery", "ok", "nodes can read kube-public/cluster-info")


def _anonymous_access_denied_finding(context: CheckContext, error: Denied) -> Finding:
    """Return a failure if some class's userData calls `kubeadm join` itself, and otherwise "ok".

    Joinery's own join script does not need anonymous access.
    """
    class_names = [
        name for name, spec in context.class_specs.items() if calls_kubeadm_join(whole_text(spec.user_data or ""))
    ]
    if not class_names:
        message = "nodes need no anonymous access to join, so it is fine that the API server rejects it"
        return Finding("discovery", "ok", message)
    message = (
        f"the userData of EC2NodeClass {', '.join(class_names)} calls kubeadm join, which cannot read "
        f"kube-public/cluster-info without credentials (HTTP {error.status})"
    )
    fix = (
        "remove kubeadm join from userData, so that Joinery joins the nodes, which needs no anonymous access; or "
        "allow anonymous requests for that ConfigMap's path in the API server's AuthenticationConfiguration"
    )
    return Finding("discovery", "fail", message, fix)


def check_endpoint(context: CheckContext) -> Iterator[Finding]:
    """Check the API server endpoint at which nodes join, by opening a TLS connection from this host.

    The check fails if the address is a loopback address or unreachable, or if its certificate cannot be verified with
    the cluster's CA.
    """
    facts = context.facts
    host, _, port = facts.endpoint.rpartition(":")
    host = host.strip("[]")  # an IPv6 address is in brackets
    if _is_loopback(host) and not _is_sandbox(context):
        fix = (
            "set apiServerEndpoint in Joinery's settings, or kubeadm's controlPlaneEndpoint, to an address that nodes "
            "can reach"
        )
        yield Finding("endpoint", "fail", f"nodes would join at {facts.endpoint}, which is a loopback address", fix)
        return
    if facts.endpoint_address:  # set only if the endpoint's name is in this host's /etc/hosts
        yield from _hosts_file_findings(context)

    tls_context = tls_context_trusting(read_cluster_ca_pem(context.api))
    try:
        with socket.create_connection((host, int(port)), _CONNECT_TIMEOUT_SECONDS) as connection:
            tls_context.wrap_socket(connection, server_hostname=host).close()
    except ssl.SSLCertVerificationError as error:  # a subclass of ``OSError``, so it must come first
        fix = (
            "add that host name to the API server's certificate (kubeadm: apiServer.certSANs), or set "
            "apiServerEndpoint in Joinery's settings to a name that the certificate has"
        )
        yield Finding("endpoint", "fail", f"{facts.endpoint}: {error.verify_message}", fix)
    except OSError as error:
        fix = (
            "allow traffic to that port from the nodes' security group, or set apiServerEndpoint in Joinery's "
            "settings to an address that nodes can reach"
        )
        yield Finding("endpoint", "fail", f"{facts.endpoint} cannot be reached from this host: {error}", fix)
    else:
        yield Finding(
            "endpoint", "ok", f"nodes join at {facts.endpoint}, whose certificate is signed by the cluster's CA"
        )


def _hosts_file_findings(context: CheckContext) -> Iterator[Finding]:
    """Warn if new nodes do not get the line in /etc/hosts by which this host resolves the endpoint.

    Joinery's join script normally adds that line, but the families Bottlerocket and Custom do not get it.
    """
    facts = context.facts
    local_entry = f"this host has {facts.host} in /etc/hosts, as {facts.endpoint_address}"
    class_names = [name for name, spec in context.class_specs.items() if spec.family in {"Bottlerocket", "Custom"}]
    if not facts.hosts_line:  # empty if the address is of no use on other hosts, such as a loopback address
        fix = (
            "if new nodes cannot resolve that name through DNS, change this /etc/hosts entry to this host's private "
            "address"
        )
        yield Finding("endpoint", "warn", f"{local_entry}, which new nodes cannot use", fix)
    elif class_names:
        fix = (
            "if new nodes cannot resolve that name through DNS, make the EC2NodeClass's userData add this hosts "
            f"entry: {facts.hosts_line}"
        )
        yield Finding("endpoint", "warn", f"{local_entry}, and nodes of {format_node_classes(class_names)} do not", fix)


def _is_sandbox(context: CheckContext) -> bool:
    """Return whether EC2 is simulated on this host. Its instances then run here too, and can use a loopback address."""
    ec2_url = context.session.client("ec2").meta.endpoint_url
    return _is_loopback(urlsplit(ec2_url).hostname or "")


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def check_aws_identity(context: CheckContext) -> Iterator[Finding]:
    """Report this command's AWS identity, and warn if this host's clock differs from the Date header of STS."""
    response = context.caller
    yield Finding("aws", "ok", f"{response['Arn']} in {context.settings.region}")

    date_header = response["ResponseMetadata"]["HTTPHeaders"].get("date")
    if date_header is None:
        return
    skew_seconds = abs((context.clock() - parsedate_to_datetime(date_header)).total_seconds())
    if skew_seconds > _MAX_CLOCK_SKEW_SECONDS:
        message = f"this host's clock differs from AWS's by {skew_seconds:.0f} s"
        fix = "synchronize it with 169.254.169.123 (Amazon Time Sync), for example with chrony"
        yield Finding("aws", "warn", message, fix)


def check_published_token(context: CheckContext) -> Iterator[Finding]:
    """Check the two parameters that Joinery publishes in SSM Parameter Store for joining instances.

    The bootstrap token must be accepted by the API server, and should not be overdue for rotation. The join facts are
    checked only if the token works.
    """
    policy = TokenPolicy.of(context.settings)
    ssm = Ssm(context.session)
    published_token = PublishedToken(context.api, ssm, policy, context.clock)
    # ``state.published`` is the token in SSM, and ``state.current`` is the same token in the cluster.
    state = published_token.verify()
    if state.problems or state.published is None or state.current is None or state.current.expires_at is None:
        yield Finding("token", "fail", "; ".join(state.problems) or "no token is published", "`joinery token rotate`")
        return

    minutes_left = int((state.current.expires_at - context.clock()).total_seconds()) // 60
    message = (
        f"{state.published.id} in {policy.parameter}, accepted by the API server, valid for another {minutes_left} min"
    )
    if published_token.is_rotation_due(state):
        statements = statements_for("ssm:PutParameter", context)
        fix = (
            "start the daemon, or run: `joinery token rotate`; if AWS denies that command, add to this host's role: "
            f"`{statements}`"
        )
        yield Finding("token", "warn", f"{message}; it should have been rotated by now", fix)
    else:
        yield Finding("token", "ok", message)
    yield _check_published_facts(context, ssm, policy.facts_parameter)


def _check_published_facts(context: CheckContext, ssm: Ssm, parameter_name: str) -> Finding:
    """Return a finding on whether the join facts are in SSM, and match the cluster."""
    parameter = ssm.get(parameter_name)
    if parameter is None:
        message = f"{parameter_name} does not exist, so base workers cannot join"
        return Finding("token", "fail", message, "to write both: `joinery token rotate`")
    # The facts depend on this setting, whose value is not known on another computer than the daemon's host.
    if "apiServerEndpoint" in (context.withheld or ()):
        return UntestedFinding("token", "unknown", f"only the daemon's host knows the endpoint in {parameter_name}")
    if parameter.value != context.facts.text():
        message = f"{parameter_name} does not match the cluster"
        return Finding("token", "warn", message, "start the daemon, or run: `joinery token rotate`")
    return Finding("token", "ok", f"{parameter_name} matches the cluster")
