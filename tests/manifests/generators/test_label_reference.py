"""The label reference describes every node label, each with a valid example value."""

from agent.aws.bundled_instance_types import load_bundled_catalog
from agent.manifests.generators.label_reference import SECTIONS
from agent.model.labels import AWS_LABELS, LABELS_SET_AT_LAUNCH, is_possible_label_value

EXAMPLES = {key: value for labels in SECTIONS.values() for key, (value, _) in labels.items()}


def test_every_label_that_a_linux_node_can_have_is_described():
    assert set(EXAMPLES) == {*LABELS_SET_AT_LAUNCH, *AWS_LABELS} - {"node.kubernetes.io/windows-build"}


def test_each_example_is_a_value_that_an_instance_can_have():
    of_types = {label for facts in load_bundled_catalog().types for label in facts.labels.items()}
    assert {(key, EXAMPLES[key]) for key, _ in of_types} <= of_types
    assert all(is_possible_label_value(key, value) for key, value in EXAMPLES.items())
