"""The base classes of all manifest models, and rules that span several fields.

Each rule is defined once, beside its fields. ``agent.manifests.validation.validator`` checks files with its Python
function, ``agent.manifests.generators.crds`` puts its CEL expression into the CRD, and the reference page prints its
message.
"""

from collections.abc import Callable
from typing import Any, ClassVar

import msgspec
from pydantic import BaseModel, ConfigDict, GetJsonSchemaHandler
from pydantic.alias_generators import to_camel
from pydantic.json_schema import JsonSchemaValue
from pydantic_core import CoreSchema

from agent.manifests.validation.field_descriptions import meanings


class CrossFieldRule(msgspec.Struct, frozen=True):
    """A validation rule that spans several fields of an object."""

    message: str
    """The error message, used both by Joinery and by the API server."""
    holds: Callable[[Any], bool] | None = None
    """Checks the parsed object. None if only the API server checks the rule, as when it needs the previous version."""
    reads: tuple[str, ...] = ()
    """The YAML names of the fields that the rule reads. The rule is skipped if one of them is already faulty."""
    at: str = ""
    """The field at which the fault is reported; empty for the object itself."""
    exactly: Callable[[Any], str] | None = None
    """Returns a more specific message for a given object, to be used instead of ``message``."""
    cel: str = ""
    """The same rule in CEL, for the API server; empty if it cannot be expressed within CEL's cost limit."""

    def validation(self) -> dict[str, str]:
        """Return the rule as an entry of ``x-kubernetes-validations``."""
        return {"rule": self.cel, "message": self.message}


class SpecModel(BaseModel):
    """Base of what people write: camelCase as in Kubernetes, frozen, unknown fields refused."""

    model_config = ConfigDict(
        extra="forbid",
        frozen=True,
        alias_generator=to_camel,
        validate_by_name=False,
        validate_by_alias=True,
        defer_build=True,
    )
    RULES: ClassVar[tuple[CrossFieldRule, ...]] = ()

    @classmethod
    def __get_pydantic_json_schema__(cls, schema: CoreSchema, handler: GetJsonSchemaHandler) -> JsonSchemaValue:
        """Return pydantic's schema of the model, with the fields' descriptions and the CEL rules added."""
        json = handler.resolve_ref_schema(handler(schema))
        for name, text in meanings(cls).items():
            json["properties"][cls.model_fields[name].alias or name]["description"] = text
        validations = [rule.validation() for rule in cls.RULES if rule.cel]
        if validations:
            json["x-kubernetes-validations"] = validations
        return json


class StatusModel(SpecModel):
    """Base of what controllers write into a status: fields that a newer version added are let pass."""

    model_config = ConfigDict(extra="ignore")
