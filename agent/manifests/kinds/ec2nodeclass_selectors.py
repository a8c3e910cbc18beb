"""The selector terms by which an EC2NodeClass finds its AWS resources, and the checks of its instance tags.

A resource is selected if it matches any term of the list. To match a term, it must match every field of that term.

The docstrings of the models and their fields are published in the CRD and the manual. After a change, run
`make generate`. ``RULES`` are checks across several fields, in Python for Joinery and in CEL for the API server.
"""

from typing import Annotated, Final, Literal

from pydantic import Field, JsonValue

from agent.manifests.userdata_checks.ami_families import BY_ALIAS
from agent.manifests.validation.aws_names import (
    TAG_KEY_LENGTH,
    TAG_VALUE_LENGTH,
    ImageOwner,
    SecurityGroupName,
    resource_id,
)
from agent.manifests.validation.base_models import CrossFieldRule, SpecModel
from agent.manifests.validation.string_formats import Matching, NonEmpty, reject_placeholder, validation_error

_AMI_ALIAS_PATTERN: Final = f"({'|'.join(BY_ALIAS)})@[A-Za-z0-9._-]+"

Tags = Annotated[
    dict[NonEmpty, NonEmpty],
    Field(
        max_length=20,
        json_schema_extra={
            "x-kubernetes-validations": [
                {
                    "rule": "self.all(key, key != '' && self[key] != '')",
                    "message": "tags must not have empty keys or values",
                }
            ]
        },
    ),
]


def _cel_has_any(*fields: str) -> str:
    return " || ".join(f"has(self.{field})" for field in fields)


def _is_set(term: SpecModel, yaml_name: str) -> bool:
    """Return whether the term has a non-empty value in this field."""
    attribute = next(name for name, field in type(term).model_fields.items() if field.alias == yaml_name)
    return bool(getattr(term, attribute))


def _join_with_or(fields: tuple[str, ...]) -> str:
    """Return "a", "a or b", "a, b or c" and so on."""
    *leading, last = fields
    return f"{', '.join(leading)} or {last}" if leading else last


def _requires_any(*fields: str) -> CrossFieldRule:
    """Return the rule that a term must set at least one of these fields, which are given by their YAML names."""

    def is_valid(term: SpecModel) -> bool:
        return any(_is_set(term, field) for field in fields)

    return CrossFieldRule(f"needs {_join_with_or(fields)}", is_valid=is_valid, reads=fields, cel=_cel_has_any(*fields))


def _excludes(field: str, *others: str) -> CrossFieldRule:
    """Return the rule that a term which sets ``field`` must set none of ``others``."""

    def is_valid(term: SpecModel) -> bool:
        return not (_is_set(term, field) and any(_is_set(term, other) for other in others))

    return CrossFieldRule(
        f"{field} cannot be combined with {_join_with_or(others)}",
        is_valid=is_valid,
        reads=(field, *others),
        cel=f"!has(self.{field}) || !({_cel_has_any(*others)})",
    )


class AmiSelectorTerm(SpecModel):
    """An image selector."""

    alias: (
        Annotated[str, Matching(_AMI_ALIAS_PATTERN, 'an image alias such as "ubuntu@latest"', max_length=30)] | None
    ) = None
    """A distribution's official AMI, such as `ubuntu@latest` or `debian@12`. These are not EKS-optimized AMIs. It must
    be the only term."""
    tags: Tags = Field(default_factory=dict)
    """The AMI's tags."""
    id: Annotated[str, Matching("ami-[0-9a-z]+", "an image id (ami-…)", max_length=30)] | None = None
    """AMI ID."""
    name: NonEmpty | None = None
    """AMI name, with the wildcards `*` and `?`."""
    owner: ImageOwner | None = None
    """The AMI's owner: an account ID, `self`, `amazon` or `aws-marketplace`. A term with only a `name` searches `self`
    and `amazon`."""
    ssm_parameter: NonEmpty | None = None
    """Name or ARN of an SSM parameter that holds the AMI ID. When its value changes, Joinery replaces the nodes."""

    RULES = (
        _requires_any("tags", "id", "name", "alias", "ssmParameter"),
        _excludes("id", "alias", "tags", "name", "owner"),
        _excludes("alias", "tags", "name", "owner"),
    )


class SubnetSelectorTerm(SpecModel):
    """A subnet selector."""

    tags: Tags = Field(default_factory=dict)
    """The subnet's tags."""
    id: Annotated[str, resource_id("subnet", "a subnet")] | None = None
    """Subnet ID."""

    RULES = (_requires_any("tags", "id"), _excludes("id", "tags"))


