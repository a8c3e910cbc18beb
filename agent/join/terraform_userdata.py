"""Renders the boot scripts of the machines that Terraform creates: control-plane machines and base workers.

`make generate` runs this. It uses the same templates as for the nodes that Joinery launches.

Terraform cannot render Jinja, so its modules contain the rendered scripts. Each has one placeholder, which Terraform
fills with a JSON document. Nothing else in a script depends on the cluster.
"""

import sys
from pathlib import Path
from typing import Final

from agent.join.userdata import RenderOptions, render_fixed

MODULES: Final = Path(__file__).resolve().parents[2] / "terraform" / "modules"
CONTROL_PLANE: Final = RenderOptions(token_wait_seconds=1800, join_wait_seconds=2400)
"""Long waits, because additional control-plane machines wait while the first one installs itself."""
BASE_WORKER: Final = RenderOptions(token_wait_seconds=3600, join_wait_seconds=3600, attested=True)
"""Terraform starts base workers together with the control plane, and nothing replaces one that gave up."""


def control_plane(options: RenderOptions = CONTROL_PLANE) -> str:
    """Return the script for control-plane machines, which either creates the cluster or joins it."""
    return render_fixed("control-plane.sh.j2", options, ("kubelet", "kubeadm", "kubectl"))


def base_worker(options: RenderOptions = BASE_WORKER) -> str:
    """Return the script for base workers."""
    return render_fixed("base-worker.sh.j2", options)


def main(arguments: list[str]) -> int:
    """With ``--write``, write the scripts into the Terraform modules. Otherwise check that they are up to date.

    Returns the exit status: 1 if a script is out of date, else 0.
    """
    stale = 0
    for module, text in (("control-plane", control_plane()), ("base-workers", base_worker())):
        path = MODULES / module / "userdata.sh"
        if arguments == ["--write"]:
            path.write_text(text, "utf-8")
        elif not path.exists() or path.read_text("utf-8") != text:
            sys.stderr.write(f"{path.relative_to(MODULES.parents[1])} is not what its template gives: make generate\n")
            stale = 1
    return stale


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
