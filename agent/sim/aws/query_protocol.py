"""Parses requests to the simulated AWS, forwards them to moto, and builds, edits and paginates the responses.

AWS has two wire protocols. In the *query* protocol (EC2, IAM, STS, ELB), the request is a URL-encoded form and the
response is XML. Lists and structures are flattened into the form's keys::

    Action=DescribeInstances & Filter.1.Name=tag-key & Filter.1.Value.1=team

In the *JSON* protocol (SSM, SQS, Pricing and others), both are JSON, and a header names the action.
"""

import base64
import io
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final
from urllib.parse import parse_qsl, urlencode
from xml.etree import ElementTree as ET

import msgspec

Form = dict[str, str]
"""The flattened parameters of a query call, or of one list item within it."""
Rejection = tuple[str, str]
"""The error code and the message with which AWS rejects a request."""
WsgiApp = Callable[[dict[str, Any], Callable[..., Any]], Iterable[bytes]]

OK: Final = 200
PAGED_ACTIONS: Final = {
    "DescribeInstances": "reservationSet",
    "DescribeInstanceTypes": "instanceTypeSet",
    "DescribeInstanceTypeOfferings": "instanceTypeOfferingSet",
    "DescribeImages": "imagesSet",
    "DescribeSubnets": "subnetSet",
    "DescribeSecurityGroups": "securityGroupInfo",
    "DescribeLaunchTemplates": "launchTemplates",
    "DescribeCapacityReservations": "capacityReservationSet",
    "DescribeSpotPriceHistory": "spotPriceHistorySet",
}
"""The EC2 actions that ``paged_response`` supports, each with the XML element that holds its list."""

_EC2_XML_NAMESPACE: Final = "http://ec2.amazonaws.com/doc/2016-11-15/"
_JSON_CONTENT_TYPE: Final = "application/x-amz-json-1.1"
_UNLIMITED_PAGE_SIZE: Final = 100_000
"""A page size that no list in the simulation reaches."""


class AwsResponse(msgspec.Struct):
    status: int
    body: bytes
    content_type: str = "text/xml;charset=UTF-8"


class AwsCall(msgspec.Struct):
    """One parsed request to AWS, in either protocol."""

    service: str
    """The service's signing name, such as ``ec2``. Empty if the request is not signed."""
    action: str
    form: Form
    """The parameters of a query call. Empty for a JSON call, which is how callers tell the two apart."""
    json: dict[str, Any]
    """The parameters of a JSON call. Empty for a query call."""
    environ: dict[str, Any]
    """The WSGI environment, with the request's headers."""
    body: bytes


# Reading requests


def read_call(environ: dict[str, Any]) -> AwsCall:
    """Parse a WSGI request. Its body is put back into ``environ``, so that moto can read it again."""
    body = environ["wsgi.input"].read(int(environ.get("CONTENT_LENGTH") or 0))
    environ["wsgi.input"] = io.BytesIO(body)

    service = _service_of(environ)
    json_target = environ.get("HTTP_X_AMZ_TARGET", "")  # such as AmazonSSM.GetParameter
    if service == "savingsplans":  # this service names the action in the path instead
        json_target = environ["PATH_INFO"].strip("/")
    if json_target:
        parameters = msgspec.json.decode(body) if body else {}
        action = json_target.rpartition(".")[2]
        return AwsCall(service, action, form={}, json=parameters, environ=environ, body=body)

    form = dict(parse_qsl(body.decode("utf-8", "replace"), keep_blank_values=True))
    return AwsCall(service, form.get("Action", ""), form=form, json={}, environ=environ, body=body)


def access_key_of(call: AwsCall) -> str:
    """Return the ID of the access key that signed the request, or "" if it is not signed."""
    return _credential_scope(call.environ)[0]


def _service_of(environ: Mapping[str, Any]) -> str:
    match _credential_scope(environ):
        case [_key, _date, _region, service, *_]:
            return service
        case _:
            return ""


def _credential_scope(environ: Mapping[str, Any]) -> list[str]:
    """Return the parts of ``Credential=KEY/DATE/REGION/SERVICE/aws4_request``, or [""] for an unsigned request."""
    authorization = str(environ.get("HTTP_AUTHORIZATION", ""))
    credential = authorization.partition("Credential=")[2].partition(",")[0]
    return credential.split("/")


