"""The certificate authority of the simulated cluster.

Clients reach the simulated API server over real TLS, so the cluster needs real certificates: one for the server, one
for each user with a kubeconfig, and one for each kubelet whose CertificateSigningRequest has been approved. As in
Kubernetes, a client certificate's common name (CN) is the user's name, and each organization (O) is one of the groups.
"""

import base64
import binascii
import ipaddress
from datetime import UTC, datetime, timedelta
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from agent.sim.apiserver.http_messages import AUTHENTICATED, AuthenticatedUser

LIFETIME: Final = timedelta(days=365)
_BACKDATED: Final = timedelta(minutes=5)
"""Certificates are valid from this long ago, to allow for slow clocks. The real controller does the same."""

_OID_BY_USAGE: Final = {"client auth": ExtendedKeyUsageOID.CLIENT_AUTH, "server auth": ExtendedKeyUsageOID.SERVER_AUTH}
"""The extended key usages, by their names in a CertificateSigningRequest's ``spec.usages``."""


def _key_pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


class CertificateAndKey:
    """A certificate and its private key, both as PEM."""

    def __init__(self, certificate: bytes, key: bytes) -> None:
        self.certificate = certificate
        self.key = key


class CertificateAuthority:
    """A self-signed certificate authority with a newly generated key, which never leaves the process.

    The validity of every certificate counts from ``now``, by default the time at which the authority is created.
    """

    def __init__(self, now: datetime | None = None) -> None:
        # TLS checks validity against the wall clock, so the API's own clock is not used here.
        self._now = now or datetime.now(UTC)
        self._key = ec.generate_private_key(ec.SECP256R1())
        self._name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "kubernetes")])

        key_usage = x509.KeyUsage(
            digital_signature=True,
            key_encipherment=True,
            key_cert_sign=True,
            content_commitment=False,
            data_encipherment=False,
            key_agreement=False,
            crl_sign=False,
            encipher_only=False,
            decipher_only=False,
        )
        builder = self._builder(self._name, self._key.public_key(), LIFETIME * 10)
        builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        builder = builder.add_extension(key_usage, critical=True)
        self._certificate = builder.sign(self._key, hashes.SHA256())

    @property
    def pem(self) -> str:
        """The authority's certificate as PEM."""
        return self._certificate.public_bytes(Encoding.PEM).decode()

    def server(self) -> CertificateAndKey:
        """Issue a certificate and key for the API server on loopback."""
        alternative_names = [
            x509.IPAddress(ipaddress.ip_address("127.0.0.1")),
            x509.DNSName("localhost"),
            x509.DNSName("kubernetes.default.svc"),
        ]
        key = ec.generate_private_key(ec.SECP256R1())
        subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "kube-apiserver")])
        builder = self._builder(subject, key.public_key(), LIFETIME)
        builder = builder.add_extension(x509.SubjectAlternativeName(alternative_names), critical=False)
        return CertificateAndKey(self._sign_to_pem(builder, ["server auth"]), _key_pem(key))

    def client(self, user: AuthenticatedUser) -> CertificateAndKey:
        """Issue a client certificate and key for the user, with the user's name and groups as its subject."""
        # ``user_of_certificate`` adds system:authenticated back.
        groups = [group for group in user.groups if group != AUTHENTICATED]
        organizations = [x509.NameAttribute(NameOID.ORGANIZATION_NAME, group) for group in groups]
        subject = x509.Name([*organizations, x509.NameAttribute(NameOID.COMMON_NAME, user.name)])
        key = ec.generate_private_key(ec.SECP256R1())
        builder = self._builder(subject, key.public_key(), LIFETIME)
        return CertificateAndKey(self._sign_to_pem(builder, ["client auth"]), _key_pem(key))

    def sign(self, request: str, usages: list[str], lifetime_seconds: int | None) -> str:
        """Issue the certificate for a CertificateSigningRequest, and return it as base64 of PEM.

        The arguments are the spec's ``request``, ``usages`` and ``expirationSeconds``, which defaults to ``LIFETIME``.
        Only the subject and the public key are taken from the request, and none of its extensions.
        """
        csr = parse_request(request)
        lifetime = timedelta(seconds=lifetime_seconds) if lifetime_seconds else LIFETIME
        key = csr.public_key()
        # ``_builder`` is typed for elliptic-curve keys, but works as well for an RSA key, which has a ``key_size``.
        assert isinstance(key, ec.EllipticCurvePublicKey) or hasattr(key, "key_size")
        builder = self._builder(csr.subject, key, lifetime)  # type: ignore[arg-type]
        return base64.b64encode(self._sign_to_pem(builder, usages)).decode()

    def _builder(
        self, subject: x509.Name, key: ec.EllipticCurvePublicKey, lifetime: timedelta
    ) -> x509.CertificateBuilder:
        """Return a builder for a certificate from this authority, with subject, key and validity filled in."""
        return (
            x509.CertificateBuilder()
            .subject_name(subject)
            .issuer_name(self._name)
            .public_key(key)
            .serial_number(x509.random_serial_number())
            .not_valid_before(self._now - _BACKDATED)
            .not_valid_after(self._now + lifetime)
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key()), critical=False)
        )

    def _sign_to_pem(self, builder: x509.CertificateBuilder, usages: list[str]) -> bytes:
        """Return the signed certificate as PEM. Usages other than client and server authentication are ignored."""
        oids = [_OID_BY_USAGE[usage] for usage in usages if usage in _OID_BY_USAGE]
        builder = builder.add_extension(x509.ExtendedKeyUsage(oids), critical=False)
        return builder.sign(self._key, hashes.SHA256()).public_bytes(Encoding.PEM)


def parse_request(request: str) -> x509.CertificateSigningRequest:
    """Parse the ``spec.request`` of a CertificateSigningRequest. Raises ValueError if it is malformed."""
    try:
        return x509.load_pem_x509_csr(base64.b64decode(request, validate=True))
    except binascii.Error as error:
        raise ValueError("the request is not base64") from error


def user_of_certificate(der: bytes) -> AuthenticatedUser:
    """Return the user that a DER-encoded client certificate names. TLS must already have verified the certificate."""
    subject = x509.load_der_x509_certificate(der).subject
    common_names = _attribute_values(subject, NameOID.COMMON_NAME)
    groups = _attribute_values(subject, NameOID.ORGANIZATION_NAME)
    user_name = common_names[0] if common_names else ""
    return AuthenticatedUser(user_name, (*groups, AUTHENTICATED))


def _attribute_values(subject: x509.Name, oid: x509.ObjectIdentifier) -> list[str]:
    return [str(attribute.value) for attribute in subject.get_attributes_for_oid(oid)]
