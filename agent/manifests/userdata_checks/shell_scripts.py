"""Inspects shell scripts in userData: whether they can start, and whether they join the cluster themselves."""

import re
from collections.abc import Iterator
from typing import Final, NamedTuple

from agent.manifests.userdata_checks.ami_families import BY_NAME

_MISSING_INTERPRETERS: Final = frozenset(
    {"python", "python2", "zsh", "fish", "ksh", "csh", "tcsh", "node", "ruby", "php", "pwsh"}
)
"""Interpreters that the distributions' own images do not have."""
_FOLDERS: Final = frozenset({"/bin", "/usr/bin", "/sbin", "/usr/sbin"})
_HERE: Final = re.compile(
    r"(?:^|[\s\w)\"'])<<(?P<tabs>-?)\s*(?:(?P<quote>['\"])(?P<quoted>.+?)(?P=quote)|\\?(?P<word>[A-Za-z_]\w*))"
)
_IN_COMMAND_STRING: Final = re.compile(r"""\s-c\s+("(?!\$\()[^"]*|'[^']*)$""")
"""The open quote of ``bash -c "cat <<EOF``: such a here-document ends with the string at the latest."""
_COMMENT: Final = re.compile(r"(^|\s)#.*")
TOKEN: Final = re.compile(r"(?<![\w.-])(?=[a-z.]*[0-9])[a-z0-9]{6}\.[a-z0-9]{16}(?![\w.-])")
"""A bootstrap token (kubernetes.io/docs/reference/access-authn-authz/bootstrap-tokens), but not part of a host name."""
REMOVED_SECRET: Final = "REMOVED_SECRET"  # noqa: S105 - a placeholder, not a secret
"""What `joinery import` prints in place of a secret."""
_HOST_NAME: Final = re.compile(
    r"\bhostnamectl\b[^\n;|&]*\b(set-)?hostname\s+\S|(^|[;&|]\s*|\s)hostname\s+(?!-)[^\s;|&)]+|>\s*/etc/hostname\b"
    r"|--node-name\b|\bhostname-override *=|nodeRegistration:\s+name:",
    re.MULTILINE,
)


def missing_interpreter(family: str, script: str) -> str:
    """Return why the script's #! line would fail on the family's standard image, or "" if it would work."""
    line = script.partition("\n")[0].removeprefix("#!").split()
    if not line:
        return "the first line #! names no interpreter; write #!/bin/bash"
    folder, slash, name = line[0].rpartition("/")
    if not slash or not folder.startswith("/"):
        return f"the interpreter {line[0]} needs its whole path, such as #!/bin/bash"
    if name == "env":
        name = next((word for word in line[1:] if not word.startswith("-") and "=" not in word), "")
    elif folder not in _FOLDERS:
        return f"images of {family} have no interpreter {line[0]}; write #!/bin/bash"
    lacks = BY_NAME[family].lacks
    if name in _MISSING_INTERPRETERS or name.startswith(lacks):
        instead = "python3" if name == "python" and name not in lacks else "bash"
        return f"images of {family} have no {name}; write #!/usr/bin/env {instead}, or install it into an image"
    return ""


class HereDocument(NamedTuple):
    """A here-document in a shell script."""

    line: int
    """The number of the line that begins it."""
    word: str
    """The delimiter that ends it, alone on a line."""
    text: str | None
    """Its content; None if the delimiter never comes, so that it swallows the rest of the script."""


def here_documents(script: str) -> Iterator[HereDocument]:
    """Yield the here-documents of a script, in order."""
    lines = enumerate(script.splitlines(), 1)
    for number, line in lines:
        for word, tabs in _delimiters(line):
            found = list[str]()
            for _, text in lines:
                if (text.lstrip("\t") if tabs else text) == word:
                    yield HereDocument(number, word, "\n".join(found))
                    break
                found.append(text)
            else:
                yield HereDocument(number, word, None)


def unfinished_document(script: str) -> str:
    """Return an error message for the first here-document that never ends, or "" if all do."""
    for number, word, text in here_documents(script):
        if text is None:
            return f"the here-document <<{word} of line {number} has no end: a line that has {word} and nothing else"
    return ""


def _delimiters(line: str) -> Iterator[tuple[str, bool]]:
    """Yield the delimiter of each here-document that starts on this line, and whether it may be indented by tabs."""
    code = _COMMENT.sub("", line)
    if "((" in code:  # a shift in arithmetic looks the same
        return
    for found in _HERE.finditer(code):
        if not _IN_COMMAND_STRING.search(code[: found.start() + 1]):
            yield found["quoted"] or found["word"], bool(found["tabs"])


def calls_kubeadm_join(text: str) -> bool:
    """Return whether the text calls ``kubeadm join``. Installing kubeadm, or a mention in a comment, does not count."""
    return re.search(r"\bkubeadm\b([^\n]|\\\n)*\bjoin\b", _without_comment_lines(text), re.IGNORECASE) is not None


def has_join_command(text: str) -> bool:
    """Return whether the text contains the command ``kubeadm join`` outside comment lines.

    This is stricter than ``calls_kubeadm_join``: a file name such as kubeadm-join.yaml does not count.
    """
    command = r"\bkubeadm(?![\w./-])([^\n]|\\\n)*(?<![\w./-])join(?![\w./-])"
    return re.search(command, _without_comment_lines(text), re.IGNORECASE) is not None


def has_token(script: str) -> bool:
    """Return whether the script contains a bootstrap token outside comment lines."""
    return TOKEN.search(_without_comment_lines(script)) is not None


def script_sets_host_name(script: str) -> bool:
    """Return whether the script sets the machine's host name or the node's name."""
    return _HOST_NAME.search(_without_comment_lines(script)) is not None


def _without_comment_lines(script: str) -> str:
    return re.sub(r"^\s*#.*", "", script, flags=re.MULTILINE)
