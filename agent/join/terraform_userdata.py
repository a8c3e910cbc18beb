"""Renders the boot scripts of the instances that Joinery's Terraform modules create.

Those are the control-plane instances and the *base workers*, which run permanently and belong to no NodePool. They
should boot from the same templates as the nodes that Joinery launches, but Terraform cannot render Jinja. So
`make generate` runs this module, and the rendered scripts are committed in the Terraform modules.

Each script has one placeholder, which Terraform fills with a JSON document. Nothing else in it depends on the cluster.
"""

import sys
from pathlib import Path
from typing import Final

from agent.join.userdata import RenderOptions, render_terraform_script

MODULES: Final = Path(__file__).resolve().parents[2] / "terraform" / "modules"
CONTROL_PLANE: Final = RenderOptions(token_wait_seconds=1800, join_wait_seconds=2400)
"""Long timeouts, because additional control-plane instances wait while the first one installs itself."""
BASE_WORKER: Final = RenderOptions(token_wait_seconds=3600, join_wait_seconds=3600, attested=True)
"""Long timeouts, because base workers start together with the control plane, and nothing replaces one that fails."""


def control_plane(options: RenderOptions = CONTROL_PLANE) -> str:
    """Return the script for control-plane instances, which either creates the cluster or joins it."""
    return render_terraform_script("control-plane.sh.j2", options, packages=("kubelet", "kubeadm", "kubectl"))


def base_worker(options: RenderOptions = BASE_WORKER) -> str:
    """Return the script for base workers."""
    return render_terraform_script("base-worker.sh.j2", options)


def main(arguments: list[str]) -> int:
    """With ``--write``, write the scripts into the Terraform modules. Otherwise check that they are up to date.

    Returns the exit status: 1 if a script is out of date, else 0.
    """
    script_by_module = {"control-plane": control_plane(), "base-workers": base_worker()}
    repository_root = MODULES.parents[1]
    exit_status = 0
    for module, script in script_by_module.items():
        path = MODULES / module / "userdata.sh"
        if arguments == ["--write"]:
            path.write_text(script, "utf-8")
        elif not path.exists() or path.read_text("utf-8") != script:
            sys.stderr.write(f"{path.relative_to(repository_root)} is out of date; run: make generate\n")
            exit_status = 1
    return exit_status


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
