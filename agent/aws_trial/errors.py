"""The error that ends a trial or one of its steps, and the wording of errors on the user's machine."""

from agent.aws.errors import AwsError, NoCredentials


class TrialError(Exception):
    """The trial or its step cannot go on. The message says why, and what to do."""


def describe(error: Exception) -> str:
    """Return an error's message. Errors of AWS are worded anew, because their own advice is about the daemon."""
    if isinstance(error, NoCredentials):
        why = " ".join(str(error.__cause__).split()) if error.code == "CredentialRetrievalError" else error.code
        return (
            f"there are no valid AWS credentials ({why}); log in, or set AWS_PROFILE. "
            "An exported AWS_ACCESS_KEY_ID overrides both, so renew or unset it"
        )
    if isinstance(error, AwsError) and error.denial is not None:
        return f"your credentials may not call {error.denial.action}"
    if isinstance(error, AwsError) and error.__cause__ is not None:
        return str(error.__cause__)
    return str(error) if isinstance(error, TrialError | AwsError | OSError) else repr(error)
