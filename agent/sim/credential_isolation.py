"""Keeps the sandbox and the tests away from the user's real AWS account and cluster.

They launch and terminate instances, and boto3 and kubectl find the user's credentials by themselves. So this module
removes the user's variables from the environment, and points every default configuration file at /dev/null.
"""

import os
from collections.abc import Mapping
from typing import Final

_REMOVED_VARIABLE_PREFIXES: Final = ("AWS_", "JOINERY_SETTINGS")
_EMPTY_CONFIGURATION: Final = {
    "AWS_CONFIG_FILE": os.devnull,
    "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
    "AWS_EC2_METADATA_DISABLED": "true",
    "BOTO_CONFIG": os.devnull,
    "KUBECONFIG": os.devnull,
}
"""Without these variables, programs would look in the home directory, in /etc and in the instance metadata."""

UNSET_AWS_VARIABLES: Final = r"unset AWS_PROFILE $(env | sed -n 's/^\(AWS_[A-Za-z0-9_]*\)=.*/\1/p')"
"""A shell command that unsets all AWS_ variables. It names AWS_PROFILE, because zsh rejects an empty ``unset``."""


def isolated_environment(environment: Mapping[str, str]) -> dict[str, str]:
    """Return a copy of the environment that does not lead to the user's credentials, kubeconfig or settings."""
    harmless = {name: value for name, value in environment.items() if not name.startswith(_REMOVED_VARIABLE_PREFIXES)}
    return harmless | _EMPTY_CONFIGURATION


def isolate_this_process() -> None:
    """Isolate ``os.environ`` in place. Child processes inherit that."""
    removed_names = os.environ.keys() - isolated_environment(os.environ).keys()
    for name in removed_names:
        del os.environ[name]
    os.environ.update(_EMPTY_CONFIGURATION)
