"""What the control plane publishes for nodes that want to join: its endpoint, its CA and its version."""

import base64
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import cache

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding


@dataclass
class ControlPlane:
    """A story may change these. The daemon reads them in its job "facts"."""

    endpoint: str = "10.0.0.10:6443"
    version: str = "v1.36.3"
    ca_number: int = 1
    """Another number gives another CA, with another key."""

    def kubeconfig(self) -> str:
        """Return the kubeconfig in the ConfigMap kube-public/cluster-info."""
        cluster = {"server": f"https://{self.endpoint}", "certificate-authority-data": _ca_data(self.ca_number)}
        return msgspec.json.encode({"clusters": [{"name": "", "cluster": cluster}]}).decode()


@cache
def _ca_data(number: int) -> str:
    """Return a CA certificate as a kubeconfig has it. Ed25519 signs without chance, so each run gets the same one."""
    key = Ed25519PrivateKey.from_private_bytes(number.to_bytes(32))
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "kubernetes")])
    builder = x509.CertificateBuilder(
        issuer_name=name,
        subject_name=name,
        public_key=key.public_key(),
        serial_number=number,
        not_valid_before=datetime(2026, 1, 1, tzinfo=UTC),
        not_valid_after=datetime(2036, 1, 1, tzinfo=UTC),
    )
    return base64.b64encode(builder.sign(key, None).public_bytes(Encoding.PEM)).decode()
