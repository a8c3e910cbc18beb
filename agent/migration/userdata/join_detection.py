"""Recognizes what joins a node to a cluster in an imported userData, so that ``join_command`` can replace it.

Scripts join in many ways. A *direct* join is a plain ``kubeadm join`` command. An *indirect* one is in a string, a
variable or a download, and can often only be guessed from names. Other distributions, such as k3s, have commands and
directories of their own. Nothing here changes or records anything.
"""

import re
from collections.abc import Sequence
from typing import Final, NamedTuple

from agent.manifests.userdata_checks.shell_scripts import has_join_command
from agent.migration.userdata.scripts_and_files import UserDataSource
from agent.migration.userdata.shell_parser import (
    SimpleCommand,
    Statement,
    expand_variables,
    known_variables,
)

_DISTRIBUTION_PATTERNS: Final = {
    "Rancher": re.compile(r"system-agent-install\.sh|rancher/rancher-agent|rancher-system-agent"),
    "k3s": re.compile(r"get\.k3s\.io|/rancher/k3s\b|(^|[\s/])k3s(-agent|-install)?(\.service|\.sh)?(\s|$)|\bK3S_URL="),
    "RKE2": re.compile(r"get\.rke2\.io|/rancher/rke2\b|(^|[\s/])rke2(-agent|-install)?(\.service|\.sh)?(\s|$)"),
    "k0s": re.compile(r"get\.k0s\.sh|\bk0s (install|start|worker)|/etc/k0s\b"),
    "MicroK8s": re.compile(r"\bmicrok8s[ .]join\b"),
    "kOps": re.compile(r"(^|[\s/])nodeup\s+-"),
    "EKS": re.compile(r"/etc/eks/bootstrap\.sh|\bnodeadm\b|node\.eks\.aws"),
}
"""Each finds a distribution's installer, directory or command: ``get.k3s.io``, ``/etc/k0s``, ``microk8s join``."""
_MAX_WORDS_TO_SUBCOMMAND: Final = 3
"""``join`` may be this far behind ``kubeadm``, which allows for a global flag as in ``kubeadm -v 5 join``."""
_SHELLS: Final = frozenset({"sh", "bash", "dash", "source", ".", "eval", "su"})
"""The programs that run their argument, or their input, as a script."""
_FILE_WRITERS: Final = frozenset({"aws", "curl", "wget", "scp", "echo", "printf"})
"""The programs with which a script may download or write a join command."""


class DirectJoin(NamedTuple):
    """A ``kubeadm join`` command."""

    command: SimpleCommand
    kubeadm_index: int
    """The position of ``kubeadm`` among the command's words."""


def detect_distribution(text: str) -> str:
    """Return the name of the distribution, such as k3s or EKS, that the text sets up; "" for kubeadm or none."""
    for name, pattern in _DISTRIBUTION_PATTERNS.items():
        if pattern.search(text):
            return name
    return ""


class JoinDetector:
    """Finds the ``kubeadm join`` commands in the scripts of one userData."""

    def __init__(self, sources: Sequence[UserDataSource]) -> None:
        """Analyze all scripts, files and here-documents together, because one may use another's variables or files."""
        scripts = [source.script for source in sources if source.script is not None]
        self.variables = known_variables(scripts)
        self._statements: list[Statement] = []
        for script in scripts:
            self._statements += script.statements
        self._file_origins = " ".join(source.origin for source in sources)
        """Contains the path of every file that the userData writes itself."""
        self._has_direct_join = any(self.find_direct_join(statement) for statement in self._statements)

    def find_direct_join(self, statement: Statement) -> DirectJoin | None:
        """Return the statement's first ``kubeadm join``, or None if it has none."""
        for command in statement.commands:
            kubeadm_index = self._kubeadm_join_index(command)
            if kubeadm_index is not None:
                return DirectJoin(command, kubeadm_index)
        return None

    def is_indirect_join(self, statement: Statement) -> bool:
        """Return whether a statement runs a join command that is in a string, in a variable or in a downloaded file."""
        if statement.is_assignment:
            return False
        for command in statement.commands:
            is_shell = command.program in _SHELLS
            if is_shell and has_join_command(expand_variables(statement.text, self.variables)):
                return True  # bash -c "kubeadm join ..."
            # What follows is guesswork, which is not needed if the userData has a plain ``kubeadm join``.
            if not self._has_direct_join and self._seems_to_run_join(statement, command, is_shell=is_shell):
                return True
        return False

    def _kubeadm_join_index(self, command: SimpleCommand) -> int | None:
        """Return the index of the word ``kubeadm`` if the command is a ``kubeadm join``, else None.

        The word may follow a wrapper such as ``retry``.
        """
        if command.program in {"echo", "printf", "logger"}:
            return None
        words = [expand_variables(word, self.variables) for word in command.words]
        for index, word in enumerate(words):
            if word.rpartition("/")[2] == "kubeadm":
                arguments = " ".join(words[index + 1 :]).split()  # a variable may have expanded to several words
                if "join" in arguments[:_MAX_WORDS_TO_SUBCOMMAND]:
                    return index
        return None

    def _seems_to_run_join(self, statement: Statement, command: SimpleCommand, *, is_shell: bool) -> bool:
        """Guess whether a command such as ``bash /tmp/join.sh`` or ``$JOIN_COMMAND`` joins the node."""
        runs_variable_or_file = re.search(r"^\$|^`|/", command.words[0])  # $COMMAND, `command` or a path
        if not is_shell and not runs_variable_or_file:
            return False
        words = command.words[1:] if is_shell else command.words
        target = next((word for word in words if not word.startswith("-")), None)
        if target is None:  # the shell reads its input, as in: curl https://example.com/join | bash
            return re.search("(?i)join", statement.text) is not None
        return self._may_contain_join(target)

    def _may_contain_join(self, target: str) -> bool:
        """Guess whether a variable or file contains a join command.

        It does if the word "join" is in its name, or in a command that assigns or downloads it.
        """
        is_variable = re.fullmatch(r"\$\{?\w+\}?", target)  # $NAME or ${NAME}
        name = target.strip("${}") if is_variable else target.rpartition("/")[2]
        if not name or name in self._file_origins:
            return False  # a file that the userData contains is rewritten as a source of its own

        is_command_substitution = "(" in target
        texts = [target if is_command_substitution else name]
        # Finds NAME=..., "> /tmp/NAME", "-o /tmp/NAME" and "s3://bucket/key /tmp/NAME".
        fills_target = re.compile(rf"\b{re.escape(name)}=|(>|-[oO]|s3://\S+) *\S*{re.escape(name)}\b")
        for statement in self._statements:
            may_fill = statement.is_assignment or any(
                command.program in _FILE_WRITERS for command in statement.commands
            )
            if may_fill and fills_target.search(statement.text):
                texts.append(statement.text)
        return any("join" in text.lower() for text in texts)
