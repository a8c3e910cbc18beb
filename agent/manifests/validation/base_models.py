"""The base classes of all manifest models, and validation rules that span several fields.

Joinery, the API server and the manual must agree on what is valid. So each rule is defined once, in the ``RULES`` of
the model that has its fields:

    CrossFieldRule(
        "weight is not allowed with replicas",
        is_valid=lambda spec: spec.replicas is None or spec.weight is None,
        reads=("replicas", "weight"),
        at="weight",
        cel="!has(self.replicas) || !has(self.weight)",
    )

``agent.manifests.validation.validator`` calls its Python function; pydantic's own validation does not.
``agent.manifests.generators.crds`` puts its CEL expression into the CRD, and the reference page prints its message.
The docstrings of models and their fields are published in the same two places.
"""

from collections.abc import Callable
from typing import Any, ClassVar

import msgspec
from pydantic import BaseModel, ConfigDict, GetJsonSchemaHandler
from pydantic.alias_generators import to_camel
from pydantic.json_schema import JsonSchemaValue
from pydantic_core import CoreSchema

from agent.manifests.validation.field_descriptions import read_field_docstrings


class CrossFieldRule(msgspec.Struct, frozen=True):
    """A validation rule that spans several fields of an object."""

    message: str
    """The error message, used both by Joinery and by the API server."""
    is_valid: Callable[[Any], bool] | None = None
    """Returns whether a parsed object is valid. None if only the API server checks, as for a rule on ``oldSelf``."""
    reads: tuple[str, ...] = ()
    """The YAML names of all fields that ``is_valid`` reads. The rule is skipped if one of them is invalid.

    The validator removes invalid fields, so a rule would otherwise report that such a field is missing.
    """
    at: str = ""
    """The field at which the error is reported, or a dotted path to it; empty for the object itself."""
    specific_message: Callable[[Any], str] | None = None
    """Returns a more specific message for an object that violates the rule, to be used instead of ``message``."""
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
        defer_build=True,  # build a model's validator on first use, so that importing all models stays fast
    )
    RULES: ClassVar[tuple[CrossFieldRule, ...]] = ()

    @classmethod
    def __get_pydantic_json_schema__(cls, schema: CoreSchema, handler: GetJsonSchemaHandler) -> JsonSchemaValue:
        """Return pydantic's schema of the model, with the fields' descriptions and the CEL rules added."""
        json_schema = handler.resolve_ref_schema(handler(schema))
        for name, description in read_field_docstrings(cls).items():
            yaml_name = cls.model_fields[name].alias or name
            json_schema["properties"][yaml_name]["description"] = description

        validations = [rule.validation() for rule in cls.RULES if rule.cel]
        if validations:
            json_schema["x-kubernetes-validations"] = validations
        return json_schema


class StatusModel(SpecModel):
    """Base of what controllers write into a status: fields that a newer version added are let pass."""

    model_config = ConfigDict(extra="ignore")
