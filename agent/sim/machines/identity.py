"""A machine's credentials for joining: the cluster's CA, the token, a key, a certificate request and kubeconfigs."""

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
from agent.sim.aws.sts import instance_keys

CONNECT_SECONDS: Final = 5.0
OK: Final = 200
_DENIED: Final = re.compile(r"perform: (\S+) on resource: (\S+)")


class JoinFailed(Exception):  # noqa: N818 - named after what happened
    """A step of joining was refused or failed; the message names the step and the reason."""


class NodeKey:
    """A private key for one certificate request; kubelet makes a new one for each."""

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
        public = self._key.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
        return hashlib.sha256(public).hexdigest()

    def request(self, proof: str = "") -> dict[str, object]:
        """Return a CertificateSigningRequest for a kubelet client certificate for this key.

        ``proof`` of the instance's identity, if given, is attached as an annotation.
        """
        subject = [
            x509.NameAttribute(NameOID.ORGANIZATION_NAME, "system:nodes"),
            x509.NameAttribute(NameOID.COMMON_NAME, f"system:node:{self._node_name}"),
        ]
        built = x509.CertificateSigningRequestBuilder().subject_name(x509.Name(subject)).sign(self._key, SHA256())
        return {
            "apiVersion": "certificates.k8s.io/v1",
            "kind": "CertificateSigningRequest",
            "metadata": {"generateName": "csr-", "annotations": {CALLER_IDENTITY: proof} if proof else {}},
            "spec": {
                "request": b64encode(built.public_bytes(Encoding.PEM)).decode(),
                "signerName": CLIENT_SIGNER,
                "usages": ["digital signature", "client auth"],
            },
        }


def discover(facts: JoinFacts) -> str:
    """Read the cluster's CA bundle from cluster-info, check it against the pinned hashes, and return it in base64.

    Raises:
        JoinFailed: The API server does not answer, cluster-info cannot be read, or its CA is not pinned.
    """
    host, _, port = facts.endpoint.rpartition(":")
    unverified = ssl.create_default_context()
    unverified.check_hostname = False
    unverified.verify_mode = ssl.CERT_NONE  # the CA is checked against the pinned hashes below, as kubeadm does
    connection = http.client.HTTPSConnection(host.strip("[]"), int(port), timeout=CONNECT_SECONDS, context=unverified)
    try:
        connection.request("GET", api_paths.config_maps("kube-public", "cluster-info"))
        answer = connection.getresponse()
        body = answer.read()
    except (OSError, http.client.HTTPException) as error:
        raise JoinFailed(f"the API server at {facts.endpoint} does not answer: {error}") from error
    finally:
        connection.close()
    if answer.status != OK:
        raise JoinFailed(f"cluster-info cannot be read: HTTP {answer.status}")
    authority = extract_ca_bundle(body)
    if not set(ca_hashes(authority)) & set(facts.ca_cert_hashes):
        raise JoinFailed("cluster CA found in cluster-info matches none of the pinned public keys")
    return authority


def read_parameter(facts: JoinFacts, endpoint: str, instance_id: str) -> str:
    """Read the bootstrap token from Parameter Store, with the credentials of the instance's role.

    Raises:
        JoinFailed: Parameter Store refuses or does not answer.
    """
    signed = _signed_token_request(facts, endpoint, instance_id)
    host = urlsplit(endpoint)
    connection = http.client.HTTPConnection(host.hostname or "", host.port, timeout=CONNECT_SECONDS)
    try:
        connection.request("POST", "/", signed.data, dict(signed.headers.items()))
        answer = connection.getresponse()
        body = answer.read()
        found = json.loads(body or b"{}")
    except (OSError, http.client.HTTPException, ValueError) as error:
        raise JoinFailed(f"Parameter Store does not answer: {error}") from error
    finally:
        connection.close()
    if answer.status != OK:
        denied = _DENIED.search(found.get("message", ""))
        right = f": the instance's role may not {denied[1]} {denied[2]}" if denied else ""
        raise JoinFailed(f"HTTP {answer.status} {found.get('__type', answer.reason)}{right}")
    return str(found["Parameter"]["Value"])


def caller_identity(facts: JoinFacts, instance_id: str, digest: str) -> str:
    """Return proof that this instance owns the key with this digest: a signed GetCallerIdentity call for STS to check.

    The proof is the call's access key, date, signature and session token, separated by spaces.
    """
    headers = {"Content-Type": CONTENT_TYPE, "X-Joinery-Cluster": facts.cluster_uid, "X-Joinery-Key": digest}
    request = AWSRequest("POST", f"https://sts.{facts.region}.amazonaws.com/", headers=headers, data=BODY)
    keys = instance_keys(instance_id)
    SigV4Auth(Credentials(keys.access_key, keys.secret, keys.token), "sts", facts.region).add_auth(request)
    signature = request.headers["Authorization"].rpartition("=")[2]
    return " ".join((keys.access_key, request.headers["X-Amz-Date"], signature, keys.token))


def _signed_token_request(facts: JoinFacts, endpoint: str, instance_id: str) -> AWSRequest:
    """Return a GetParameter request for the token, signed with the instance's credentials."""
    request = AWSRequest(
        "POST",
        endpoint,
        headers={"Content-Type": "application/x-amz-json-1.1", "X-Amz-Target": "AmazonSSM.GetParameter"},
        data=json.dumps({"Name": facts.token_parameter, "WithDecryption": True}).encode(),
    )
    keys = instance_keys(instance_id)
    SigV4Auth(Credentials(keys.access_key, keys.secret, keys.token), "ssm", facts.region).add_auth(request)
    return request


def write_kubeconfig(path: Path, facts: JoinFacts, authority: str, user: dict[str, str]) -> Path:
    """Write a kubeconfig (mode 0600) for the cluster with the credentials in ``user``, and return its path."""
    document = {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [
            {
                "name": facts.cluster,
                "cluster": {"server": f"https://{facts.endpoint}", "certificate-authority-data": authority},
            }
        ],
        "users": [{"name": "kubelet", "user": user}],
        "contexts": [{"name": "default", "context": {"cluster": facts.cluster, "user": "kubelet"}}],
        "current-context": "default",
    }
    path.touch(mode=0o600)
    path.write_text(json.dumps(document))
    return path
