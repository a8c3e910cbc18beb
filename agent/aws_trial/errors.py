"""The error that ends a trial or one of its steps, and the wording of errors for the user who runs the trial."""

from agent.aws.errors import AwsError, NoCredentials


class TrialError(Exception):
    """The trial or its step cannot go on. The message says why, and what to do."""


def describe(error: Exception) -> str:
    """Return a message for the user. An ``AwsError`` is reworded, because its own advice is meant for the daemon."""
    if isinstance(error, NoCredentials):
        cause = error.code
        if error.code == "CredentialRetrievalError":
            # A credential process has failed. Its own output says why, and may have several lines.
            cause = " ".join(str(error.__cause__).split())
        return (
            f"there are no valid AWS credentials ({cause}); log in, or set AWS_PROFILE. If AWS_ACCESS_KEY_ID is "
            "exported, it overrides your login and profile, so renew or unset it"
        )
    if isinstance(error, AwsError) and error.denial is not None:
        return f"your credentials have no permission to call {error.denial.action}"
    if isinstance(error, AwsError) and error.__cause__ is not None:
        return str(error.__cause__)  # botocore's original message
    if isinstance(error, TrialError | AwsError | OSError):
        return str(error)
    return repr(error)  # an unexpected error, whose message may be meaningless without its type
