"""Types for strings and numbers with a format. Each validates values, explains errors and supplies its CRD schema."""

import re
from typing import Annotated, Any, Final

import msgspec
from pydantic import BeforeValidator, GetCoreSchemaHandler, GetJsonSchemaHandler, StrictBool, StrictInt
from pydantic.json_schema import JsonSchemaValue
from pydantic_core import CoreSchema, PydanticCustomError, core_schema

from agent.model.durations import DurationError, parse_duration
from agent.model.quantity import QuantityError, parse_amount

NAME_PART: Final = "([A-Za-z0-9]([A-Za-z0-9_.-]*[A-Za-z0-9])?)"
DNS_SUBDOMAIN: Final = "[a-z0-9]([a-z0-9-]*[a-z0-9])?(\\.[a-z0-9]([a-z0-9-]*[a-z0-9])?)*"
DURATION: Final = "([0-9]+(s|m|h))+"
_BYTES: Final = re.compile(r"[0-9.]*[0-9](Ki|[MGTPE]i?)B", re.ASCII)
"""A quantity with a trailing B, such as 4GiB, which is common elsewhere but invalid in Kubernetes."""
_DAYS: Final = re.compile("([0-9]{1,5})d", re.ASCII)
_NUMBER: Final = "(([0-9]+(\\.[0-9]*)?)|(\\.[0-9]+))"
QUANTITY: Final = f"(\\+|-)?{_NUMBER}(([KMGTPE]i)|[numkMGTPE]|([eE](\\+|-)?{_NUMBER}))?"


_PLACEHOLDER: Final = re.compile(
    r"\$\{[^{}]*\}|\$\([A-Za-z_]\w*\)|\$[A-Z][A-Z0-9_]+|\{\{.*?\}\}|<[A-Za-z][\w .-]*>"
    r"|\b[Xx]{4,}\b|\b(?:CHANGE|REPLACE)[-_]?ME\b"
)
"""Placeholders from blogs and templates, such as ${CLUSTER_NAME} or CHANGE_ME."""


def fault(text: str) -> PydanticCustomError:
    """Return a pydantic validation error whose message is shown unchanged."""
    return PydanticCustomError("rule", "{text}", {"text": text})


def reject_placeholder(value: str) -> str:
    """Return the text unchanged. Raises a validation error if it contains a placeholder such as ``${CLUSTER_NAME}``.

    The CRDs do not check this, for two reasons. The API server would refuse status updates of objects that are already
    stored with such a text. And a tag may really have such a name.
    """
    if (left := _PLACEHOLDER.search(value)) is not None:
        raise fault(f'"{value}" contains a placeholder; replace {left[0]}')
    return value


class Between(msgspec.Struct, frozen=True):
    """A pydantic annotation for an integer between inclusive bounds. If ``high`` is None, there is no upper bound."""

    low: int
    high: int | None = None

    def check(self, value: int) -> int:
        """Return the value; raise a validation error if it is out of bounds."""
        if value < self.low or (self.high is not None and value > self.high):
            raise fault(f"must be {self}")
        return value

    def __str__(self) -> str:
        """Return the range as messages show it: ``1..100`` or ``at least 1``."""
        return f"at least {self.low}" if self.high is None else f"{self.low}..{self.high}"

    def __get_pydantic_core_schema__(self, source: Any, handler: GetCoreSchemaHandler) -> CoreSchema:  # noqa: ANN401  pydantic's signature
        """Check after pydantic has made sure that it is an integer."""
        return core_schema.no_info_after_validator_function(self.check, handler(source))

    def __get_pydantic_json_schema__(self, schema: CoreSchema, handler: GetJsonSchemaHandler) -> JsonSchemaValue:
        """Return the OpenAPI schema with the bounds added."""
        json = handler(schema)
        json["minimum"] = self.low
        if self.high is not None:
            json["maximum"] = self.high
        return json


