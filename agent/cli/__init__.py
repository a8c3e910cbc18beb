"""The `joinery` command line. A command only parses arguments, calls the lower layers, and prints the result.

This module has the entry point, ``main``, and the root group. Importing all commands would take about a second, so only
the one that runs is imported. For the same reason, many modules here import slow dependencies inside functions.

To add a command, write it in ``commands`` and list it in ``SECTIONS``. Its function must be named like the command, as
in ``upgrade_nodes`` or ``try_``. The other subpackages support groups of commands (``planning``, ``installer``,
``fixed_workers``) or a single one (``explaining``, ``replays``). The modules beside this one are shared helpers,
mainly for:

* options: ``options``, ``kubeconfig_options``, ``admin_kubeconfig``, ``ssh_options`` and ``file_arguments``;
* the daemon's state, also from another computer: ``daemon_client``, ``daemon_settings``, ``published_status``,
  ``leader_check`` and ``record_files``;
* output: ``printing``, ``progress`` and ``scripts``.
"""

import errno
import gc
import importlib
import itertools
import keyword
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final, TextIO

import click

from agent import __version__

USAGE_EXIT_CODE: Final = 64
"""EX_USAGE of sysexits.h. Click's default, 2, is what Joinery's commands return if there is something to do."""
SECTIONS: Final = {
    "Common commands": {
        "cost": (
            "cost",
            "Show the cluster's cost and how to lower it safely, or with --since, why the cost rose.",
        ),
        "workloads": ("workloads", "Show how consolidation and drift affect each workload, and recommend changes."),
        "import": ("import_asg", "Generate manifests for what is currently running."),
        "check": ("check", "Check the installation, or with -f validate manifest or settings files."),
        "try": (
            "try_node",
            "Test a NodePool: launch its cheapest instance, verify that it joins and runs a pod, and terminate it.",
        ),
        "replace": (
            "replace",
            "Drain nodes, then replace those that Joinery launched, or show how to terminate the others.",
        ),
        "status": ("status", "Show cluster cost, utilization and nodes, including nodes being launched."),
        "explain": (
            "explain",
            "Explain why a pod is pending or was evicted, why a node is kept or removed, or what a NodePool launches.",
        ),
        "plan": ("plan", "Show which nodes would be launched and disrupted now, and why."),
        "history": (
            "history",
            "List node launches and removals, with the time, the reason and the resulting cluster cost.",
        ),
        "pause": ("pause", "Stop launching and disrupting nodes until you run `joinery resume`."),
    },
    "Inspect the cluster": {
        "nodes": ("status", "List nodes, including those being launched or removed."),
        "pools": ("status", "List NodePools with their cost, limits and disruption budgets."),
        "pending": ("status", "List unscheduled pods and the reason for each."),
    },
    "Plan capacity and cost": {
        "report": (
            "report",
            "Show how long pods waited for nodes and what spare capacity costs, or what a dry run would have launched.",
        ),
        "types": ("types_and_catalog", "List instance types with their allocatable resources, prices and zones."),
        "prices": ("prices", "List Reserved Instances and Savings Plans, and generate NodePools that use them first."),
        "catalog": ("types_and_catalog", "Save instance types to a file for `joinery plan --catalog FILE`."),
    },
    "Maintain and recover": {
        "resume": (
            "pause",
            "Undo `joinery pause`, and retry whatever Joinery delayed or blocked after nodes or pods failed.",
        ),
        "adopt": ("orphaned_instances", "Keep orphaned instances (launched by Joinery, but without a NodeClaim)."),
        "sweep": (
            "orphaned_instances",
            "List or terminate orphaned instances (launched by Joinery, but without a NodeClaim).",
        ),
        "ami": ("ami", "Manage the AMIs that nodes are launched from."),
        "bake": ("bake", "Bake images now for the specified EC2NodeClasses (default: all), and show progress."),
        "upgrade-nodes": (
            "upgrade_nodes",
            "Replace nodes that joined before the control plane was upgraded, in the given NodePools (default: all).",
        ),
    },
    "Join nodes": {
        "join": ("join", "Join an existing instance to the cluster."),
        "logs": ("logs", "Show an instance's progress in joining the cluster, and its last log lines."),
        "token": ("token", "Show, check and rotate the bootstrap token that new nodes use to join."),
        "userdata": ("userdata", "Show the userData that bootstraps an instance as a node."),
    },
    "Install and run": {
        "install": ("install", "Install or upgrade Joinery on the control plane nodes, or change its settings."),
        "run": ("run", "Run the autoscaler until SIGTERM or Ctrl-C."),
        "uninstall": ("install", "Remove Joinery from the control plane nodes and from the cluster."),
    },
    "Try Joinery locally": {
        "demo": ("sandbox", "Run a one-minute demo that launches nodes for a queue and removes them again."),
        "sandbox": ("sandbox", "Run a simulated cluster locally until Ctrl-C."),
    },
}
"""The commands of each section of `--help`, as ``name: (module in agent.cli.commands, summary)``.

A summary repeats the first sentence of the command's docstring, so that `--help` needs no imports. A test in
tests/cli/test_output.py checks that the two are equal.
"""
HIDDEN_COMMANDS: Final = {"notify": "notify", "credentials": "install", "scheduler-config": "scheduler_config"}
"""The commands that only systemd runs, each with its module. `--help` leaves them out."""


