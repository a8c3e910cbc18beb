"""Implements `joinery sandbox` and `joinery demo`, with which users try Joinery without an AWS account.

Both start a ``Sandbox``, which is a simulated cluster and AWS account. ``serve`` keeps it running, and prints how to
point kubectl, joinery and aws at it from another terminal. ``demonstrate`` plays a scripted demo in it.

``cli/commands/sandbox.py`` parses the options, and creates and removes the directory.
"""

import shlex
import shutil
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final, NoReturn

from agent.sim import example_manifests
from agent.sim.aws.subprocess_client import REGION
from agent.sim.credential_isolation import UNSET_AWS_VARIABLES
from agent.sim.daemon_process import JOINERY_COMMAND
from agent.sim.demo.story import DemoRunner, DemoScript
from agent.sim.demo.terminal import Terminal
from agent.sim.sandbox import Sandbox, SandboxFailed

__all__ = ["SandboxFailed", "demonstrate", "serve"]

_HEALTH_CHECK_SECONDS: Final = 1.0
_STARTUP_POLL_SECONDS: Final = 0.1
_AWS_CLI_MISSING: Final = (
    "The AWS command line is not installed. It needs no account here. To install it: pipx install awscli"
)
_MIGRATION_COMMANDS: Final = (
    "  joinery cost",
    "  joinery import node --iam shell | sh",
    "  joinery import node | kubectl apply -f -",
    "  joinery try workers",
    "  joinery cost --step first | sh",
)
"""What to try in a bare sandbox: replacing workers that were set up by hand with a NodePool."""


def serve(directory: Path, *, daemon: bool, fixed: bool, say: Callable[[str], None], bare: bool = False) -> None:
    """Run a sandbox until KeyboardInterrupt. Raises ``SandboxFailed`` if one of its simulated parts stops.

    Args:
        directory: Where the sandbox keeps its files.
        daemon: Whether to start the daemon too.
        fixed: Whether the cluster starts with fixed nodes, which Joinery does not manage, and their workloads.
        say: Prints one line.
        bare: Whether AWS is left unprepared for Joinery, so that the user can rehearse the setup.
    """
    fixed_instances = None if fixed else ()  # None selects the default ones
    with Sandbox(directory, fixed=fixed_instances, bare=bare) as sandbox:
        if daemon:
            sandbox.start_daemon()
        _wait_until(sandbox, lambda: sandbox.ready_fixed_count() == len(sandbox.fixed))
        sandbox.create_demo_workloads()
        _wait_until(sandbox, sandbox.are_demo_pods_ready)

        environment_file = _write_environment_file(sandbox)
        examples = sandbox.folder / "examples"
        shutil.copytree(example_manifests.examples_directory(), examples)
        for line in _instructions(sandbox, environment_file, examples, daemon=daemon, bare=bare):
            say(line)
        _monitor_forever(sandbox, say)


def demonstrate(directory: Path, terminal: Terminal) -> bool:
    """Play the demo in a new sandbox, and return whether it ended as it should."""
    terminal.progress("starting EC2, SSM, SQS, a Kubernetes API, controllers and instances")
    with Sandbox(directory) as sandbox:
        terminal.say("simulated: EC2, SSM, SQS, a Kubernetes API, its controllers and the instances, all on 127.0.0.1")
        script = DemoScript(
            example_manifests.load_example("worker-scalable.yaml"), example_manifests.load_example("scan-workers.yaml")
        )
        succeeded = DemoRunner(sandbox, script, terminal).run()
    terminal.say("the sandbox has been removed, with all its processes and files")
    return succeeded


def _wait_until(sandbox: Sandbox, condition: Callable[[], bool]) -> None:
    """Wait without a timeout. Raises ``SandboxFailed`` if a simulated part stops in the meantime."""
    while not condition():
        sandbox.check()
        time.sleep(_STARTUP_POLL_SECONDS)


def _monitor_forever(sandbox: Sandbox, say: Callable[[str], None]) -> NoReturn:
    """Raise ``SandboxFailed`` when a simulated part stops.

    The daemon's exit is only reported, because killing and restarting it is one of the things to try.
    """
    has_reported_exit = False
    while True:
        sandbox.check()
        if not has_reported_exit and (exit_message := sandbox.daemon_exit_message()):
            has_reported_exit = True
            say("")
            say(exit_message)
            say("")
            say("The rest of the sandbox keeps running. To start the daemon again, in the other terminal:")
            say("")
            say(_daemon_command(sandbox))
        time.sleep(_HEALTH_CHECK_SECONDS)


