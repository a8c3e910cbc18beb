"""Removes secrets from old userData, because manifests end up in Git, in tickets and in the cluster.

A secret is recognized by its name, by its place in a URL or a command, or by its form. A join token is no longer needed
and becomes ``REMOVED``. Any other secret becomes ``REMOVED_SECRET``. A node class that contains this placeholder is not
used, so that a password never turns into a word that everybody knows.

Each pattern starts only at the beginning of a word or looks a limited distance ahead, so the time stays linear.
"""

import base64
import re
from collections.abc import Iterator
from typing import Any, Final
from urllib.parse import quote, unquote

from agent.manifests.userdata_checks import cloud_init
from agent.manifests.userdata_checks.shell_scripts import REMOVED_SECRET, TOKEN
from agent.migration.userdata.random_literals import CHECKS_OR_PINS, random_literals
from agent.migration.userdata.secret_names import is_secret_name

REMOVED: Final = "REMOVED"

_NAME: Final = r"(?P<name>[\w.-]++)"
_BEFORE_NAMED_VALUE: Final = tuple(
    re.compile(pattern, re.IGNORECASE | re.MULTILINE)
    for pattern in (
        # NAME=value, name: value, "name": "value" and 'name' => 'value', but not a label or a path such as a.io/name.
        rf"""(?<![\w./$-])(?<!\$\{{){_NAME}\\?["']?(?: ?=> ?| += +|=|: +|:(?=\\?["']))""",
        rf"\$\{{{_NAME}:?[-=]",  # ${NAME:-value}
        r"(?<![\w-])(?P<name>--?[a-z][\w-]++)(?:[ \t]|\\\n)++(?!-)",  # --name value
        rf"\bset +{_NAME} +",  # aws configure set name value
        rf"""(?:-H|--header) +["']?{_NAME}:(?! )""",
        rf"<{_NAME}>",  # XML
        r"""\blogin +\S{1,100}\s+(?P<name>password) +""",  # .netrc
    )
)
"""Each matches up to a value, which is a secret if the group ``name`` says so."""

_ARGUMENTS: Final = r"(?:\\\n|[^\n|;&]){0,300}?"
_USER_AND_COLON: Final = r"""(?:["']?[^\s"':]{1,100}:)"""
_READER_OF_STDIN: Final = r"(?:passwd\b|password-stdin|with-token)"
_BEFORE_SECRET: Final = tuple(
    re.compile(pattern, re.MULTILINE)
    for pattern in (
        rf"\b(?:mysql|mariadb)[\w-]{{0,10}}\b{_ARGUMENTS}\s-p(?=\S)",  # After a space, the next word is a database.
        rf"\b(?:login|sshpass|mongo\w{{0,7}}|useradd|usermod)\b{_ARGUMENTS}\s-p *",
        rf"\bredis-cli\b{_ARGUMENTS}\s-a *",
        rf"\bldap[a-z]{{3,6}}\b{_ARGUMENTS}\s-w *",
        rf"\b(?:curl|ctr|crictl)\b{_ARGUMENTS}\s(?:-[a-zA-Z]{{0,5}}u *|--(?:proxy-)?user[ =]){_USER_AND_COLON}",
        r"\b(?:(?:pro|ua) +attach|vault +login|requirepass|masterauth) +(?![\w-]{1,20}=)",
        r"(?i:\bAuthorization: *[a-z]{3,12}) +",
        r"\s-pass(?:in|out)? +pass:",  # openssl
        rf"\bsmbclient\b{_ARGUMENTS}\s-U *[^\s%]{{1,100}}%",
        r"(?i:\b(?:IDENTIFIED BY|PASSWORD)) +(?=')",  # SQL
        (
            rf"""\b(?:echo|printf) +(?:-[ne] +|["']?%s(?:\\n)?["']? +)?{_USER_AND_COLON}?"""
            rf"(?=[^\n|]{{1,300}}\|[^\n]{{0,300}}?{_READER_OF_STDIN})"
        ),
        rf"{_READER_OF_STDIN}{_ARGUMENTS}<<(?:< *{_USER_AND_COLON}?|[^\n<]{{1,20}}\n{_USER_AND_COLON})",
    )
)
"""Each matches up to a value that is a secret because of its place in a command."""

