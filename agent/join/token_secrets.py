"""The Kubernetes API calls for bootstrap tokens: reads and writes their Secrets, and tests whether a token works.

``tokens`` defines the format of the Secrets, and ``token_rotation`` decides when to make these calls.
"""

from datetime import datetime

import msgspec

from agent import wire
from agent.join.tokens import (
    NAMESPACE,
    BootstrapToken,
    TokenSecret,
    expiration_patch,
    parse_secret,
    parse_secrets,
    secret_manifest,
    secret_name,
)
from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.errors import Denied, NotFound
from agent.kube.installation.object_kinds import MANAGED_BY, MANAGED_BY_VALUE
from agent.kube.installation.rbac import KUBELET_SIGNER
from agent.kube.service_account_token import whoami
from agent.model.names import BOOTSTRAP_GROUP, KUBEADM_GROUP


class _CsrSpec(msgspec.Struct):
    username: str = ""
    signer_name: str = msgspec.field(default="", name="signerName")


class _CsrStatus(msgspec.Struct, frozen=True):
    conditions: list[msgspec.Raw] | None = None


class _Csr(msgspec.Struct):
    """The fields of a CertificateSigningRequest that show who sent it, and whether it is approved or denied."""

    spec: _CsrSpec
    status: _CsrStatus = _CsrStatus()


class _CsrList(msgspec.Struct):
    items: list[_Csr] | None = None


class TokenApi:
    """Reads and writes bootstrap token Secrets; every error is one of ``agent.kube.errors``."""

    def __init__(self, api: KubeApi) -> None:
        self._api = api

    def list_managed(self) -> tuple[TokenSecret, ...]:
        """Return all tokens that have Joinery's label, newest first."""
        selector = {"labelSelector": f"{MANAGED_BY}={MANAGED_BY_VALUE}"}
        return parse_secrets(self._api.get(api_paths.secrets(NAMESPACE), selector))

    def get(self, token_id: str) -> TokenSecret | None:
        """Return the token with this ID, whoever created it, or None if there is none."""
        try:
            return parse_secret(self._api.get(api_paths.secrets(NAMESPACE, secret_name(token_id))))
        except NotFound:
            return None

    def create(self, token: BootstrapToken, expires_at: datetime, replaces: str) -> None:
        """Create the token's Secret. ``replaces`` is the ID of the previous token, or "".

        The API server accepts the token only once its own watch has seen the Secret.
        """
        self._api.create(api_paths.secrets(NAMESPACE), secret_manifest(token, expires_at, replaces))

    def set_expiry(self, secret: TokenSecret, expires_at: datetime) -> None:
        """Set the token's expiry to ``expires_at``, provided that its Secret is unchanged since it was read.

        Raises:
            Conflict: the Secret has been changed.
            NotFound: the Secret is gone.
        """
        self._api.merge_patch(
            api_paths.secrets(NAMESPACE, secret_name(secret.id)),
            expiration_patch(secret.meta.resource_version, expires_at),
        )

    def delete(self, secret: TokenSecret) -> None:
        """Delete the token's Secret. Does nothing if it is already gone."""
        try:
            self._api.delete(api_paths.secrets(NAMESPACE, secret_name(secret.id)), uid=secret.meta.uid)
        except NotFound:
            return

    def has_pending_csr(self, token_id: str) -> bool:
        """Return whether a kubelet's certificate request that was made with this token is still pending."""
        csrs = msgspec.json.decode(self._api.get(api_paths.csrs()), type=_CsrList).items or ()
        for csr in csrs:
            is_from_token = csr.spec.username == f"system:bootstrap:{token_id}"
            is_pending = not csr.status.conditions
            if is_from_token and csr.spec.signer_name == KUBELET_SIGNER and is_pending:
                return True
        return False

    def rejection(self, token: BootstrapToken) -> str:
        """Return why a node could not join with ``token``, or an empty string if it could.

        Authenticates with the token itself (SelfSubjectReview) to check its user and groups. Also checks that
        kube-public/cluster-info is signed with it, which kubeadm's discovery needs.
        """
        try:
            with self._api.with_bearer(token.text) as token_client:
                user = whoami(token_client)
        except Denied as e:
            return f"the API server does not accept it (HTTP {e.status})"

        if user.username != f"system:bootstrap:{token.id}":
            return f"the API server identifies it as {user.username or 'nobody'}"
        # The token must be in Joinery's group and not in kubeadm's, so that Joinery decides who may join.
        if BOOTSTRAP_GROUP not in user.groups:
            return f"the API server does not authenticate the token as a member of the group {BOOTSTRAP_GROUP}"
        if KUBEADM_GROUP in user.groups:
            return (
                f"the token belongs to the group {KUBEADM_GROUP}, whose certificate requests are approved "
                "automatically, without Joinery's checks"
            )
        if not self._has_signed_cluster_info(token.id):
            return (
                "kube-controller-manager has not signed the ConfigMap kube-public/cluster-info with the token (check "
                "that its bootstrapsigner controller is enabled)"
            )
        return ""

    def _has_signed_cluster_info(self, token_id: str) -> bool:
        """Return whether kube-public/cluster-info has a signature for this token.

        It never gets one if kube-controller-manager runs without its controller ``bootstrapsigner``.
        """
        try:
            cluster_info = self._api.get(api_paths.config_maps("kube-public", "cluster-info"))
        except NotFound:
            return False
        return f"jws-kubeconfig-{token_id}" in wire.config_map_data(cluster_info)
