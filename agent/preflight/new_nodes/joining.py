"""Checks what a machine needs to join: the endpoint, the published token, and what `kubeadm join` reads."""

import ipaddress
import socket
import ssl
from collections.abc import Iterator
from datetime import datetime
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
from agent.preflight.list_formatting import classes

_CONFIGURATION: Final = ("kubeadm-config", "kubelet-config")

SKEW_SECONDS: Final = 30
"""The clock error that causes a warning. AWS refuses signatures that are five minutes off, and certificates and tokens
depend on the same clock.
"""
_TIMEOUT_SECONDS: Final = 5.0


def check_kubeadm_config(site: CheckContext) -> Iterator[Finding]:
    """Check that the ConfigMaps kubeadm-config and kubelet-config exist.

    `kubeadm init` creates them, but some people delete them or build the cluster without kubeadm.
    """
    missing = []
    for name in _CONFIGURATION:
        try:
            site.api.get(api_paths.config_maps("kube-system", name))
        except NotFound:
            missing.append(name)
    if missing:
        message = f"kube-system has no ConfigMap {' and no '.join(missing)}, which kubeadm join reads"
        fix = "on a control-plane node: kubeadm init phase upload-config all, with kubeadm init's --config"
        yield Finding("kubeadm", "fail", message, fix)
    else:
        yield Finding("kubeadm", "ok", f"{' and '.join(_CONFIGURATION)} exist")


def check_discovery(site: CheckContext) -> Iterator[Finding]:
    """Check that joining nodes can discover the cluster through the ConfigMap kube-public/cluster-info.

    The ConfigMap is requested anonymously. Joinery's own join script does not need anonymous access. So a refusal
    counts as a failure only if some class's userData calls `kubeadm join` itself.
    """
    try:
        with site.api.anonymous() as nobody:
            nobody.get(api_paths.config_maps("kube-public", "cluster-info"))
    except NotFound:
        message = "the ConfigMap kube-public/cluster-info is missing: no machine can join"
        yield Finding("discovery", "fail", message, "on a control-plane node: kubeadm init phase bootstrap-token")
    except Denied as error:
        texts = {c.meta.name: whole_text(c.spec.user_data or "") for c in site.classes if c.spec is not None}
        joining = [name for name, text in texts.items() if calls_kubeadm_join(text)]
        if not joining:
            yield Finding("discovery", "ok", "nodes can join although the API server refuses anonymous requests")
            return
        message = (
            f"the userData of EC2NodeClass {', '.join(joining)} calls kubeadm join, which cannot read "
            f"kube-public/cluster-info without credentials (HTTP {error.status})"
        )
        fix = (
            "remove kubeadm join from userData, and Joinery joins the nodes without anonymous access; or allow "
            "anonymous requests for that path in the API server's AuthenticationConfiguration"
        )
        yield Finding("discovery", "fail", message, fix)
    else:
        yield Finding("discovery", "ok", "nodes can read kube-public/cluster-info")


def check_endpoint(site: CheckContext) -> Iterator[Finding]:
    """Check the API server endpoint at which nodes join, by opening a TLS connection from this machine.

    The check fails if the address is a loopback address or unreachable, or if its certificate cannot be verified with
    the cluster's CA. A loopback address is right only in the sandbox, whose machines all run on this one.
    """
    facts = site.facts
    host, _, port = facts.endpoint.rpartition(":")
    host = host.strip("[]")
    if _is_loopback(host) and not _has_local_ec2(site):
        fix = "set apiServerEndpoint, or kubeadm's controlPlaneEndpoint, to an address that nodes can reach"
        yield Finding("endpoint", "fail", f"nodes would join at {facts.endpoint}, which is their own address", fix)
        return
    if facts.endpoint_address:
        yield from _hosts_file_findings(site)
    context = tls_context_trusting(read_cluster_ca_pem(site.api))
    try:
        with socket.create_connection((host, int(port)), _TIMEOUT_SECONDS) as raw:
            context.wrap_socket(raw, server_hostname=host).close()
    except ssl.SSLCertVerificationError as error:
        fix = "add the name to the API server's certificate (kubeadm: apiServer.certSANs), or set apiServerEndpoint"
        yield Finding("endpoint", "fail", f"{facts.endpoint}: {error.verify_message}", fix)
        return
    except OSError as error:
        fix = "open the port from the nodes' security group, or set apiServerEndpoint"
        yield Finding("endpoint", "fail", f"{facts.endpoint} cannot be reached from this machine: {error}", fix)
        return
    yield Finding("endpoint", "ok", f"nodes join at {facts.endpoint}, whose certificate is signed by the pinned CA")


