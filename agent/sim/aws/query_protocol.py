"""AWS's query and JSON protocols: parses requests, forwards them to moto, and builds answers and their pages."""

import base64
import io
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final
from urllib.parse import parse_qsl, urlencode
from xml.etree import ElementTree as ET

import msgspec

NAMESPACE = "http://ec2.amazonaws.com/doc/2016-11-15/"
Form = dict[str, str]
Wsgi = Callable[[dict[str, Any], Callable[..., Any]], Iterable[bytes]]


SETS: Final = {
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
"""For each paged action, the XML element that holds its list."""
OK = 200
_ALL: Final = "100000"


class AwsResponse(msgspec.Struct):
    """One HTTP answer."""

    status: int
    body: bytes
    content_type: str = "text/xml;charset=UTF-8"


class AwsCall(msgspec.Struct):
    """One parsed call to AWS, in the query or the JSON protocol."""

    service: str
    action: str
    form: Form
    """Parameters of a query call; empty for JSON services."""
    json: dict[str, Any]
    environ: dict[str, Any]
    body: bytes


def read_call(environ: dict[str, Any]) -> AwsCall:
    """Parse a WSGI request into a ``AwsCall``. The body is put back, so that moto can read it again."""
    body = environ["wsgi.input"].read(int(environ.get("CONTENT_LENGTH") or 0))
    environ["wsgi.input"] = io.BytesIO(body)
    target = environ.get("HTTP_X_AMZ_TARGET", "")
    if _service(environ) == "savingsplans":  # names the action in its path
        target = environ["PATH_INFO"].strip("/")
    if target:
        document = msgspec.json.decode(body) if body else {}
        return AwsCall(_service(environ), target.rpartition(".")[2], {}, document, environ, body)
    form = dict(parse_qsl(body.decode("utf-8", "replace"), keep_blank_values=True))
    return AwsCall(_service(environ), form.get("Action", ""), form, {}, environ, body)


def access_key(environ: Mapping[str, Any]) -> str:
    """Return the access key that signed a request; empty if it is not signed."""
    return _scope(environ)[0]


def _service(environ: Mapping[str, Any]) -> str:
    scope = _scope(environ)
    return scope[3] if len(scope) > 3 else ""  # noqa: PLR2004 - parts of a credential scope


def _scope(environ: Mapping[str, Any]) -> list[str]:
    """Return the parts of the signature's credential scope: key, date, region, service, aws4_request."""
    return str(environ.get("HTTP_AUTHORIZATION", "")).partition("Credential=")[2].partition(",")[0].split("/")


def forward(app: Wsgi, call: AwsCall, form: Form | None = None) -> AwsResponse:
    """Pass a call to moto and return its answer. If ``form`` is given, it replaces the call's parameters."""
    environ = dict(call.environ)
    body = urlencode(form).encode() if form is not None else call.body
    environ["wsgi.input"] = io.BytesIO(body)
    environ["CONTENT_LENGTH"] = str(len(body))
    seen: dict[str, Any] = {}

    def start(status: str, headers: list[tuple[str, str]], _error: object = None) -> None:
        seen["status"] = int(status.split(maxsplit=1)[0])
        seen["headers"] = {k.lower(): v for k, v in headers}

    chunks = b"".join(app(environ, start))
    return AwsResponse(seen["status"], chunks, seen["headers"].get("content-type", "text/xml"))


def numbered(form: Form, prefix: str) -> Iterator[Form]:
    """Yield the items of a list parameter in order: for ``Prefix.1.X``, ``Prefix.2.X``, each a form with key ``X``."""
    items: dict[int, Form] = {}
    for key, value in form.items():
        if key.startswith(prefix + "."):
            number, _, rest = key[len(prefix) + 1 :].partition(".")
            if number.isdigit():
                items.setdefault(int(number), {})[rest] = value
    yield from (items[n] for n in sorted(items))


def subnet_of(form: Form) -> str:
    """Return a launch's subnet ID, given either for the instance or for its first network interface."""
    return form.get("SubnetId") or form.get("NetworkInterface.1.SubnetId", "")


def groups_of(form: Form) -> list[str]:
    """Return a launch's security group IDs, given for the instance or for its first network interface."""
    return [v for k, v in form.items() if k.startswith(("SecurityGroupId.", "NetworkInterface.1.SecurityGroupId."))]


def local_name(found: ET.Element) -> str:
    """Return an element's tag without its namespace, which moto uses inconsistently."""
    return found.tag.rpartition("}")[2]


def texts(answer: AwsResponse, tag: str) -> list[str]:
    """Return the text of every element with this tag in an XML answer."""
    root = ET.fromstring(answer.body)  # noqa: S314 - moto's own XML
    return [found.text or "" for found in root.iter() if local_name(found) == tag]


def first_text(answer: AwsResponse, tag: str) -> str:
    """Return the text of the first element with this tag, or an empty string if there is none."""
    return next(iter(texts(answer, tag)), "")


def element(name: str, *children: ET.Element, text: str | None = None) -> ET.Element:
    """Build an XML element."""
    made = ET.Element(name)
    made.text = text
    made.extend(children)
    return made


def document(action: str, *children: ET.Element) -> AwsResponse:
    """Build EC2's successful XML answer to an action."""
    root = element(f"{action}Response", element("requestId", text="00000000-0000-0000-0000-000000000000"), *children)
    root.set("xmlns", NAMESPACE)
    return AwsResponse(200, ET.tostring(root, encoding="utf-8", xml_declaration=True))


def query_error(code: str, message: str, status: int = 400) -> AwsResponse:
    """Build an error answer in EC2's query protocol."""
    error = element("Error", element("Code", text=code), element("Message", text=message))
    root = element("Response", element("Errors", error), element("RequestID", text="0"))
    return AwsResponse(status, ET.tostring(root, encoding="utf-8", xml_declaration=True))


def json_error(code: str, message: str, status: int = 400) -> AwsResponse:
    """Build an error answer of a JSON service."""
    return AwsResponse(status, msgspec.json.encode({"__type": code, "message": message}), "application/x-amz-json-1.1")


def json_answer(value: object) -> AwsResponse:
    """Build a successful answer of a JSON service."""
    return AwsResponse(200, msgspec.json.encode(value), "application/x-amz-json-1.1")


def paged(call: AwsCall, limit: int, whole: Callable[[Form], AwsResponse]) -> AwsResponse:
    """Answer a call with the requested page of the full list that ``whole`` returns.

    ``limit`` caps the page size below MaxResults (0 for no cap). Only small pages expose a caller that reads no further
    than the first.
    """
    form = {k: v for k, v in call.form.items() if k not in {"MaxResults", "NextToken"}}
    by_id = any(k.startswith("InstanceId.") for k in form)
    if call.action == "DescribeInstances" and not by_id:
        form["MaxResults"] = _ALL  # moto's own default is a page of 100
    answer = whole(form)
    if answer.status != OK or by_id:
        return answer
    asked = int(call.form.get("MaxResults") or 0)
    size = min(s for s in (asked or int(_ALL), limit or int(_ALL)))
    token = call.form.get("NextToken", "")
    start = _token_offset(token) if token else 0
    if start is None:
        return query_error("InvalidNextToken", f"The token {token} is not valid")
    return _cut_page(answer, SETS[call.action], start, size)


def _cut_page(answer: AwsResponse, name: str, start: int, size: int) -> AwsResponse:
    """Return the answer with the list ``name`` cut to ``size`` items from ``start``, and a nextToken if more follow."""
    root = ET.fromstring(answer.body)  # noqa: S314 - moto's own XML
    listed = next((e for e in root.iter() if local_name(e) == name), None)
    if listed is None:
        return answer
    items = list(listed)
    if start == 0 and len(items) <= size:
        return answer
    for item in items[:start] + items[start + size :]:
        listed.remove(item)
    for old in [e for e in root if local_name(e) == "nextToken"]:
        root.remove(old)
    if start + size < len(items):
        root.append(element("nextToken", text=_page_token(start + size)))
    return AwsResponse(OK, ET.tostring(root, encoding="utf-8"), answer.content_type)


def _page_token(offset: int) -> str:
    return base64.b64encode(f"from {offset}".encode()).decode()


def _token_offset(token: str) -> int | None:
    """Return the list offset that a page token encodes, or None if the token is invalid."""
    try:
        return int(base64.b64decode(token, validate=True).decode().removeprefix("from "))
    except ValueError:
        return None