def _instructions(sandbox: Sandbox, environment_file: Path, examples: Path, *, daemon: bool, bare: bool) -> list[str]:
    """Return the lines that tell the user how to use the running sandbox."""
    lines = [
        "",
        f"The sandbox is up: cluster team in {REGION}, {len(sandbox.fixed)} fixed nodes. In another terminal:",
        "",
        f"  . {environment_file}",
        "",
        "This points kubectl, joinery and the AWS command line at the sandbox.",
    ]
    if daemon:
        lines += [
            f"The daemon is running. Its status page is http://{sandbox.status_address}/. To follow its log:",
            "",
            f"  tail -f {sandbox.folder / 'joinery.log'}",
        ]
    else:
        lines += ["No daemon is running. To start one:", "", _daemon_command(sandbox)]
    lines.append("")

    # Only a bare sandbox needs the AWS command line, for the script that grants Joinery its permissions.
    if bare and shutil.which("aws") is None:
        lines += [_AWS_CLI_MISSING, ""]
    lines += ["Things to try, on simulated instances:", "", "  kubectl get nodes"]
    lines += _MIGRATION_COMMANDS if bare else _example_commands(examples)
    lines += [f"  curl -s {sandbox.ec2.endpoint}/_instances", "", "Ctrl-C stops the sandbox and removes everything."]
    return lines


def _example_commands(examples: Path) -> tuple[str, ...]:
    return (
        f"  kubectl apply -f {examples / 'worker-scalable.yaml'}",
        "  joinery try worker-scalable",
        f"  kubectl apply -f {examples / 'scan-workers.yaml'}",
        "  joinery status -w",
        "  kubectl scale deployment scan-worker --replicas=0",
    )


def _daemon_command(sandbox: Sandbox) -> str:
    return f"  joinery run --settings {sandbox.settings} --kubeconfig {sandbox.daemon_kubeconfig}"


def _write_environment_file(sandbox: Sandbox) -> Path:
    """Write a file for the user's shell to source, which points kubectl, aws and joinery at the sandbox."""
    bin_directory = _write_wrapper_scripts(sandbox)
    variables = {
        "KUBECONFIG": str(sandbox.kubeconfig),
        "JOINERY_SETTINGS": str(sandbox.settings),
        "AWS_DEFAULT_REGION": REGION,
        **sandbox.ec2.environment,
    }
    lines = [UNSET_AWS_VARIABLES]
    lines += [f"export {name}={shlex.quote(value)}" for name, value in variables.items()]
    lines.append(f'export PATH={shlex.quote(str(bin_directory))}:"$PATH"')
    environment_file = sandbox.folder / "environment"
    environment_file.write_text("\n".join(lines) + "\n")
    return environment_file


def _write_wrapper_scripts(sandbox: Sandbox) -> Path:
    """Write the scripts ``joinery`` and ``aws``, and return their directory, which belongs at the front of PATH."""
    bin_directory = sandbox.folder / "bin"
    bin_directory.mkdir()
    # This runs the installation that started the sandbox, even if another one is on the user's PATH.
    joinery_script = f'exec {shlex.join(JOINERY_COMMAND)} "$@"'
    # Version 1 of the AWS command line may ignore AWS_ENDPOINT_URL and call the real AWS, so pass the option too.
    # The first line takes this directory, and all before it, off PATH, or the script would call itself.
    aws_script = (
        f'PATH="${{PATH##*{bin_directory}:}}"\n'
        f"command -v aws >/dev/null || {{ echo {shlex.quote(_AWS_CLI_MISSING)} >&2; exit 127; }}\n"
        f'exec aws --endpoint-url {sandbox.ec2.endpoint} "$@"'
    )
    for name, script in (("joinery", joinery_script), ("aws", aws_script)):
        path = bin_directory / name
        path.write_text(f"#!/bin/sh\n{script}\n")
        path.chmod(0o755)
    return bin_directory
