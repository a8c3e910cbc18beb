"""The errors of ``agent.join``. Their messages are shown to users. A Kubernetes or AWS error is kept as the cause."""
# ruff: noqa: N818 - the names are clearer without an Error suffix


class JoinError(Exception):
    """An operation on bootstrap tokens, join facts or userData failed. The message tells the user what to do."""


class LockHeld(JoinError):
    """Another process holds the Lease that guards changes to bootstrap tokens. ``holder`` is its name, or ""."""

    def __init__(self, holder: str, waited_seconds: float) -> None:
        holder_name = holder or "another process"
        super().__init__(
            f"timed out after {waited_seconds:.0f} s waiting for {holder_name} to finish changing Joinery's bootstrap "
            "tokens; try again later"
        )
        self.holder = holder


class LockLost(JoinError):
    """The Lease for bootstrap tokens expired during a change. The next rotation or repair finishes the work."""


class TokenMalformed(JoinError):
    """A string is not a valid bootstrap token. The message omits the string, which may be most of a real token."""


class TokenRejected(JoinError):
    """A new token was created, but the cluster does not accept it. Parameter Store still has the old one."""


class PublishFailed(JoinError):
    """Parameter Store returns a different value than was written to it."""


class NotOurToken(JoinError):
    """The token does not exist or was not created by Joinery, which never changes other tokens."""


class FactsUnavailable(JoinError):
    """The join facts, such as the API server's endpoint and CA, are missing or invalid."""


class UserDataRenderError(JoinError):
    """A userData template or a user's script cannot be rendered into valid userData."""
