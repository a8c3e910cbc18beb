"""Finds long literals in userData that look random, so that they can be removed as secrets.

An API key may stand anywhere and under any name, so it can only be recognized by its looks. But checksums, commits,
image digests and IDs look just as random, and a script breaks without them. So there are two tests:

1. Does the literal look random? It does if it contains a UUID or a long hexadecimal number, or if it keeps changing
   between lowercase letters, capitals and digits, as ``x7Kq2mZ9`` does and ``AmazonEKSWorkerNodePolicy`` does not.
2. Does the text around it show that it is public, as in ``SHA256=...`` or ``git checkout ...``?
"""

import re
from collections.abc import Iterator
from typing import Final

_MIN_LENGTH: Final = 20
"""Longer than the 17 hexadecimal digits in the ID of a subnet or an instance."""
_MIN_CHANGES_PER_CHARACTER: Final = 0.15
"""Random text changes between letters, digits and capitals at almost every second character. Names rarely do."""
_MAX_SHARE_OF_WORDS: Final = 0.6
"""A literal is a name if at least this fraction of its characters is in words."""
_CONTEXT_CHARACTERS: Final = 200
"""How far to look around a literal. A limit keeps the time linear on a very long line."""

_CANDIDATE: Final = re.compile(rf"[A-Za-z0-9+/_-]{{{_MIN_LENGTH},}}=*")
"""Finds a long run of the characters of base64, in its standard or URL-safe form. A path matches too."""
_PATH_SEGMENT: Final = re.compile(rf"[^/]{{{_MIN_LENGTH},}}")
_ALPHANUMERIC: Final = re.compile(r"[A-Za-z0-9]+")
_RUN_OF_ONE_KIND: Final = re.compile(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])|[0-9]+")
"""Splits ``getHTTPHeader42`` into get, HTTP, Header and 42."""
_WORD_IN_CAMEL_CASE: Final = re.compile(r"[A-Z](?=[a-z]{0,2}[aeiouy])[a-z]{2,}|(?<![A-Za-z0-9])[a-z]{3,}+(?=[A-Z])")
"""Finds max and Worker in ``maxWorkerXqzt``. Real words have an early vowel, which most runs of random letters lack."""
_UUID: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE)
_LONG_HEXADECIMAL: Final = re.compile(r"[0-9a-fA-F]{32,}")
_EBS_DEVICE: Final = re.compile(r"vol[0-9a-f]{17}")
"""Matches a volume ID as it appears in /dev/disk/by-id. Without its dash, it is long enough to seem random."""

# Lengths in hexadecimal digits.
_SHA_LENGTHS: Final = frozenset({40, 56, 64, 96, 128})
_COMMIT_LENGTH: Final = 40
_MD5_LENGTH: Final = 32

CHECKS_OR_PINS: Final = re.compile(
    r"sha-?\d|shasum|md5|b2sum|checksum|digest|verify|fingerprint|gpg|keyserver|\bgit\b", re.IGNORECASE
)
"""Finds a word that shows that a line checks a download or pins a version, as in ``sha256sum -c``."""
_PUBLIC_NAME: Final = (
    r"(?:sha-?\d*(?:sum)?|md5|sum|digest|hash|fingerprint|version|commit|revision|keyid|uuid"
    r"|(?<![a-z])(?:rev|ref|tag)|(?<![a-z])(?<!secret[_-])id)"
)
"""Matches a name for a public value. Short ones must begin a word, and Vault's ``secret_id`` is excluded."""
_PUBLIC_TEXT_BEFORE: Final = re.compile(
    rf"""{_PUBLIC_NAME}(?:[_-]\w{{1,12}}){{0,2}}\\?["']?[ :=]{{1,3}}\\?["']?\Z|\barn:\S*\Z|://\Z""", re.IGNORECASE
)
"""Matches the end of the text before a public literal: ``SHA256_AMD64="``, ``commit: ``, ``arn:aws:...`` or ``://``."""
_PUBLIC_PREFIX: Final = re.compile(r"sha\d+-|[\w/-]*\b(uuid|id)/", re.IGNORECASE)
"""Matches the start of a candidate that names itself as public: ``sha512-...`` or ``/dev/disk/by-uuid/...``."""
_AWS_HOST_NAME_END: Final = re.compile(r"[\w.-]*\.amazonaws\.com")
"""Matches the text after the generated part of a host name, such as ``.elb.eu-west-1.amazonaws.com``."""


