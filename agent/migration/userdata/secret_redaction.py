"""Removes secrets from imported userData, because manifests end up in Git, in tickets and in the cluster.

A secret is recognized in one of four ways, in this order:

1. By its form, such as a private key or an AWS access key.
2. By its name or by its position in a command or URL: ``DB_PASSWORD=x``, ``mysql -px``, ``https://user:x@host``
   (see ``secret_positions``). Or by where it goes: ``echo x >password.txt`` (see ``secret_lines``).
3. By decoding base64 and searching the result.
4. By looking random (see ``random_literals``).

There are two placeholders. A join token is no longer needed, and becomes ``REMOVED``. Any other secret becomes
``REMOVED_SECRET``, which the user has to replace. Joinery launches no node from an EC2NodeClass that contains it, so
that a password never turns into a word that everybody knows.

Each pattern starts only at the beginning of a word or looks a limited distance ahead, so the time stays linear. A new
pattern must do the same.
"""

import base64
import re
from collections.abc import Iterable, Iterator
from typing import Any, Final, NamedTuple
from urllib.parse import quote, unquote

from agent.manifests.userdata_checks import cloud_init
from agent.manifests.userdata_checks.shell_scripts import REMOVED_SECRET, TOKEN
from agent.migration.userdata.random_literals import CHECKS_OR_PINS, find_random_literals
from agent.migration.userdata.secret_lines import secret_block_lines, secret_line_positions
from agent.migration.userdata.secret_names import is_secret_name
from agent.migration.userdata.secret_positions import BEFORE_NAMED_VALUE, BEFORE_SECRET_ARGUMENT, URL_CREDENTIALS

REMOVED: Final = "REMOVED"
"""Patterns below match both placeholders by this prefix, so that a later step does not replace them again."""

# Where the value at a secret's position ends, and whether it is a secret at all.

_QUOTE: Final = re.compile(r"""\\?["']|\$'(?=[^\s'])""")
_BEFORE_DEFAULT_VALUE: Final = re.compile(r"\$\{\w+:?[-=]")
"""Matches ``${NAME:-`` or ``${NAME:=``."""
_QUOTED_VALUE: Final = re.compile(r"""(?<=\\")[^"\n]+(?=\\")|(?<=")(?:\\.|[^"\\\n])+(?=")|(?<=')[^'\n]+(?=')""")
"""Matches the text between escaped double quotes, double quotes or single quotes, without the quotes."""
_BARE_VALUE: Final = re.compile(r"""(?:\\[^\s"'n]|[^\s"'\\;|&,)}<>`]|,(?![\w.-]{1,40}=|[\s"']|$))+""")
"""Matches one unquoted word. A comma within it ends it only before the next option, as in ``password=a,vers=3``."""
_MORE_WORDS_TO_END_OF_LINE: Final = re.compile(r"(?: +[^\s#;|&>\\'\"]++){1,20}$", re.MULTILINE)
"""Matches the words after the first in ``password: correct horse battery``."""
_VARIABLE: Final = re.compile(r"\$\{?(\w+)")
"""Matches ``$NAME`` or ``${NAME``."""
_SWITCH: Final = r"true|false|yes|no|on|off|null|none|required|optional|enabled|disabled"
_HARMLESS_VALUE_START: Final = re.compile(
    rf"""["']?[$`]|\{{\{{|[~.]?/|%s|(?:{_SWITCH}|REMOVED\w*|\w{{1,63}}:(?:Prefer)?No(?:Schedule|Execute))(?![^\s"',;)}}\\])""",
    re.IGNORECASE,
)
"""Matches the start of values that are not secrets.

These are values that are read at boot (``$TOKEN``, ``{{ token }}``, ``%s``), paths, switches such as ``true``,
placeholders, and the rest of a taint (``gpu:NoSchedule``).
"""
_SYNTAX_START: Final = re.compile(r"[<{|>*\[(]|-[\s-]|[a-z_.]{1,60}[(\[]|PASSWORD\(")
"""Matches the start of a list, a block, a flag or a call like ``getenv(``. In quotes, these may begin a secret."""
_HARMLESS_SETTING: Final = re.compile(rf"(?:{_SWITCH}|REMOVED\w*|/[\w./-]+|\{{\{{.*|)", re.IGNORECASE)
"""Matches a whole value of YAML, JSON or TOML that is not a secret. There, a dollar sign means nothing."""
_JOIN_TOOL: Final = re.compile(r"k3s|k0s|rke|rancher|cattle|join|bootstrap|kubeadm|discovery", re.IGNORECASE)
"""Finds a word that shows that a token is for joining, as in ``K3S_TOKEN``."""

