"""Rewrites the scripts in an imported userData, as little as possible, so that they join Joinery's new nodes.

Old userData has a join token of its own, which expires. It may also do things that would keep a node from joining, such
as changing the host name. But the order of its commands matters, so a script is not taken apart. Single statements are
replaced where they stand:

    hostnamectl set-hostname worker        ->  true
    kubeadm join 10.0.0.1:6443 --token X   ->  kubeadm join "$JOINERY_ADDRESS" --token "$JOINERY_TOKEN" ...

``true`` is used because, unlike a deleted line, it never breaks an ``if`` or an ``&&`` around it.

Only a script that Joinery runs itself has the token in its environment (``UserDataSource.gets_token``). A join anywhere
else, as in a systemd unit, is disabled, and the caller appends ``JoinRewriter.join_script`` instead. Whatever sets up
another distribution, such as k3s, is removed. The user gets a *note*, a message with a line number, on each change.
"""

import re
from collections.abc import Iterator, Sequence
from typing import Final

from agent.manifests.userdata_checks.shell_scripts import has_join_command
from agent.migration.userdata.join_detection import DirectJoin, JoinDetector, detect_distribution
from agent.migration.userdata.kubelet_options import KubeletOptions
from agent.migration.userdata.scripts_and_files import UserDataSource, quote_excerpt
from agent.migration.userdata.shell_parser import (
    ParsedScript,
    ScriptEdit,
    SimpleCommand,
    Statement,
    apply_edits,
    expand_variables,
    mask_substitutions,
)

NODE_NAME_REASON: Final = "Joinery names the nodes (setting nodeName)"
"""Why userData must not set the host name."""

FRESH_TOKEN_PHRASE: Final = "fresh token from Joinery"  # noqa: S105 - a message
"""Ends the note on each rewritten ``kubeadm join``. ``conversion`` drops notes with it if it drops the script."""

_PREAMBLE: Final = """\
# Joinery gives each new machine the address of the cluster and a fresh token.
JOINERY_ADDRESS=$CLUSTER_ENDPOINT:$CLUSTER_PORT
JOINERY_TOKEN=$BOOTSTRAP_TOKEN
JOINERY_HASH=sha256:$CA_CERT_HASH
"""
"""Copies Joinery's variables at the top of a script, because the old script may use the same names for its own."""
_JOIN_ARGUMENTS: Final = (
    'join "$JOINERY_ADDRESS" --token "$JOINERY_TOKEN" --discovery-token-ca-cert-hash "$JOINERY_HASH"'
)
_EMPTIED_FILE: Final = "# No longer used: its labels, taints and settings are in the NodePool and the EC2NodeClass.\n"
"""The new content of a file that configured the old join. ``_is_dispensable`` searches for this text."""
_EKS_API_GROUP: Final = "node.eks.aws"
"""Occurs in the ``apiVersion`` of EKS's NodeConfig."""
_REASON_BY_FORBIDDEN_COMMAND: Final = {
    # hostnamectl set-hostname NAME, or hostname NAME, but not hostname -f
    re.compile(r"hostnamectl .*\b(set-)?hostname \S|hostname (-[bF] )?[^-]"): NODE_NAME_REASON,
    re.compile(r"kubeadm .*\breset\b"): (
        "kubeadm reset would delete any kubelet certificate that the node has already received"
    ),
    re.compile(r"cfn-signal\b"): "new instances belong to no CloudFormation stack",
    # aws autoscaling complete-lifecycle-action
    re.compile(
        r"aws .*\b(complete-lifecycle-action|record-lifecycle-action-heartbeat|set-instance-(health|protection))"
    ): "new instances belong to no Auto Scaling group",
}
"""Each pattern matches the start of a command that must not run."""
_WRITES_HOST_NAME: Final = re.compile(r"(>|\btee( -a)?) *[\"']?/etc/hostname\b")
"""Finds ``> /etc/hostname`` and ``tee /etc/hostname``."""
_WRITES_FILE: Final = re.compile(r"(?<!>)>(?!>? *(&|/dev/|/var/log/))")
"""Finds a redirection such as ``> /etc/motd``, but not ``2>&1``, ``> /dev/null`` or ``>> /var/log/join.log``."""
_HOSTNAME_OVERRIDE_FLAG: Final = re.compile(r"""--hostname-override[= ](\\?"[^"\s]*"|'[^'\s]*'|[^\s"'\\]+)""")
"""Finds ``--hostname-override=NAME``, with or without quotes around the name."""
_JOIN_IN_SYSTEMD_UNIT: Final = re.compile(r"(?m)^(\s*Exec\w+=).*\bkubeadm (?:.|\\\n)*(?<=\s)join\b(?:\\\n|.)*")
"""Finds ``ExecStart=/usr/bin/kubeadm join ...`` with its continued lines. Group 1 is ``ExecStart=``."""
_CONFIGURATION_KIND: Final = re.compile(r"""\bkind["']?: *["']?(Join|Kubelet)Configuration""")
"""Finds ``kind: JoinConfiguration`` or ``kind: KubeletConfiguration``, in YAML or JSON."""
_HERE_DOCUMENT_IN_STRING: Final = re.compile(r"(?s)^[^\n]*<<-? *\W?(\w+)[^\n]*\n(.*?)(\n\s*\1\s*)?$")
"""Matches a text that begins with a line such as ``cat <<EOF >join.yaml``. Group 2 is the here-document's body."""
_FLAG_AND_VALUE: Final = re.compile(r"--([a-z-]+)(?:[= ](?!-)(\S+))?")
"""Finds ``--name=value``, ``--name value`` or only ``--name``."""

