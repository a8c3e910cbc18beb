"""Errors of SSH connections. The type gives the cause, and the message tells the user what to do."""
# ruff: noqa: N818 - the names are clearer without an Error suffix


class SshError(Exception):
    """A host cannot be reached over SSH, or a command on it failed."""


class Unreachable(SshError):
    """No SSH server responds at the address."""


class UnknownHost(SshError):
    """The host's key is not in the known_hosts file, so the host's identity cannot be verified."""


class HostKeyChanged(SshError):
    """The host's key differs from the one in the known_hosts file."""


class LoginRejected(SshError):
    """The host does not accept the user or the keys."""


class NotRoot(SshError):
    """The user cannot become root without a password."""


class ConnectionLost(SshError):
    """The connection ended before the command did, so its result is unknown."""