_URL_CREDENTIALS: Final = tuple(
    re.compile(pattern)
    for pattern in (
        # [user]:password@host, also without a scheme. A port with a path, and an image's tag with a digest, are none.
        r"""(?<![^\s"'=/])[\w.%${}-]{0,100}:(?!//|\d+/)(?P<value>[^\s"',]{1,300})@(?!sha\d+:)(?=[\w$\[])""",
        # A token in place of the user.
        r"""(?<!ssh)://(?P<value>(?=[a-z_-]{0,15}[^a-z_@-]|[^@]{16})[^\s"'/:@]{8,300}):?@""",
    )
)

_QUOTE: Final = re.compile(r"""\\?["']""")
_DEFAULT_OF_VARIABLE: Final = re.compile(r"\$\{\w+:?[-=]")
_QUOTED_VALUE: Final = re.compile(r"""(?<=\\")[^"\n]+(?=\\")|(?<=")(?:\\.|[^"\\\n])+(?=")|(?<=')[^'\n]+(?=')""")
_BARE_VALUE: Final = re.compile(r"""(?:\\[^\s"'n]|[^\s"'\\;|&,)}<>`]|,(?![\w.-]{1,40}=|[\s"']|$))+""")
"""A comma ends it only before the next option, as in ``password=a,vers=3``."""
_REST_OF_SETTING: Final = re.compile(r"(?: +[^\s#;|&>\\'\"]++){1,20}$", re.MULTILINE)
_VARIABLE: Final = re.compile(r"\$\{?(\w+)")
_SWITCH: Final = r"true|false|yes|no|on|off|null|none|required|optional|enabled|disabled"
_NO_SECRET: Final = re.compile(
    rf"""["']?[$`]|\{{\{{|[~.]?/|%s|(?:{_SWITCH}|REMOVED\w*|\w{{1,63}}:(?:Prefer)?No(?:Schedule|Execute))(?![^\s"',;)}}\\])""",
    re.IGNORECASE,
)
"""Matches the start of values that are not secrets: those read at boot, paths, switches and taints."""
_SYNTAX: Final = re.compile(r"[<{|>*\[(]|-[\s-]|[a-z_.]{1,60}[(\[]")
"""Matches the start of a list, a block, another flag or a function call. In quotes, these may begin a secret."""
_NO_SECRET_SETTING: Final = re.compile(rf"(?:{_SWITCH}|REMOVED\w*|/[\w./-]+|\{{\{{.*|)", re.IGNORECASE)
"""The same for a whole value of YAML, JSON or TOML, in which a dollar sign means nothing."""
_JOIN_TOOL: Final = re.compile(r"k3s|k0s|rke|rancher|cattle|join|bootstrap|kubeadm|discovery", re.IGNORECASE)

_RANCHER_TOKEN: Final = re.compile(r"\bK10[0-9a-f]{16,}::[\w.:-]+")
_PEM_BODY: Final = r"(?:(?!-----).)*+"
_SECRET_BY_FORM: Final = re.compile(
    rf"-----BEGIN [A-Z ]{{0,20}}PRIVATE KEY[A-Z ]{{0,10}}-----{_PEM_BODY}-----END [A-Z ]{{0,40}}-----"
    r"|\b(?:A[KS]IA[A-Z0-9]{16}\b|gh[pos]_\w{30,}|glpat-[\w-]{20,}|xox[abp]-[\w-]{20,})"
    r"|\\?\$(?:1|2[aby]|5|6|y|apr1)\\?\$[\w./$=\\]{20,}",  # A password's hash, as in /etc/shadow.
    re.DOTALL,
)
_PUBLIC_KEY: Final = (
    rf"-----BEGIN [A-Z ]{{0,20}}(?:CERTIFICATE|PUBLIC KEY)[A-Z ]{{0,10}}-----{_PEM_BODY}-----END"
    r"|\b(?:ssh-(?:rsa|ed25519|dss)|nistp\d{3})(?:@openssh\.com)? +AAAA[\w+/]+"
)
_BASE64: Final = r"(?<![\w+/])[A-Za-z0-9+/]{24,}(?:\n[A-Za-z0-9+/]{24,})*(?:\n[A-Za-z0-9+/]+=+|=*)"
_PUBLIC_KEY_OR_BASE64: Final = re.compile(rf"(?P<public>{_PUBLIC_KEY})|{_BASE64}", re.DOTALL)
_ASSIGNED_VARIABLE: Final = re.compile(r"""(\w+)=["']?\Z""")
_LONGEST_NAME: Final = 100

