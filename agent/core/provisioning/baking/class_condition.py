"""Keeps an EC2NodeClass's condition Baked up to date. It tells the user which images nodes start from, and why.

*Baking* makes an AMI from the class's own one, the *base image*. Nodes start from it once it is *proven* by a test
node. Each architecture has a *status*, which says how far that has got, and a sentence in the condition's message,
such as "amd64 nodes start from the baked image ami-0123: this AMI is up to date".
"""

from typing import Final

from msgspec.structs import replace

from agent.core.provisioning.baking.cycle import BakingCycle
from agent.core.provisioning.baking.progress import BakeProgress
from agent.model import actions
from agent.model.baking.condition import BAKED_CONDITION, BAKING_OFF, IN_PROGRESS_REASONS
from agent.model.baking.inventory import NodeClassBakingState
from agent.model.ec2 import NodeClass
from agent.model.kubernetes import Condition
from agent.model.reasons import Reason

UP_TO_DATE: Final = "Baked"
"""The reason of the condition Baked if the image in use is up to date."""


def plan_condition_write(
    cycle: BakingCycle, node_class: NodeClass, class_state: NodeClassBakingState, desired: Condition | None
) -> None:
    """Plan a write of the condition Baked if it differs from the stored one. None removes the condition."""
    if desired is not None:
        desired = replace(desired, observed_generation=node_class.meta.generation)
    stored = class_state.condition
    if stored is not None:
        stored = replace(stored, last_transition=None)  # ``desired`` has no such time to compare with
    if desired != stored and node_class.meta.deleted_at is None:
        reason = Reason(desired.reason, desired.message) if desired is not None else BAKING_OFF
        cycle.actions.append(actions.WriteBakedCondition(reason, node_class.name, desired))


def baked_condition(
    class_state: NodeClassBakingState, statuses: dict[str, Reason], bakes: dict[str, BakeProgress]
) -> Condition | None:
    """Return the condition Baked for a class, or None if baking is off.

    It is True if the nodes of every architecture start from a baked image. Whether True or False, its reason is that of
    the first of the ``statuses`` that is not up to date. Both dicts have the same architectures as keys.
    """
    not_baked_reason = class_state.not_baked_reason
    if not_baked_reason == BAKING_OFF:
        return None
    if not_baked_reason is not None:
        return Condition(BAKED_CONDITION, "False", not_baked_reason.code, not_baked_reason.message)
    if not statuses:
        return Condition(BAKED_CONDITION, "False", "NoNodePool", "no NodePool can launch nodes of this EC2NodeClass")

    image_ids = {architecture: _proven_image_id(bakes[architecture]) for architecture in statuses}
    messages = [_describe(architecture, image_ids[architecture], status) for architecture, status in statuses.items()]
    code = next((status.code for status in statuses.values() if status.code != UP_TO_DATE), UP_TO_DATE)
    return Condition(BAKED_CONDITION, "True" if all(image_ids.values()) else "False", code, ". ".join(messages))


def _proven_image_id(bake: BakeProgress) -> str | None:
    return bake.proven_image.id if bake.proven_image is not None else None


def _describe(architecture: str, image_id: str | None, status: Reason) -> str:
    image = f"the baked image {image_id}" if image_id else "the base image (the unmodified AMI)"
    image_text = f"{architecture} nodes start from {image}"
    if status.code in IN_PROGRESS_REASONS:
        return f"{status}; meanwhile {image_text}"
    if status.code == UP_TO_DATE:
        return f"{image_text}: {status}"
    missing = "a newer" if image_id else "a faster-starting"
    return f"{image_text}. Joinery cannot switch to {missing} AMI yet: {status}"
