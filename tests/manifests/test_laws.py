"""Properties of parsing: null means unset everywhere, key order is irrelevant, and no YAML input raises."""

import copy
import json
import random
from collections.abc import Iterator
from typing import Any

import msgspec
from hypothesis import given, settings
from hypothesis import strategies as st

from agent.manifests import load_documents, parse_node_class, parse_node_pool
from agent.manifests.validation.base_models import SpecModel
from agent.manifests.validation.validator import validate_manifest
from agent.manifests.yaml_documents import KINDS
from tests.manifests.cases import CASES, CLAIM, CLASS, POOL, Case, Json

Place = tuple[str | int, ...]
JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=8),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=8), inner, max_size=3),
    max_leaves=8,
)
OBJECTS = st.sampled_from([c.obj for c in CASES])


def model_of(obj: dict[str, Any]) -> type[SpecModel]:
    return KINDS[(obj["apiVersion"].partition("/")[0], obj["kind"])]


def places_in(value: object, above: Place = ()) -> Iterator[Place]:
    inner = value.items() if isinstance(value, dict) else enumerate(value) if isinstance(value, list) else ()
    for key, child in inner:
        yield (*above, key)
        yield from places_in(child, (*above, key))


def at(whole: Json, place: Place) -> Json:
    for part in place:
        whole = whole[part]
    return whole


def shuffled(value: Json, rng: random.Random) -> Json:
    if isinstance(value, dict):
        keys = list(value)
        rng.shuffle(keys)
        return {k: shuffled(value[k], rng) for k in keys}
    return [shuffled(v, rng) for v in value] if isinstance(value, list) else value


@given(OBJECTS, st.data())
def test_null_field_is_the_same_as_an_absent_field(obj: dict[str, Any], data: st.DataObject) -> None:
    with_null, without = copy.deepcopy(obj), copy.deepcopy(obj)
    maps = [p for p in [(), *places_in(obj)] if isinstance(at(obj, p), dict) and at(obj, p)]
    place = data.draw(st.sampled_from(maps))
    key = data.draw(st.sampled_from(sorted(at(obj, place))))
    at(with_null, place)[key] = None
    del at(without, place)[key]
    model = model_of(obj)
    assert validate_manifest(model, with_null) == validate_manifest(model, without)


@given(OBJECTS.filter(lambda obj: any(isinstance(at(obj, p), list) for p in places_in(obj))), st.data())
def test_null_list_item_is_ignored_and_later_items_keep_their_indexes(obj: dict[str, Any], data: st.DataObject) -> None:
    lists = [p for p in places_in(obj) if isinstance(at(obj, p), list)]
    place = data.draw(st.sampled_from(lists))
    with_null = copy.deepcopy(obj)
    at(with_null, place).insert(0, None)
    plain, other = validate_manifest(model_of(obj), obj), validate_manifest(model_of(obj), with_null)
    moved = [
        ((*p[: len(place)], p[len(place)] + 1, *p[len(place) + 1 :]), text)  # type: ignore[operator]
        if p[: len(place)] == place and len(p) > len(place) and isinstance(p[len(place)], int)
        else (p, text)
        for p, text in plain.errors
    ]
    assert list(other.errors) == moved
    assert other.value == plain.value


@given(OBJECTS, st.randoms())
def test_key_order_changes_neither_the_errors_nor_their_order(obj: dict[str, Any], rng: random.Random) -> None:
    assert validate_manifest(model_of(obj), shuffled(obj, rng)) == validate_manifest(model_of(obj), obj)


@given(st.sampled_from([c for c in CASES if c.obj["kind"] == "NodePool"]), st.data())
def test_errors_in_different_fields_do_not_hide_each_other(case: Case, data: st.DataObject) -> None:
    line = "spec.disruption.consolidateAfter"
    if case.line.startswith(line):
        return
    both = copy.deepcopy(case.obj)
    both["spec"].setdefault("disruption", {})["consolidateAfter"] = data.draw(st.sampled_from(["x", "1d", "-1s"]))
    found = parse_node_pool(both).faults
    assert case.line in found
    assert len(found) == 2


@given(st.sampled_from([POOL, CLASS, CLAIM]), st.data(), JSON)
@settings(max_examples=100)
def test_arbitrary_value_in_any_field_never_raises(obj: dict[str, Any], data: st.DataObject, junk: Json) -> None:
    broken = copy.deepcopy(obj)
    place = data.draw(st.sampled_from(list(places_in(obj))))
    at(broken, place[:-1])[place[-1]] = junk
    parse_node_pool(broken)
    parse_node_class(broken)
    validate_manifest(model_of(obj), broken)


@given(JSON)
def test_unexpected_status_is_not_an_error_and_never_raises(status: Json) -> None:
    assert parse_node_pool({**POOL, "status": status}).faults == ()
    assert parse_node_class({**CLASS, "status": status}).faults == ()


@given(st.text(max_size=60))
def test_any_text_yields_documents_or_errors(text: str) -> None:
    found = load_documents(text, "f")
    assert all(str(f).startswith("f: ") for f in found.errors)


@given(st.lists(st.sampled_from([POOL, CLASS, CLAIM]), max_size=4))
def test_a_list_is_the_same_as_documents_and_json_the_same_as_yaml(objects: list[dict[str, Any]]) -> None:
    many = load_documents("\n---\n".join(json.dumps(o, indent=1) for o in objects), "f")
    whole = load_documents(json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}), "f")
    one, other = ([msgspec.structs.replace(d, text="") for d in read.documents] for read in (many, whole))
    assert (one, many.errors) == (other, whole.errors)
    assert [msgspec.to_builtins(d.obj) for d in many.documents] == objects
