"""Tells how much of a test launch a baked image would save."""

import msgspec

from agent import wire
from agent.core.lifecycle.startup_durations import startup
from agent.manifests.userdata_checks.ami_families import BY_NAME
from agent.model.ec2 import NodeClass
from agent.model.reasons import duration
from agent.model.user_messages import shell
from agent.settings import Settings
from agent.try_node.step_verdicts import Seen


def baking_advice(seen: Seen, node_class: NodeClass, settings: Settings) -> str:
    """Return a line on the seconds that a baked image would save, and on how to get one.

    Returns "" if the node started from a baked image, its family has nothing to bake, or its script reported no time.
    The node must have joined.
    """
    started = startup(seen.claim, wire.node(msgspec.json.encode(seen.node)), None) if seen.claim is not None else None
    if started is None or started.baked is not False or BY_NAME[node_class.ami_family].package_manager == "none":
        return ""
    seconds = next((seconds for step, seconds in started.steps.items() if step.startswith("userData")), None)
    if seconds is None:
        return ""
    first = "" if settings.bake_images else "set `bakeImages: true` in the settings, restart the daemon, and "
    return (
        f"A baked image would save up to {duration(seconds)} of that, the time in which the node prepared itself. To "
        f"get one, {first}run: `joinery bake {shell(node_class.name)}`"
    )