def _modules_by_command() -> dict[str, str]:
    modules = {}
    for commands in SECTIONS.values():
        for name, (module, _summary) in commands.items():
            modules[name] = module
    return modules | HIDDEN_COMMANDS


MODULES: Final = _modules_by_command()
"""The module of every command, by the command's name."""
COMMANDS_WITHOUT_GC: Final = frozenset({"plan", "explain", "cost"})
"""Short-lived commands that read a lot of data.

Garbage collection would free nothing in them, and would take 5% of their time, or most of it with large YAML files.
"""
OUTPUT_ERRNOS: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EIO, errno.EPIPE})
"""The errors of a write to a full disk or to a closed pipe."""


@contextmanager
def _blocking_import(package: str) -> Iterator[None]:
    """Make imports of the package fail inside the block, unless it is loaded already."""
    modules: dict[str, Any] = sys.modules
    # Importing a module whose entry is None raises ModuleNotFoundError.
    modules.setdefault(package, None)
    try:
        yield
    finally:
        if package in modules and modules[package] is None:
            del modules[package]


class LazyCommandGroup(click.Group):
    """The root command group, which imports each command on demand."""

    def list_commands(self, ctx: click.Context) -> list[str]:  # noqa: ARG002 - click's signature
        """Return the command names in the order of the help."""
        return list(MODULES)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:  # noqa: ARG002 - click's signature
        """Import and return the named command, or None if there is no such command."""
        module = MODULES.get(cmd_name)
        if module is None:
            return None
        if cmd_name not in COMMANDS_WITHOUT_GC:
            gc.enable()  # ``main`` has disabled it

        function_name = cmd_name.replace("-", "_")
        if keyword.iskeyword(cmd_name):
            function_name += "_"  # such as ``import_`` and ``try_``
        # rich is installed only as a dependency of the CEL library. structlog would import it, and waste 4 MB.
        with _blocking_import("rich"):
            command: click.Command = getattr(importlib.import_module(f"agent.cli.commands.{module}"), function_name)
        return command

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Return the command that the arguments begin with. For an unknown one, the error suggests a similar name."""
        name = args[0]
        is_unknown_command = name not in MODULES and not name.startswith("-")
        # Click sets resilient_parsing for shell completion, which must not fail.
        if is_unknown_command and not ctx.resilient_parsing:
            from agent.manifests.validation.did_you_mean import suggest_word  # noqa: PLC0415 - only a mistyped command needs it

            suggestion = suggest_word(name, MODULES.keys() - HIDDEN_COMMANDS.keys())
            if suggestion:
                ctx.fail(f"No such command {name!r}. Did you mean {suggestion!r}?")
        return super().resolve_command(ctx, args)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:  # noqa: ARG002 - click's signature
        """Write the list of commands for the help, with the summaries aligned across all sections."""
        name_width = max(map(len, MODULES))
        for title, commands in SECTIONS.items():
            rows = [(name.ljust(name_width), summary) for name, (_module, summary) in commands.items()]
            with formatter.section(title):
                formatter.write_dl(rows)

    def make_context(
        self,
        info_name: str | None,
        args: list[str],
        parent: click.Context | None = None,
        **extra: Any,  # noqa: ANN401 - click's signature
    ) -> click.Context:
        """Parse the command line. `--help` is printed here, so write errors are handled here too."""
        with _reporting_write_errors():
            return super().make_context(info_name, _with_command_first(args), parent, **extra)

    def invoke(self, ctx: click.Context) -> Any:  # noqa: ANN401 - click's signature
        """Run the command and flush its output.

        If an error message suggests another command, the user's --context and --kubeconfig are added to that command.
        """
        with _reporting_write_errors():
            try:
                result = super().invoke(ctx)
            except click.ClickException as error:
                from agent.cli.kubeconfig_options import format_suggested_commands  # noqa: PLC0415 - `--help` does not need it

                # Changed in place, because the error must keep its class and exit code.
                error.message = format_suggested_commands(error.message)  # type: ignore[misc]
                raise
            sys.stdout.flush()
            return result


def _with_command_first(args: list[str]) -> list[str]:
    """Move a leading --context or --kubeconfig behind the command, because kubectl accepts them in either position.

    For example, ``--context prod token show -v`` becomes ``token show --context prod -v``.
    """
    position = 0
    while position < len(args):
        option, equals_sign, _value = args[position].partition("=")
        if option not in {"--context", "--kubeconfig"}:
            break
        position += 1 if equals_sign else 2
    cluster_options = args[:position]
    remaining = args[position:]

    command_words = list(itertools.takewhile(lambda word: not word.startswith("-"), remaining))
    if not command_words:
        return remaining  # the root group itself has no such options
    return [*command_words, *cluster_options, *remaining[len(command_words) :]]


@contextmanager
def _reporting_write_errors() -> Iterator[None]:
    """Turn a failure to write the output (full disk, closed pipe) into a ``ClickException``."""
    try:
        yield
    except OSError as error:
        # An error that names a file is about that file, and not about standard output.
        is_output_error = error.errno in OUTPUT_ERRNOS and error.filename is None
        if not is_output_error:
            raise
        # Python flushes the remaining output at exit, which would fail again.
        sys.stdout = _open_devnull()
        from agent.model.reasons import describe_os_error  # noqa: PLC0415 - hardly any command needs it

        raise click.ClickException(f"the output could not be written: {describe_os_error(error)}") from error


def _forgot_filename_option(command: click.Command, message: str) -> bool:
    """Return whether the usage error suggests that the user gave a file name without the -f before it."""
    if not message.startswith("Got unexpected extra argument"):
        return False
    return any("-f" in parameter.opts for parameter in command.params)


def _open_devnull() -> TextIO:
    return Path(os.devnull).open("w")


@click.group(
    cls=LazyCommandGroup,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
    epilog="Messages refer to pages of the manual. On control plane nodes, the manual is in /opt/joinery/docs.",
)
@click.version_option(__version__, prog_name="joinery")
def root() -> None:
    """Node autoscaling for self-managed kubeadm clusters on EC2."""


def main() -> None:
    """Run the ``joinery`` command and exit with its exit code."""
    # After a shell's `>&-`, the stream is None, and the first file to be opened would take over its descriptor.
    sys.stdout = sys.stdout or _open_devnull()
    sys.stderr = sys.stderr or _open_devnull()
    # Otherwise pydantic searches every installed package for plugins.
    os.environ.setdefault("PYDANTIC_DISABLE_PLUGINS", "__all__")
    gc.disable()  # ``LazyCommandGroup.get_command`` enables it if the command needs it

    # Without standalone mode, click raises its errors instead of exiting, so that a usage error can get its own code.
    try:
        exit_code = root.main(prog_name="joinery", standalone_mode=False)
    except click.UsageError as error:
        error.show()
        if error.ctx is not None and _forgot_filename_option(error.ctx.command, error.message):
            click.echo("Use -f to specify files.", err=True)
        sys.exit(USAGE_EXIT_CODE)
    except click.ClickException as error:
        error.show()
        sys.exit(error.exit_code)
    except click.Abort:
        click.echo("aborted", err=True)
        sys.exit(1)
    except MemoryError as error:
        # The tracebacks refer to all the data that was read. Free it, because printing needs some memory too.
        error.__traceback__ = None
        error.__context__ = None
        gc.collect()
        sys.exit(
            "Error: the input does not fit in memory on this computer; pass fewer Kubernetes objects, or use JSON "
            "instead of YAML"
        )

    # Skip the garbage collection at exit, which would take a tenth of the time of `joinery status`.
    gc.freeze()
    sys.exit(exit_code if isinstance(exit_code, int) else 0)
