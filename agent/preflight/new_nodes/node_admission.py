"""Checks how joining machines are identified.

With ``admission: attested``, a machine proves which instance it is by a signed request that AWS STS verifies.
"""

from collections.abc import Iterator
from typing import Final

from agent.aws.ec2 import Ec2
from agent.aws.errors import AwsError, NoCredentials
from agent.join.errors import UserDataRenderError
from agent.join.sts_caller_identity import CallerVerifier
from agent.join.userdata import includes_identity_proof, render_options, render_user_data
from agent.kube import api_paths
from agent.manifests import ParsedNodeClass
from agent.model import names
from agent.preflight.check_context import CheckContext
from agent.preflight.finding import Finding

CHECK: Final = "admission"
_SHOWN: Final = 3


def check_admission(site: CheckContext) -> Iterator[Finding]:
    """Report how well the ``admission`` setting protects against a stolen bootstrap token.

    With ``attested``, machines must prove their identity through AWS STS. This then also checks that STS answers, and
    lists the node classes and instances that cannot give that proof.
    """
    mode = site.settings.admission
    if mode == "token":
        yield Finding(CHECK, "warn", "whoever has the token can join under any name", "set admission: attested")
        return
    if mode == "verified":
        message = "a stolen token can be used for instances that are just booting; admission: attested prevents that"
        yield Finding(CHECK, "ok", message)
        return
    callers = CallerVerifier(site.session, "")
    try:
        callers.probe()
    except NoCredentials:
        raise
    except AwsError as error:
        fix = (
            f"create the VPC endpoint com.amazonaws.{site.settings.region}.sts, or set admission: verified until there "
            "is a way to STS"
        )
        yield Finding(CHECK, "fail", f"no machine can join, since STS does not answer: {error}", fix)
        return
    yield from _attestation_warnings(site, callers)
    without = [*_classes_without_proof(site), *_instances_without_proof(site)]
    listed = ", ".join(without[:_SHOWN]) + (f" and {len(without) - _SHOWN} more" if len(without) > _SHOWN else "")
    if site.settings.attested_only:
        if without:
            yield Finding(
                CHECK, "fail", f"attestedOnly keeps out {listed}", "set attestedOnly: false while you need them"
            )
        else:
            yield Finding(CHECK, "ok", "only machines that prove which instance they are can join")
    elif without:
        yield Finding(CHECK, "ok", f"machines prove which instance they are, except {listed}")
    else:
        message = "all machines prove which instance they are; with attestedOnly: true no other can join"
        yield Finding(CHECK, "ok", message)


def _attestation_warnings(site: CheckContext, callers: CallerVerifier) -> Iterator[Finding]:
    """Yield warnings about the verification of machine identities through STS.

    Warns if verification uses a different STS endpoint from the one configured for the AWS client. Also warns for
    each instance profile whose role is known neither from IAM nor from the settings.
    """
    configured = site.session.client("sts").meta.endpoint_url.rstrip("/")
    if configured not in {callers.url.rstrip("/"), "https://sts.amazonaws.com"}:
        message = f"proofs go to {callers.host}, which machines sign, and not to {configured}"
        yield Finding(
            CHECK, "warn", message, "if only FIPS or dual-stack endpoints may be used, set admission: verified"
        )
    for profile in sorted({resolved.instance_profile for _, resolved in site.resolved} - {""}):
        role = callers.roles.of(profile)
        if role.name is None and profile not in site.settings.profile_roles:
            message = f"machines with instance profile {profile} are admitted only if their role has the same name"
            fix = f"name the role in the settings: profileRoles: {{{profile}: ROLE}}"
            yield Finding(CHECK, "warn", f"{message}, since IAM does not answer: {role.fault}", fix)


def _classes_without_proof(site: CheckContext) -> Iterator[str]:
    """Yield a description of each valid EC2NodeClass whose machines do not prove their identity."""
    for manifest in site.classes:
        if manifest.spec is not None and not manifest.faults and not _class_gives_proof(site, manifest):
            yield f"EC2NodeClass {manifest.meta.name} (amiFamily {manifest.spec.family})"


def _class_gives_proof(site: CheckContext, manifest: ParsedNodeClass) -> bool:
    """Return whether the class's machines prove their identity to AWS STS when they join.

    Also returns True if the class's userData cannot be rendered, because such a class launches nothing.
    """
    assert manifest.spec is not None  # the caller has checked
    try:
        text = render_user_data(manifest.spec, site.facts, manifest.meta.annotations, render_options(site.settings))
    except UserDataRenderError:
        return True  # it launches nothing, which another check reports
    return includes_identity_proof(text)


def _instances_without_proof(site: CheckContext) -> Iterator[str]:
    """Yield "instance ID" for each worker that has not joined yet and will not prove its identity when it does.

    Such an instance is recognized by the absence of the tag joinery.sh/attested.
    """
    joined = {
        (node.get("spec") or {}).get("providerID", "").rpartition("/")[2] for node in site.listed(api_paths.nodes())
    }
    for machine in Ec2(site.session, site.settings.cluster_name, "").machines():
        tags = machine.tags
        ours = tags.get(names.TAG_CLUSTER_UID) in {None, site.facts.cluster_uid}
        joins = ours and machine.alive and tags.get(names.TAG_ROLE) != "control-plane" and machine.id not in joined
        if joins and names.TAG_ATTESTED not in tags and not machine.bake:
            yield f"instance {machine.id}"
