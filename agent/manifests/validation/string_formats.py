"""Field types for strings and numbers with a format, such as durations, quantities and label keys.

pydantic's own constraints give messages that quote a regular expression. The annotations here say what is wrong and how
to fix it, and put the same constraint into the CRD. A model uses a type from the end of this module, or makes its own:

    weight: Annotated[Integer, Between(1, 100)]

pydantic calls an annotation's ``__get_pydantic_core_schema__`` to learn how to validate the field, and its
``__get_pydantic_json_schema__`` for the schema from which the CRD is made.
"""

import re
from typing import Annotated, Any, Final

import msgspec
from pydantic import BeforeValidator, GetCoreSchemaHandler, GetJsonSchemaHandler, StrictBool, StrictInt
from pydantic.json_schema import JsonSchemaValue
from pydantic_core import CoreSchema, PydanticCustomError, core_schema

from agent.model.durations import DurationError, parse_duration
from agent.model.quantity import QuantityError, parse_amount

# These patterns also go into the CRDs; see ``Matching``.
NAME_PART: Final = "([A-Za-z0-9]([A-Za-z0-9_.-]*[A-Za-z0-9])?)"
"""A label's value, or the part of a label's key after the slash."""
DNS_SUBDOMAIN: Final = "[a-z0-9]([a-z0-9-]*[a-z0-9])?(\\.[a-z0-9]([a-z0-9-]*[a-z0-9])?)*"
DURATION: Final = "([0-9]+(s|m|h))+"
_NUMBER: Final = "(([0-9]+(\\.[0-9]*)?)|(\\.[0-9]+))"
QUANTITY: Final = f"(\\+|-)?{_NUMBER}(([KMGTPE]i)|[numkMGTPE]|([eE](\\+|-)?{_NUMBER}))?"

# Common mistakes that get a specific message.
_TRAILING_B: Final = re.compile(r"[0-9.]*[0-9](Ki|[MGTPE]i?)B", re.ASCII)
"""A quantity with a trailing B, such as 4GiB, which is common elsewhere but invalid in Kubernetes."""
_DAYS: Final = re.compile("([0-9]{1,5})d", re.ASCII)
"""A duration in days, for which Go has no unit."""
_PLACEHOLDER: Final = re.compile(
    r"\$\{[^{}]*\}|\$\([A-Za-z_]\w*\)|\$[A-Z][A-Z0-9_]+|\{\{.*?\}\}|<[A-Za-z][\w .-]*>"
    r"|\b[Xx]{4,}\b|\b(?:CHANGE|REPLACE)[-_]?ME\b"
)
"""Placeholders from blogs and templates, such as ${CLUSTER_NAME} or CHANGE_ME."""


def validation_error(text: str) -> PydanticCustomError:
    """Return an exception for a pydantic validator to raise. The user sees ``text`` unchanged."""
    return PydanticCustomError("rule", "{text}", {"text": text})  # ``error_messages._MESSAGES`` knows this type


def reject_placeholder(value: str) -> str:
    """Return the text unchanged. Raises a validation error if it contains a placeholder such as ``${CLUSTER_NAME}``.

    The CRDs do not check this, for two reasons. The API server would reject status updates of objects that are already
    stored with such a text. And a tag may really have such a name.
    """
    placeholder = _PLACEHOLDER.search(value)
    if placeholder is not None:
        raise validation_error(f'"{value}" contains a placeholder; replace {placeholder[0]}')
    return value


class Between(msgspec.Struct, frozen=True):
    """A pydantic annotation for an integer between inclusive bounds. If ``high`` is None, there is no upper bound."""

    low: int
    high: int | None = None

    def check(self, value: int) -> int:
        """Return the value; raise a validation error if it is out of bounds."""
        if value < self.low or (self.high is not None and value > self.high):
            raise validation_error(f"must be {self}")
        return value

    def __str__(self) -> str:
        """Return the range as messages show it: ``1..100`` or ``at least 1``."""
        return f"at least {self.low}" if self.high is None else f"{self.low}..{self.high}"

    def __get_pydantic_core_schema__(self, source: Any, handler: GetCoreSchemaHandler) -> CoreSchema:  # noqa: ANN401  pydantic's signature
        """Check after pydantic has made sure that it is an integer."""
        return core_schema.no_info_after_validator_function(self.check, handler(source))

    def __get_pydantic_json_schema__(self, schema: CoreSchema, handler: GetJsonSchemaHandler) -> JsonSchemaValue:
        """Return the OpenAPI schema with the bounds added."""
        json_schema = handler(schema)
        json_schema["minimum"] = self.low
        if self.high is not None:
            json_schema["maximum"] = self.high
        return json_schema


