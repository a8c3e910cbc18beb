"""Makes the writes that keep a service available while its node is drained.

* Evicting a Deployment's only pod would cause downtime. In a *hand-over*, the pod is instead released from its
  ReplicaSet. The ReplicaSet creates a replacement, and the old pod keeps serving until that one is ready.
* Instances are registered in ELB target groups, and deregistered before their nodes are removed. An annotation on the
  NodeClaim lists the groups in which Joinery has registered the instance.

``agent.core`` decides when to do either. Each ``@effect`` function makes one write.
"""

from collections.abc import Iterable

from agent.aws.errors import AwsError
from agent.daemon.act.effect_registry import EffectContext, effect
from agent.daemon.act.node_writes import cached_claim
from agent.daemon.watches import CLAIMS
from agent.kube import api_paths
from agent.model import names
from agent.model.actions import HandOverPod, ObjectRef, ReturnPod, SetTargetGroups
from agent.model.target_groups import target_groups_in

PODS = "pods"
"""The watch cache's key for pods."""


@effect
def release_pod(context: EffectContext, action: HandOverPod) -> None:
    """Begin a hand-over: remove the label by which the ReplicaSet selects the pod."""
    # Without an owner, the pod would outlive its Deployment, and Argo CD might prune it.
    owner_reference = {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "name": action.deployment.name,
        "uid": action.deployment.uid,
    }
    metadata = {
        "labels": {names.POD_TEMPLATE_HASH: None},
        # An annotation rather than a label, because a new label would change the pod's identity for Cilium.
        "annotations": {names.HANDED_OVER: context.clock().isoformat(timespec="seconds")},
        "ownerReferences": [owner_reference],
    }
    _patch_pod(context, action.pod, metadata)


@effect
def return_pod(context: EffectContext, action: ReturnPod) -> None:
    """Undo a hand-over: give the pod its label back, so that its ReplicaSet adopts it again."""
    _patch_pod(context, action.pod, action.metadata)


@effect
def register_target(context: EffectContext, arn: str, action: SetTargetGroups) -> None:
    assert context.targets is not None  # without that cache, a snapshot has no target groups to plan for
    context.targets.change(arn, action.instance, joins=True)


@effect
def deregister_target(context: EffectContext, arn: str, action: SetTargetGroups) -> None:
    assert context.targets is not None
    context.targets.change(arn, action.instance, joins=False)


@effect
def record_target_groups(context: EffectContext, claim: ObjectRef, arns: Iterable[str]) -> None:
    """Annotate the NodeClaim with its instance's target groups, or remove the annotation if there are none."""
    annotation = ",".join(sorted(arns)) or None
    patch = {"metadata": {"uid": claim.uid, "annotations": {names.TARGET_GROUPS: annotation}}}
    response = context.api.merge_patch(api_paths.node_claims(claim.name), patch)
    context.cache.wrote(CLAIMS, response)


def set_target_groups(context: EffectContext, action: SetTargetGroups) -> None:
    """Register and deregister the instance, and record on its NodeClaim which changes succeeded.

    ``action.join`` and ``action.leave`` have the ARNs of the target groups to register in and to deregister from. An
    error for one group does not stop the changes to the others. The first error is raised at the end.
    """
    claim = cached_claim(context, action.claim)
    if claim is None:
        return
    recorded_arns = set(target_groups_in(claim.meta))

    changed_arns: set[str] = set()
    errors: list[AwsError] = []
    for arn in (*action.join, *action.leave):
        try:
            if arn in action.join:
                register_target(context, arn, action)
            else:
                deregister_target(context, arn, action)
        except AwsError as error:
            errors.append(error)
        else:
            changed_arns.add(arn)

    deregistered_arns = changed_arns.intersection(action.leave)
    current_arns = (recorded_arns | changed_arns) - deregistered_arns
    if current_arns != recorded_arns:
        record_target_groups(context, action.claim, current_arns)
    if errors:
        raise errors[0]


def _patch_pod(context: EffectContext, pod: ObjectRef, metadata: dict[str, object]) -> None:
    """Patch the pod's metadata. Raises ``Conflict`` if the pod has changed since the decision."""
    patch = {"metadata": {"uid": pod.uid, "resourceVersion": pod.resource_version, **metadata}}
    response = context.api.merge_patch(api_paths.pods(pod.namespace, pod.name), patch)
    context.cache.wrote(PODS, response)
