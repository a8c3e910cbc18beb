"""Lets EBS volumes that hold data outlive their instance, by turning off DeleteOnTermination.

Joinery does not remove a node that has data, but EC2 still can, for example by reclaiming a spot instance. So such a
node's volumes are retained while they hold data, and released afterwards.

An annotation on the NodeClaim lists the retained volumes. It is written before a volume is retained, and removed only
after the volume is released. So a crash between the two writes cannot leave a retained volume that Joinery forgets.
"""

from contextlib import suppress

from agent.aws import errors as aws
from agent.daemon.act.effect_registry import EffectContext, effect
from agent.daemon.watches import CLAIMS
from agent.kube import api_paths
from agent.model import names
from agent.model.actions import KeepDisks, ObjectRef, ReleaseDisks
from agent.model.kubernetes import NodeClaim


@effect
def note_kept_disks(context: EffectContext, claim: ObjectRef, volumes: tuple[str, ...]) -> None:
    """Annotate the NodeClaim with these volume IDs, or remove the annotation if there are none."""
    cached = context.cache.get(CLAIMS, claim.name)
    annotation = " ".join(volumes) or None
    if not isinstance(cached, NodeClaim) or cached.meta.annotations.get(names.RETAINED_VOLUMES) == annotation:
        return
    patch = {"metadata": {"uid": claim.uid, "annotations": {names.RETAINED_VOLUMES: annotation}}}
    response = context.api.merge_patch(api_paths.node_claims(claim.name), patch)
    context.cache.wrote(CLAIMS, response)


@effect
def set_delete_on_termination(context: EffectContext, action: KeepDisks | ReleaseDisks) -> None:
    """Turn DeleteOnTermination off for ``KeepDisks``, or on for ``ReleaseDisks``."""
    context.ec2.set_delete_on_termination(action.instance, action.volumes, is_deleted=isinstance(action, ReleaseDisks))
    context.instance_poller.poll_soon()


def retain_volumes(context: EffectContext, action: KeepDisks) -> None:
    note_kept_disks(context, action.claim, action.volumes)
    set_delete_on_termination(context, action)


def release_volumes(context: EffectContext, action: ReleaseDisks) -> None:
    set_delete_on_termination(context, action)
    note_kept_disks(context, action.claim, ())


def apply_before_termination(context: EffectContext, action: KeepDisks | ReleaseDisks) -> None:
    """Set DeleteOnTermination just before the instance is terminated.

    A permanent error, such as a missing IAM permission, is ignored, because it would keep the instance running forever.
    """
    with suppress(aws.Denied, aws.Invalid, aws.Gone):
        set_delete_on_termination(context, action)
