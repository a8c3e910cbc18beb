"""Checks how long the daemon's own credential remains valid."""

from collections.abc import Iterator

from agent.kube.identity import parse_token_claims
from agent.kube.kubeconfig import token_file
from agent.model.reasons import system_reason
from agent.preflight.finding import Finding
from agent.preflight.site import Site

_SOON_SECONDS = 3 * 3600


def check_credential(site: Site) -> Iterator[Finding]:
    """Check that the daemon's ServiceAccount token is readable and not about to expire.

    The result is "unknown" if the kubeconfig names no token file, because only a token's expiry can be read here.
    """
    path = token_file(site.kubeconfig)
    if path is None:
        yield Finding("credential", "unknown", f"{site.kubeconfig} names no token file, so it is not the daemon's own")
        return
    try:
        text = path.read_text()
    except OSError as error:
        yield Finding("credential", "fail", f"{path}: {system_reason(error)}", _renewal_advice())
        return
    found = parse_token_claims(text.strip())
    if found is None:
        yield Finding("credential", "fail", f"{path} does not contain a ServiceAccount token", _renewal_advice())
        return
    left = found.remaining_seconds(site.clock())
    sentence = f"{found.sub}: valid for another {left // 3600} h {left % 3600 // 60} min"
    if left <= 0:
        yield Finding("credential", "fail", f"{found.sub}: expired", _renewal_advice())
    elif left < _SOON_SECONDS:
        yield Finding(
            "credential", "warn", f"{sentence}; the daemon should have renewed it after half a day", "check its log"
        )
    else:
        yield Finding("credential", "ok", sentence)


def _renewal_advice() -> str:
    return "systemctl restart joinery, which creates a new one"