def list_items(form: Form, parameter: str) -> Iterator[Form]:
    """Yield the items of a list parameter, in the order of their numbers.

    For the parameter ``Tag``, ``{"Tag.1.Key": "a", "Tag.2.Key": "b"}`` yields ``{"Key": "a"}`` and ``{"Key": "b"}``.
    """
    prefix = parameter + "."
    items_by_number: dict[int, Form] = {}
    for key, value in form.items():
        if key.startswith(prefix):
            number, _, field = key.removeprefix(prefix).partition(".")
            if number.isdigit():
                items_by_number.setdefault(int(number), {})[field] = value
    for item_number in sorted(items_by_number):
        yield items_by_number[item_number]


def filter_values(ec2_filter: Form) -> set[str]:
    """Return the values that one item of the ``Filter`` parameter accepts."""
    return {value for key, value in ec2_filter.items() if key.startswith("Value.")}


def tags_of_specification(specification: Form) -> dict[str, str]:
    """Return the tags in one item of the ``TagSpecification`` parameter."""
    return {tag["Key"]: tag["Value"] for tag in list_items(specification, "Tag")}


def subnet_of(form: Form) -> str:
    """Return a launch's subnet ID, given for the instance or for its first network interface; "" if there is none."""
    return form.get("SubnetId") or form.get("NetworkInterface.1.SubnetId", "")


def security_groups_of(form: Form) -> list[str]:
    """Return a launch's security group IDs, given for the instance or for its first network interface."""
    prefixes = ("SecurityGroupId.", "NetworkInterface.1.SecurityGroupId.")
    return [value for key, value in form.items() if key.startswith(prefixes)]


# Calling moto, and reading or editing its responses


def forward_to_moto(moto: WsgiApp, call: AwsCall, form: Form | None = None) -> AwsResponse:
    """Pass a call to moto and return its response. If ``form`` is given, it replaces the call's parameters."""
    environ = dict(call.environ)
    request_body = urlencode(form).encode() if form is not None else call.body
    environ["wsgi.input"] = io.BytesIO(request_body)
    environ["CONTENT_LENGTH"] = str(len(request_body))
    status_and_headers: dict[str, Any] = {}

    def start_response(status: str, headers: list[tuple[str, str]], _error: object = None) -> None:
        status_and_headers["status"] = int(status.split(maxsplit=1)[0])
        status_and_headers["headers"] = {name.lower(): value for name, value in headers}

    body = b"".join(moto(environ, start_response))
    return AwsResponse(
        status_and_headers["status"], body, status_and_headers["headers"].get("content-type", "text/xml")
    )


def parse_xml(response: AwsResponse) -> ET.Element:
    return ET.fromstring(response.body)  # noqa: S314 - written by moto or by this package


def with_xml_body(response: AwsResponse, root: ET.Element) -> AwsResponse:
    """Return a copy of the response whose body is ``root``, usually the edited result of ``parse_xml``."""
    return AwsResponse(response.status, ET.tostring(root, encoding="utf-8"), response.content_type)


def local_name(xml_element: ET.Element) -> str:
    """Return an element's tag without its namespace, which moto uses inconsistently."""
    return xml_element.tag.rpartition("}")[2]


def descendants(root: ET.Element, tag: str) -> Iterator[ET.Element]:
    """Yield the elements with this tag, at any depth and in any namespace."""
    return (candidate for candidate in root.iter() if local_name(candidate) == tag)


def child_text(parent: ET.Element, tag: str) -> str:
    """Return the text of the first direct child with this tag, or "" if there is none."""
    return next((child.text or "" for child in parent if local_name(child) == tag), "")


def remove_children(parent: ET.Element, *tags: str) -> None:
    for child in list(parent):
        if local_name(child) in tags:
            parent.remove(child)


def all_texts(response: AwsResponse, tag: str) -> list[str]:
    """Return the text of every element with this tag in an XML response."""
    return [match.text or "" for match in descendants(parse_xml(response), tag)]


