"""Splits the text of a one-line message into clauses, and turns those into a title or into sentences.

Text is never split inside parentheses, or inside a quotation of another program's output.
"""

import re
from collections.abc import Iterable
from typing import Final

from agent.model.messages.command_markup import COMMAND_START_PATTERN
from agent.model.messages.quoting import QUOTATION_PATTERN, PatternOutside

_MAX_TITLE_LENGTH: Final = 72
_MIN_TITLE_LENGTH: Final = _MAX_TITLE_LENGTH // 4

_PARENTHESES_PATTERN: Final = r"\([^()]*\)"
_UNSPLITTABLE_PATTERN: Final = f"{QUOTATION_PATTERN}|{_PARENTHESES_PATTERN}"
_CLAUSE_END: Final = PatternOutside(r"; |\. (?=[A-Z])", outside=_UNSPLITTABLE_PATTERN)
"""A semicolon, or a period before a capital letter."""
_TITLE_END: Final = PatternOutside(r": |, (?=so |because )", outside=_UNSPLITTABLE_PATTERN)
"""A colon, or a comma before "so" or "because"."""
_PLAIN_WORD: Final = re.compile(rf"(?!{COMMAND_START_PATTERN})[a-z]+,?(?: |$)")
"""Lowercase letters up to a space or the end, perhaps with a comma, that do not begin a command."""


def split_into_clauses(text: str) -> list[str]:
    """Return the text's clauses, at least one: "it is full; wait. Or not" gives "it is full", "wait" and "Or not"."""
    clauses = []
    start = 0
    for match in _CLAUSE_END.find_all(text):
        clauses.append(text[start : match.start()])
        start = match.end()
    clauses.append(text[start:])
    return clauses


def split_off_title(clause: str) -> tuple[str, str]:
    """Return (title, remainder). The remainder is "" unless the clause is too long for a title and can be split."""
    if len(clause) > _MAX_TITLE_LENGTH:
        for match in _TITLE_END.find_all(clause):
            if match.start() >= _MIN_TITLE_LENGTH:
                return clause[: match.start()], clause[match.end() :]
    return clause.strip(), ""


def without_leading_title(clause: str, title: str) -> str:
    """Return the clause without the title at its start: "no node: all are full" may become "all are full"."""
    repeated = re.match(rf"{re.escape(title)}(?:[:,] |$)", clause)
    return clause[repeated.end() :] if repeated else clause


def starts_with_plain_word(text: str) -> bool:
    """Return whether the first letter may change case. It must not in a command, or in a name such as maxNodes."""
    return _PLAIN_WORD.match(text) is not None


def join_as_sentences(clauses: Iterable[str]) -> str:
    """Join the clauses that are not empty, each with a period, and with a capital letter where that is safe."""
    sentences = []
    for clause in clauses:
        sentence = clause.strip().removesuffix(".")
        if not sentence:
            continue
        if starts_with_plain_word(sentence):
            sentence = sentence[0].upper() + sentence[1:]
        sentences.append(sentence if sentence.endswith("?") else f"{sentence}.")
    return " ".join(sentences)
