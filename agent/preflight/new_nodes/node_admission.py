"""Checks how well the cluster is protected against somebody who joins with a stolen bootstrap token.

That depends on the setting ``admission``, which decides whose kubelet certificates are approved:

* ``token``: those of anyone who has the token.
* ``verified``: only those for a running instance of this cluster, and only once.
* ``attested``: the instance must also prove its identity, with a signed request that AWS STS verifies. Instances
  whose userData cannot do that are still admitted, unless the setting ``attestedOnly`` is on.
"""

from collections.abc import Iterator
from typing import Final

from agent.aws.ec2 import Ec2
from agent.aws.errors import AwsError, NoCredentials
from agent.join.errors import UserDataRenderError
from agent.join.sts_caller_identity import CallerVerifier
from agent.join.userdata import includes_identity_proof, render_options, render_user_data
from agent.kube import api_paths
from agent.model import names
from agent.preflight.check_context import CheckContext
from agent.preflight.finding import Finding

CHECK: Final = "admission"
_MAX_NAMES_SHOWN: Final = 3


def check_admission(context: CheckContext) -> Iterator[Finding]:
    """Report what the ``admission`` setting protects against. For ``attested``, also check that it works."""
    mode = context.settings.admission
    if mode == "token":
        yield Finding(
            CHECK,
            "warn",
            "anyone who has the join token can join the cluster under any node name",
            "set admission: attested",
        )
    elif mode == "verified":
        message = (
            "only this cluster's running instances can join (setting admission: verified); someone with a stolen join "
            "token could still impersonate an instance that is booting; to verify each instance's identity through "
            "AWS STS, set admission: attested in Joinery's settings"
        )
        yield Finding(CHECK, "ok", message)
    else:
        yield from _check_attestation(context)


def _check_attestation(context: CheckContext) -> Iterator[Finding]:
    """Check that STS is reachable, and report the EC2NodeClasses and instances that cannot prove their identity."""
    verifier = CallerVerifier(context.session, "")  # no proof is verified here, so the cluster's UID is not needed
    try:
        verifier.probe()
    except NoCredentials:
        raise  # this error does not mean that STS is unreachable
    except AwsError as error:
        fix = (
            f"create the VPC endpoint com.amazonaws.{context.settings.region}.sts, or set admission: verified until "
            "STS is reachable"
        )
        yield Finding(CHECK, "fail", f"no instance can join, because STS does not respond: {error}", fix)
        return

    yield from _check_sts_endpoint(context, verifier)
    yield from _check_profile_roles(context, verifier)
    without_proof = [*_classes_without_proof(context), *_instances_without_proof(context)]
    yield _coverage_finding(without_proof, attested_only=context.settings.attested_only)


def _coverage_finding(without_proof: list[str], *, attested_only: bool) -> Finding:
    """Return the finding on whether all instances prove their identity. ``without_proof`` names the exceptions."""
    if not without_proof:
        if attested_only:
            return Finding(CHECK, "ok", "only instances that prove their identity can join")
        message = (
            "all instances prove their identity through AWS STS when they join; to reject any instance that does "
            "not, set attestedOnly: true"
        )
        return Finding(CHECK, "ok", message)

    exceptions = ", ".join(without_proof[:_MAX_NAMES_SHOWN])
    if len(without_proof) > _MAX_NAMES_SHOWN:
        exceptions += f" and {len(without_proof) - _MAX_NAMES_SHOWN} more"
    if attested_only:
        fix = "set attestedOnly: false while you need them"
        return Finding(CHECK, "fail", f"attestedOnly rejects {exceptions}", fix)
    return Finding(CHECK, "ok", f"instances prove their identity, except {exceptions}")


def _check_sts_endpoint(context: CheckContext, verifier: CallerVerifier) -> Iterator[Finding]:
    """Warn if the AWS client is configured for a special STS endpoint, which the verification cannot use."""
    configured_url = context.session.client("sts").meta.endpoint_url.rstrip("/")
    if configured_url not in {verifier.url.rstrip("/"), "https://sts.amazonaws.com"}:
        message = (
            f"Joinery verifies instances' identity at {verifier.host}, not at the configured STS endpoint "
            f"{configured_url}, because instances sign their identity requests for the standard regional endpoint"
        )
        fix = "if you must use only FIPS or dual-stack endpoints, set admission: verified"
        yield Finding(CHECK, "warn", message, fix)


def _check_profile_roles(context: CheckContext, verifier: CallerVerifier) -> Iterator[Finding]:
    """Warn about each instance profile whose role is known neither from IAM nor from the setting ``profileRoles``.

    STS reports an instance's role, but EC2 only its instance profile, so the daemon must know which belongs to which.
    """
    profiles = {resolved.instance_profile for _, resolved in context.resolved_classes} - {""}
    for profile in sorted(profiles):
        role = verifier.roles.of(profile)
        if role.name is None and profile not in context.settings.profile_roles:
            problem = (
                f"could not look up the IAM role of instance profile {profile}, so its instances can join only if the "
                "role has the same name as the profile"
            )
            fix = f"if the names differ, add the role to Joinery's settings: profileRoles: {{{profile}: ROLE}}"
            yield Finding(CHECK, "warn", f"{problem}; the lookup failed with: {role.last_error}", fix)


def _classes_without_proof(context: CheckContext) -> Iterator[str]:
    """Yield a description of each valid EC2NodeClass whose instances do not prove their identity."""
    for manifest in context.classes:
        spec = manifest.spec
        if spec is None or manifest.faults:
            continue
        try:
            user_data = render_user_data(
                spec, context.facts, manifest.meta.annotations, render_options(context.settings)
            )
        except UserDataRenderError:
            continue  # such a class launches nothing, which the check "launch" reports
        if not includes_identity_proof(user_data):
            yield f"EC2NodeClass {manifest.meta.name} (amiFamily {spec.family})"


def _instances_without_proof(context: CheckContext) -> Iterator[str]:
    """Yield "instance ID" for each worker that has not joined yet, and will not prove its identity when it does."""
    joined_instance_ids = set()
    for node in context.list_objects(api_paths.nodes()):
        provider_id = (node.get("spec") or {}).get("providerID", "")  # aws:///ZONE/INSTANCE-ID
        joined_instance_ids.add(provider_id.rpartition("/")[2])

    # ``list_instances`` selects by the cluster's name, and ignores the UID that is left empty here.
    for instance in Ec2(context.session, context.settings.cluster_name, "").list_instances():
        tags = instance.tags
        # Another UID means another cluster of the same name. Instances that Joinery did not launch may have none.
        is_of_this_cluster = tags.get(names.TAG_CLUSTER_UID) in {None, context.facts.cluster_uid}
        # ``bake`` is set on an instance that only builds an AMI, and never joins.
        is_worker = tags.get(names.TAG_ROLE) != "control-plane" and not instance.bake
        will_join = is_of_this_cluster and is_worker and instance.alive and instance.id not in joined_instance_ids
        if will_join and names.TAG_ATTESTED not in tags:
            yield f"instance {instance.id}"
