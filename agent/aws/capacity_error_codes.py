"""Error codes of failed launches that both the AWS client and Joinery's reports refer to.

They are not in ``agent.aws.errors``, so that a report can use them without the slow import of botocore.
"""

from typing import Final

SPOT_ROLE_MISSING: Final = "AuthFailure.ServiceLinkedRoleCreationNotPermitted"
"""The service-linked role for spot is missing. This affects every spot offering, whatever its type and zone."""

PLACEMENT_GROUP_FULL: Final = "PlacementGroupFull"
"""A spread placement group already has its maximum of seven instances in the zone.

EC2 has no code for this. ``errors.refined_error_code`` derives it from the error message.
"""

PLACEMENT_GROUP_IN_OTHER_ZONE: Final = "InvalidPlacementGroup.InUse"
"""A cluster placement group, which is limited to one zone, already has instances in another zone."""
