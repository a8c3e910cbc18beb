"""Manifest files in YAML or JSON are parsed as kubectl parses them, and errors are reported clearly."""

import itertools
import json
from collections.abc import Callable

import pytest
import yaml

from agent.manifests import load_documents
from tests.manifests.cases import Json

TEMPLATE = "contains {{, so the file looks like an unrendered template; render it first, for example with helm template"


def only(text: str) -> Json:
    (document,) = load_documents(text, "f").documents
    return document.obj


def faults(text: str) -> list[str]:
    return [str(f) for f in load_documents(text, "f").errors]


def test_invalid_yaml_is_reported_with_its_line_number() -> None:
    assert faults("a: 1\nb: [\n") == ["f: YAML: line 3, column 1: did not find expected node content"]


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("a:\n  b: 1\n\tc: 2\n", "line 3 is indented with a tab, but YAML allows only spaces"),
        ("```yaml\na: 1\n```\n", "line 1 is a Markdown code block marker (three backticks); remove all such lines"),
        (
            "a:\u00a01\nb: 2\n",
            "line 1 has a non-breaking or wide space, probably from copied text; replace it by an ordinary one",
        ),
        ("a\uff1a 1\nb: 2\n", "line 1 has a full-width colon; replace it by an ordinary one"),
        ("{{- if .a }}\nb: 2\n{{- end }}\n", f"line 1 {TEMPLATE}"),
        ("a: 1\nb: {{ .Values.b }}\n", f"line 2 {TEMPLATE}"),
    ],
)
def test_invisible_character_that_breaks_yaml_is_named(text: str, why: str) -> None:
    assert faults(text) == [f"f: YAML: {why}"]


def test_concatenated_files_may_contain_byte_order_marks() -> None:
    found = load_documents("\ufeffkind: A\n---\n\ufeffkind: B\n", "f")
    assert [d.kind for d in found.documents] == ["A", "B"]
    assert only("data: |\n  x\n  \ufeffy\n") == {"data": "x\n\ufeffy\n"}, "a user's text stays as it is"


def test_documents_before_a_syntax_error_are_still_read() -> None:
    found = load_documents("kind: A\n---\nb: [\n", "f")
    assert [d.kind for d in found.documents] == ["A"]
    assert len(found.errors) == 1


def test_duplicate_key_is_an_error() -> None:
    assert faults("a: 1\nb:\n  c: x\n  c: 'x'\n") == []
    assert faults("a: 1\na: '1'\n") == ['f: YAML: line 2, column 1: the key "a" occurs twice']
    assert faults("a: 1\nb:\n  c: 1\n  c: 2\n") == ['f: YAML: line 4, column 3: the key "c" occurs twice']


def test_scalars_are_parsed_as_kubectl_parses_them() -> None:
    obj = only("a: 12:30\nb: 2026-01-02\nc: 2026-01-02T03:04:05Z\nd: 010\ne: yes\nf: 1.5\ng: 1:2.5")
    assert obj == {
        "a": "12:30",
        "b": "2026-01-02",
        "c": "2026-01-02T03:04:05Z",
        "d": 8,
        "e": True,
        "f": 1.5,
        "g": "1:2.5",
    }


def test_merge_keys_are_followed() -> None:
    assert only("a: &a {x: 1}\nb:\n  <<: *a\n  y: 2\n")["b"] == {"x": 1, "y": 2}


def test_aliases_tags_and_quoted_keys_follow_the_yaml_specification() -> None:
    text = (
        'a: &a {x: [1, "1", 1.0, yes, ~]}\nb: *a\nc: [*a, {<<: *a, y: 2}]\nd: !!str 5\ne: !!set {k}\n"f": {"<<": 1}\n'
    )
    first = {"x": [1, "1", 1.0, True, None]}
    assert only(text) == {
        "a": first,
        "b": first,
        "c": [first, {**first, "y": 2}],
        "d": "5",
        "e": {"k"},
        "f": {"<<": 1},
    }
    assert faults("? [1]\n: 2\n") == ["f: YAML: line 1, column 3: found unhashable key"]
    assert faults("a: {x: 1, <<: {y: 2}, x: 3}\n") == ['f: YAML: line 1, column 23: the key "x" occurs twice']


