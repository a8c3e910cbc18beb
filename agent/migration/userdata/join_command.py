"""Rewrites a group's old scripts, as little as possible, so that they join the nodes that Joinery launches.

A script stays whole and runs its steps in the same order. Its ``kubeadm join`` gets a fresh token. The few steps that
would keep a node from joining are replaced by ``true``, which never breaks the script around them.
"""

import re
from collections.abc import Iterator, Sequence
from typing import Final

from agent.manifests.userdata_checks.shell_scripts import has_join_command
from agent.migration.userdata.kubelet_options import KubeletOptions
from agent.migration.userdata.scripts_and_files import UserDataSource, quoted
from agent.migration.userdata.shell_parser import (
    ParsedScript,
    SimpleCommand,
    Statement,
    TextEdit,
    apply_edits,
    expanded,
    known_variables,
    mask_substitutions,
)

_PREAMBLE: Final = """\
# Joinery gives each new machine the address of the cluster and a fresh token.
JOINERY_ADDRESS=$CLUSTER_ENDPOINT:$CLUSTER_PORT
JOINERY_TOKEN=$BOOTSTRAP_TOKEN
JOINERY_HASH=sha256:$CA_CERT_HASH
"""
"""Goes at the top of a script, because the script may overwrite the variables that it reads."""
_JOIN: Final = 'join "$JOINERY_ADDRESS" --token "$JOINERY_TOKEN" --discovery-token-ca-cert-hash "$JOINERY_HASH"'
_MOVED: Final = "# No longer used: its labels, taints and settings are in the NodePool and the EC2NodeClass.\n"
_DISTRIBUTIONS: Final = {
    "Rancher": re.compile(r"system-agent-install\.sh|rancher/rancher-agent|rancher-system-agent"),
    "k3s": re.compile(r"get\.k3s\.io|/rancher/k3s\b|(^|[\s/])k3s(-agent|-install)?(\.service|\.sh)?(\s|$)|\bK3S_URL="),
    "RKE2": re.compile(r"get\.rke2\.io|/rancher/rke2\b|(^|[\s/])rke2(-agent|-install)?(\.service|\.sh)?(\s|$)"),
    "k0s": re.compile(r"get\.k0s\.sh|\bk0s (install|start|worker)|/etc/k0s\b"),
    "MicroK8s": re.compile(r"\bmicrok8s[ .]join\b"),
    "kOps": re.compile(r"(^|[\s/])nodeup\s+-"),
    "EKS": re.compile(r"/etc/eks/bootstrap\.sh|\bnodeadm\b|node\.eks\.aws"),
}
NAMES_NODE: Final = "Joinery names the nodes (setting nodeName)"
_UNWANTED_COMMANDS: Final = {
    re.compile(r"hostnamectl .*\b(set-)?hostname \S|hostname (-[bF] )?[^-]"): NAMES_NODE,
    re.compile(r"kubeadm .*\breset\b"): "it would delete the certificate that the node may already have",
    re.compile(r"cfn-signal\b"): "new machines belong to no CloudFormation stack",
    re.compile(
        r"aws .*\b(complete-lifecycle-action|record-lifecycle-action-heartbeat|set-instance-(health|protection))"
    ): ("new machines belong to no Auto Scaling group"),
}
"""Commands that must not run, and why."""
_WRITES_HOST_NAME: Final = re.compile(r"(>|\btee( -a)?) *[\"']?/etc/hostname\b")
_NAME_FLAG: Final = re.compile(r"""--hostname-override[= ](\\?"[^"\s]*"|'[^'\s]*'|[^\s"'\\]+)""")
_UNIT_JOIN: Final = re.compile(r"(?m)^(\s*Exec\w+=).*\bkubeadm (?:.|\\\n)*(?<=\s)join\b(?:\\\n|.)*")
_CONFIGURATION: Final = re.compile(r"""\bkind["']?: *["']?(Join|Kubelet)Configuration""")
_KEPT_FLAGS: Final = ("cri-socket", "ignore-preflight-errors", "patches", "skip-phases")
_SHELLS: Final = frozenset({"sh", "bash", "dash", "source", ".", "eval", "su"})
_FETCHERS: Final = frozenset({"aws", "curl", "wget", "scp", "echo", "printf"})
_IDLE: Final = frozenset(
    {"true", ":", "set", "echo", "printf", "sleep", "date", "test", "break", "continue", "return", "exit"}
)