_Replacement = tuple[int, int, str]
"""The start and end of a part of a text, and what takes its place."""


class SecretRedactor:
    """Removes the secrets of one userData."""

    def __init__(self, whole: str, *, is_foreign: bool) -> None:
        """Find the shell variables that hold secrets or checksums because of how they are used.

        Args:
            whole: All scripts and files of the userData, as one text.
            is_foreign: Whether the userData joins another distribution, such as k3s. If so, any ``token`` is treated as
                a secret.
        """
        self._is_foreign = is_foreign
        self._placeholder_by_variable: dict[str, str] = {}
        for position, placeholder in list(self._places_of_secrets(whole)):
            variable = _VARIABLE.match(whole, _after_quote(whole, position))
            if variable is not None:
                self._placeholder_by_variable[variable[1]] = placeholder
        self._checksum_variables: set[str] = set()
        for line in whole.split("\n"):
            if CHECKS_OR_PINS.search(line):
                self._checksum_variables.update(_VARIABLE.findall(line))

    def text(self, text: str) -> str:
        """Return the text with its secrets replaced by placeholders. Line numbers stay the same."""
        text = _RANCHER_TOKEN.sub(REMOVED, TOKEN.sub(REMOVED, text))
        text = _replaced(text, [(*secret.span(), REMOVED_SECRET) for secret in _SECRET_BY_FORM.finditer(text)])
        text = _replaced(text, list(self._secret_values(text)))
        return _replaced(text, list(self._encoded_and_random_secrets(text)))

    def values(self, value: Any, key: str = "") -> Any:  # noqa: ANN401 - any value of YAML, JSON or TOML
        """Return a YAML, JSON or TOML value with its secrets replaced by placeholders, at any depth."""
        if key == "chpasswd":
            return REMOVED_SECRET
        if isinstance(value, dict):
            return {name: self.values(inner, str(name)) for name, inner in value.items()}
        if isinstance(value, list):
            return [self.values(item, key) for item in value]
        if isinstance(value, str | int) and is_secret_name(key) and not _NO_SECRET_SETTING.fullmatch(str(value)):
            return REMOVED_SECRET
        if not isinstance(value, str):
            return value
        if value.startswith("data:,"):  # An Ignition file, whose percent signs would hide its words.
            content = unquote(value)
            redacted = self.text(content)
            return value if redacted == content else quote(redacted, safe=":,")
        # The key may say that a random-looking value is a checksum.
        is_unchanged = self.text(f"{key}: {value}") == f"{key}: {value}"
        return value if is_unchanged else self.text(value)

    def _places_of_secrets(self, text: str) -> Iterator[tuple[int, str]]:
        """Yield each position at which a secret would begin if the value there is a literal, with its placeholder."""
        for pattern in _BEFORE_NAMED_VALUE:
            for match in pattern.finditer(text):
                name = match["name"]
                if name in self._placeholder_by_variable:
                    yield match.end(), self._placeholder_by_variable[name]
                elif is_secret_name(name):
                    yield match.end(), self._placeholder_for(name)
        for pattern in _BEFORE_SECRET:
            for match in pattern.finditer(text):
                yield match.end(), REMOVED_SECRET
        for pattern in _URL_CREDENTIALS:
            for match in pattern.finditer(text):
                if match["value"].startswith("$"):
                    yield match.start("value"), REMOVED_SECRET

    def _secret_values(self, text: str) -> Iterator[_Replacement]:
        """Yield the values that are secrets because of their name or their place."""
        last_end = 0
        for position, placeholder in sorted(self._places_of_secrets(text)):
            span = _literal_at(text, position) if position >= last_end else None
            if span is not None:
                last_end = span[1]
                yield *span, placeholder
        for pattern in _URL_CREDENTIALS:
            for match in pattern.finditer(text):
                if not match["value"].startswith(("$", "{{", REMOVED)):
                    yield *match.span("value"), REMOVED_SECRET

    def _encoded_and_random_secrets(self, text: str) -> Iterator[_Replacement]:
        """Yield base64 text that has secrets in it, and the random-looking literals outside public keys."""
        readable: list[_Replacement] = []
        for match in _PUBLIC_KEY_OR_BASE64.finditer(text):
            replacement = match[0] if match["public"] else self._redacted_base64(match[0])
            if replacement is None:
                continue
            readable.append((*match.span(), re.sub(r"[^\n]", " ", match[0])))
            if replacement != match[0]:
                yield *match.span(), replacement
        # Blanks keep the positions of everything else.
        for literal in random_literals(_replaced(text, readable)):
            variable = _ASSIGNED_VARIABLE.search(text[max(0, literal.start() - _LONGEST_NAME) : literal.start()])
            is_checksum = variable is not None and variable[1] in self._checksum_variables and _is_hex(literal[0])
            if not is_checksum:
                yield *literal.span(), REMOVED_SECRET

    def _redacted_base64(self, encoded: str) -> str | None:
        """Return base64 text without the secrets in it, or None if it does not encode a readable text."""
        try:
            text = cloud_init.decoded(encoded)
        except cloud_init.InvalidUserData:
            return None
        if text is None:
            return None
        redacted = self.text(text)
        if redacted != text:
            return REMOVED_SECRET if REMOVED_SECRET in redacted else base64.b64encode(redacted.encode()).decode()
        # A single word, such as user:password, is encoded to hide it.
        return encoded if len(text.split()) > 1 else None

    def _placeholder_for(self, name: str) -> str:
        is_join_token = _JOIN_TOOL.search(name) and re.search(r"token|secret", name, re.IGNORECASE)
        is_plain_token = re.fullmatch(r"(--)?((agent|node|cluster|server)[_-])?token", name, re.IGNORECASE)
        return REMOVED if is_join_token or (self._is_foreign and is_plain_token) else REMOVED_SECRET


