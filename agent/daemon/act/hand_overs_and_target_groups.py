"""Keeps requests answered while a node goes: hands single replicas over, and changes a node's target groups."""

from collections.abc import Iterable

from agent.aws.errors import AwsError
from agent.daemon.act.effect_registry import EffectContext, effect
from agent.daemon.act.node_writes import CLAIMS
from agent.kube import api_paths
from agent.model import names
from agent.model.actions import HandOverPod, ReturnPod, SetTargetGroups, Target
from agent.model.kubernetes import NodeClaim
from agent.model.target_groups import target_groups_in

PODS = "pods"


@effect
def release_pod(context: EffectContext, action: HandOverPod) -> None:
    """Take the pod out of its ReplicaSet, and make its Deployment its owner.

    Without an owner, it would outlive the Deployment, and Argo CD might prune it. It is marked by an annotation,
    because a new label would change its identity for Cilium.
    """
    owner = {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "name": action.deployment.name,
        "uid": action.deployment.uid,
    }
    changes = {
        "labels": {names.POD_TEMPLATE_HASH: None},
        "annotations": {names.HANDED_OVER: context.clock().isoformat(timespec="seconds")},
        "ownerReferences": [owner],
    }
    _patch_pod(context, action.pod, changes)


@effect
def return_pod(context: EffectContext, action: ReturnPod) -> None:
    """Give a released pod its label back, so that its ReplicaSet adopts it again."""
    _patch_pod(context, action.pod, action.metadata)


@effect
def register_target(context: EffectContext, arn: str, action: SetTargetGroups) -> None:
    """Register the instance in a target group."""
    assert context.targets is not None
    context.targets.change(arn, action.instance, joins=True)


@effect
def deregister_target(context: EffectContext, arn: str, action: SetTargetGroups) -> None:
    """Deregister the instance from a target group."""
    assert context.targets is not None
    context.targets.change(arn, action.instance, joins=False)


@effect
def record_target_groups(context: EffectContext, claim: Target, arns: Iterable[str]) -> None:
    """Annotate the claim with the target groups that its instance has joined."""
    body = {"metadata": {"uid": claim.uid, "annotations": {names.TARGET_GROUPS: ",".join(sorted(arns)) or None}}}
    context.cache.wrote(CLAIMS, context.api.merge_patch(api_paths.node_claims(claim.name), body))


def set_target_groups(context: EffectContext, action: SetTargetGroups) -> None:
    """Change the instance's target groups, and record on its claim what has worked. One refusal stops no other."""
    claim = context.cache.get(CLAIMS, action.claim.name)
    if not isinstance(claim, NodeClaim) or claim.uid != action.claim.uid:
        return
    before, done, errors = set(target_groups_in(claim.meta)), set[str](), list[AwsError]()
    for arn in (*action.join, *action.leave):
        try:
            (register_target if arn in action.join else deregister_target)(context, arn, action)
        except AwsError as error:
            errors.append(error)
        else:
            done.add(arn)
    if (after := (before | done) - done.intersection(action.leave)) != before:
        record_target_groups(context, action.claim, after)
    if errors:
        raise errors[0]


def _patch_pod(context: EffectContext, pod: Target, changes: dict[str, object]) -> None:
    """Change the pod's metadata, unless the pod has changed since the decision."""
    body = {"metadata": {"uid": pod.uid, "resourceVersion": pod.resource_version, **changes}}
    context.cache.wrote(PODS, context.api.merge_patch(api_paths.pods(pod.namespace, pod.name), body))