def distribution(text: str) -> str:
    """Return the name of the distribution, such as k3s or EKS, that the text sets up; empty for kubeadm or none."""
    return next((name for name, sign in _DISTRIBUTIONS.items() if sign.search(text)), "")


class JoinRewriter:
    """Rewrites the scripts and files of an old userData so that the node joins with Joinery's token.

    It also collects the kubelet options that it finds in them.
    """

    def __init__(self, sources: Sequence[UserDataSource]) -> None:
        """Analyse all scripts and files of the userData, in preparation for rewriting them.

        Finds the shell variables, the commands and the calls of kubeadm. Kubelet settings from configuration files are
        stored in ``self.kubelet``.
        """
        every = [inner for source in sources for inner in source.with_documents()]
        scripts = [source.script for source in every if source.script is not None]
        self._variables = known_variables(scripts)
        self._steps = [step for script in scripts for step in script.steps]
        self._written_files = " ".join(source.head for source in every)
        self._calls_kubeadm = any(
            self._kubeadm_join_index(c) is not None for step in self._steps for c in step.commands
        )
        self._has_kubeadm = any("kubeadm" in line for source in every for _, line in source.own_lines())
        self.kubelet = KubeletOptions(self._variables)
        self.notes: list[str] = []
        self.joins = False
        """Whether a step that joins the node has been found."""
        self.joins_elsewhere = False
        """Whether such a step is outside the scripts that Joinery runs, where it cannot get a token."""
        self._has_join_configuration = False
        self._configurations = {s: self._read_configuration(s) for s in every if s.script is None}

    def rewritten(self, source: UserDataSource) -> str:
        """Return the text of a script or file, rewritten to join with Joinery's token.

        Steps that must not run become ``true``. Adds to ``notes`` and to the settings in ``kubelet``.
        """
        if source.script is None:
            return self._without_hostname_override(source, self._rewritten_file(source))
        edits = [TextEdit(at.start, at.end, self.rewritten(inner)) for at, inner in source.documents]
        skipped, removed = list[int](), list[int]()
        for step in source.script.steps:
            lines = range(step.line, step.line + step.text.count("\n") + 1)
            place = source.place(step.line)
            if name := "" if step.is_assignment else distribution(step.text):
                self._note_other_distribution(place, name)
                edits.append(TextEdit(step.start, step.end, "true"))
                removed += lines
            elif edit := self._join_edit(source, step) or self._disabling_edit(step, place):
                edits.append(edit)
                skipped += lines
            elif any(c.program == "kubeadm" for c in step.commands) or self._read_inline_configuration(step, place):
                skipped += lines
        self.kubelet.read_flags(source, skipped, removed)
        if not source.script.is_readable:
            self.notes.append(
                f"{source.place()}: parts of this script are not understood; read all of it in the result"
            )
        text = self._without_hostname_override(source, apply_edits(source.text, edits))
        if source.is_main and _JOIN in text and _PREAMBLE not in text:
            first, _, rest = text.partition("\n")
            return f"{first}\n{_PREAMBLE}{rest}"
        return text

    def last_script(self) -> str:
        """Return a script that only runs ``kubeadm join``, to be added at the end of userData.

        It is needed if the old join was in a file or systemd unit, which cannot get Joinery's token.
        """
        return f"#!/bin/sh\n{_PREAMBLE}kubeadm {self._join_arguments()}\n"

    def only_joins(self, text: str) -> bool:
        """Return whether a rewritten script does nothing but join the node. Such a script can be dropped."""
        script = ParsedScript(text)
        return script.is_readable and all(self._is_dispensable(script, step) for step in script.steps)

    def _is_dispensable(self, script: ParsedScript, step: Statement) -> bool:
        """Return whether a step does nothing except log, set variables or run Joinery's own ``kubeadm join``."""
        if step.is_assignment or _MOVED in script.text[step.start : step.end]:
            return True
        if re.search(r"(?<!>)>(?!>? *(&|/dev/|/var/log/))", step.text):
            return False
        return all(
            command.program in _IDLE | script.functions or script.text[: command.end].endswith(f"kubeadm {_JOIN}")
            for command in step.commands
        )

    def _read_configuration(self, source: UserDataSource) -> bool:
        """Collect the settings from a configuration file, and return whether the source is such a file.

        It may belong to kubeadm, the kubelet or another distribution such as k3s. Invalid YAML gives False.
        """
        if not (_CONFIGURATION.search(source.text) or distribution(source.head) or "node.eks.aws" in source.text):
            return False
        self._has_join_configuration |= "JoinConfiguration" in source.text
        return self.kubelet.read_configuration(source.text, source.place())

    def _read_inline_configuration(self, step: Statement, place: str) -> bool:
        """Collect the settings from a kubeadm or kubelet configuration that is passed to a command such as ``echo``.

        Returns whether the step has such a configuration and it could be read.
        """
        is_read = False
        for text in (word for command in step.commands for word in command.words if _CONFIGURATION.search(word)):
            body = re.sub(r"(?s)^[^\n]*<<-? *\W?(\w+)[^\n]*\n(.*?)(\n\s*\1\s*)?$", r"\2", text.replace("\\n", "\n"))
            is_read |= self.kubelet.read_configuration(body, place)
        self._has_join_configuration |= is_read
        return is_read

    def _rewritten_file(self, source: UserDataSource) -> str:
        """Return the rewritten text of a file or here-document that is not a shell script.

        Old join configuration, for kubeadm or for another distribution such as k3s, is replaced by a comment. In a
        systemd unit, `kubeadm join` is replaced by ``/bin/true``. Also collects the kubelet's flags and adds notes.
        """
        is_read = self._configurations[source]
        if not is_read:
            self.kubelet.read_flags(source)
        if name := distribution(source.head) or ("EKS" if "node.eks.aws" in source.text else ""):
            self._note_other_distribution(source.place(), name)
            return _MOVED
        if is_read and "JoinConfiguration" in source.text:
            self.notes.append(f"{source.place()}: the JoinConfiguration is emptied; the manifests take its place")
            return _MOVED
        if found := _UNIT_JOIN.search(source.text):
            self._note_tokenless_join(source.place(source.text.count("\n", 0, found.end(1)) + 1))
        elif source.is_main and has_join_command(source.text):
            self.joins = True
            self.notes.append(f"{source.place()}: this is no shell script; make its kubeadm join use $BOOTSTRAP_TOKEN")
        return _UNIT_JOIN.sub(r"\1/bin/true", source.text)

    def _join_edit(self, source: UserDataSource, step: Statement) -> TextEdit | None:
        """Return the edit that replaces a step's join command, or None if the step does not join the node.

        The replacement is ``kubeadm join`` with a fresh token, or ``true`` if the node has to join later.
        """
        place = source.place(step.line)
        for command in step.commands:
            if (at := self._kubeadm_join_index(command)) is not None:
                self._read_join_flags(command.words[at:], place)
                if not source.is_main:
                    self._note_tokenless_join(place)
                    return TextEdit(step.start, step.end, "true")
                self.joins = True
                self.notes.append(f"{place}: kubeadm join now gets address, node name and a fresh token from Joinery")
                program = command.words[at] if command.words[at].endswith("kubeadm") else "kubeadm"
                return TextEdit(command.starts[at], command.end, f"{program} {self._join_arguments()}")
        if step.is_assignment or not self._joins_indirectly(step):
            return None
        self.joins = True
        self.joins_elsewhere |= self._has_kubeadm and not source.is_main
        in_place = self._has_kubeadm and source.is_main
        self.notes.append(
            f"{place}: {quoted(step.text)} seems to join the node, and is replaced by "
            f"{'kubeadm join with a fresh token' if in_place else 'true: the node joins when the scripts have ended'}. "
            "If it does more, such as setting labels or taints, add that"
        )
        return TextEdit(step.start, step.end, f"kubeadm {self._join_arguments()}" if in_place else "true")

    def _kubeadm_join_index(self, command: SimpleCommand) -> int | None:
        """Return the index of the word ``kubeadm`` if the command is a ``kubeadm join``, else None.

        The word may follow a wrapper such as ``retry``.
        """
        words = [expanded(word, self._variables) for word in command.words]
        if command.program in {"echo", "printf", "logger"}:
            return None
        found = (n for n, word in enumerate(words) if word.rpartition("/")[2] == "kubeadm")
        return next((n for n in found if "join" in " ".join(words[n + 1 :]).split()[:3]), None)

    def _joins_indirectly(self, step: Statement) -> bool:
        """Return whether a step runs a join command that is in a string, in a variable or in a downloaded file."""
        for command in step.commands:
            is_shell = command.program in _SHELLS
            if is_shell and has_join_command(expanded(step.text, self._variables)):
                return True
            targets = [word for word in command.words[int(is_shell) :] if not word.startswith("-")][:1]
            if self._calls_kubeadm or not (is_shell or re.search(r"^\$|^`|/", command.words[0])):
                continue
            if any(map(self._holds_join, targets)) or (not targets and re.search("(?i)join", step.text)):
                return True
        return False

    def _holds_join(self, target: str) -> bool:
        """Guess whether a variable or file holds a join command.

        It does if the word "join" is in its name, or in a command that assigns or downloads it. The result is always
        False for files that the userData itself contains.
        """
        name = target.strip("${}") if re.fullmatch(r"\$\{?\w+\}?", target) else target.rpartition("/")[2]
        if not name or name in self._written_files:
            return False
        fillers = (s.text for s in self._steps if s.is_assignment or any(c.program in _FETCHERS for c in s.commands))
        filled = re.compile(rf"\b{re.escape(name)}=|(>|-[oO]|s3://\S+) *\S*{re.escape(name)}\b")
        texts = [target if "(" in target else name, *filter(filled.search, fillers)]
        return any("join" in text.lower() for text in texts)

    def _read_join_flags(self, words: Sequence[str], place: str) -> None:
        """Record the relevant flags of an old ``kubeadm join``.

        Adds a note if the command has ``--config`` but no JoinConfiguration was found.
        """
        text, restore = mask_substitutions(expanded(" ".join(words), self._variables))
        for name, value in re.findall(r"--([a-z-]+)(?:[= ](?!-)(\S+))?", text):
            if name in {*_KEPT_FLAGS, "control-plane", "discovery-file"}:
                self.kubelet.join_flags[name] = restore(value)
            elif name == "config" and not self._has_join_configuration:
                self.notes.append(
                    f"{place}: the configuration {quoted(restore(value))} could not be read and is no longer used; "
                    "add its labels, taints and kubelet settings to the manifests"
                )

    def _join_arguments(self) -> str:
        """Return the arguments of the new ``kubeadm join``: address, token, CA hash and the old flags that are kept.

        A flag that names containerd's socket is dropped, because kubeadm finds that socket itself.
        """
        flags = {name: value for name, value in self.kubelet.join_flags.items() if name in _KEPT_FLAGS}
        kept = [f' --{name}="{value}"' for name, value in flags.items() if not value.endswith("/containerd.sock")]
        return _JOIN + "".join(kept)

    def _disabling_edit(self, step: Statement, place: str) -> TextEdit | None:
        """Return an edit that replaces the step by ``true`` if it must not run on Joinery's nodes, else None."""
        if step.is_assignment:
            return None
        reasons = list(self._reasons_to_disable(step, place))
        if reasons:
            self.notes.append(f"{place}: {quoted(step.text)} is replaced by true, because {reasons[0]}")
        return TextEdit(step.start, step.end, "true") if reasons else None

    def _reasons_to_disable(self, step: Statement, place: str) -> Iterator[str]:
        """Yield the reasons why a step must not run. Collects the labels and taints that it sets with kubectl."""
        if _WRITES_HOST_NAME.search(step.text):
            yield NAMES_NODE
        for command in step.commands:
            line = " ".join((command.program, *command.words[1:]))
            yield from (why for pattern, why in _UNWANTED_COMMANDS.items() if pattern.match(line))
            if self.kubelet.read_kubectl(command, place):
                yield "the NodePool does it"

    def _without_hostname_override(self, source: UserDataSource, text: str) -> str:
        """Return the text without the kubelet's --hostname-override, and add a note if it had one."""
        if not _NAME_FLAG.search(text):
            return text
        lines = text.split("\n")
        for number, line in enumerate(lines):
            hidden, restore = mask_substitutions(line)
            lines[number] = restore(_NAME_FLAG.sub("", hidden))
        self.notes.append(f"{source.name}: the kubelet's --hostname-override is removed, because {NAMES_NODE}")
        return "\n".join(lines)

    def _note_other_distribution(self, place: str, name: str) -> None:
        """Add a note that the setup of another distribution was removed, and set ``joins``.

        The note does not quote the removed text, which may hold secrets.
        """
        self.joins = True
        self.notes.append(f"{place}: taken out, because it sets up {name}")

    def _note_tokenless_join(self, place: str) -> None:
        """Record that a ``kubeadm join`` was disabled, and add a note.

        This is for a join outside the scripts that Joinery runs. Only those scripts get a token.
        """
        self.joins = self.joins_elsewhere = True
        self.notes.append(
            f"{place}: kubeadm join is replaced by true, because only scripts that Joinery runs get a token. The node "
            "joins when these have ended, so move what must follow the join to the end of the last one"
        )
