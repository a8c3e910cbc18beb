"""Keeps the sandbox and the tests away from the user's own AWS account and cluster."""

import os
from collections.abc import Mapping
from typing import Final

_USERS_VARIABLES: Final = ("AWS_", "JOINERY_SETTINGS")
_NO_CONFIGURATION: Final = {
    "AWS_CONFIG_FILE": os.devnull,
    "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
    "AWS_EC2_METADATA_DISABLED": "true",
    "BOTO_CONFIG": os.devnull,
    "KUBECONFIG": os.devnull,
}
"""Without these variables, programs would look in the home folder, in /etc and in the instance's metadata."""

UNSET_AWS_VARIABLES: Final = r"unset AWS_PROFILE $(env | sed -n 's/^\(AWS_[A-Za-z0-9_]*\)=.*/\1/p')"
"""A line for the user's shell. It names one variable, because zsh refuses an ``unset`` without any."""


def isolated(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the environment with no way to the user's credentials, kubeconfig or settings."""
    return {
        name: value for name, value in environment.items() if not name.startswith(_USERS_VARIABLES)
    } | _NO_CONFIGURATION


def isolate_this_process() -> None:
    """Make the environment of this process, and so of those that it starts, an isolated one."""
    for name in os.environ.keys() - isolated(os.environ).keys():
        del os.environ[name]
    os.environ.update(_NO_CONFIGURATION)