# Secrets that are recognized by their form.

_RANCHER_TOKEN: Final = re.compile(r"\bK10[0-9a-f]{16,}::[\w.:-]+")
"""Matches a join token of k3s or RKE2: ``K10<hash>::server:<password>``."""
_PEM_BODY: Final = r"(?:(?!-----).)*+"
_SECRET_BY_FORM: Final = re.compile(
    rf"-----BEGIN [A-Z ]{{0,20}}PRIVATE KEY[A-Z ]{{0,10}}-----{_PEM_BODY}-----END [A-Z ]{{0,40}}-----"
    r"|\b(?:A[KS]IA[A-Z0-9]{16}\b|gh[pos]_\w{30,}|glpat-[\w-]{20,}|xox[abp]-[\w-]{20,})"  # AWS, GitHub, GitLab, Slack
    r"|\\?\$(?:1|2[aby]|5|6|y|apr1)\\?\$[\w./$=\\]{20,}",  # a password's hash, as in /etc/shadow: $6$salt$hash
    re.DOTALL,
)
_PUBLIC_SSH_KEY: Final = re.compile(r"\b(?:ssh-(?:rsa|ed25519|dss)|nistp\d{3})(?:@openssh\.com)? +AAAA[\w+/]+")
"""Matches ``ssh-ed25519 AAAA...``."""
_PUBLIC_KEY: Final = (
    rf"-----BEGIN [A-Z ]{{0,20}}(?:CERTIFICATE|PUBLIC KEY)[A-Z ]{{0,10}}-----{_PEM_BODY}-----END"
    rf"|{_PUBLIC_SSH_KEY.pattern}"
)
_BASE64: Final = r"(?<![\w+/])[A-Za-z0-9+/]{24,}(?:\n[A-Za-z0-9+/]{24,})*(?:\n[A-Za-z0-9+/]+=+|=*)"
"""Matches at least 24 characters of base64, which may be wrapped over several lines."""
_PUBLIC_KEY_OR_BASE64: Final = re.compile(rf"(?P<public>{_PUBLIC_KEY})|{_BASE64}", re.DOTALL)
_ENDS_WITH_ASSIGNMENT: Final = re.compile(r"""(\w+)=["']?\Z""")
"""Finds ``NAME=`` at the end of the text before a literal."""
_MAX_NAME_LENGTH: Final = 100


class _Replacement(NamedTuple):
    """A part of a text, by its offsets, and what replaces it."""

    start: int
    end: int
    text: str