def find_random_literals(text: str) -> Iterator[re.Match[str]]:
    """Yield the random-looking literals that are not known to be public. Their offsets refer to ``text``."""
    for candidate in _CANDIDATE.finditer(text):
        for literal in _random_parts(candidate):
            has_public_prefix = _PUBLIC_PREFIX.match(candidate[0][:_CONTEXT_CHARACTERS])
            if not has_public_prefix and not _is_public_by_context(literal):
                yield literal


def _random_parts(candidate: re.Match[str]) -> list[re.Match[str]]:
    """Return the whole candidate if it is random base64, which may contain slashes, or else its random segments."""
    text = candidate.string
    # In a URL, the candidate begins after "https:" or after the last dot of the host name.
    previous_character = text[candidate.start() - 1 : candidate.start()]
    is_in_url = previous_character in {".", ":"} and "/" in candidate[0]
    if not is_in_url and _is_random_base64(candidate[0]):
        return [candidate]
    segments = _PATH_SEGMENT.finditer(text, candidate.start(), candidate.end())
    return [segment for segment in segments if _is_random(segment[0])]


def _is_random(literal: str) -> bool:
    if _UUID.search(literal) or _LONG_HEXADECIMAL.search(literal) or _is_random_base64(literal):
        return True
    # A key in only one case may follow a prefix such as key_live_.
    long_parts = [part for part in _ALPHANUMERIC.findall(literal) if len(part) >= _MIN_LENGTH]
    return any(_changes_kind_often(part) and not _EBS_DEVICE.fullmatch(part) for part in long_parts)


def _is_random_base64(literal: str) -> bool:
    """Return whether the whole literal looks like random base64, whose punctuation may split it into short parts."""
    has_both_cases = literal not in {literal.lower(), literal.upper()}
    return has_both_cases and _changes_kind_often(literal)


def _changes_kind_often(literal: str) -> bool:
    """Return whether letters, digits and capitals alternate as in random text, and not as in a CamelCase name.

    ``x7Kq2mZ9`` has 6 changes in 8 characters, and no word. ``WorkerNodePolicy`` has 2 in 16, and is all words.
    """
    parts = _ALPHANUMERIC.findall(literal)
    length = sum(len(part) for part in parts)
    # A part with n runs has n - 1 changes. A change across punctuation does not count.
    change_count = len(_RUN_OF_ONE_KIND.findall(literal)) - len(parts)
    length_in_words = sum(len(word) for word in _WORD_IN_CAMEL_CASE.findall(literal))
    return change_count >= _MIN_CHANGES_PER_CHARACTER * length and length_in_words < _MAX_SHARE_OF_WORDS * length


def _is_public_by_context(literal: re.Match[str]) -> bool:
    """Return whether the text around a literal shows that it is a checksum, a version or an ID."""
    before, after = _rest_of_line(literal)
    if _PUBLIC_TEXT_BEFORE.search(before) or _AWS_HOST_NAME_END.match(after):
        return True

    hexadecimal = _LONG_HEXADECIMAL.search(literal[0])
    if hexadecimal is None:
        return False
    digit_count = len(hexadecimal[0])
    # sha256sum and md5sum write the checksum, and then two spaces or " *" before the file's name.
    is_line_of_checksum_file = not before.strip() and after.startswith(("  ", " *"))
    if digit_count == _MD5_LENGTH:  # many API keys have this length too, so it takes stronger evidence
        return is_line_of_checksum_file or "md5" in f"{before}{after}".lower()

    # A commit names a version in a download's URL, in an image's tag, and in a module's name.
    start_of_word = before.rpartition(" ")[2]
    is_commit_in_path = digit_count == _COMMIT_LENGTH and "/" in start_of_word
    is_checked = is_line_of_checksum_file or CHECKS_OR_PINS.search(f"{before} {after}") is not None
    return is_commit_in_path or (is_checked and digit_count in _SHA_LENGTHS)


def _rest_of_line(literal: re.Match[str]) -> tuple[str, str]:
    """Return the text before and after a literal on its line. A line that ends with a backslash continues."""
    text = literal.string
    before = text[max(0, literal.start() - _CONTEXT_CHARACTERS) : literal.start()].replace("\\\n", " ")
    after = text[literal.end() : literal.end() + _CONTEXT_CHARACTERS].replace("\\\n", " ")
    return before.rpartition("\n")[2], after.partition("\n")[0]
