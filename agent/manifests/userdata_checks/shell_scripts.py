"""Inspects the shell scripts in userData for mistakes that would otherwise show only as a node that never joins.

It finds a #! line that cannot work, a here-document without an end, and a script that joins the cluster itself, renames
the host or contains a bootstrap token. These are heuristics based on regular expressions, not a shell parser.
"""

import re
from collections.abc import Iterator
from typing import Final, NamedTuple

from agent.manifests.userdata_checks.ami_families import BY_NAME

_MISSING_INTERPRETERS: Final = frozenset(
    {"python", "python2", "zsh", "fish", "ksh", "csh", "tcsh", "node", "ruby", "php", "pwsh"}
)
"""Interpreters that the distributions' own images do not have."""
_SYSTEM_BIN_DIRECTORIES: Final = frozenset({"/bin", "/usr/bin", "/sbin", "/usr/sbin"})
_HERE_DOCUMENT_START: Final = re.compile(
    r"(?:^|[\s\w)\"'])<<"  # but not <<<, which is a here-string
    r"(?P<tabs>-?)\s*"  # with <<-, lines may be indented by tabs
    r"(?:(?P<quote>['\"])(?P<quoted>.+?)(?P=quote)|\\?(?P<word>[A-Za-z_]\w*))"  # the delimiter: 'EOF', \EOF or EOF
)
_IN_COMMAND_STRING: Final = re.compile(r"""\s-c\s+("(?!\$\()[^"]*|'[^']*)$""")
"""The open quote of ``bash -c "cat <<EOF``: such a here-document ends with the string at the latest."""
_COMMENT: Final = re.compile(r"(^|\s)#.*")
_DATA_FILE: Final = re.compile(r"(?<![\w./-])[\w./-]+\.(?:log|out|ya?ml|json|conf|cfg|done)\b")
"""The path of a file that is not a program, such as /var/log/kubeadm-join.log."""
TOKEN: Final = re.compile(r"(?<![\w.-])(?=[a-z.]*[0-9])[a-z0-9]{6}\.[a-z0-9]{16}(?![\w.-])")
"""A bootstrap token (kubernetes.io/docs/reference/access-authn-authz/bootstrap-tokens): abcdef.0123456789abcdef.

To tell it from a host name, it must have a digit, and must not be part of a longer name.
"""
REMOVED_SECRET: Final = "REMOVED_SECRET"  # noqa: S105 - a placeholder, not a secret
"""What `joinery import` prints in place of a secret."""
_SETS_HOST_NAME: Final = re.compile(
    r"\bhostnamectl\b[^\n;|&]*\b(set-)?hostname\s+\S"  # hostnamectl set-hostname NAME
    r"|(^|[;&|]\s*|\s)hostname\s+(?!-)[^\s;|&)]+"  # hostname NAME, but not hostname -f
    r"|>\s*/etc/hostname\b"
    r"|--node-name\b"  # kubeadm's flag
    r"|\bhostname-override *="  # the kubelet's flag, or Bottlerocket's setting
    r"|nodeRegistration:\s+name:",  # kubeadm's JoinConfiguration
    re.MULTILINE,
)


def find_interpreter_problem(family: str, script: str) -> str:
    """Return why the script's #! line would fail on the family's standard image, or "" if it would work."""
    words = script.partition("\n")[0].removeprefix("#!").split()
    if not words:
        return "the first line #! names no interpreter; write #!/bin/bash"
    program, *arguments = words
    directory, slash, interpreter = program.rpartition("/")
    if not slash or not directory.startswith("/"):
        return f"the interpreter {program} needs its full path, such as #!/bin/bash"

    if interpreter == "env":
        # env runs its first argument that is neither an option nor the assignment of a variable.
        commands = [word for word in arguments if not word.startswith("-") and "=" not in word]
        interpreter = commands[0] if commands else ""
    elif directory not in _SYSTEM_BIN_DIRECTORIES:
        return f"images of {family} have no interpreter {program}; write #!/bin/bash"

    missing_in_family = BY_NAME[family].missing_interpreters  # prefixes, so that "python" covers python3
    if interpreter in _MISSING_INTERPRETERS or interpreter.startswith(missing_in_family):
        can_use_python3 = interpreter == "python" and interpreter not in missing_in_family
        substitute = "python3" if can_use_python3 else "bash"
        return (
            f"images of {family} have no {interpreter}; write #!/usr/bin/env {substitute}, or use your own AMI with "
            f"{interpreter} installed"
        )
    return ""


