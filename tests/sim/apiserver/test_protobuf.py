"""A protobuf request from kubectl decodes to the same object as its YAML."""

import pytest

from agent.sim.apiserver import ADMIN, ApiRequest, ApiRouter
from agent.sim.apiserver.protobuf import MEDIA_TYPE, decode_object

NAMESPACE = bytes.fromhex(
    "6b3873000a0f0a02763112094e616d657370616365121c0a140a0473686f7012001a0022002a0032003800420012001a020a001a002200"
)
"""`kubectl create namespace shop`."""
DEPLOYMENT = bytes.fromhex(
    "6b3873000a150a07617070732f7631120a4465706c6f796d656e7412bc010a230a0377656212001a0473686f7022002a003200380042005a0a0a"
    "0361707012037765621286010800120c0a0a0a0361707012037765621a6c0a1c0a0012001a0022002a003200380042005a0a0a03617070120377"
    "6562124c122e0a056e67696e7812056e67696e782a00320a0a001000185022002a0042006a007200800100880100900100a201001a0032004200"
    "4a0052005800600068008201008a01009a0100c2010022020a00280038001a0c0800100018002000280038001a002200"
)
"""`kubectl create deployment web --image=nginx --replicas=0 --port=80 -n shop`."""


def test_kubectl_creates_a_namespace_and_a_deployment() -> None:
    api = ApiRouter()
    for path, body in (("/api/v1/namespaces", NAMESPACE), ("/apis/apps/v1/namespaces/shop/deployments", DEPLOYMENT)):
        answer = api.handle(ApiRequest("POST", path, body=body, content_type=MEDIA_TYPE, user=ADMIN))
        assert answer.code == 201, answer.body


def test_decoding_includes_set_fields_and_omits_unset_ones() -> None:
    web = decode_object(DEPLOYMENT)
    assert (web["apiVersion"], web["kind"], web["metadata"]["labels"]) == ("apps/v1", "Deployment", {"app": "web"})
    assert web["spec"]["replicas"] == 0, "a pointer, which says that it was meant"
    assert "paused" not in web["spec"]
    [container] = web["spec"]["template"]["spec"]["containers"]
    assert (container["image"], container["ports"]) == ("nginx", [{"containerPort": 80}])


@pytest.mark.parametrize("body", [b"", b"{}", NAMESPACE[:-20], NAMESPACE.replace(b"Namespace", b"Nonespace")])
def test_invalid_protobuf_body_is_rejected(body: bytes) -> None:
    request = ApiRequest("POST", "/api/v1/namespaces", body=body or b"k8s\0", content_type=MEDIA_TYPE, user=ADMIN)
    assert ApiRouter().handle(request).code == 400