class SecretRedactor:
    """Removes the secrets of one userData: ``text`` from its scripts and files, and ``values`` from its settings."""

    def __init__(self, all_text: str, *, is_foreign: bool) -> None:
        """Find the shell variables whose use shows that they contain a secret or a checksum.

        For example, ``curl -u admin:$X`` makes the value in ``X=hunter2`` a secret, even if that is in another script.

        Args:
            all_text: All scripts and files of the userData, as one text.
            is_foreign: Whether the userData joins another distribution, such as k3s. If so, a value that is just named
                ``token`` is taken for the join token.
        """
        self._is_foreign = is_foreign
        # ``_secret_positions`` reads this map, so it must exist first. That search goes only by names and positions.
        self._placeholder_by_variable: dict[str, str] = {}
        self._placeholder_by_variable |= _variables_at(all_text, self._secret_positions(all_text))

        # The variables on a line such as ``echo "$SUM file" | sha256sum -c``. Their hexadecimal values are kept.
        self._checksum_variables: set[str] = set()
        for line in all_text.split("\n"):
            if CHECKS_OR_PINS.search(line):
                self._checksum_variables.update(_VARIABLE.findall(line))

    def text(self, text: str, path: str = "") -> str:
        """Return the text with its secrets replaced by placeholders. Line numbers stay the same.

        ``path`` is the file to which the text is written, if any.
        """
        # Join tokens come first. Otherwise the later steps would give them the placeholder that blocks launches.
        text = TOKEN.sub(REMOVED, text)
        text = _RANCHER_TOKEN.sub(REMOVED, text)
        text = _apply(text, [_Replacement(*match.span(), REMOVED_SECRET) for match in _SECRET_BY_FORM.finditer(text)])
        text = _apply(text, list(_block_secrets(text)))
        text = _apply(text, list(self._named_and_positional_secrets(text, path)))
        return _apply(text, list(self._encoded_and_random_secrets(text)))

    def values(self, value: Any, key: str = "") -> Any:  # noqa: ANN401 - any value of YAML, JSON or TOML
        """Return a copy of a YAML, JSON or TOML value with its secrets replaced by placeholders, at any depth.

        ``key`` is the name under which the value stands.
        """
        if key == "chpasswd":  # this section of a cloud-config sets passwords
            return REMOVED_SECRET
        if isinstance(value, dict):
            return {name: self.values(inner, str(name)) for name, inner in value.items()}
        if isinstance(value, list):
            return [self.values(item, key) for item in value]
        if isinstance(value, str | int) and is_secret_name(key) and not _HARMLESS_SETTING.fullmatch(str(value)):
            return REMOVED_SECRET
        if not isinstance(value, str):
            return value

        if value.startswith("data:,"):  # an Ignition file, whose percent signs would hide its words
            content = unquote(value)
            redacted = self.text(content)
            return value if redacted == content else quote(redacted, safe=":,")
        # The key may show that a random-looking value is public, as in "sha256: ...". If it does not, redact the value.
        with_key = f"{key}: {value}"
        return value if self.text(with_key) == with_key else self.text(value)

    def _secret_positions(self, text: str, path: str = "") -> Iterator[tuple[int, str]]:
        """Yield each offset at which a secret is expected, with its placeholder. The value there may be a variable."""
        for pattern in BEFORE_NAMED_VALUE:
            for match in pattern.finditer(text):
                name = match["name"]
                if name in self._placeholder_by_variable:
                    yield match.end(), self._placeholder_by_variable[name]
                elif is_secret_name(name):
                    yield match.end(), self._placeholder_for(name)
        for pattern in BEFORE_SECRET_ARGUMENT:
            for match in pattern.finditer(text):
                yield match.end(), REMOVED_SECRET
        for position in secret_line_positions(text, path):
            yield position, REMOVED_SECRET
        for pattern in URL_CREDENTIALS:
            for match in pattern.finditer(text):
                if match["value"].startswith("$"):  # ``_named_and_positional_secrets`` handles the literals in URLs
                    yield match.start("value"), REMOVED_SECRET

    def _named_and_positional_secrets(self, text: str, path: str) -> Iterator[_Replacement]:
        """Yield the replacements for literals that are secrets because of their name or their position."""
        previous_end = 0
        for position, placeholder in sorted(self._secret_positions(text, path)):
            if position < previous_end:
                continue  # this is within the previous secret
            span = _secret_literal_at(text, position)
            if span is not None:
                start, previous_end = span
                yield _Replacement(start, previous_end, placeholder)
        for pattern in URL_CREDENTIALS:
            for match in pattern.finditer(text):
                if not match["value"].startswith(("$", "{{", REMOVED)):
                    yield _Replacement(*match.span("value"), REMOVED_SECRET)

    def _encoded_and_random_secrets(self, text: str) -> Iterator[_Replacement]:
        """Yield the replacements for base64 text that has secrets in it, and for random-looking literals."""
        # Public keys and readable base64 look random too. So they are blanked out for the search below.
        # The blanks are as long as the original, so that the offsets still apply to ``text``.
        blanks: list[_Replacement] = []
        for match in _PUBLIC_KEY_OR_BASE64.finditer(text):
            new_text = match[0] if match["public"] else self._redact_base64(match[0])
            if new_text is None:
                continue
            blanks.append(_Replacement(*match.span(), re.sub(r"[^\n]", " ", match[0])))
            if new_text != match[0]:
                yield _Replacement(*match.span(), new_text)

        for literal in find_random_literals(_apply(text, blanks)):
            text_before = text[max(0, literal.start() - _MAX_NAME_LENGTH) : literal.start()]
            assignment = _ENDS_WITH_ASSIGNMENT.search(text_before)
            is_checksum = assignment is not None and assignment[1] in self._checksum_variables and _is_hex(literal[0])
            if not is_checksum:
                yield _Replacement(*literal.span(), REMOVED_SECRET)

    def _redact_base64(self, encoded: str) -> str | None:
        """Return what should replace some base64, which is itself if it is harmless.

        Returns None if its content tells nothing. The caller then judges it like any other random-looking literal.
        """
        try:
            text = cloud_init.decode_base64_text(encoded)
        except cloud_init.InvalidUserData:
            return None
        if text is None:
            return None
        redacted = self.text(text)
        if redacted == text:
            # A single word, such as user:password, is encoded to hide it.
            return encoded if len(text.split()) > 1 else None
        if REMOVED_SECRET in redacted:
            return REMOVED_SECRET  # encoded again, the placeholder would be hidden from the user
        return base64.b64encode(redacted.encode()).decode()

    def _placeholder_for(self, name: str) -> str:
        """Return ``REMOVED`` if a secret of this name is a join token, or else ``REMOVED_SECRET``."""
        is_join_token = _JOIN_TOOL.search(name) and re.search(r"token|secret", name, re.IGNORECASE)
        # Matches token, --token or NODE_TOKEN.
        is_plain_token = re.fullmatch(r"(--)?((agent|node|cluster|server)[_-])?token", name, re.IGNORECASE)
        return REMOVED if is_join_token or (self._is_foreign and is_plain_token) else REMOVED_SECRET


