"""`joinery sandbox` and `joinery demo`: run Joinery on one computer, with neither AWS nor a cluster.

``agent.sim`` simulates EC2, the API server and the instances, and runs the real daemon against them. `sandbox` keeps
that running for the user to experiment with, and `demo` plays a short script on it.

Both first cut the process off from the user's real credentials (``isolate_this_process``), and import the simulator
only after their first line of output, because that import takes a second.
"""

import re
import shlex
import signal
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.metadata import requires
from importlib.util import find_spec
from pathlib import Path
from types import FrameType, ModuleType
from typing import Final, NoReturn

import click

from agent.sim.credential_isolation import isolate_this_process
from agent.sim.demo.terminal import Terminal

_SANDBOX_MODULES: Final = ("moto", "flask", "flask_cors")
"""The modules that the package's optional extra `sandbox` installs."""


@click.command(name="sandbox")
@click.option(
    "--no-daemon",
    is_flag=True,
    help="Start the simulated cluster without the Joinery daemon, and print how to start the daemon yourself.",
)
@click.option(
    "--no-fixed-nodes",
    is_flag=True,
    help="Start with an empty cluster instead of eighteen fixed nodes (nodes that Joinery did not launch).",
)
@click.option("--bare", is_flag=True, help="Practice a first setup: oversized workers, and no AWS permissions yet.")
def sandbox(no_daemon: bool, no_fixed_nodes: bool, bare: bool) -> None:
    """Run a simulated cluster locally until Ctrl-C.

    EC2, the Kubernetes API and the instances are simulated. The daemon is the real one.

    The sandbox listens only on 127.0.0.1, does not need root and leaves no files behind. If you kill the daemon, the
    rest keeps running.

    Exit codes: 0 stopped by Ctrl-C or SIGTERM, 1 it could not start or a part of it failed, 64 usage error.
    """
    if bare and no_fixed_nodes:
        raise click.UsageError(
            "--bare cannot be used with --no-fixed-nodes: --bare is for practicing a first setup, in which "
            "you import the existing workers"
        )
    _require_sandbox_packages()
    isolate_this_process()
    click.echo("starting; this takes a few seconds ...")
    simulator = _import_simulator()
    with temporary_directory() as directory:
        try:
            simulator.serve(directory, daemon=not no_daemon, fixed=not no_fixed_nodes, say=click.echo, bare=bare)
        except simulator.SandboxFailed as error:
            raise click.ClickException(str(error)) from error
        except KeyboardInterrupt:
            click.echo("\nending")


@click.command(name="demo")
def demo() -> None:
    """Run a one-minute demo that launches nodes for a queue and removes them again.

    The demo runs in the sandbox, so it needs no AWS account, cluster or root access.

    Exit codes: 0 the cluster returned to its initial state, 1 it did not, or something could not start, 64 usage error.
    """
    _require_sandbox_packages()
    isolate_this_process()
    terminal = Terminal()
    terminal.line(terminal.paint("Joinery on this computer only: no AWS, no cluster, no root.", "bold"))
    terminal.line()
    simulator = _import_simulator()
    with temporary_directory() as directory:
        try:
            succeeded = simulator.demonstrate(directory, terminal)
        except simulator.SandboxFailed as error:
            raise click.ClickException(str(error)) from error
        except KeyboardInterrupt:
            raise click.Abort from None
    sys.exit(0 if succeeded else 1)


def _import_simulator() -> ModuleType:
    """Import and return the module that implements both commands. The import takes a second."""
    from agent.sim import entry_point  # noqa: PLC0415 - slow import

    return entry_point


def _require_sandbox_packages() -> None:
    """Raise ``ClickException`` if the sandbox's optional packages are missing.

    The message gives the command that installs them. An installation on a control-plane node does not include them.
    """
    if all(find_spec(name) for name in _SANDBOX_MODULES):
        return
    sandbox_packages = []
    for requirement in requires("joinery-agent") or ():  # such as: flask>=3; extra == "sandbox"
        package, _, marker = requirement.partition(";")
        if re.search(r"extra == .sandbox.", marker):
            sandbox_packages.append(package.strip())

    python = shlex.quote(sys.executable)
    installer = f"{python} -m pip install" if find_spec("pip") else f"uv pip install --python {python}"
    command = f"{installer} {shlex.join(sandbox_packages)}"
    raise click.ClickException(f"the sandbox needs packages that are not installed. To install them:\n  {command}")


@contextmanager
def temporary_directory() -> Iterator[Path]:
    """Yield a temporary directory that is removed afterwards, even if a signal ends the process.

    To that end, SIGINT, SIGTERM and SIGHUP raise ``KeyboardInterrupt`` from now on, also after the block.
    """

    def raise_interrupt(_signal_number: int, _frame: FrameType | None) -> NoReturn:
        raise KeyboardInterrupt

    # SIGINT needs a handler too, because a shell starts background jobs with SIGINT ignored.
    for signal_number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(signal_number, raise_interrupt)
    with tempfile.TemporaryDirectory(prefix="joinery-sandbox-") as directory:
        yield Path(directory)
