"""The condition Baked of an EC2NodeClass, which tells the user whether its nodes start from baked images, or why not.

A *baked image* is an AMI that Joinery builds from the *base image*, the AMI that the class selects, so that nodes start
sooner. A *bake* is one attempt to build one, on a temporary instance called the *builder*.
"""

from typing import Final

from agent.model.reasons import Reason

BAKED_CONDITION: Final = "Baked"
"""The type of the EC2NodeClass condition that says whether new nodes start from baked images."""
NOT_BAKED_REASONS: Final = {
    "BakeFailed": "Joinery's last AMI build failed",
    "ImageRejected": "the last AMI built failed or did not boot faster",
    "Untested": "the last AMI built could not be tested",
    "NoBuilder": "no AMI builder instance can be launched",
    "NoNetworkTest": "the network test is not installed",
    "TightQuota": "EC2's vCPU quota is too low to build an AMI",
    "Braked": "a limit prevents AMI builds",
}
"""Why nodes do not start from a baked image, in short, by the reason of the condition ``BAKED_CONDITION``.

`joinery check` mentions these. They raise no alert, because nodes still start from the base image.
"""
IN_PROGRESS_REASONS: Final = frozenset({"Baking", "Testing"})
"""The reasons of the condition ``BAKED_CONDITION`` while a bake or its test is in progress."""
BAKING_OFF: Final = Reason("BakingOff", "bakeImages is not set in the settings")
"""The ``NodeClassBakingState.not_baked_reason`` of every class while baking is turned off.

Such a class has no condition ``BAKED_CONDITION``.
"""
