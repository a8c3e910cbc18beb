"""Writes the files that `joinery install` leaves for the user to commit to Git: hosts, NodePools and IAM policies.

The installer runs again for every upgrade or change of settings. It has to keep generated files up to date, without
ever overwriting the user's edits. So hosts, iam.sh and iam.tf end with a line that has a checksum of the rest, and are
rewritten only while that checksum matches. pools.yaml is written once, and belongs to the user from then on.
"""

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from agent.cli.fixed_workers.import_manifests import WorkerImport, iam_script_footer
from agent.cli.installer.git_directory_files import (
    HOSTS_FILE,
    IAM_SCRIPT_FILE,
    IAM_TERRAFORM_FILE,
    POOLS_FILE,
    read_hosts,
)
from agent.cli.pools_file import read_pools_file
from agent.kube.installation.install import InstallError
from agent.kube.raw_objects import Manifest
from agent.manifests.yaml_writer import dump_manifest
from agent.migration.iam_scripts import as_shell, as_terraform
from agent.model import names
from agent.model.messages.quoting import shell_quote
from agent.model.reasons import pluralize

_CHECKSUM_PREFIX: Final = "# `joinery install` updates this file, unless it was edited: "
"""Users' files contain this text. If it changed, they would all count as edited, and never be updated again."""
_GENERATED_ANNOTATIONS: Final = (
    *names.HASH_ANNOTATIONS,
    names.BAKED,
    names.BAKES,
    names.BAKE_NOW,
    "kubectl.kubernetes.io/last-applied-configuration",
)
"""Annotations that Joinery or kubectl sets on stored objects, and that do not belong in Git."""


