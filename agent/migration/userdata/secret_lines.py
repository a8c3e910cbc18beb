"""Finds secrets that have no name beside them, by where their lines go.

In ``echo hunter2 >/etc/app/password``, only the destination shows that the text is a secret. The destination may be a
file, a command that reads a password, or the key of a YAML block. The text may come from ``echo``, ``printf``, a
here-document or a file of a cloud-config.
"""

import re
from collections.abc import Iterator
from typing import Final

from agent.migration.userdata.secret_names import is_secret_name

_PASSWORD_READER: Final = re.compile(
    r"(?<![\w/.-])(?:/[\w/]{0,20}bin/)?(?:[a-z]{0,10}passwd|kinit|cryptsetup|realm +join|sudo +-S)(?![\w/.-])"
    r"|(?:password|passphrase)-(?:stdin|fd)|stdin-password|with-token"
)
_OUTPUT_FILE: Final = re.compile(r"""(?:>|\btee(?: +-a)? )[ \t]*+["']?([^\s"'<>|;&]++)""")
_OTHER_FORMAT: Final = re.compile(r"\.(?:sh|py|ya?ml|json|toml|xml|conf|service|log)\Z|/s?bin/|\A/etc/passwd\Z")
"""Finds the names of programs and of structured files, which are more than a secret, whatever they are called."""

_ECHO: Final = re.compile(
    r"""\b(?:echo|printf) +(?:-[ne]{1,2} +|["']?%s(?:\\n)?["']? +)?"""
    r"""(?=(?P<text>(?:"[^"\n]{1,300}+"|'[^'\n]{1,300}+')?+[^\n|>;&]{0,300}+)"""
    r"(?:; *echo [^\n|>;)]{1,300}+\) *)?"  # (echo a; echo a) | passwd
    r"(?P<destination>(?:\|(?!\|)|>)(?:\\\n|[^\n;&]){1,300}))"
)
_HERE_STRING: Final = re.compile(r"(?m)^(?P<destination>[^\n]{1,300}?)<<< *(?P<text>[^\n]+)")
_HERE_DOCUMENT: Final = re.compile(r"""(?<!<)<<-? ?["'\\]?(\w+)""")
_LINE: Final = re.compile(r"(?m)^[ \t]*+(?P<text>\S[^\n]*)")
_FIELDS_BEFORE_SECRET: Final = re.compile(r"""(?:["']?(?:\[\S++ ++)?(?:(?:[^\s:]*+:){4}|[^\s:"'=]++:)(?=[^\s/]))?""")
"""Matches the four fields of .pgpass, ``user:``, Postfix's ``[host]:port user:``, or nothing."""
_NOT_ONLY_A_SECRET: Final = re.compile(r"""["']?(?:[#\[]|-----|[\w.-]++(?:[ \t]*+=[^=]|:\s|:$))""")
"""Matches the start of a comment, a section or a setting. A setting is judged by its own name."""
_PGPASS_FIELDS: Final = re.compile(
    r"""(?<![^\s"'])(?!fd\w\w:)(?:\*|[\w.${}-]++):(?:\*|5432):(?:(?:\*|[a-zA-Z_$][\w${}-]*+):){2}"""
)
"""Matches ``host:5432:database:user:``, which is recognizable wherever it goes, but no IPv6 address."""
_YAML_BLOCK: Final = re.compile(
    r"""(?m)^(?P<indent>[ -]*+)["']?(?P<name>[\w.-]++)["']?: ++[|>][-+\d]{0,2}[ \t]*+(?:#.*)?$"""
)


def secret_line_positions(text: str, path: str) -> Iterator[int]:
    """Yield the offset of the secret in each line that goes to a place for secrets. ``path`` is where ``text`` goes."""
    if _is_secret_file(path):
        yield from _positions_in_lines(text, 0, len(text))
    for pattern in (_ECHO, _HERE_STRING):
        for match in pattern.finditer(text):
            if _takes_secrets(match["destination"]):
                start, end = match.span("text")
                may_be_setting = not _PASSWORD_READER.search(match["destination"])
                # echo -e 'a\nb' prints several lines.
                for line in (start, *(start + newline.end() for newline in re.finditer(r"\\n", match["text"]))):
                    yield from _position_in_line(text, line, end, may_be_setting=may_be_setting)
    for start, end in _secret_here_documents(text):
        yield from _positions_in_lines(text, start, end)
    for match in _PGPASS_FIELDS.finditer(text):
        yield match.end()


def secret_block_lines(text: str) -> Iterator[tuple[int, int]]:
    """Yield the start and end of each line of a YAML block scalar under a secret key, as in ``password: |``."""
    key_column = None
    for line in _LINE.finditer(text):
        if key_column is not None and line.start("text") - line.start() > key_column:
            yield line.span("text")
            continue
        block = _YAML_BLOCK.match(line[0])
        is_secret = block is not None and is_secret_name(block["name"]) and not _OTHER_FORMAT.search(block["name"])
        key_column = len(block["indent"]) if block is not None and is_secret else None


def _secret_here_documents(text: str) -> Iterator[tuple[int, int]]:
    """Yield the start and end of each here-document that goes to a place for secrets, also within another."""
    delimiter = None
    start = 0
    for line in _LINE.finditer(text):
        if delimiter is None:
            if (opening := _HERE_DOCUMENT.search(line[0])) and _takes_secrets(line[0]):
                delimiter = opening[1]
                start = line.end()
        elif line["text"].rstrip() == delimiter:
            yield start, line.start()
            delimiter = None


def _takes_secrets(command: str) -> bool:
    return bool(_PASSWORD_READER.search(command)) or any(map(_is_secret_file, _OUTPUT_FILE.findall(command)))


def _is_secret_file(path: str) -> bool:
    name = re.sub(r"key[-_]", "", path.rpartition("/")[2])  # api-key is a key, but key-status is about one
    return is_secret_name(name) and not _OTHER_FORMAT.search(path) and "/pam.d/" not in path


def _positions_in_lines(text: str, start: int, end: int) -> Iterator[int]:
    """Yield the offset of the secret in each of these lines. A line of several words is not taken for one."""
    if text[start:end].lstrip().startswith("#!"):
        return
    for line in _LINE.finditer(text, start, end):
        for position in _position_in_line(text, *line.span("text")):
            if position > line.start("text") or len(line["text"].split()) == 1:
                yield position


def _position_in_line(text: str, start: int, end: int, *, may_be_setting: bool = True) -> Iterator[int]:
    """Yield the offset of the secret in a line, if it has one: after the user, or else at the start."""
    fields = _FIELDS_BEFORE_SECRET.match(text, start, end)
    if fields is not None and fields[0] and not fields[0].startswith("#"):
        yield fields.end()
    elif not (may_be_setting and _NOT_ONLY_A_SECRET.match(text, start, end)):
        yield start
