"""Reads and writes SSM Parameter Store, where new nodes find the bootstrap token and how to reach the cluster."""

from contextlib import suppress
from datetime import datetime
from typing import TYPE_CHECKING

import msgspec

from agent.aws.errors import Gone, translate_errors
from agent.aws.session import AwsSession

if TYPE_CHECKING:
    from types_boto3_ssm.type_defs import PutParameterRequestTypeDef


class Parameter(msgspec.Struct, frozen=True):
    """One version of a parameter, decrypted. Its repr never shows the value."""

    name: str
    value: str
    version: int
    modified_at: datetime | None

    def __repr__(self) -> str:
        """Leave out the value, which may be a token, because a repr ends up in logs."""
        return f"Parameter(name={self.name!r}, version={self.version})"


class Ssm:
    """Reads and writes single parameters. Failures are raised as ``AwsError``."""

    def __init__(self, session: AwsSession) -> None:
        self._session = session

    def get(self, name: str) -> Parameter | None:
        """Return the parameter's current version, decrypted, or None if it does not exist.

        Raises:
            Denied: ``ssm:GetParameter`` or ``kms:Decrypt`` is not allowed.
        """
        try:
            with translate_errors("ssm:GetParameter"):
                parameter = self._session.client("ssm").get_parameter(Name=name, WithDecryption=True)["Parameter"]
        except Gone:
            return None
        return Parameter(
            name=parameter.get("Name", name),
            value=parameter.get("Value", ""),
            version=parameter.get("Version", 0),
            modified_at=parameter.get("LastModifiedDate"),
        )

    def modified_at(self, name: str) -> datetime | None:
        """Return when an existing parameter was last written. This needs no access to its KMS key."""
        with translate_errors("ssm:GetParameter"):
            return self._session.client("ssm").get_parameter(Name=name)["Parameter"].get("LastModifiedDate")

    def put(self, name: str, value: str, *, secure: bool, description: str = "", kms_key_id: str | None = None) -> int:
        """Create or overwrite a parameter, and return its new version number.

        This is safe to repeat after a lost response: it only adds another version with the same value.

        Args:
            name: The full path, such as ``/joinery/<cluster>/bootstrap-token``.
            value: Up to 4096 bytes.
            secure: Whether to encrypt it (SecureString).
            description: Shown in the AWS console.
            kms_key_id: The key to encrypt with, or None for the account's default SSM key.
        """
        request: PutParameterRequestTypeDef = {
            "Name": name,
            "Value": value,
            "Type": "SecureString" if secure else "String",
            "Overwrite": True,
            # This picks the free Standard tier whatever the account's default is. Unlike "Standard", it also works for
            # an existing advanced parameter, which Parameter Store refuses to downgrade.
            "Tier": "Intelligent-Tiering",
        }
        if description:
            request["Description"] = description
        if secure and kms_key_id:
            request["KeyId"] = kms_key_id
        with translate_errors("ssm:PutParameter"):
            return self._session.client("ssm").put_parameter(**request)["Version"]

    def delete(self, name: str) -> None:
        """Delete a parameter with all its versions. Does nothing if it does not exist."""
        with suppress(Gone), translate_errors("ssm:DeleteParameter"):
            self._session.client("ssm").delete_parameter(Name=name)
