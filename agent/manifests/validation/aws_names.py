"""Rules for the names of AWS resources, as in AWS's service models.

They are copied here so that a plan from files need not load an AWS client. A test compares them with botocore's models.
"""

from typing import Annotated, Final

from agent.manifests.validation.string_formats import Matching, fault

IAM_CHARACTERS: Final = "[A-Za-z0-9_+=,.@-]"
ROLE_LENGTH: Final = 64
PROFILE_LENGTH: Final = 128
"""IAM's shapes roleNameType and instanceProfileNameType."""
GROUP_CHARACTERS: Final = r"[A-Za-z0-9 ._:/()#,@+=&;{}!$*\[\]-]"
GROUP_LENGTH: Final = 255
"""EC2's CreateSecurityGroup, GroupName."""
TAG_KEY_LENGTH: Final = 127
TAG_VALUE_LENGTH: Final = 256
"""EC2's shape Tag."""


class ProfileName(Matching, frozen=True):
    """The name of an instance profile, with a specific message for users who give its ARN instead."""

    def check(self, value: str) -> str:
        """Return the name; raise a validation error if it is an ARN or otherwise invalid."""
        if wrong := arn_fault(value):
            raise fault(wrong)
        return super().check(value)


def arn_fault(value: str) -> str:
    """Return an error message if the value is an ARN instead of a name, else ""."""
    return f"must be a name, not an ARN (write {value.rpartition('/')[2]})" if value.startswith("arn:") else ""


def resource_id(prefix: str, noun: str) -> Matching:
    """Return a validator for EC2 IDs: the prefix, a dash and lower-case hex digits. ``noun`` is used in messages."""
    return Matching(f"{prefix}-[0-9a-f]+", f"{noun} id ({prefix}-…)", 40)


RoleName = Annotated[
    str,
    Matching(
        # Also accepts a path before the name, and an ARN, because existing classes that give one must keep working.
        f"(arn:[a-z-]+:iam::[0-9]+:role)?/?({IAM_CHARACTERS}+/)*{IAM_CHARACTERS}{{1,{ROLE_LENGTH}}}",
        f"the name of an IAM role (up to {ROLE_LENGTH} letters, digits and _+=,.@-)",
    ),
]
InstanceProfileName = Annotated[
    str,
    ProfileName(
        f"{IAM_CHARACTERS}{{1,{PROFILE_LENGTH}}}",
        f"the name of an instance profile (up to {PROFILE_LENGTH} letters, digits and _+=,.@-)",
    ),
]
SecurityGroupName = Annotated[
    str,
    # EC2's filters take ? and * as wildcards.
    Matching(GROUP_CHARACTERS.replace("[", "[?", 1) + "+", "the name of a security group", GROUP_LENGTH),
]
ImageOwner = Annotated[
    str,
    Matching(
        "[0-9]+|self|amazon|aws-marketplace|aws-backup-vault",
        "an owner of images (an account id, self, amazon or aws-marketplace)",
    ),
]