def first_text(response: AwsResponse, tag: str) -> str:
    """Return the text of the first element with this tag in an XML response, or "" if there is none."""
    texts = all_texts(response, tag)
    return texts[0] if texts else ""


# Building responses


def element(tag: str, *children: ET.Element, text: str | None = None) -> ET.Element:
    new_element = ET.Element(tag)
    new_element.text = text
    new_element.extend(children)
    return new_element


def text_elements(fields: Mapping[str, str]) -> list[ET.Element]:
    """Return ``<key>value</key>`` for each field."""
    return [element(tag, text=text) for tag, text in fields.items()]


def xml_response(action: str, *children: ET.Element) -> AwsResponse:
    """Build a successful response in the query protocol."""
    request_id = element("requestId", text="00000000-0000-0000-0000-000000000000")
    root = element(f"{action}Response", request_id, *children)
    root.set("xmlns", _EC2_XML_NAMESPACE)
    return AwsResponse(OK, ET.tostring(root, encoding="utf-8", xml_declaration=True))


def query_error(code: str, message: str, status: int = 400) -> AwsResponse:
    """Build an error response in the query protocol, in EC2's format."""
    error = element("Error", element("Code", text=code), element("Message", text=message))
    root = element("Response", element("Errors", error), element("RequestID", text="0"))
    return AwsResponse(status, ET.tostring(root, encoding="utf-8", xml_declaration=True))


def json_response(value: object) -> AwsResponse:
    """Build a successful response in the JSON protocol."""
    return AwsResponse(OK, msgspec.json.encode(value), _JSON_CONTENT_TYPE)


def json_error(code: str, message: str, status: int = 400) -> AwsResponse:
    """Build an error response in the JSON protocol."""
    body = msgspec.json.encode({"__type": code, "message": message})
    return AwsResponse(status, body, _JSON_CONTENT_TYPE)


# Pagination


def paged_response(call: AwsCall, page_limit: int, describe_all: Callable[[Form], AwsResponse]) -> AwsResponse:
    """Return the requested page of the full list that ``describe_all`` returns. The action is in ``PAGED_ACTIONS``.

    ``page_limit`` caps the page size even if MaxResults is larger; 0 is no cap. Tests set it, because only small pages
    expose a caller that stops after the first one.
    """
    form = {key: value for key, value in call.form.items() if key not in {"MaxResults", "NextToken"}}
    has_instance_ids = any(key.startswith("InstanceId.") for key in form)
    if call.action == "DescribeInstances" and not has_instance_ids:
        form["MaxResults"] = str(_UNLIMITED_PAGE_SIZE)  # otherwise moto returns only the first 100
    response = describe_all(form)
    if response.status != OK or has_instance_ids:  # EC2 does not paginate a request for instance IDs
        return response

    max_results = int(call.form.get("MaxResults") or 0)
    page_size = min(max_results or _UNLIMITED_PAGE_SIZE, page_limit or _UNLIMITED_PAGE_SIZE)
    token = call.form.get("NextToken", "")
    start = _decode_page_token(token) if token else 0
    if start is None:
        return query_error("InvalidNextToken", f"The token {token} is not valid")
    return _cut_to_page(response, PAGED_ACTIONS[call.action], start, page_size)


def _cut_to_page(response: AwsResponse, list_tag: str, start: int, page_size: int) -> AwsResponse:
    """Return the response with only ``page_size`` items from index ``start``, and a nextToken if more follow."""
    root = parse_xml(response)
    list_element = next(descendants(root, list_tag), None)
    if list_element is None:
        return response
    items = list(list_element)
    if start == 0 and len(items) <= page_size:
        return response

    end = start + page_size
    for item in items[:start] + items[end:]:
        list_element.remove(item)
    remove_children(root, "nextToken")
    if end < len(items):
        root.append(element("nextToken", text=_encode_page_token(end)))
    return with_xml_body(response, root)


def _encode_page_token(offset: int) -> str:
    return base64.b64encode(f"from {offset}".encode()).decode()


def _decode_page_token(token: str) -> int | None:
    """Return the list offset that a page token encodes, or None if the token is invalid."""
    try:
        return int(base64.b64decode(token, validate=True).decode().removeprefix("from "))
    except ValueError:
        return None