class Matching(msgspec.Struct, frozen=True):
    """A pydantic annotation for a string that must match ``pattern`` in full.

    ``noun`` describes a valid value in error messages, such as "a label key".
    """

    pattern: str
    noun: str
    max_length: int | None = None
    unit: str = ""
    """The unit to suggest if the user wrote a bare number; empty if none is obvious."""

    def check(self, value: str) -> str:
        """Return the text; raise a validation error if it is too long, has a placeholder or does not match."""
        if self.max_length is not None and len(value) > self.max_length:
            raise fault(f"must have at most {self.max_length} characters")
        reject_placeholder(value)
        if not re.fullmatch(self.pattern, value):
            self.with_unit(value)
            raise fault(f'"{value}" is not {self.noun}' if value else "must not be empty")
        return value

    def with_unit(self, value: Any) -> Any:  # noqa: ANN401  any YAML value
        """Return the value unchanged. Raises a validation error if it is a bare number that needs ``unit`` appended."""
        if self.unit and not isinstance(value, bool) and re.fullmatch("[0-9]+", str(value), re.ASCII):
            whole = f"{value}{self.unit}"
            if re.fullmatch(self.pattern, whole):
                raise fault(f"needs a unit (write {whole})")
        return value

    def __get_pydantic_core_schema__(self, source: Any, handler: GetCoreSchemaHandler) -> CoreSchema:  # noqa: ANN401  pydantic's signature
        """Check after pydantic has made sure that it is a text."""
        checked = core_schema.no_info_after_validator_function(self.check, handler(source))
        return core_schema.no_info_before_validator_function(self.with_unit, checked) if self.unit else checked

    def __get_pydantic_json_schema__(self, schema: CoreSchema, handler: GetJsonSchemaHandler) -> JsonSchemaValue:
        """Return the OpenAPI schema with the anchored pattern and the maximum length added."""
        json = handler(schema)
        json["pattern"] = f"^({self.pattern})$" if "|" in self.pattern else f"^{self.pattern}$"
        if self.max_length is not None:
            json["maxLength"] = self.max_length
        return json


class GoDuration(Matching, frozen=True):
    """A pydantic annotation for a Go duration in hours, minutes and seconds.

    The text is kept as written, so that GitOps tools see no difference.
    """

    def check(self, value: str) -> str:
        """Return the text unchanged. Raises a validation error if it does not match the pattern or is too long a time.

        The limit is Go's, about 292 years. Go has no unit for days, so the error for ``3d`` suggests ``72h``.
        """
        if (days := _DAYS.fullmatch(value)) is not None:
            raise fault(f'"{value}" is not {self.noun} (write {24 * int(days[1])}h)')
        super().check(value)
        return value if value == "Never" else duration_text(value)


def duration_text(value: str) -> str:
    """Return the text; raise a validation error if it is not a Go duration."""
    try:
        parse_duration(value)
    except DurationError as error:
        raise fault(str(error)) from error
    return value


def amount_text(value: Any) -> Any:  # noqa: ANN401  any YAML value
    """Convert a number to a string, and return other values unchanged. YAML reads ``cpu: 20`` as a number."""
    return str(value) if isinstance(value, int | float) and not isinstance(value, bool) else value


class QuantityText:
    """A pydantic annotation for a Kubernetes quantity that is not negative."""

    def check(self, value: str) -> str:
        """Return the text; raise a validation error if it is not a quantity or is negative."""
        try:
            amount = parse_amount(value)
        except QuantityError as error:
            hint = f" (write {value[:-1]})" if _BYTES.fullmatch(value) else ""
            raise fault(f'"{value}" is not a quantity{hint}') from error
        if amount < 0:
            raise fault(f'"{value}" is negative')
        return value

    def __get_pydantic_core_schema__(self, source: Any, handler: GetCoreSchemaHandler) -> CoreSchema:  # noqa: ANN401  pydantic's signature
        """Check after numbers have become texts."""
        return core_schema.no_info_after_validator_function(self.check, handler(source))

    def __get_pydantic_json_schema__(self, _schema: CoreSchema, _handler: GetJsonSchemaHandler) -> JsonSchemaValue:
        """Return the schema of Kubernetes' int-or-string, with the pattern of a quantity."""
        return {
            "anyOf": [{"type": "integer"}, {"type": "string"}],
            "pattern": f"^{QUANTITY}$",
            "x-kubernetes-int-or-string": True,
        }


Flag = StrictBool
Whole = StrictInt
Quantity = Annotated[str, BeforeValidator(amount_text), QuantityText()]
Duration = Annotated[str, GoDuration(DURATION, "a duration", unit="s")]
DurationOrNever = Annotated[str, GoDuration(f"{DURATION}|Never", "a duration", unit="s")]
BudgetDuration = Annotated[str, GoDuration("([0-9]+(h|m))+(0s)?", "a duration in hours and minutes", unit="m")]
NonEmpty = Annotated[str, Matching("[\\s\\S]+", "a text")]
LabelValue = Annotated[str, Matching(f"{NAME_PART}?", "a label value", 63)]
LabelKey = Annotated[str, Matching(f"({DNS_SUBDOMAIN}/)?{NAME_PART}", "a label key", 316)]
ObjectName = Annotated[str, Matching(DNS_SUBDOMAIN, "a name (lower-case letters, digits, - and .)", 253)]
