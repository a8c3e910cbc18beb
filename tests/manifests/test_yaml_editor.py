"""Edits of hand-written YAML files preserve their style and comments."""

import pytest
import yaml
from hypothesis import given, settings
from hypothesis import strategies as st

from agent.manifests.yaml_editor import NotEditable, apply_edits, find_edits

HEAD = "kind: NodePool\nmetadata:\n  name: web\n"
POOL = ("NodePool", "web")
SPOT = {POOL: {"spec": {"values": ["on-demand", "spot"]}}}
CLOSED = {POOL: {"metadata": {"annotations": {"closed": "[{at: 20}]"}}}}


def edited(text, patches, added=()):
    return apply_edits(text, find_edits(text, patches, added))


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("spec: {values: [on-demand]}  # für Ops\n", "spec: {values: [on-demand, spot]}  # für Ops\n"),
        ('spec:\n    values: [ "on-demand" ]\n', 'spec:\n    values: [ "on-demand", "spot" ]\n'),
        ("spec:\n  values: [\n    on-demand,  # a\n  ]\n", "spec:\n  values: [\n    on-demand, spot,  # a\n  ]\n"),
        (
            "spec:\n  values:\n  # 한글 🙂\n  - on-demand # a\n\n  # b\n  limit: 1\n",
            "spec:\n  values:\n  # 한글 🙂\n  - on-demand # a\n  - spot\n\n  # b\n  limit: 1\n",
        ),
        ("spec:\n  values:\n      -   on-demand", "spec:\n  values:\n      -   on-demand\n      - spot\n"),
        ("spec:\n  values: [on-demand]", "spec:\n  values: [on-demand, spot]"),
        ("spec:\n  values:  # none yet\n", "spec:\n  values: [on-demand, spot]  # none yet\n"),
        (
            "spec:\n  script: |\n    # a\n    b\n# c\n",
            "spec:\n  script: |\n    # a\n    b\n  values: [on-demand, spot]\n# c\n",
        ),
    ],
)
@pytest.mark.parametrize(("bom", "newline"), [("", "\n"), ("\ufeff", "\r\n")])
def test_only_the_new_value_is_written_in_the_style_of_the_file(before, after, bom, newline):
    def saved(text):
        return f"{bom}# ours\n---\n{HEAD}{text}".replace("\n", newline)

    assert edited(saved(before), SPOT) == saved(after)


def test_other_objects_and_empty_documents_stay_and_a_new_one_comes_last():
    text = f"{HEAD.replace('NodePool', 'EC2NodeClass')}---\n# gone\n---\n{HEAD}"

    after = edited(text, CLOSED, [{"kind": "NodePool", "metadata": {"name": "shared"}}])

    assert after == f"{text}  annotations:\n    closed: '[{{at: 20}}]'\n---\n{HEAD.replace('web', 'shared')}"


def test_the_items_of_a_list_are_edited():
    text = "kind: List\nitems:\n- kind: NodePool\n  metadata: {name: web}\n"

    assert edited(text, CLOSED) == text.replace("web}", "web, annotations: {closed: '[{at: 20}]'}}")


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        (f"{HEAD}usual: &usual [on-demand]\nspec:\n  values: *usual\n", "anchors"),
        ('{"kind": "NodePool", "metadata": {"name": "web"}}', "JSON"),
    ],
)
def test_edit_that_would_change_anything_else_is_rejected_with_its_cause(text, cause):
    with pytest.raises(NotEditable, match=cause):
        edited(text, SPOT)


WORDS = st.sampled_from(["a", "on", "1", "x: y", "a, b", "# c", "é", "two\nlines\n"])
VALUES = st.recursive(WORDS, lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.sampled_from("abc"), inner))


@settings(derandomize=True, deadline=None)
@given(old=VALUES, new=VALUES, flow=st.sampled_from([False, None]), indent=st.integers(2, 6))
def test_any_value_can_be_set_and_surrounding_comments_are_preserved(old, new, flow, indent):
    text = f"{HEAD}# above\n{yaml.safe_dump({'spec': [old]}, default_flow_style=flow, indent=indent)}# below\n"
    wanted = [old, new]

    after = edited(text, {POOL: {"spec": wanted}})

    assert yaml.safe_load(after)["spec"] == wanted
    assert after.startswith(f"{HEAD}# above\n")
    assert after.endswith("# below\n")