@dataclass
class GitDirectory:
    """The directory, and what this run has written to it. Its methods raise ``OSError`` or ``InstallError``."""

    path: Path
    written: dict[str, str] = field(default_factory=dict)
    """A description for the user of each file that this run has written, by file name."""
    has_changed_iam_script: bool = False
    """Whether this run has changed an existing iam.sh, so that the user has to run it again."""

    def write(self, name: str, text: str, description: str) -> None:
        """Write a file atomically, and record it in ``written``."""
        self.path.mkdir(parents=True, exist_ok=True)
        target = (self.path / name).resolve()  # if it is a symbolic link, replace the file that it points to
        temporary = target.with_name(f".{name}.new")
        try:
            temporary.write_text(text, encoding="utf-8")
            temporary.replace(target)
        finally:
            temporary.unlink(missing_ok=True)
        self.written[name] = description

    def write_hosts(self, destinations: Sequence[str], notes: list[str], *, covers_all_nodes: bool) -> None:
        """Write the SSH destinations to the hosts file, if they name other hosts than it has.

        If they cover all control-plane nodes, they replace the file's hosts. Otherwise they are written only if no host
        is lost by that. Appends to ``notes`` if the user has edited the file.
        """
        # Compare without user names, so that a colleague with another login does not change the file.
        old_hosts = _without_user_names(read_hosts(self.path))
        new_hosts = _without_user_names(destinations)
        only_adds_hosts = old_hosts < new_hosts
        if old_hosts != new_hosts and (covers_all_nodes or only_adds_hosts):
            text = "".join(f"{destination}\n" for destination in destinations)
            text += "# The SSH destinations of the control plane nodes.\n"
            description = "the SSH destinations of the control plane nodes, for later commands"
            self._write_unless_edited(HOSTS_FILE, text, description, notes)

    def write_pools(self, importer: WorkerImport) -> None:
        """Write pools.yaml, unless it exists.

        It gets the cluster's NodePools and EC2NodeClasses. If the cluster has no NodePool yet, it gets new ones, which
        launch nodes like the existing workers.
        """
        if (self.path / POOLS_FILE).exists():
            return
        if importer.has_stored_pools:
            self._write_stored_pools(importer.stored, importer.notes)
            return
        if not importer.new_pool_names:
            importer.add_worker_notes()
            raise InstallError(
                f"no NodePool can be generated from your workers; write {self.path / POOLS_FILE} based on "
                "examples/general.yaml"
            )
        text = importer.render_manifests()
        self.write(
            POOLS_FILE, text, f"{pluralize(len(importer.new_pool_names), 'NodePool')} for more nodes like your workers"
        )

    def _write_stored_pools(self, manifests: Sequence[Manifest], notes: list[str]) -> None:
        """Copy the cluster's NodePools and EC2NodeClasses into pools.yaml, or append to ``notes`` why not."""
        if any(_is_managed_by_flux(manifest) for manifest in manifests):
            notes.append(f"{POOLS_FILE} is not written, because Flux applies your NodePools from another file")
        elif any(manifest.get("spec", {}).get("userData") for manifest in manifests):
            notes.append(f"{POOLS_FILE} is not written, because your EC2NodeClasses' userData may contain secrets")
        else:
            text = "---\n".join(dump_manifest(_without_generated_fields(manifest)) for manifest in manifests)
            self.write(POOLS_FILE, text, "the cluster's current NodePools and EC2NodeClasses")

    def write_policies(self, importer: WorkerImport) -> None:
        """Write iam.sh and iam.tf, with the policies that the EC2NodeClasses in pools.yaml and in the cluster need.

        This reads pools.yaml from disk, so call ``write_pools`` first.
        """
        manifests = [document.obj for document in read_pools_file(self.path / POOLS_FILE)]
        roles = importer.roles(manifests)

        pool_names = [manifest["metadata"]["name"] for manifest in manifests if manifest["kind"] == "NodePool"]
        next_command = "joinery check"
        if pool_names and not importer.has_stored_pools:
            next_command = (
                f"kubectl apply -f {shell_quote(str(self.path / POOLS_FILE))} "
                f"&& joinery try {shell_quote(pool_names[0])}"
            )

        script_existed = (self.path / IAM_SCRIPT_FILE).exists()
        description = f"IAM policies for {' and '.join(role.name for role in roles)}"
        script = as_shell(roles, importer.settings.region)
        self._write_unless_edited(
            IAM_SCRIPT_FILE, script, description, importer.notes, footer=iam_script_footer(next_command)
        )
        self._write_unless_edited(
            IAM_TERRAFORM_FILE, as_terraform(roles), "the same, if Terraform manages those roles", importer.notes
        )
        self.has_changed_iam_script = script_existed and IAM_SCRIPT_FILE in self.written

    def _write_unless_edited(
        self, name: str, content: str, description: str, notes: list[str], *, footer: str = ""
    ) -> None:
        """Write the content, the footer and a checksum line. If the user has edited the file, append a note instead.

        A file that already begins with ``content`` is left alone, even if its footer differs.
        """
        path = self.path / name
        if path.exists():
            old_text = path.read_text(encoding="utf-8", errors="replace")
            if old_text.startswith(content):
                return
            old_body, _, _ = old_text.rpartition(_CHECKSUM_PREFIX)
            was_edited = _with_checksum(old_body) != old_text
            if was_edited:
                notes.append(
                    f"{path} was edited, so it is not updated; to regenerate the file, move it away and run "
                    "this command again"
                )
                return
        self.write(name, _with_checksum(content + footer), description)


def _without_user_names(destinations: Sequence[str]) -> set[str]:
    """Return the HOST of each [USER@]HOST."""
    return {destination.rpartition("@")[2] for destination in destinations}


def _is_managed_by_flux(manifest: Manifest) -> bool:
    return any("toolkit.fluxcd.io/" in label for label in manifest["metadata"].get("labels", ()))


def _with_checksum(text: str) -> str:
    checksum = hashlib.sha256(text.encode()).hexdigest()[:16]
    return f"{text}{_CHECKSUM_PREFIX}{checksum}\n"


def _without_generated_fields(stored: Manifest) -> Manifest:
    """Return an object without the status and metadata that the API server and the daemon have added."""
    meta = stored["metadata"]
    all_annotations = meta.get("annotations") or {}
    annotations = {key: value for key, value in all_annotations.items() if key not in _GENERATED_ANNOTATIONS}
    metadata = {"name": meta["name"], "labels": meta.get("labels"), "annotations": annotations}
    return {
        "apiVersion": stored["apiVersion"],
        "kind": stored["kind"],
        "metadata": {key: value for key, value in metadata.items() if value},
        "spec": stored["spec"],
    }