_KEPT_JOIN_FLAGS: Final = ("cri-socket", "ignore-preflight-errors", "patches", "skip-phases")
"""The flags of the old ``kubeadm join`` that the new one gets too."""
_REPORTED_JOIN_FLAGS: Final = ("control-plane", "discovery-file")
"""The flags that are only recorded, so that ``conversion`` can warn of them."""
_NO_OP_PROGRAMS: Final = frozenset(
    {"true", ":", "set", "echo", "printf", "sleep", "date", "test", "break", "continue", "return", "exit"}
)
"""Without a redirection, these leave nothing behind on the node."""


class JoinRewriter:
    """Rewrites the scripts and files of one userData so that the node joins with Joinery's token.

    Call ``rewrite`` once for each source. Only then are the public attributes and ``join_script`` complete.
    ``join_detection`` says what a statement is. The methods here act on that, and add to ``notes`` and ``kubelet``.
    """

    def __init__(self, sources: Sequence[UserDataSource]) -> None:
        """Analyze all scripts and files together, because one may use the variables or files of another."""
        all_sources: list[UserDataSource] = []
        for source in sources:
            all_sources += source.with_here_documents()
        self._joins = JoinDetector(all_sources)
        self._mentions_kubeadm = any(_mentions_kubeadm(source) for source in all_sources)

        self.kubelet = KubeletOptions(self._joins.variables)
        """The labels, taints and kubelet settings that have been found."""
        self.notes: list[str] = []
        self.has_found_join = False
        """Whether anything that joins the node has been found, also for another distribution."""
        self.needs_join_script = False
        """Whether a join was disabled because it cannot get the token, so that ``join_script`` has to be added."""

        # Configuration files are read first, because they may set flags for a ``kubeadm join`` in any script.
        self._has_join_configuration = False
        self._configuration_files: set[UserDataSource] = set()
        for source in all_sources:
            if source.script is None and self._read_configuration_file(source):
                self._configuration_files.add(source)

    def rewrite(self, source: UserDataSource) -> str:
        """Return the new text of one of the sources that the constructor got, or of a here-document in it."""
        if source.script is None:
            return self._without_hostname_override(source, self._rewrite_file(source))

        text = self._without_hostname_override(source, self._rewrite_script(source, source.script))
        if source.gets_token and _JOIN_ARGUMENTS in text and _PREAMBLE not in text:
            shebang, _, body = text.partition("\n")
            return f"{shebang}\n{_PREAMBLE}{body}"
        return text

    def join_script(self) -> str:
        """Return a script that only runs ``kubeadm join``, to be added at the end of the userData."""
        return f"#!/bin/sh\n{_PREAMBLE}kubeadm {self._join_arguments()}\n"

    def only_joins(self, text: str) -> bool:
        """Return whether a rewritten script does nothing but join the node. Such a script can be dropped."""
        script = ParsedScript(text)
        return script.is_readable and all(_is_dispensable(script, statement) for statement in script.statements)

    def _rewrite_script(self, source: UserDataSource, script: ParsedScript) -> str:
        """Return the script with its join replaced and its forbidden statements disabled. Collects kubelet flags."""
        # If a statement is replaced as a whole below, ``apply_edits`` drops the edit of its here-document.
        edits = [ScriptEdit(body.start, body.end, self.rewrite(inner)) for body, inner in source.here_documents]
        handled_lines: list[int] = []  # not searched for kubelet flags
        removed_lines: list[int] = []  # another distribution's: searched for kubelet flags, but not in the new script
        for statement in script.statements:
            lines = range(statement.line, statement.line + statement.text.count("\n") + 1)
            location = source.location(statement.line)
            distribution = "" if statement.is_assignment else detect_distribution(statement.text)
            if distribution:
                self._record_other_distribution(location, distribution)
                edits.append(_replace_statement(statement, "true"))
                removed_lines += lines
                continue

            edit = self._rewrite_statement(source, statement)
            if edit is not None:
                edits.append(edit)
                handled_lines += lines
            elif _runs_kubeadm(statement):
                handled_lines += lines
            else:
                were_read = [
                    self.kubelet.read_configuration(body, location) for body in _inline_configurations(statement)
                ]
                if any(were_read):
                    self._has_join_configuration = True
                    handled_lines += lines
        self.kubelet.read_flags(source, handled_lines, removed_lines)

        if not script.is_readable:
            self.notes.append(
                f"{source.location()}: parts of this script could not be parsed; review the whole script in "
                "spec.userData, and check that no old join command or token remains"
            )
        return apply_edits(source.text, edits)

    def _rewrite_file(self, source: UserDataSource) -> str:
        """Return the rewritten text of a file or here-document that is not a shell script. Collects kubelet flags."""
        is_configuration = source in self._configuration_files
        if not is_configuration:
            self.kubelet.read_flags(source)

        distribution = detect_distribution(source.origin)
        if not distribution and _EKS_API_GROUP in source.text:
            distribution = "EKS"
        if distribution:
            self._record_other_distribution(source.location(), distribution)
            return _EMPTIED_FILE
        if is_configuration and "JoinConfiguration" in source.text:
            self.notes.append(f"{source.location()}: the JoinConfiguration is emptied; the manifests replace it")
            return _EMPTIED_FILE

        if unit_join := _JOIN_IN_SYSTEMD_UNIT.search(source.text):
            line_number = source.text.count("\n", 0, unit_join.end(1)) + 1
            self._record_disabled_join(source.location(line_number))
        elif source.gets_token and has_join_command(source.text):  # such as a Python script
            self.has_found_join = True
            self.notes.append(
                f"{source.location()}: this is not a shell script, so Joinery cannot rewrite its kubeadm join; edit "
                "that command to take the token from the environment variable $BOOTSTRAP_TOKEN"
            )
        return _JOIN_IN_SYSTEMD_UNIT.sub(r"\1/bin/true", source.text)

    def _read_configuration_file(self, source: UserDataSource) -> bool:
        """Collect the settings from a configuration file, and return whether the source is such a file.

        It may belong to kubeadm, the kubelet or another distribution such as k3s. Invalid YAML gives False.
        """
        seems_to_be_configuration = (
            _CONFIGURATION_KIND.search(source.text)
            or detect_distribution(source.origin)
            or _EKS_API_GROUP in source.text
        )
        if not seems_to_be_configuration:
            return False
        if "JoinConfiguration" in source.text:
            self._has_join_configuration = True
        return self.kubelet.read_configuration(source.text, source.location())

    def _rewrite_statement(self, source: UserDataSource, statement: Statement) -> ScriptEdit | None:
        """Return the edit for a statement that joins the node or must not run, or None for any other statement."""
        if join := self._joins.find_direct_join(statement):
            return self._rewrite_kubeadm_join(source, statement, join)
        if self._joins.is_indirect_join(statement):
            return self._rewrite_indirect_join(source, statement)
        return self._disable_if_forbidden(statement, source.location(statement.line))

    def _rewrite_kubeadm_join(self, source: UserDataSource, statement: Statement, join: DirectJoin) -> ScriptEdit:
        """Return the edit that gives a ``kubeadm join`` Joinery's token, or that disables it if it cannot get one."""
        command, kubeadm_index = join
        location = source.location(statement.line)
        self._read_join_flags(command.words[kubeadm_index:], location)
        if not source.gets_token:
            self._record_disabled_join(location)
            return _replace_statement(statement, "true")

        self.has_found_join = True
        self.notes.append(f"{location}: kubeadm join now gets address, node name and a {FRESH_TOKEN_PHRASE}")
        old_program = command.words[kubeadm_index]
        program = old_program if old_program.endswith("kubeadm") else "kubeadm"  # keeps a path, but not a variable
        return ScriptEdit(command.starts[kubeadm_index], command.end, f"{program} {self._join_arguments()}")

    def _rewrite_indirect_join(self, source: UserDataSource, statement: Statement) -> ScriptEdit:
        """Return the edit that replaces a whole statement whose join is in a string, a variable or a download."""
        self.has_found_join = True
        # If the userData never mentions kubeadm, that may not be installed yet when this statement runs.
        if self._mentions_kubeadm and source.gets_token:
            replacement = f"kubeadm {self._join_arguments()}"
            description = "kubeadm join with a fresh token"
        else:
            replacement = "true"
            # If the userData mentions kubeadm, ``join_script`` joins the node. If not, Joinery's standard join does.
            description = "true: the node joins after the scripts finish"
            if self._mentions_kubeadm:
                self.needs_join_script = True
        self.notes.append(
            f"{source.location(statement.line)}: {quote_excerpt(statement.text)} seems to join the node, and is "
            f"replaced by {description}. If the original command did more, such as setting labels or taints, add that "
            "to the manifests"
        )
        return _replace_statement(statement, replacement)

    def _read_join_flags(self, words: Sequence[str], location: str) -> None:
        """Record the relevant flags of an old ``kubeadm join``.

        Adds a note if the command has ``--config`` but no JoinConfiguration was found.
        """
        text, restore = mask_substitutions(expand_variables(" ".join(words), self._joins.variables))
        for name, value in _FLAG_AND_VALUE.findall(text):
            if name in _KEPT_JOIN_FLAGS or name in _REPORTED_JOIN_FLAGS:
                self.kubelet.join_flags[name] = restore(value)
            elif name == "config" and not self._has_join_configuration:
                self.notes.append(
                    f"{location}: kubeadm join's configuration {quote_excerpt(restore(value))} could not be read and "
                    "is no longer used; add its labels, taints and kubelet settings to the manifests"
                )

    def _join_arguments(self) -> str:
        """Return the arguments of the new ``kubeadm join``: address, token, CA hash and the old flags that are kept."""
        arguments = _JOIN_ARGUMENTS
        for name, value in self.kubelet.join_flags.items():
            if name in _KEPT_JOIN_FLAGS and not value.endswith("/containerd.sock"):  # kubeadm finds that socket itself
                arguments += f' --{name}="{value}"'
        return arguments

    def _disable_if_forbidden(self, statement: Statement, location: str) -> ScriptEdit | None:
        """Return an edit that replaces the statement by ``true`` if it must not run on Joinery's nodes, else None.

        Also collects the labels and taints that the statement sets with kubectl.
        """
        if statement.is_assignment:
            return None
        reasons = [NODE_NAME_REASON] if _WRITES_HOST_NAME.search(statement.text) else []
        for command in statement.commands:
            reasons += _reasons_to_forbid(command)
            has_collected_options = self.kubelet.read_kubectl(command, location)
            if has_collected_options:
                reasons.append("the NodePool does it")
        if not reasons:
            return None
        self.notes.append(f"{location}: {quote_excerpt(statement.text)} is replaced by true, because {reasons[0]}")
        return _replace_statement(statement, "true")

    def _without_hostname_override(self, source: UserDataSource, text: str) -> str:
        """Return the text without the kubelet's --hostname-override, and add a note if it had one."""
        if not _HOSTNAME_OVERRIDE_FLAG.search(text):
            return text
        new_lines = []
        for line in text.split("\n"):
            masked_line, restore = mask_substitutions(line)  # so that a value like $(hostname -f) is one word
            new_lines.append(restore(_HOSTNAME_OVERRIDE_FLAG.sub("", masked_line)))
        self.notes.append(f"{source.name}: the kubelet's --hostname-override is removed, because {NODE_NAME_REASON}")
        return "\n".join(new_lines)

    def _record_other_distribution(self, location: str, name: str) -> None:
        """Record that another distribution's setup was removed. The note does not quote it, as it may have secrets."""
        self.has_found_join = True
        self.notes.append(f"{location}: removed, because it sets up {name}")

    def _record_disabled_join(self, location: str) -> None:
        """Record that a ``kubeadm join`` was disabled, because it is outside the scripts that get the token."""
        self.has_found_join = True
        self.needs_join_script = True
        self.notes.append(
            f"{location}: kubeadm join is replaced by true (a command that does nothing), because only scripts that "
            "Joinery runs get a token. The node joins after these scripts finish, so move anything that must follow "
            "the join to the end of the last script"
        )


