"""Field types for the names and IDs of AWS resources, so that an impossible name is reported before AWS is called.

The rules come from AWS's service models. They are copied here so that a plan from files need not load an AWS client.
A test compares them with botocore's models.
"""

from typing import Annotated, Final

from agent.manifests.validation.string_formats import Matching, validation_error

# From IAM's shapes roleNameType and instanceProfileNameType. All lengths are maximums, in characters.
IAM_CHARACTERS: Final = "[A-Za-z0-9_+=,.@-]"
ROLE_LENGTH: Final = 64
PROFILE_LENGTH: Final = 128

# From the parameter GroupName of EC2's CreateSecurityGroup.
GROUP_CHARACTERS: Final = r"[A-Za-z0-9 ._:/()#,@+=&;{}!$*\[\]-]"
GROUP_LENGTH: Final = 255

# From EC2's shape Tag.
TAG_KEY_LENGTH: Final = 127
TAG_VALUE_LENGTH: Final = 256

_MAX_ID_LENGTH: Final = 40
_GROUP_CHARACTERS_WITH_WILDCARDS: Final = GROUP_CHARACTERS.replace("[", "[?", 1)
"""EC2's filters take ? and * as wildcards. The character class has * already, so only ? is added."""


class _NameNotArn(Matching, frozen=True):
    """A pattern for a name, with a specific message for users who give the ARN instead."""

    def check(self, value: str) -> str:
        """Return the name; raise a validation error if it is an ARN or otherwise invalid."""
        problem = find_arn_problem(value)
        if problem:
            raise validation_error(problem)
        return super().check(value)


def find_arn_problem(value: str) -> str:
    """Return an error message if the value is an ARN instead of a name, else ""."""
    if not value.startswith("arn:"):
        return ""
    name = value.rpartition("/")[2]
    return f"must be a name, not an ARN (write {name})"


def resource_id(prefix: str, noun: str) -> Matching:
    """Return the format of an EC2 ID such as subnet-0a1b. ``noun`` names the resource in messages: "a subnet"."""
    return Matching(f"{prefix}-[0-9a-f]+", f"{noun} id ({prefix}-…)", max_length=_MAX_ID_LENGTH)


RoleName = Annotated[
    str,
    Matching(
        # Also accepts a path before the name, and an ARN, because existing EC2NodeClasses with one must keep working.
        f"(arn:[a-z-]+:iam::[0-9]+:role)?/?({IAM_CHARACTERS}+/)*{IAM_CHARACTERS}{{1,{ROLE_LENGTH}}}",
        f"the name of an IAM role (up to {ROLE_LENGTH} letters, digits and _+=,.@-)",
    ),
]
InstanceProfileName = Annotated[
    str,
    _NameNotArn(
        f"{IAM_CHARACTERS}{{1,{PROFILE_LENGTH}}}",
        f"the name of an instance profile (up to {PROFILE_LENGTH} letters, digits and _+=,.@-)",
    ),
]
SecurityGroupName = Annotated[
    str,
    Matching(_GROUP_CHARACTERS_WITH_WILDCARDS + "+", "the name of a security group", max_length=GROUP_LENGTH),
]
ImageOwner = Annotated[
    str,
    Matching(
        "[0-9]+|self|amazon|aws-marketplace|aws-backup-vault",
        "an AMI owner (an AWS account ID, self, amazon or aws-marketplace)",
    ),
]