def _block_secrets(text: str) -> Iterator[_Replacement]:
    """Yield the replacements for the lines of YAML block scalars under a secret key."""
    for start, end in secret_block_lines(text):
        if not _HARMLESS_VALUE_START.match(text, start) and not _PUBLIC_SSH_KEY.match(text, start):
            yield _Replacement(start, end, REMOVED_SECRET)


def _variables_at(text: str, positions: Iterable[tuple[int, str]]) -> dict[str, str]:
    """Return the placeholder for each shell variable that is used at one of these ``_secret_positions``, by name."""
    placeholder_by_variable = {}
    for position, placeholder in positions:
        variable = _VARIABLE.match(text, _skip_quote(text, position))
        if variable is not None:
            placeholder_by_variable[variable[1]] = placeholder
    return placeholder_by_variable


def _skip_quote(text: str, position: int) -> int:
    """Return the offset after the quotation mark at this position, or the position itself if there is none."""
    quote_mark = _QUOTE.match(text, position)
    return position if quote_mark is None else quote_mark.end()


def _secret_literal_at(text: str, position: int) -> tuple[int, int] | None:
    """Return the start and end of the value at this position, without quotes, or None if it cannot be a secret."""
    start = _skip_quote(text, position)
    before_default = _BEFORE_DEFAULT_VALUE.match(text, start)
    if before_default is not None:  # in "${PASSWORD:-hunter2}", the secret is the default
        start = _skip_quote(text, before_default.end())
    is_quoted = text.endswith(("'", '"'), position, start)
    if _HARMLESS_VALUE_START.match(text, start) or _PUBLIC_SSH_KEY.match(text, start):
        return None
    if not is_quoted and _SYNTAX_START.match(text, start):
        return None

    value = _QUOTED_VALUE.match(text, start) if is_quoted else None
    if value is None:  # also if the quote is not closed on this line
        value = _BARE_VALUE.match(text, start)
    if value is None:
        return None

    # In YAML and INI files, a value without quotes may have several words.
    is_unquoted_setting = start == position and text.endswith((": ", "= "), 0, start)
    if is_unquoted_setting and (more_words := _MORE_WORDS_TO_END_OF_LINE.match(text, value.end())):
        return start, more_words.end()
    return start, value.end()


def _is_hex(literal: str) -> bool:
    return re.fullmatch(r"[0-9a-fA-F]+", literal) is not None


def _apply(text: str, replacements: list[_Replacement]) -> str:
    """Return the text with these replacements, and as many lines as before.

    If two overlap, the text of both is removed, and only the first one's new text is inserted.
    """
    pieces: list[str] = []
    position = 0
    for start, end, new_text in sorted(replacements):
        if start >= position:
            lost_line_count = text.count("\n", start, end) - new_text.count("\n")
            pieces += [text[position:start], new_text, "\n" * lost_line_count]
        position = max(position, end)
    return "".join(pieces) + text[position:]
