"""Keeps an EC2NodeClass's condition Baked up to date. It tells the user which images nodes start from, and why.

Each architecture has a *status* from ``next_step``. The *base image* is the class's own AMI, before baking.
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
        stored = replace(stored, last_transition=None)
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
    if class_state.not_baked_reason == BAKING_OFF:
        return None
    if class_state.not_baked_reason is not None:
        return Condition(
            BAKED_CONDITION, "False", class_state.not_baked_reason.code, class_state.not_baked_reason.message
        )
    if not statuses:
        return Condition(BAKED_CONDITION, "False", "NoNodePool", "no NodePool can launch nodes of this EC2NodeClass")

    messages = []
    are_all_baked = True
    for architecture, status in statuses.items():
        proven = bakes[architecture].proven_image
        image_id = proven.id if proven is not None else ""
        if not image_id:
            are_all_baked = False
        image_text = f"{architecture} nodes start from {image_id or 'the base image'}"
        if status.code in IN_PROGRESS_REASONS:
            messages.append(f"{status}; meanwhile {image_text}")
        else:
            messages.append(f"{image_text}: {status}")
    code = next((status.code for status in statuses.values() if status.code != UP_TO_DATE), UP_TO_DATE)
    return Condition(BAKED_CONDITION, "True" if are_all_baked else "False", code, ". ".join(messages))
