"""Gives each command of a one-line message a line of its own, so that users can copy it from a terminal.

The message "run `joinery check`, and then `joinery resume`" becomes two instructions:

    run:
      joinery check
    and then:
      joinery resume

The punctuation that joined the text to the commands is dropped, and a colon introduces each command instead.

``split_into_instructions`` keeps the words as they are, for a message that is printed in one piece.
``instruction_in_sentences`` also rewrites clauses as sentences, for the steps below the title of a ``UserMessage``.
"""

import re
import textwrap
from itertools import pairwise
from typing import Final

import msgspec

from agent.model.messages.command_markup import Segment, format_warning, split_at_commands
from agent.model.messages.quoting import printable
from agent.model.messages.sentences import join_as_sentences, split_into_clauses, starts_with_plain_word

_MIN_WRAP_WIDTH: Final = 40
_SEPARATORS: Final = " ,;"
_PUNCTUATION: Final = _SEPARATORS + ".:"
_EMPTY_INTRODUCTIONS: Final = frozenset({"", "and"})
"""Texts that say nothing about their command. "and" is what remains between the commands of "`a` and `b`"."""


class Instruction(msgspec.Struct, frozen=True):
    """Something for the user to do: a sentence, a command, or a sentence that introduces a command."""

    text: str
    command: str = ""
    destroys: str = ""
    """What the command destroys, or "" if it is harmless."""

    @property
    def lead_in(self) -> str:
        """The line above the command: the text, and a warning about what the command destroys."""
        if not self.destroys:
            return self.text
        if self.text.strip(":") in _EMPTY_INTRODUCTIONS:
            return f"This destroys {self.destroys}:"
        return f"{self.text.removesuffix(':')}{format_warning(self.destroys)}:"


def split_for_layout(line: str) -> list[Segment]:
    """Return the line's segments without the colon before a command, and without parentheses around one.

    The texts of "check it (`joinery check`) or: `joinery resume`" are "check it ", " or" and "".
    """
    *with_commands, last = _without_parentheses(split_at_commands(line))
    return [*(segment._replace(text=segment.text.removesuffix(": ")) for segment in with_commands), last]


def _without_parentheses(segments: list[Segment]) -> list[Segment]:
    texts = [segment.text for segment in segments]
    for before, after in pairwise(range(len(texts))):
        if texts[before].endswith("(") and texts[after].startswith(")"):
            texts[before] = texts[before].removesuffix("(")
            texts[after] = texts[after].removeprefix(")")
    return [segment._replace(text=text) for segment, text in zip(segments, texts, strict=True)]


def split_into_instructions(line: str) -> list[Instruction]:
    """Return an instruction for each command and one for the remaining text. The words are left as they are."""
    segments = split_for_layout(line)
    if len(segments) == 1:
        return [Instruction(line)]

    instructions = []
    for index, segment in enumerate(segments):
        follows_command = index > 0
        text = segment.text.lstrip(_PUNCTUATION) if follows_command else segment.text
        text = text.rstrip(_SEPARATORS)  # a final period stays
        if segment.command and text and not text.endswith("."):
            text += ":"
        instructions.append(Instruction(text, segment.command, segment.destroys))
    return instructions


def instruction_in_sentences(segment: Segment) -> Instruction:
    """Return the instruction for a segment, with its text as sentences.

    Before a command, "; it is full; to empty it" becomes "It is full. To empty it:", and ", and then" becomes
    "and then:".
    """
    text = join_as_sentences(split_into_clauses(segment.text.strip(_PUNCTUATION)))
    if _continues_sentence(segment.text):
        text = text[:1].lower() + text[1:]
    if segment.command:
        text = _ending_in_colon(text)
    return Instruction(text, segment.command, segment.destroys)


def _continues_sentence(text: str) -> bool:
    """Return whether the text after a command goes on in lowercase: ", and then" does, but "; then" does not."""
    return text.startswith((" ", ",")) and starts_with_plain_word(text.strip(" ,"))


def _ending_in_colon(sentences: str) -> str:
    """Replace the final period or question mark: "To empty it." becomes "To empty it:"."""
    return re.sub(r"[.?]\Z", ":", sentences)


def wrap_message(text: str, width: int | None, first_prefix: str = "", later_prefix: str = "") -> list[str]:
    """Return the text as lines, wrapped to ``width`` unless that is None. Words are never broken.

    ``first_prefix`` is the prefix of the first line, and ``later_prefix`` that of the others. A command gets a line of
    its own, however long it is.
    """
    lines: list[str] = []
    for instruction in split_into_instructions(printable(text)):
        lines += _wrap_words(instruction.lead_in, width, later_prefix if lines else first_prefix, later_prefix)
        if instruction.command:
            # If the text begins with a command, a prefix such as "warn: " goes on a line of its own.
            if not lines and first_prefix.strip():
                lines.append(first_prefix.rstrip())
            lines.append(f"{later_prefix}  {instruction.command}")
    return lines


def _wrap_words(text: str, width: int | None, first_prefix: str, later_prefix: str) -> list[str]:
    if width is None:
        return [first_prefix + text] if text else []
    return textwrap.wrap(
        text,
        max(width, _MIN_WRAP_WIDTH),
        initial_indent=first_prefix,
        subsequent_indent=later_prefix,
        break_long_words=False,
        break_on_hyphens=False,
    )
