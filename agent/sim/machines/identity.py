"""Obtains the credentials with which a simulated instance joins the sandbox's cluster.

The sandbox is Joinery's simulated AWS and cluster. Its instances make real HTTP requests, so that a wrong token, CA
hash or IAM policy keeps them out, as it would on EC2. ``boot`` uses this module in this order:

1. ``read_bootstrap_token`` reads the bootstrap token from SSM Parameter Store.
2. ``discover_cluster_ca`` fetches the cluster's CA, as `kubeadm join` does.
3. ``NodeKey`` builds the kubelet's CertificateSigningRequest. With ``admission: attested``, the request also carries
   the result of ``sign_identity_proof``.
4. ``write_kubeconfig`` stores the credentials.

``JoinFacts`` are what the userData says about the cluster, such as its endpoint and the hashes of its CA.
"""

import hashlib
import http.client
import json
import re
import ssl
from base64 import b64encode
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat
from cryptography.x509.oid import NameOID

from agent.core.admission.client_certificates import CLIENT_SIGNER
from agent.join.cluster_info import JoinFacts, ca_hashes, extract_ca_bundle
from agent.join.sts_caller_identity import BODY, CONTENT_TYPE
from agent.kube import api_paths
from agent.model.names import CALLER_IDENTITY
from agent.sim.aws.sts import derive_instance_credentials

_TIMEOUT_SECONDS: Final = 5.0
_HTTP_OK: Final = 200
_ACCESS_DENIED_MESSAGE: Final = re.compile(r"perform: (\S+) on resource: (\S+)")
"""Captures the action and the ARN in AWS's "... is not authorized to perform: ACTION on resource: ARN"."""


class JoinFailed(Exception):  # noqa: N818 - named after what happened
    """A step of joining was rejected or failed, and may be retried. The message names the step and the reason."""


class NodeKey:
    """A new private key for one certificate request. The real kubelet also makes one for each."""

    def __init__(self, node_name: str) -> None:
        self._node_name = node_name
        self._key = ec.generate_private_key(ec.SECP256R1())

    @property
    def pem(self) -> str:
        """The private key as PEM."""
        return self._key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()

    @property
    def digest(self) -> str:
        """The SHA-256 of the public key, in hex."""
        public_der = self._key.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
        return hashlib.sha256(public_der).hexdigest()

    def build_csr(self, identity_proof: str = "") -> dict[str, object]:
        """Return a CertificateSigningRequest for a kubelet client certificate for this key.

        Unless ``identity_proof`` is empty, it is attached as an annotation.
        """
        subject = [
            x509.NameAttribute(NameOID.ORGANIZATION_NAME, "system:nodes"),
            x509.NameAttribute(NameOID.COMMON_NAME, f"system:node:{self._node_name}"),
        ]
        x509_csr = x509.CertificateSigningRequestBuilder().subject_name(x509.Name(subject)).sign(self._key, SHA256())
        annotations = {CALLER_IDENTITY: identity_proof} if identity_proof else {}
        return {
            "apiVersion": "certificates.k8s.io/v1",
            "kind": "CertificateSigningRequest",
            "metadata": {"generateName": "csr-", "annotations": annotations},
            "spec": {
                "request": b64encode(x509_csr.public_bytes(Encoding.PEM)).decode(),
                "signerName": CLIENT_SIGNER,
                "usages": ["digital signature", "client auth"],
            },
        }


def discover_cluster_ca(facts: JoinFacts) -> str:
    """Read the cluster's CA bundle from cluster-info, check it against the pinned hashes, and return it in base64.

    Raises:
        JoinFailed: The API server does not respond, cluster-info cannot be read, or its CA is not pinned.
    """
    ca_bundle = extract_ca_bundle(_fetch_cluster_info(facts.endpoint))
    is_pinned = not set(ca_hashes(ca_bundle)).isdisjoint(facts.ca_cert_hashes)
    if not is_pinned:
        raise JoinFailed("cluster CA found in cluster-info matches none of the pinned public keys")
    return ca_bundle