def tenfold(times: int) -> str:
    """A few lines that stand for ten to the power of ``times`` values."""
    names = [f"k{i}" for i in range(times)]
    lines = [f"{name}: &{name} [{','.join(['*' + below] * 10)}]" for below, name in itertools.pairwise(names)]
    return "\n".join([f"k0: &k0 [{','.join('1' * 10)}]", *lines])


@pytest.mark.parametrize("text", ["a: &a [*a]", tenfold(8)], ids=["refers to itself", "tenfold"])
def test_file_that_expands_too_far_or_refers_to_itself_is_rejected(text: str) -> None:
    assert faults(text) == [
        "f: YAML: its aliases (*name) are circular or expand to more than 5,000,000 values; use fewer aliases"
    ]


def test_number_with_thousands_of_digits_is_an_error() -> None:
    [fault] = faults("a: " + "9" * 5000)
    assert "a number has 5000 digits" in fault


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("a: !Sub x", "line 1, column 4: the YAML tag !Sub is not supported"),
        ("a: b: c", "line 1, column 5: YAML does not allow a colon here"),
        ("a: [1\nb: 2", 'line 2, column 2: a comma or the closing "]" is missing'),
    ],
)
def test_obscure_parser_message_is_reworded(text: str, words: str) -> None:
    [fault] = faults(text)
    assert words in fault


def test_too_deeply_nested_file_is_an_error() -> None:
    assert len(faults("[" * 20_000)) == 1
    assert len(faults('{"a":' * 20_000)) == 1


def test_document_that_is_not_an_object_is_an_error() -> None:
    assert faults("- 1\n- 2\n") == ["f: document/0: must be an object with apiVersion and kind"]


def test_empty_and_null_documents_are_ignored() -> None:
    assert load_documents("---\n---\n# only a comment\n", "f") == load_documents("", "f")


def objects(text: str) -> list[tuple[str, str, str]]:
    found = load_documents(text, "f")
    assert found.errors == ()
    return [(d.kind, d.api_version, d.name) for d in found.documents]


def obj(name: str) -> Json:
    return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}}


def test_concatenated_json_objects_are_separate_documents() -> None:
    listed = {"apiVersion": "v1", "kind": "List", "items": [obj("b"), obj("c")]}
    for indent in (None, 4):
        text = "\n".join(json.dumps(one, indent=indent) for one in (obj("a"), listed, obj("d")))
        assert objects(text) == [("Pod", "v1", name) for name in "abcd"]
    assert faults(json.dumps(obj("a")) + "\n{") != []
    assert faults(json.dumps(obj("a")) + " x") != []


@pytest.mark.parametrize("written", [json.dumps, yaml.safe_dump])
def test_items_of_a_typed_list_need_no_kind(written: Callable[[Json], str]) -> None:
    pods: Json = {"apiVersion": "v1", "kind": "PodList", "items": [{"metadata": {"name": "a"}}, obj("b")]}
    assert objects(written(pods)) == [("Pod", "v1", "a"), ("Pod", "v1", "b")]
    pools: Json = {"apiVersion": "karpenter.sh/v1", "kind": "NodePoolList", "items": [{"metadata": {"name": "a"}}]}
    (pool,) = load_documents(written(pools), "f").documents
    assert pool.obj == {"apiVersion": "karpenter.sh/v1", "kind": "NodePool", "metadata": {"name": "a"}}


@pytest.mark.parametrize("written", [json.dumps, yaml.safe_dump])
def test_nested_lists_are_flattened(written: Callable[[Json], str]) -> None:
    inner = {"apiVersion": "v1", "kind": "List", "items": [obj("a"), obj("b")]}
    assert objects(written({"apiVersion": "v1", "kind": "List", "items": [inner, obj("c")]})) == [
        ("Pod", "v1", name) for name in "abc"
    ]


def test_object_whose_kind_merely_ends_in_list_is_not_flattened() -> None:
    assert objects("apiVersion: x/v1\nkind: AllowList\nmetadata: {name: a}") == [("AllowList", "x/v1", "a")]
