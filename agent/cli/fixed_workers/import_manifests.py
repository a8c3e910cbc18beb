"""Implements `joinery import node`: writes NodePools that launch more nodes like the cluster's existing workers.

A new user has workers that were set up by hand, and would otherwise have to copy their image, subnets and disks into
manifests. This module reads the workers from the cluster and AWS, and prints NodePools and EC2NodeClasses, or the IAM
policies that those need. It changes nothing. `joinery install` uses it too, and the conversion itself is in
``agent.migration.worker_import``.

Manifests go to standard output, so that they can be piped into kubectl. Notes and warnings are collected along the way,
and go to standard error at the end.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import replace
from typing import Final

import click

from agent.aws.errors import AwsError, Denied
from agent.cli.admin_kubeconfig import find_admin_kubeconfig
from agent.cli.aws_session import aws_session
from agent.cli.daemon_settings import load_settings_if_any
from agent.cli.fixed_workers.instances_and_usage import NO_METRICS, why_no_metrics
from agent.cli.planning.input_and_result import show_notes
from agent.cli.printing import print_messages
from agent.cli.scripts import printf_command
from agent.daemon.housekeeping import read_kubelet_settings
from agent.kube.api import KubeApi
from agent.kube.clock import utc_now
from agent.kube.errors import KubeError
from agent.kube.raw_objects import Manifest
from agent.manifests.yaml_writer import dump_manifest
from agent.migration import MissingDescription
from agent.migration.iam_policies import RolePolicies, name_new_profile, roles_with_policies, shared_role_warnings
from agent.migration.iam_scripts import as_shell, as_terraform
from agent.migration.minimum_node_memory import MemoryFloor
from agent.migration.worker_import import import_workers
from agent.migration.worker_inventory import read_worker_inventory
from agent.migration.worker_traits import record_traits
from agent.model import names
from agent.model.messages.instructions import Instruction, wrap_message
from agent.model.messages.quoting import shell_quote
from agent.model.reasons import pluralize
from agent.model.user_messages import UserMessage
from agent.preflight.new_nodes.changed_workers import find_outdated_pools
from agent.preflight.unapplied_manifests import ClusterWithManifests, stored_manifests
from agent.settings import Settings, SettingsError, parse

_CREDENTIALS_ADVICE: Final = (
    "This command needs your own AWS credentials, with permission to read EC2 and instance profiles; the daemon's "
    "role is not enough. Set AWS_PROFILE, or run the command on your own computer"
)
_COMMENT_WIDTH: Final = 100
_NO_WORKER: Final = (
    "there is no worker from which to generate a new NodePool; write the NodePool yourself, based on "
    "examples/general.yaml"
)


def load_import_settings(
    settings_file: str, cluster: str | None, region: str | None, kubeconfig: str | None
) -> Settings:
    """Return the daemon's settings, overridden by --cluster and --region. Raises ``ClickException``.

    Before Joinery is installed there are no settings, and both options are required.
    """
    overrides = {}
    if cluster:
        overrides["clusterName"] = cluster
    if region:
        overrides["region"] = region
    try:
        installed = load_settings_if_any(settings_file, kubeconfig)
        if installed is None and not (cluster and region):
            raise click.UsageError(
                f"Joinery's settings are neither in {settings_file} nor in the cluster; add --cluster and --region"
            )
        values = installed.model_dump(mode="json", by_alias=True, exclude_unset=True) if installed else {}
        return parse(values | overrides, "the options")
    except (KubeError, SettingsError) as error:
        raise click.ClickException(str(error)) from error


class WorkerImport:
    """The NodePools, EC2NodeClasses and IAM policies for more nodes like the existing workers.

    Get one from ``open_worker_import``, which prints ``messages`` and ``notes`` at the end. The methods and the
    callers both append to those lists.
    """

    def __init__(self, context: ClusterWithManifests, node_names: Sequence[str]) -> None:
        """Read and convert the named workers, or all of them if ``node_names`` is empty."""
        self.settings = context.settings
        self.stored = stored_manifests(context.api, "NodePool", "EC2NodeClass")
        """The NodePools and EC2NodeClasses that the cluster already has."""
        self.notes: list[str] = []
        """Plain notes for the user."""
        self.messages: list[UserMessage] = []
        """Warnings and other messages that have a level or advice."""
        self._context = context
        self._inventory = read_worker_inventory(context.api, context.session, node_names)
        self._no_metrics_reason = why_no_metrics(context.api) if self.settings.count_used_memory else NO_METRICS
        """Why the daemon will not know how much memory pods use, or "" if it will."""

        # For each existing NodePool, a warning if its workers have changed since it was imported.
        outdated_pools = find_outdated_pools(replace(context, manifests=tuple(self.stored)), node_names)
        self.imported = import_workers(
            self._inventory.workers,
            name_new_profile(self.settings),
            are_chosen=bool(node_names),
            stored=self.stored,
            cluster_reserves=read_kubelet_settings(context.api).reserves_memory,
            has_metrics=not self._no_metrics_reason,
            changed_pools=outdated_pools,
        )
        """The new manifests, and what the conversion has found out."""
        # This annotates the NodePools in place with their workers' traits, for a later ``find_outdated_pools``.
        record_traits(self.imported.manifests, self._inventory.workers)

        for finding in outdated_pools.values():
            self.messages.append(UserMessage.of(f"NodePool {finding.message}", advice=finding.fix, level="warn"))
        self.notes += self._inventory.notes

    @property
    def has_stored_pools(self) -> bool:
        """Whether the cluster has a NodePool already."""
        return any(manifest["kind"] == "NodePool" for manifest in self.stored)

    @property
    def new_pool_names(self) -> list[str]:
        """The names of the new NodePools."""
        return [manifest["metadata"]["name"] for manifest in self.imported.manifests if manifest["kind"] == "NodePool"]

    def add_worker_notes(self) -> None:
        """Add notes on how new nodes will differ from the workers, and on the workers that get no NodePool."""
        self.notes += self.imported.notes
        if self.imported.data_by_skipped_worker:
            self.messages.append(_skipped_workers_message(self.imported.data_by_skipped_worker))

    def render_manifests(self) -> str:
        """Return the new manifests as YAML, and add notes on them. Raises ``MissingDescription`` if there are none."""
        self.add_worker_notes()
        manifests = self.imported.manifests
        if not manifests:
            raise MissingDescription(_NO_WORKER)
        self.messages += replace(self._context, manifests=manifests).run_comparison_checks()

        # A pool's floor is the least memory that its instance types may have. ``mib`` is the floor in the manifest, and
        # ``measured_mib`` what it would be if metrics-server measured the pods.
        floors = self.imported.memory_floors
        if pools_with_high_floor := [name for name, floor in floors.items() if floor.mib > floor.measured_mib]:
            # A comment in the YAML says this too, but a user who pipes the manifests into kubectl never sees it.
            self.notes.append(
                f"NodePool {', '.join(pools_with_high_floor)} launches no nodes smaller than the workers, because pods "
                f"request no memory and {self._no_metrics_reason}; see docs/workloads/memory.md"
            )

        documents = []
        for manifest in manifests:
            text = dump_manifest(manifest)
            if manifest["kind"] == "NodePool":
                text = _with_floor_comment(text, floors[manifest["metadata"]["name"]])
            documents.append(text)
        return "---\n".join(documents)

    def roles(self, manifests: Sequence[Manifest]) -> list[RolePolicies]:
        """Return the IAM roles and policies that these EC2NodeClasses and the cluster's own need, and add notes.

        Raises ``MissingDescription`` if no class could launch a node.
        """
        context = replace(self._context, manifests=tuple(manifests)).with_stored_classes()
        class_needs = list(context.class_needs(self.notes))
        if not class_needs:
            raise MissingDescription(
                "there is no worker from which to generate a NodePool, and no EC2NodeClass that can launch nodes, so "
                "the IAM policies cannot be generated; write both objects yourself, based on examples/general.yaml"
            )
        roles = roles_with_policies(context.session, self.settings, class_needs, self._inventory)
        self.notes += shared_role_warnings(roles)
        return roles


@contextmanager
def open_worker_import(
    settings: Settings, kubeconfig: str | None, node_names: Sequence[str] = ()
) -> Iterator[WorkerImport]:
    """Yield the import of the named workers, or of all. Prints its messages and notes at the end, even after an error.

    Errors from AWS and from the cluster become a ``ClickException``.
    """
    try:
        kubeconfig_path = find_admin_kubeconfig(kubeconfig)
        with KubeApi.from_kubeconfig(kubeconfig_path) as api, closing(aws_session(settings)) as session:
            importer = WorkerImport(ClusterWithManifests(settings, api, kubeconfig_path, session, utc_now), node_names)
            try:
                yield importer
            finally:
                print_messages(importer.messages, err=True)
                show_notes(importer.notes)
    except Denied as error:
        cause = f"{error.denial.action} is not allowed" if error.denial is not None else error
        raise click.ClickException(f"{cause}. {_CREDENTIALS_ADVICE}") from error
    except (AwsError, KubeError, MissingDescription) as error:
        raise click.ClickException(str(error)) from error


def print_import(node_names: Sequence[str], iam_format: str | None, settings: Settings, kubeconfig: str | None) -> None:
    """Print the manifests for the named workers, or for all, followed by the notes.

    With ``iam_format``, print the IAM policies instead: as a script if it is "shell", and otherwise for Terraform.
    """
    with open_worker_import(settings, kubeconfig, node_names) as importer:
        if not iam_format:
            click.echo(importer.render_manifests(), nl=False)
            importer.notes.append(
                "after you apply the manifests, test a NodePool: "
                f"`joinery try {shell_quote(importer.new_pool_names[0])}`"
            )
            return

        if importer.new_pool_names:
            next_command = f"{shell_quote('joinery', 'import', 'node', *node_names)} | kubectl apply -f -"
        else:
            importer.add_worker_notes()  # they say why there is no new NodePool
            next_command = "joinery check"
        roles = importer.roles(importer.imported.manifests)
        script = as_shell(roles, settings.region) + iam_script_footer(next_command)
        click.echo(script if iam_format == "shell" else as_terraform(roles), nl=False)


def iam_script_footer(command: str) -> str:
    """Return the last line of the IAM script, which suggests ``command`` if the script has succeeded."""
    print_hint = printf_command(f"Next: `{command}`")
    return f"[ $? = 0 ] && {print_hint}\n"


def _skipped_workers_message(data_by_node: Mapping[str, str]) -> UserMessage:
    """Return one message for all workers that get no NodePool because they store data."""
    steps = [Instruction(f"{node}: {data}") for node, data in data_by_node.items()]
    first_node = next(iter(data_by_node))
    steps.append(
        Instruction("To generate one anyway, specify the node:", f"joinery import node {shell_quote(first_node)}")
    )
    return UserMessage(f"no NodePool for {pluralize(len(data_by_node), 'worker')} with data", steps=tuple(steps))


def _with_floor_comment(pool_yaml: str, floor: MemoryFloor) -> str:
    """Return a NodePool's YAML with a comment above its requirement for minimum memory, which explains the value."""
    lines = pool_yaml.splitlines()
    # Every imported NodePool has this requirement, and ``dump_manifest`` writes it on one line, in flow style.
    index = next(index for index, line in enumerate(lines) if f"key: {names.INSTANCE_MEMORY}," in line)
    indentation, _, _ = lines[index].partition("-")
    prefix = f"{indentation}# "
    comment_lines = wrap_message(floor.comment, _COMMENT_WIDTH, prefix, prefix)
    return "\n".join(lines[:index] + comment_lines + lines[index:]) + "\n"