def _fetch_cluster_info(endpoint: str) -> bytes:
    """Return the cluster-info ConfigMap from the API server at ``endpoint`` (host:port), as JSON.

    TLS is not verified, because the CA is not known yet. Like kubeadm, the caller must check the CA against the hashes.
    """
    host, _, port = endpoint.rpartition(":")
    host = host.strip("[]")  # an IPv6 address is in brackets
    unverified = ssl.create_default_context()
    unverified.check_hostname = False
    unverified.verify_mode = ssl.CERT_NONE

    connection = http.client.HTTPSConnection(host, int(port), timeout=_TIMEOUT_SECONDS, context=unverified)
    try:
        connection.request("GET", api_paths.config_maps("kube-public", "cluster-info"))
        response = connection.getresponse()
        body = response.read()
    except (OSError, http.client.HTTPException) as error:
        raise JoinFailed(f"the API server at {endpoint} does not answer: {error}") from error
    finally:
        connection.close()

    if response.status != _HTTP_OK:
        raise JoinFailed(f"cluster-info cannot be read: HTTP {response.status}")
    return body


def read_bootstrap_token(facts: JoinFacts, endpoint: str, instance_id: str) -> str:
    """Read the bootstrap token from Parameter Store at the URL ``endpoint``, with the instance's IAM role.

    Raises:
        JoinFailed: Parameter Store rejects the request or does not respond.
    """
    request = _signed_token_request(facts, endpoint, instance_id)
    url = urlsplit(endpoint)
    connection = http.client.HTTPConnection(url.hostname or "", url.port, timeout=_TIMEOUT_SECONDS)
    try:
        connection.request("POST", "/", request.data, dict(request.headers.items()))
        response = connection.getresponse()
        body = json.loads(response.read() or b"{}")
    except (OSError, http.client.HTTPException, ValueError) as error:
        raise JoinFailed(f"Parameter Store does not answer: {error}") from error
    finally:
        connection.close()

    if response.status != _HTTP_OK:
        missing_permission = ""
        if denial := _ACCESS_DENIED_MESSAGE.search(body.get("message", "")):
            action, arn = denial.groups()
            missing_permission = f": the instance's role may not {action} {arn}"
        raise JoinFailed(f"HTTP {response.status} {body.get('__type', response.reason)}{missing_permission}")
    return str(body["Parameter"]["Value"])


def _signed_token_request(facts: JoinFacts, endpoint: str, instance_id: str) -> AWSRequest:
    """Return a GetParameter request for the token, signed with the instance's credentials."""
    request = AWSRequest(
        "POST",
        endpoint,
        headers={"Content-Type": "application/x-amz-json-1.1", "X-Amz-Target": "AmazonSSM.GetParameter"},
        data=json.dumps({"Name": facts.token_parameter, "WithDecryption": True}).encode(),
    )
    keys = derive_instance_credentials(instance_id)
    SigV4Auth(Credentials(keys.access_key, keys.secret, keys.token), "ssm", facts.region).add_auth(request)
    return request


def sign_identity_proof(facts: JoinFacts, instance_id: str, key_digest: str) -> str:
    """Return proof that this instance owns the key with this digest, in the form of a signed GetCallerIdentity request.

    The proof is the request's access key, date, signature and session token, separated by spaces. Nothing is sent here.
    ``agent.join.sts_caller_identity`` rebuilds the request and has STS check it, so the headers must match those there.
    """
    headers = {"Content-Type": CONTENT_TYPE, "X-Joinery-Cluster": facts.cluster_uid, "X-Joinery-Key": key_digest}
    request = AWSRequest("POST", f"https://sts.{facts.region}.amazonaws.com/", headers=headers, data=BODY)
    keys = derive_instance_credentials(instance_id)
    SigV4Auth(Credentials(keys.access_key, keys.secret, keys.token), "sts", facts.region).add_auth(request)
    _, _, signature = request.headers["Authorization"].rpartition("=")  # the header ends with "Signature=..."
    return " ".join((keys.access_key, request.headers["X-Amz-Date"], signature, keys.token))


def write_kubeconfig(path: Path, facts: JoinFacts, ca_bundle: str, credentials: dict[str, str]) -> None:
    """Write a kubeconfig for the cluster. ``ca_bundle`` is in base64, and ``credentials`` is the ``user`` entry."""
    kubeconfig = {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [
            {
                "name": facts.cluster,
                "cluster": {"server": f"https://{facts.endpoint}", "certificate-authority-data": ca_bundle},
            }
        ],
        "users": [{"name": "kubelet", "user": credentials}],
        "contexts": [{"name": "default", "context": {"cluster": facts.cluster, "user": "kubelet"}}],
        "current-context": "default",
    }
    path.touch(mode=0o600)  # the file must be private before it has the credentials
    path.write_text(json.dumps(kubeconfig))