class HereDocument(NamedTuple):
    """A here-document in a shell script."""

    line: int
    """The number of the line that begins it."""
    word: str
    """The delimiter that ends it, alone on a line."""
    end_line: int | None
    """The number of that line. None if the delimiter never comes, so that it swallows the rest of the script."""


def here_documents(script: str) -> Iterator[HereDocument]:
    """Yield the here-documents of a script, in order."""
    # Both loops consume this one iterator, so the content of a here-document is not searched for further ones.
    lines = enumerate(script.splitlines(), 1)
    for line_number, line in lines:
        for delimiter, allows_tabs in _delimiters(line):
            for end_line, content_line in lines:
                candidate = content_line.lstrip("\t") if allows_tabs else content_line
                if candidate == delimiter:
                    yield HereDocument(line_number, delimiter, end_line)
                    break
            else:  # the script has ended
                yield HereDocument(line_number, delimiter, None)


def find_unfinished_here_document(script: str) -> str:
    """Return an error message for the first here-document that never ends, or "" if all do."""
    for number, word, end_line in here_documents(script):
        if end_line is None:
            return (
                f"the here-document <<{word} of line {number} is not closed by a line that has {word} and nothing else"
            )
    return ""


def _delimiters(line: str) -> Iterator[tuple[str, bool]]:
    """Yield the delimiter of each here-document that starts on this line, and whether it may be indented by tabs."""
    code = _COMMENT.sub("", line)
    if "((" in code:  # a shift in arithmetic looks the same
        return
    for match in _HERE_DOCUMENT_START.finditer(code):
        code_before = code[: match.start() + 1]  # the match begins one character before <<
        if not _IN_COMMAND_STRING.search(code_before):
            yield match["quoted"] or match["word"], bool(match["tabs"])


def calls_kubeadm_join(text: str) -> bool:
    """Return whether the text seems to call ``kubeadm join``, outside comment lines.

    It is enough that the word "join" follows "kubeadm" on one line, which may be continued by backslashes. So
    a script named kubeadm-join.sh counts, but the name of a log or a configuration file does not. For a script,
    True makes Joinery leave out its own join.
    """
    code = _DATA_FILE.sub("", _without_comment_lines(text))
    return re.search(r"\bkubeadm\b([^\n]|\\\n)*\bjoin\b", code, re.IGNORECASE) is not None


def has_join_command(text: str) -> bool:
    """Return whether the text contains the command ``kubeadm join`` outside comment lines.

    This is stricter than ``calls_kubeadm_join``: a script's name such as kubeadm-join.sh does not count. It is for the
    parts that are not scripts, where True rejects the userData, and a cloud-config may well write such a file.
    """
    command = r"\bkubeadm(?![\w./-])([^\n]|\\\n)*(?<![\w./-])join(?![\w./-])"
    return re.search(command, _without_comment_lines(text), re.IGNORECASE) is not None


def has_token(script: str) -> bool:
    """Return whether the script contains a bootstrap token outside comment lines."""
    return TOKEN.search(_without_comment_lines(script)) is not None


def script_sets_host_name(script: str) -> bool:
    """Return whether the script sets the instance's host name or the node's name."""
    return _SETS_HOST_NAME.search(_without_comment_lines(script)) is not None


def _without_comment_lines(script: str) -> str:
    return re.sub(r"^\s*#.*", "", script, flags=re.MULTILINE)