def _hosts_file_findings(site: CheckContext) -> Iterator[Finding]:
    """Warn about the nodes that get no line for an endpoint that this machine has in its hosts file."""
    facts = site.facts
    known = f"this machine has {facts.host} in /etc/hosts, as {facts.endpoint_address}"
    without = [name for name, spec in site.specs.items() if spec.family in {"Bottlerocket", "Custom"}]
    if not facts.hosts_line:
        fix = "unless DNS knows the name, give it this machine's private address there"
        yield Finding("endpoint", "warn", f"{known}, which is of no use to new nodes", fix)
    elif without:
        fix = f"unless DNS knows the name, let its userData add: {facts.hosts_line}"
        yield Finding("endpoint", "warn", f"{known}, and nodes of {classes(without)} do not", fix)


def check_aws_identity(site: CheckContext) -> Iterator[Finding]:
    """Report this machine's AWS identity, and warn if its clock differs from AWS's."""
    answer = site.caller
    yield Finding("aws", "ok", f"{answer['Arn']} in {site.settings.region}")
    said = answer["ResponseMetadata"]["HTTPHeaders"].get("date")
    if said is None:
        return
    skew = abs((site.clock() - _parse_http_date(said)).total_seconds())
    if skew > SKEW_SECONDS:
        message = f"this machine's clock is {skew:.0f} s off AWS's"
        yield Finding(
            "aws", "warn", message, "synchronize it with 169.254.169.123 (Amazon Time Sync), for example with chrony"
        )


def _has_local_ec2(site: CheckContext) -> bool:
    return _is_loopback(urlsplit(site.session.client("ec2").meta.endpoint_url).hostname or "")


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def _parse_http_date(text: str) -> datetime:
    return parsedate_to_datetime(text)


def check_published_token(site: CheckContext) -> Iterator[Finding]:
    """Check the two parameters that Joinery publishes in SSM Parameter Store for joining machines.

    The bootstrap token must be accepted by the API server, and should not be overdue for rotation. The join facts
    (API endpoint, CA hashes and so on) must exist for the base workers, and should match the cluster.
    """
    policy = TokenPolicy.of(site.settings)
    ssm = Ssm(site.session)
    reader = PublishedToken(site.api, ssm, policy, site.clock)
    state = reader.verify()
    if state.faults or state.published is None or state.current is None or state.current.expires_at is None:
        yield Finding("token", "fail", "; ".join(state.faults) or "no token is published", "`joinery token rotate`")
        return
    minutes = int((state.current.expires_at - site.clock()).total_seconds()) // 60
    sentence = (
        f"{state.published.id} in {policy.parameter}, accepted by the API server, valid for another {minutes} min"
    )
    if reader.due(state):
        statements = statements_for("ssm:PutParameter", site)
        fix = f"start the daemon, or run: `joinery token rotate`; if that is denied: `{statements}`"
        yield Finding("token", "warn", f"{sentence}; it should have been replaced by now", fix)
    else:
        yield Finding("token", "ok", sentence)
    facts = ssm.get(policy.facts_parameter)
    if facts is None:
        message = f"{policy.facts_parameter} does not exist, so base workers cannot join"
        yield Finding("token", "fail", message, "to write both: `joinery token rotate`")
    elif "apiServerEndpoint" in (site.withheld or ()):
        yield UntestedFinding(
            "token", "unknown", f"only the daemon's machine knows the endpoint in {policy.facts_parameter}"
        )
    elif facts.value != site.facts.text():
        message = f"{policy.facts_parameter} does not match the cluster"
        yield Finding("token", "warn", message, "start the daemon, or run: `joinery token rotate`")
    else:
        yield Finding("token", "ok", f"{policy.facts_parameter} matches the cluster")
