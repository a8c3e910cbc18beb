"""Runs `joinery sandbox` and `joinery demo`: starts a sandbox, then prints instructions or plays the demo."""

import shlex
import shutil
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from agent.sim import example_manifests
from agent.sim.aws.subprocess_client import REGION
from agent.sim.credential_isolation import UNSET_AWS_VARIABLES
from agent.sim.daemon_process import JOINERY
from agent.sim.demo.story import DemoRunner, DemoScript
from agent.sim.demo.terminal import Terminal
from agent.sim.sandbox import Sandbox, SandboxFailed

__all__ = ["SandboxFailed", "demonstrate", "serve"]

CHECK_SECONDS: Final = 1.0
LOOK_SECONDS: Final = 0.1
_NO_AWS: Final = "The AWS command line is not installed. It needs no account here. To install it: pipx install awscli"
_FROM_FIXED_MACHINES: Final = (
    "  joinery cost",
    "  joinery import node --iam shell | sh",
    "  joinery import node | kubectl apply -f -",
    "  joinery try workers",
    "  joinery cost --step first | sh",
)


def serve(folder: Path, *, daemon: bool, fixed: bool, say: Callable[[str], None], bare: bool = False) -> None:
    """Run a sandbox until KeyboardInterrupt. Raises ``SandboxFailed`` when a part of it ends by itself.

    The daemon may end: to kill it and to start it again is one of the things to try.
    """
    with Sandbox(folder, fixed=None if fixed else (), bare=bare) as sandbox:
        if daemon:
            sandbox.start_daemon()
        _wait(sandbox, lambda: sandbox.fixed_ready() == len(sandbox.fixed))
        sandbox.start_services()
        _wait(sandbox, sandbox.services_ready)
        for line in _instructions(sandbox, daemon=daemon, bare=bare):
            say(line)
        told = False
        while True:
            sandbox.check()
            if not told and (ended := sandbox.daemon_ended()):
                told = True
                for line in (
                    "",
                    ended,
                    "",
                    "The rest of the sandbox keeps running. To start the daemon again, in the other terminal:",
                    "",
                    _run(sandbox),
                ):
                    say(line)
            time.sleep(CHECK_SECONDS)


def demonstrate(folder: Path, terminal: Terminal) -> bool:
    """Play the demo in a new sandbox, and return whether it ended as it should."""
    terminal.progress("starting EC2, SSM, SQS, a Kubernetes API, controllers and machines")
    with Sandbox(folder) as sandbox:
        terminal.say("simulated: EC2, SSM, SQS, a Kubernetes API, its controllers and the machines, all on 127.0.0.1")
        script = DemoScript(
            example_manifests.example("worker-scalable.yaml"), example_manifests.example("scan-workers.yaml")
        )
        ended_well = DemoRunner(sandbox, script, terminal).tell()
    terminal.say("the sandbox has been removed, with all its processes and files")
    return ended_well


def _wait(sandbox: Sandbox, until: Callable[[], bool]) -> None:
    while not until():
        sandbox.check()
        time.sleep(LOOK_SECONDS)


def _instructions(sandbox: Sandbox, *, daemon: bool, bare: bool) -> list[str]:
    """Write the environment file and the examples into the sandbox, and return the lines that explain their use."""
    file = _write_environment_file(sandbox)
    manifests = sandbox.folder / "examples"
    shutil.copytree(example_manifests.folder(), manifests)
    log = f"  tail -f {sandbox.folder / 'joinery.log'}"
    with_examples = (
        f"  kubectl apply -f {manifests / 'worker-scalable.yaml'}",
        "  joinery try worker-scalable",
        f"  kubectl apply -f {manifests / 'scan-workers.yaml'}",
        "  joinery status -w",
        "  kubectl scale deployment scan-worker --replicas=0",
    )
    return [
        "",
        f"The sandbox is up: cluster team in {REGION}, {len(sandbox.fixed)} fixed nodes. In another terminal:",
        "",
        f"  . {file}",
        "",
        "This points kubectl, joinery and the AWS command line at the sandbox.",
        *(
            [f"The daemon is running. Its status page is http://{sandbox.status_address}/. To follow its log:", "", log]
            if daemon
            else ["No daemon is running. To start one:", "", _run(sandbox)]
        ),
        "",
        *([_NO_AWS, ""] if bare and shutil.which("aws") is None else []),
        "Things to try, on simulated machines:",
        "",
        "  kubectl get nodes",
        *(_FROM_FIXED_MACHINES if bare else with_examples),
        f"  curl -s {sandbox.ec2.endpoint}/_instances",
        "",
        "Ctrl-C stops the sandbox and removes everything.",
    ]


def _run(sandbox: Sandbox) -> str:
    return f"  joinery run --settings {sandbox.settings} --kubeconfig {sandbox.daemon_kubeconfig}"


def _write_environment_file(sandbox: Sandbox) -> Path:
    """Write a shell file that points kubectl, aws and this very `joinery` at the sandbox; return its path."""
    programs = sandbox.folder / "bin"
    programs.mkdir()
    # Version 1 of the AWS command line may not know AWS_ENDPOINT_URL, and would ask AWS itself.
    aws = (
        f'PATH="${{PATH##*{programs}:}}"\n'
        f"command -v aws >/dev/null || {{ echo {shlex.quote(_NO_AWS)} >&2; exit 127; }}\n"
        f'exec aws --endpoint-url {sandbox.ec2.endpoint} "$@"'
    )
    for name, text in (("joinery", f'exec {shlex.join(JOINERY)} "$@"'), ("aws", aws)):
        (programs / name).write_text(f"#!/bin/sh\n{text}\n")
        (programs / name).chmod(0o755)
    own = {"KUBECONFIG": sandbox.kubeconfig, "JOINERY_SETTINGS": sandbox.settings, "AWS_DEFAULT_REGION": REGION}
    values = {name: str(value) for name, value in own.items()} | sandbox.ec2.environment
    exports = [f"export {name}={shlex.quote(value)}" for name, value in values.items()]
    file = sandbox.folder / "environment"
    file.write_text("\n".join([UNSET_AWS_VARIABLES, *exports, f'export PATH={shlex.quote(str(programs))}:"$PATH"', ""]))
    return file
