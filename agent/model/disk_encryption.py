"""Recognizes an instance that was terminated because EC2 could not encrypt its disks, and says what to do.

If EC2 may not use the KMS key, the launch still succeeds, and EC2 terminates the instance a moment later. The only sign
is the instance's state reason:
https://docs.aws.amazon.com/AWSEC2/latest/UserGuide/troubleshooting-launch.html#troubleshooting-launch-internal
"""

from typing import Final

KMS_KEY_ADVICE: Final = (
    "the KMS key of the EBS volumes (the EC2NodeClass's kmsKeyID, or else the account's default key for EBS) is "
    "probably disabled, or not usable by Joinery's IAM role; enable the key and grant that role access "
    "(docs/operate/security.md, Encrypted disks), or set ebs.encrypted: false in the EC2NodeClass's "
    "blockDeviceMappings"
)


def is_kms_key_error(state_reason: str) -> bool:
    """Return whether an instance's state reason suggests that EC2 could not use the KMS key of its disks."""
    return "Client.InternalError" in state_reason or "KMS" in state_reason