class Matching(msgspec.Struct, frozen=True):
    """A pydantic annotation for a string that must match the regular expression ``pattern`` in full.

    The pattern also goes into the CRD, so it must be valid in Go too, which has no lookarounds or backreferences.
    """

    pattern: str
    noun: str
    """Describes a valid value in error messages, such as "a label key"."""
    max_length: int | None = None
    unit: str = ""
    """The unit to suggest if the user wrote a bare number; empty if none is obvious."""

    def check(self, value: str) -> str:
        """Return the text; raise a validation error if it is too long, has a placeholder or does not match."""
        if self.max_length is not None and len(value) > self.max_length:
            raise validation_error(f"must have at most {self.max_length} characters")
        reject_placeholder(value)
        if not re.fullmatch(self.pattern, value):
            self._reject_missing_unit(value)
            raise validation_error(f'"{value}" is not {self.noun}' if value else "must not be empty")
        return value

    def _reject_missing_unit(self, value: Any) -> Any:  # noqa: ANN401  any YAML value
        """Return the value unchanged. Raises a validation error if it is a bare number that needs ``unit`` appended."""
        if not self.unit or isinstance(value, bool):
            return value
        is_bare_number = re.fullmatch("[0-9]+", str(value), re.ASCII)
        value_with_unit = f"{value}{self.unit}"
        if is_bare_number and re.fullmatch(self.pattern, value_with_unit):
            raise validation_error(f"needs a unit (write {value_with_unit})")
        return value

    def __get_pydantic_core_schema__(self, source: Any, handler: GetCoreSchemaHandler) -> CoreSchema:  # noqa: ANN401  pydantic's signature
        """Check after pydantic has made sure that it is a string."""
        schema = core_schema.no_info_after_validator_function(self.check, handler(source))
        if not self.unit:
            return schema
        # Look for a missing unit first. Otherwise the user would only be told to put the number in quotes.
        return core_schema.no_info_before_validator_function(self._reject_missing_unit, schema)

    def __get_pydantic_json_schema__(self, schema: CoreSchema, handler: GetJsonSchemaHandler) -> JsonSchemaValue:
        """Return the OpenAPI schema with the anchored pattern and the maximum length added."""
        json_schema = handler(schema)
        json_schema["pattern"] = f"^({self.pattern})$" if "|" in self.pattern else f"^{self.pattern}$"
        if self.max_length is not None:
            json_schema["maxLength"] = self.max_length
        return json_schema


class GoDuration(Matching, frozen=True):
    """A pydantic annotation for a Go duration in hours, minutes and seconds.

    The text is kept as written, so that GitOps tools see no difference.
    """

    def check(self, value: str) -> str:
        """Return the text unchanged. Raises a validation error if it is no duration, or exceeds Go's 292 years."""
        days = _DAYS.fullmatch(value)
        if days is not None:
            hours = 24 * int(days[1])
            raise validation_error(f'"{value}" is not {self.noun} (write {hours}h)')
        super().check(value)
        if value == "Never":  # it gets this far only if the pattern allows it
            return value
        return check_duration(value)


def check_duration(value: str) -> str:
    """Return the text; raise a validation error if it is not a Go duration."""
    try:
        parse_duration(value)
    except DurationError as error:
        raise validation_error(str(error)) from error
    return value


def number_to_string(value: Any) -> Any:  # noqa: ANN401  any YAML value
    """Convert a number to a string, and return other values unchanged. YAML reads ``cpu: 20`` as a number."""
    is_number = isinstance(value, int | float) and not isinstance(value, bool)
    return str(value) if is_number else value


class QuantityText:
    """A pydantic annotation for a Kubernetes quantity that is not negative."""

    def check(self, value: str) -> str:
        """Return the text; raise a validation error if it is not a quantity or is negative."""
        try:
            amount = parse_amount(value)
        except QuantityError as error:
            hint = f" (write {value[:-1]})" if _TRAILING_B.fullmatch(value) else ""
            raise validation_error(f'"{value}" is not a quantity{hint}') from error
        if amount < 0:
            raise validation_error(f'"{value}" is negative')
        return value

    def __get_pydantic_core_schema__(self, source: Any, handler: GetCoreSchemaHandler) -> CoreSchema:  # noqa: ANN401  pydantic's signature
        """Check after numbers have been converted to strings."""
        return core_schema.no_info_after_validator_function(self.check, handler(source))

    def __get_pydantic_json_schema__(self, _schema: CoreSchema, _handler: GetJsonSchemaHandler) -> JsonSchemaValue:
        """Return the schema of Kubernetes' int-or-string, with the pattern of a quantity."""
        return {
            "anyOf": [{"type": "integer"}, {"type": "string"}],
            "pattern": f"^{QUANTITY}$",
            "x-kubernetes-int-or-string": True,
        }


# Strict, because the API server does not accept the strings "true" and "5" for such fields either.
Boolean = StrictBool
Integer = StrictInt

Quantity = Annotated[str, BeforeValidator(number_to_string), QuantityText()]
Duration = Annotated[str, GoDuration(DURATION, "a duration", unit="s")]
DurationOrNever = Annotated[str, GoDuration(f"{DURATION}|Never", "a duration", unit="s")]
BudgetDuration = Annotated[str, GoDuration("([0-9]+(h|m))+(0s)?", "a duration in hours and minutes", unit="m")]
"""The length of a time window, such as a disruption budget's. Seconds are not allowed, except for Go's trailing 0s."""
NonEmpty = Annotated[str, Matching("[\\s\\S]+", "a string")]
"""Any non-empty string. Like every ``Matching``, it also rejects placeholders."""
LabelValue = Annotated[str, Matching(f"{NAME_PART}?", "a label value", max_length=63)]
LabelKey = Annotated[str, Matching(f"({DNS_SUBDOMAIN}/)?{NAME_PART}", "a label key", max_length=316)]
ObjectName = Annotated[str, Matching(DNS_SUBDOMAIN, "a name (lower-case letters, digits, - and .)", max_length=253)]
