"""Finds long literals that look random, because an API key may stand anywhere and under any name.

Checksums, commits, image digests and IDs look just as random, so the text around a literal decides whether it stays.
"""

import re
from collections.abc import Iterator
from typing import Final

_MIN_LENGTH: Final = 20
"""Longer than the 17 hexadecimal digits in the ID of a subnet or an instance."""
_MIN_CHANGES_PER_CHARACTER: Final = 0.15
"""Random text changes between letters, digits and capitals at almost every second character. Names rarely do."""
_MAX_SHARE_OF_WORDS: Final = 0.6
_CONTEXT_CHARACTERS: Final = 200
"""How far to look around a literal. A limit keeps the time linear on a very long line."""

_CANDIDATE: Final = re.compile(rf"[A-Za-z0-9+/_-]{{{_MIN_LENGTH},}}=*")
_PATH_SEGMENT: Final = re.compile(rf"[^/]{{{_MIN_LENGTH},}}")
_ALPHANUMERIC: Final = re.compile(r"[A-Za-z0-9]+")
_RUN_OF_ONE_KIND: Final = re.compile(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])|[0-9]+")
_WORD_IN_CAMEL_CASE: Final = re.compile(r"[A-Z](?=[a-z]{0,2}[aeiouy])[a-z]{2,}|(?<![A-Za-z0-9])[a-z]{3,}+(?=[A-Z])")
"""Real words have an early vowel, which most runs of random letters lack."""
_UUID: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE)
_HEXADECIMAL: Final = re.compile(r"[0-9a-fA-F]{32,}")
_EBS_DEVICE: Final = re.compile(r"vol[0-9a-f]{17}")
_CHECKSUM_LENGTHS: Final = frozenset({40, 56, 64, 96, 128})
_COMMIT_LENGTH: Final = 40
_MD5_LENGTH: Final = 32

CHECKS_OR_PINS: Final = re.compile(
    r"sha-?\d|shasum|md5|b2sum|checksum|digest|verify|fingerprint|gpg|keyserver|\bgit\b", re.IGNORECASE
)
"""Matches a line that checks a download or pins a version."""
_PUBLIC_NAME: Final = (
    r"(?:sha-?\d*(?:sum)?|md5|sum|digest|hash|fingerprint|version|commit|revision|keyid|uuid"
    r"|(?<![a-z])(?:rev|ref|tag)|(?<![a-z])(?<!secret[_-])id)"
)
_AFTER_PUBLIC_NAME: Final = re.compile(
    rf"""{_PUBLIC_NAME}(?:[_-]\w{{1,12}}){{0,2}}\\?["']?[ :=]{{1,3}}\\?["']?\Z|\barn:\S*\Z|://\Z""", re.IGNORECASE
)
"""Matches the text before a literal that is named as a checksum, version or ID, or is part of an ARN or a host name."""
_STARTS_WITH_PUBLIC_NAME: Final = re.compile(r"sha\d+-|[\w/-]*\b(uuid|id)/", re.IGNORECASE)
_AWS_HOST_NAME: Final = re.compile(r"[\w.-]*\.amazonaws\.com")


def random_literals(text: str) -> Iterator[re.Match[str]]:
    """Yield the random-looking literals that are not known to be public."""
    for candidate in _CANDIDATE.finditer(text):
        is_in_url = text[candidate.start() - 1 : candidate.start()] in {".", ":"} and "/" in candidate[0]
        # Base64 may contain slashes. In a URL or a path, each segment is judged on its own.
        if not is_in_url and _is_random_as_a_whole(candidate[0]):
            literals = [candidate]
        else:
            segments = _PATH_SEGMENT.finditer(text, candidate.start(), candidate.end())
            literals = [segment for segment in segments if _is_random(segment[0])]
        for literal in literals:
            if not _STARTS_WITH_PUBLIC_NAME.match(candidate[0][:_CONTEXT_CHARACTERS]) and not _is_public(literal):
                yield literal


def _is_random(literal: str) -> bool:
    if _UUID.search(literal) or _HEXADECIMAL.search(literal) or _is_random_as_a_whole(literal):
        return True
    long_parts = [part for part in _ALPHANUMERIC.findall(literal) if len(part) >= _MIN_LENGTH]
    return any(_changes_often(part) and not _EBS_DEVICE.fullmatch(part) for part in long_parts)


def _is_random_as_a_whole(literal: str) -> bool:
    """Return whether the literal looks like random base64, whose punctuation may split it into short parts."""
    has_both_cases = literal not in {literal.lower(), literal.upper()}
    return has_both_cases and _changes_often(literal)


def _changes_often(literal: str) -> bool:
    """Return whether letters, digits and capitals alternate as in random text, and not as in a CamelCase name."""
    parts = _ALPHANUMERIC.findall(literal)
    length = sum(len(part) for part in parts)
    changes = len(_RUN_OF_ONE_KIND.findall(literal)) - len(parts)
    in_words = sum(len(word) for word in _WORD_IN_CAMEL_CASE.findall(literal))
    return changes >= _MIN_CHANGES_PER_CHARACTER * length and in_words < _MAX_SHARE_OF_WORDS * length


def _is_public(literal: re.Match[str]) -> bool:
    """Return whether the text around a literal shows that it is a checksum, a version or an ID."""
    text = literal.string
    before = text[max(0, literal.start() - _CONTEXT_CHARACTERS) : literal.start()]
    before = before.replace("\\\n", " ").rpartition("\n")[2]
    after = text[literal.end() : literal.end() + _CONTEXT_CHARACTERS]
    after = after.replace("\\\n", " ").partition("\n")[0]
    if _AFTER_PUBLIC_NAME.search(before) or _AWS_HOST_NAME.match(after):
        return True

    digits = _HEXADECIMAL.search(literal[0])
    if digits is None:
        return False
    is_line_of_checksum_file = not before.strip() and after.startswith(("  ", " *"))
    if len(digits[0]) == _MD5_LENGTH:  # Many API keys have this length too.
        return is_line_of_checksum_file or "md5" in f"{before}{after}".lower()
    # A commit names a version in a download's URL, in an image's tag, and in a module's name.
    is_version = len(digits[0]) == _COMMIT_LENGTH and "/" in before.rpartition(" ")[2]
    is_checked = is_line_of_checksum_file or CHECKS_OR_PINS.search(f"{before} {after}") is not None
    return is_version or (is_checked and len(digits[0]) in _CHECKSUM_LENGTHS)