class SecurityGroupSelectorTerm(SpecModel):
    """A security group selector."""

    tags: Tags = Field(default_factory=dict)
    """The group's tags."""
    id: Annotated[str, resource_id("sg", "a security group")] | None = None
    """Group ID."""
    name: SecurityGroupName | None = None
    """The group's `GroupName`, not its `Name` tag."""

    RULES = (
        _requires_any("tags", "id", "name"),
        _excludes("id", "tags", "name"),
        _excludes("name", "tags"),
        CrossFieldRule(
            "a name cannot begin with sg-; use the field id",
            is_valid=lambda term: term.name is None or not term.name.startswith("sg-"),
            reads=("name",),
            at="name",
            cel="!has(self.name) || !self.name.startsWith('sg-')",
        ),
    )


class CapacityReservationSelectorTerm(SpecModel):
    """A capacity reservation selector."""

    tags: Tags = Field(default_factory=dict)
    """The reservation's tags."""
    id: Annotated[str, resource_id("cr", "a capacity reservation")] | None = None
    """Reservation ID."""
    owner_id: Annotated[str, Matching("[0-9]{12}", "an account id of twelve digits")] | None = Field(
        None, alias="ownerID"
    )
    """The account that owns the reservation."""
    instance_match_criteria: Literal["open", "targeted"] | None = None
    """Selects only reservations with this EC2 attribute."""

    RULES = (
        _requires_any("tags", "id", "instanceMatchCriteria"),
        _excludes("id", "tags", "ownerID", "instanceMatchCriteria"),
    )


class PlacementGroupSelector(SpecModel):
    """The placement group that instances go into."""

    name: NonEmpty | None = None
    """Group name."""
    id: Annotated[str, resource_id("pg", "a placement group")] | None = None
    """Group ID."""

    RULES = (
        CrossFieldRule(
            "needs exactly one of name and id",
            is_valid=lambda group: (group.name is None) != (group.id is None),
            reads=("name", "id"),
            cel="has(self.name) != has(self.id)",
        ),
    )


RESERVED_TAGS: Final = (
    "eks:eks-cluster-name",
    "karpenter.sh/nodepool",
    "karpenter.sh/nodeclaim",
    "karpenter.k8s.aws/ec2nodeclass",
)
"""Tags that record who owns an instance. Users may not set them in ``spec.tags``."""
_RESERVED_TAG_PREFIXES: Final = ("kubernetes.io/cluster", "joinery.sh/")
_AWS_TAG_PREFIX: Final = "aws:"


def check_instance_tag_key(key: str) -> str:
    """Return a key of ``spec.tags`` unchanged. Raises a validation error if it is invalid or reserved.

    ``INSTANCE_TAGS_RULE`` repeats these checks for the API server, from the same constants. Only this function also
    rejects ``AWS:`` in upper case, and a placeholder that the user was meant to replace.
    """
    if not key:
        raise validation_error("a tag's key must not be empty")
    if key in RESERVED_TAGS or key.startswith(_RESERVED_TAG_PREFIXES):
        raise validation_error(f'"{key}" is restricted: this tag identifies who owns an instance')
    if key.lower().startswith(_AWS_TAG_PREFIX):
        raise validation_error(f'"{key}" is restricted: EC2 reserves tags that begin with aws:')
    if len(key) > TAG_KEY_LENGTH:
        raise validation_error(f"a tag's key may have at most {TAG_KEY_LENGTH} characters, not {len(key)}")
    return reject_placeholder(key)


def check_instance_tag_value(value: str) -> str:
    """Return the tag value; raise a validation error if it is too long for EC2 or contains a placeholder."""
    if len(value) > TAG_VALUE_LENGTH:
        raise validation_error(f"a tag's value may have at most {TAG_VALUE_LENGTH} characters, not {len(value)}")
    return reject_placeholder(value)


_CEL_RESERVED_TAGS: Final = ", ".join(f"'{tag}'" for tag in RESERVED_TAGS)
_CEL_HAS_NO_RESERVED_PREFIX: Final = " && ".join(
    f"!key.startsWith('{prefix}')" for prefix in (*_RESERVED_TAG_PREFIXES, _AWS_TAG_PREFIX)
)
INSTANCE_TAGS_RULE: Final[dict[str, JsonValue]] = {
    "rule": f"self.all(key, key != '' && !(key in [{_CEL_RESERVED_TAGS}]) && "
    f"{_CEL_HAS_NO_RESERVED_PREFIX} && key.size() <= {TAG_KEY_LENGTH} && self[key].size() <= {TAG_VALUE_LENGTH})",
    "message": "tags must have keys of 1 to 127 and values of up to 256 characters; those that identify an instance's "
    "owner, and EC2's own (aws:), are reserved",
}
"""The CRD's validation of ``spec.tags``. Its message repeats ``TAG_KEY_LENGTH`` and ``TAG_VALUE_LENGTH``."""