def _inline_configurations(statement: Statement) -> Iterator[str]:
    """Yield each kubeadm or kubelet configuration that is passed to a command such as ``echo``."""
    for command in statement.commands:
        for word in command.words:
            if _CONFIGURATION_KIND.search(word):
                # The word may have escaped line breaks, as for printf, or be a whole command, as for sh -c.
                yield _HERE_DOCUMENT_IN_STRING.sub(r"\2", word.replace("\\n", "\n"))


def _reasons_to_forbid(command: SimpleCommand) -> list[str]:
    command_line = " ".join((command.program, *command.words[1:]))
    return [reason for pattern, reason in _REASON_BY_FORBIDDEN_COMMAND.items() if pattern.match(command_line)]


def _replace_statement(statement: Statement, text: str) -> ScriptEdit:
    return ScriptEdit(statement.start, statement.end, text)


def _mentions_kubeadm(source: UserDataSource) -> bool:
    return any("kubeadm" in line for _, line in source.own_lines())


def _runs_kubeadm(statement: Statement) -> bool:
    return any(command.program == "kubeadm" for command in statement.commands)


def _is_dispensable(script: ParsedScript, statement: Statement) -> bool:
    """Return whether a statement does nothing except log, set variables or run Joinery's own ``kubeadm join``."""
    writes_emptied_file = _EMPTIED_FILE in script.text[statement.start : statement.end]
    if statement.is_assignment or writes_emptied_file:
        return True
    if _WRITES_FILE.search(statement.text):
        return False
    for command in statement.commands:
        # A call of the script's own function is harmless, because the statements in its body are checked too.
        is_no_op = command.program in _NO_OP_PROGRAMS or command.program in script.functions
        # A join counts only if it ends with Joinery's arguments. Any flags after those would be lost with the script.
        if not is_no_op and not script.text[: command.end].endswith(f"kubeadm {_JOIN_ARGUMENTS}"):
            return False
    return True
