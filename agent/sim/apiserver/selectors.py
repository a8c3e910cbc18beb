"""Label and field selectors for the simulated API server.

Selectors come in two forms. A request has them as text in its query, such as ``labelSelector=app=web,tier in (a,b)`` or
``fieldSelector=spec.nodeName=n1`` (``parse_selectors``). An object such as a PodDisruptionBudget has a structured
``metav1.LabelSelector`` (``label_selector_matches``).

Source: kubernetes.io/docs/concepts/overview/working-with-objects.
"""

import re
from collections.abc import Callable, Mapping
from typing import Any, Final

from agent.sim.apiserver.resources import Object, Resource
from agent.sim.apiserver.status_errors import bad_request

Matcher = Callable[[Object], bool]
"""Returns whether an object is selected."""

_SET_TERM: Final = re.compile(r"([^\s!=,()]+)\s+(in|notin)\s*\(([^)]*)\)")
"""Key, operator and values of a term such as ``tier in (a,b)``."""
_EQUALITY_TERM: Final = re.compile(r"([^\s!=,()]+)\s*(==|!=|=)\s*([^\s!=,()]*)")
"""Key, operator and value of a term such as ``app!=web``."""
_EXISTENCE_TERM: Final = re.compile(r"(!?)\s*([^\s!=,()]+)")
"""Negation and key of a term such as ``app`` or ``!app``."""
_COMMA_OUTSIDE_PARENTHESES: Final = re.compile(r",(?![^(]*\))")
"""A comma after which no ``)`` comes before the next ``(``. In ``a=b,c in (d,e)``, that is only the first."""


def parse_selectors(resource: Resource, label_selector: str, field_selector: str) -> Matcher:
    """Return a function that tests an object against both selectors. An empty selector matches everything.

    Raises StatusError (400) if a selector is malformed, or uses a field by which the resource cannot be selected.
    """
    label_terms = _COMMA_OUTSIDE_PARENTHESES.split(label_selector)
    field_terms = field_selector.split(",")
    matchers = [_parse_label_term(term.strip()) for term in label_terms if term.strip()]
    matchers += [_parse_field_term(resource, term.strip()) for term in field_terms if term.strip()]
    return lambda obj: all(matches(obj) for matches in matchers)


def label_selector_matches(selector: Mapping[str, Any] | None, labels: Mapping[str, str]) -> bool:
    """Return whether a ``metav1.LabelSelector`` matches the labels. None matches nothing, an empty one everything."""
    if selector is None:
        return False
    required_labels = selector.get("matchLabels") or {}
    if any(labels.get(key) != value for key, value in required_labels.items()):
        return False
    return all(_meets_expression(expression, labels) for expression in selector.get("matchExpressions") or ())


def _meets_expression(expression: Mapping[str, Any], labels: Mapping[str, str]) -> bool:
    """Return whether the labels meet one entry of ``matchExpressions``. An unknown operator matches nothing."""
    label_value = labels.get(expression["key"])
    listed_values = expression.get("values") or ()
    result_by_operator = {
        "In": label_value in listed_values,
        "NotIn": label_value not in listed_values,
        "Exists": label_value is not None,
        "DoesNotExist": label_value is None,
    }
    return result_by_operator.get(expression["operator"], False)


def required_name(field_selector: str) -> str:
    """Return the ``metadata.name`` that a field selector requires, or an empty string if it requires none."""
    match = re.search(r"(?:^|,)metadata\.name==?([^,=!]+)", field_selector)
    return match[1] if match else ""


def _parse_label_term(term: str) -> Matcher:
    """Parse one term of a label selector. As in Kubernetes, ``notin`` and ``!=`` match objects without the label."""
    if match := _SET_TERM.fullmatch(term):
        key, operator, value_list = match.groups()
        values = {value.strip() for value in value_list.split(",")}
        if operator == "in":
            return lambda obj: _labels(obj).get(key) in values
        return lambda obj: _labels(obj).get(key) not in values

    if match := _EQUALITY_TERM.fullmatch(term):
        key, operator, value = match.groups()
        if operator == "!=":
            return lambda obj: _labels(obj).get(key) != value
        return lambda obj: _labels(obj).get(key) == value

    if match := _EXISTENCE_TERM.fullmatch(term):
        negation, key = match.groups()
        if negation:
            return lambda obj: key not in _labels(obj)
        return lambda obj: key in _labels(obj)

    raise bad_request(f"unable to parse requirement: {term!r} is no label selector")


def _labels(obj: Object) -> dict[str, str]:
    return obj["metadata"].get("labels") or {}


def _parse_field_term(resource: Resource, term: str) -> Matcher:
    match = _EQUALITY_TERM.fullmatch(term)
    if match is None:
        raise bad_request(f"invalid selector: {term!r}; can't understand it")
    field, operator, value = match.groups()
    if field not in {"metadata.name", "metadata.namespace", *resource.selectable_fields}:
        raise bad_request(
            f'Unable to find "{resource.api_version}, Resource={resource.plural}" that match label selector "", '
            f'field selector "{term}": field label not supported: {field}'
        )

    path = tuple(field.split("."))
    if field == "source":
        # An Event's ``source`` is an object, of which Kubernetes compares only the component.
        path = ("source", "component")
    if operator == "!=":
        return lambda obj: _field_text(obj, path) != value
    return lambda obj: _field_text(obj, path) == value


def _field_text(obj: Object, path: tuple[str, ...]) -> str:
    """Return the field at the path as the text that a field selector compares; a missing field is empty."""
    value: Any = obj
    for field in path:
        value = value.get(field) if isinstance(value, dict) else None
    if value is None:
        # spec.unschedulable is the only boolean that selectors support, and it is false when unset.
        return "false" if path[-1] == "unschedulable" else ""
    if isinstance(value, bool):
        return "true" if value else "false"
    return str(value)
