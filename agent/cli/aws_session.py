"""Creates the AWS session of a command."""

import os

from agent.aws.session import AwsSession
from agent.join.userdata import render_options
from agent.settings import Settings


def aws_session(settings: Settings) -> AwsSession:
    """Return an AWS session for the configured region, and export the configured proxies as environment variables.

    botocore and urllib read those variables. Calls to the API server do not use the proxies.
    """
    os.environ.update(render_options(settings).proxies.environment(None))
    return AwsSession(settings.region)