def _after_quote(text: str, position: int) -> int:
    quote_mark = _QUOTE.match(text, position)
    return position if quote_mark is None else quote_mark.end()


def _literal_at(text: str, position: int) -> tuple[int, int] | None:
    """Return the start and end of the value at this position, or None if that value cannot be a secret."""
    start = _after_quote(text, position)
    default = _DEFAULT_OF_VARIABLE.match(text, start)
    if default is not None:
        start = _after_quote(text, default.end())
    is_quoted = text.endswith(("'", '"'), position, start)
    if _NO_SECRET.match(text, start) or (not is_quoted and _SYNTAX.match(text, start)):
        return None
    value = (_QUOTED_VALUE.match(text, start) if is_quoted else None) or _BARE_VALUE.match(text, start)
    if value is None:
        return None
    # In YAML and INI files, a value without quotes may have several words.
    is_setting = start == position and text.endswith((": ", "= "), 0, start)
    more_words = _REST_OF_SETTING.match(text, value.end()) if is_setting else None
    return start, (more_words or value).end()


def _is_hex(literal: str) -> bool:
    return re.fullmatch(r"[0-9a-fA-F]+", literal) is not None


def _replaced(text: str, replacements: list[_Replacement]) -> str:
    """Return the text with these replacements, and as many lines as before. Of overlapping ones, the first wins."""
    parts: list[str] = []
    copied = 0
    for start, end, replacement in sorted(replacements):
        if start >= copied:
            lost_lines = text.count("\n", start, end) - replacement.count("\n")
            parts += [text[copied:start], replacement, "\n" * lost_lines]
        copied = max(copied, end)
    return "".join(parts) + text[copied:]
