"""Joinery's rules for AWS names and tags match the AWS service models."""

import json
import re

import botocore.session
import pytest

from agent.manifests import check_documents, load_documents, parse_node_class
from agent.manifests.validation import aws_names
from tests.manifests.cases import CLASS


def shape(service: str, name: str) -> dict[str, object]:
    """A shape as AWS describes it; nobody is called."""
    model = botocore.session.Session().get_service_model(service)
    return model.shape_for(name).metadata | {"documentation": model.shape_for(name).documentation}


@pytest.mark.parametrize(
    ("name", "length"), [("roleNameType", aws_names.ROLE_LENGTH), ("instanceProfileNameType", aws_names.PROFILE_LENGTH)]
)
def test_role_and_profile_name_rules_match_iam(name: str, length: int) -> None:
    said = shape("iam", name)
    assert said["max"] == length
    printable = map(chr, range(128))
    pattern = re.compile(str(said["pattern"]), re.ASCII)
    assert all(bool(pattern.fullmatch(c)) == bool(re.fullmatch(aws_names.IAM_CHARACTERS, c)) for c in printable)


def test_security_group_names_allow_the_characters_that_ec2_documents() -> None:
    model = botocore.session.Session().get_service_model("ec2")
    text = model.operation_model("CreateSecurityGroup").input_shape.members["GroupName"].documentation
    text = text.replace("&amp;", "&")
    assert f"Up to {aws_names.GROUP_LENGTH} characters" in text
    assert "Can't start with <code>sg-</code>" in text
    (listed,) = re.findall(r"a-z, A-Z, 0-9, spaces, and (\S+?)</p>", text)
    punctuation = {c for c in map(chr, range(33, 127)) if not c.isalnum()}
    assert {c for c in punctuation if re.fullmatch(aws_names.GROUP_CHARACTERS, c)} == set(listed)


def test_tag_length_limits_match_ec2() -> None:
    members = botocore.session.Session().get_service_model("ec2").shape_for("Tag").members
    assert f"maximum of {aws_names.TAG_KEY_LENGTH} " in members["Key"].documentation
    assert f"maximum of {aws_names.TAG_VALUE_LENGTH} " in members["Value"].documentation


def test_role_given_as_arn_is_an_error_in_a_file_but_accepted_in_a_cluster() -> None:
    """The daemon has always taken the last part of it; to refuse it now would stop a fleet that works."""
    arn = "arn:aws:iam::111122223333:role/team/nodes"
    written = CLASS | {"spec": CLASS["spec"] | {"role": arn}}
    found = check_documents(load_documents(json.dumps(written), "class.json").documents)
    assert [fault.message for fault in found.errors] == ["must be a name, not an ARN (write nodes)"]
    assert parse_node_class(written).faults == ()
