"""Gives commands an AWS session with the daemon's region and proxies, and short descriptions of AWS errors."""

import os

from agent.aws.errors import Denied, NoCredentials
from agent.aws.session import AwsSession
from agent.join.userdata import render_options
from agent.settings import Settings


def aws_session(settings: Settings) -> AwsSession:
    """Return an AWS session for the configured region, and export the configured proxies as environment variables.

    botocore and urllib read those variables. Calls to the Kubernetes API server do not use the proxies.
    """
    proxies = render_options(settings).proxies
    os.environ.update(proxies.environment(None))
    return AwsSession(settings.region)


def short_reason(error: Exception) -> str:
    """Return a phrase that describes the error, without the advice in its message, which is meant for the daemon."""
    if isinstance(error, NoCredentials):
        return "there are no valid AWS credentials"
    if isinstance(error, Denied) and error.denial is not None:
        return f"{error.denial.action} is not allowed"
    return str(error)
