"""Removes secrets from old userData, because manifests end up in Git, in tickets and in the cluster.

A join token is no longer needed and becomes ``REMOVED``. Any other secret becomes ``REMOVED_SECRET``. A node class that
contains this placeholder is not used, so that a password never turns into a word that everybody knows.
"""

import base64
import re
from typing import Any, Final

from agent.manifests.userdata_checks import cloud_init
from agent.manifests.userdata_checks.shell_scripts import REMOVED_SECRET, TOKEN

REMOVED: Final = "REMOVED"
_NAME: Final = (
    r"(?:token|secret|password|(?<!no)passwd|passphrase|[_.-]pass|_private|key-data|\bauth"
    r"|(?:api|access|secret|private|license|certificate|auth|activation)[_-]?key|activation-code)"
)
_VALUE: Final = r"""(?P<value>(?<=")[^"\n]+(?=")|(?<=')[^'\n]+(?=')|[^\s"'\\;|&,)}]+)"""
_SECRET_PATTERNS: Final = tuple(
    re.compile(pattern, re.IGNORECASE)
    for pattern in (
        rf"""(?<![\w./$:{{-])(?P<name>[\w.-]*{_NAME})\\?["']?(?: = |=|: +|:(?=["']))\\?["']?{_VALUE}""",
        rf"""(?<![\w-])(?P<name>--[\w-]*{_NAME})(?:[ \t]|\\\n)+["']?{_VALUE}""",
        rf"""(?P<name>\blogin\b[^\n|;&]* -p|\bcurl\b[^\n|;&]* (?:-u|--user)) +["']?{_VALUE}""",
        rf"""(?P<name>\bconfigure set \S*{_NAME}) +["']?{_VALUE}""",
        rf"""(?P<name>Authorization: *(?:Bearer|Basic|token)) +{_VALUE}""",
        r"""(?P<name>://)[^\s/:@]+:(?P<value>[^\s/@]+)@""",
        r"""(?P<name>\becho) +(?:-n +)?["']?(?:[\w-]+:)?(?P<value>[^\s"']+)["']? *\|.*(?:chpasswd|password-stdin)""",
    )
)
"""Patterns that find a secret: after its name, in a flag, in a header or URL, or piped into a program."""
_KEY: Final = re.compile(rf"{_NAME}$|^chpasswd$", re.IGNORECASE)
_NO_SECRET: Final = re.compile(r"[$`/<{|>*\[-]|(true|false|yes|no|null|none|REMOVED\w*)$", re.IGNORECASE)
"""Matches values that are not secrets: those read at boot, paths, and the like."""
_JOINS: Final = re.compile(
    r"(k3s|k0s|rke2?|rancher|cattle|join|bootstrap|kubeadm|discovery).*(token|secret)", re.IGNORECASE
)
_RANCHER_TOKEN: Final = re.compile(r"\bK10[0-9a-f]{16,}::[\w.:-]+")
_PRIVATE_KEY: Final = re.compile(r"-----BEGIN [A-Z ]*PRIVATE KEY.*?-----END [A-Z ]*PRIVATE KEY[A-Z ]*-----", re.DOTALL)
_VENDOR_KEY: Final = re.compile(r"\b(AKIA[A-Z0-9]{16}|gh[pos]_\w{30,}|glpat-[\w-]{20,}|xox[abp]-[\w-]{20,})\b")
_BASE64: Final = re.compile(r"(?<![\w+/])[A-Za-z0-9+/]{24,}(?:\n[A-Za-z0-9+/]{24,})*(?:\n[A-Za-z0-9+/]+=+|=*)")


class Redaction:
    """Removes the secrets of one userData."""

    def __init__(self, whole: str, *, is_foreign: bool) -> None:
        """Find the shell variables that hold secrets. A variable's use decides that, not its name.

        Args:
            whole: All scripts and files of the userData, as one text.
            is_foreign: Whether the userData joins another distribution, such as k3s. If so, any ``token`` is treated as
                a secret.
        """
        self._is_foreign = is_foreign
        self._variables = {
            variable[1]: self._placeholder_for(found["name"])
            for place in _SECRET_PATTERNS
            for found in place.finditer(whole)
            if (variable := re.fullmatch(r"\$\{?(\w+)\}?", found["value"]))
        }

    def text(self, text: str) -> str:
        """Return the text with its secrets replaced by placeholders. Line numbers stay the same."""
        text = _RANCHER_TOKEN.sub(REMOVED, TOKEN.sub(REMOVED, text))
        text = _PRIVATE_KEY.sub(lambda found: REMOVED_SECRET + "\n" * found[0].count("\n"), text)
        for name, replacement in self._variables.items():
            text = _replace_values(re.compile(rf"""\b{name}=["']?{_VALUE}"""), text, replacement)
        for place in _SECRET_PATTERNS:
            text = place.sub(lambda found: _with_value(found, self._placeholder_for(found["name"])), text)
        return _BASE64.sub(self._redact_base64, _VENDOR_KEY.sub(REMOVED_SECRET, text))

    def values(self, value: Any, key: str = "") -> Any:  # noqa: ANN401 - any value of YAML, JSON or TOML
        """Return a YAML, JSON or TOML value with its secrets replaced by placeholders, at any depth."""
        if _KEY.search(key) and (key == "chpasswd" or _is_literal(value)):
            return REMOVED_SECRET
        if isinstance(value, dict):
            return {name: self.values(inner, str(name)) for name, inner in value.items()}
        if isinstance(value, list):
            return [self.values(item) for item in value]
        return self.text(value) if isinstance(value, str) else value

    def _placeholder_for(self, name: str) -> str:
        is_plain = re.fullmatch(r"(--)?((agent|node|cluster|server)[_-])?token", name, re.IGNORECASE)
        return REMOVED if _JOINS.search(name) or (self._is_foreign and is_plain) else REMOVED_SECRET

    def _redact_base64(self, found: re.Match[str]) -> str:
        """Return the matched base64 text with its secrets removed. Text without secrets is returned unchanged."""
        try:
            inner = cloud_init.decoded(found[0])
        except cloud_init.UserDataFault:
            inner = None
        if inner is None or (clean := self.text(inner)) == inner:
            return found[0]
        encoded = REMOVED_SECRET if REMOVED_SECRET in clean else base64.b64encode(clean.encode()).decode()
        return encoded + "\n" * found[0].count("\n")


def _is_literal(value: object) -> bool:
    return isinstance(value, str | int) and not isinstance(value, bool) and value != ""


def _replace_values(place: re.Pattern[str], text: str, replacement: str) -> str:
    return place.sub(lambda found: _with_value(found, replacement), text)


def _with_value(found: re.Match[str], replacement: str) -> str:
    """Return the matched text with its ``value`` group replaced, unless that value is not a secret."""
    if _NO_SECRET.match(found["value"]) or ":$" in found["value"]:
        return found[0]
    start, end = (position - found.start() for position in found.span("value"))
    return found[0][:start] + replacement + found[0][end:]
