"""Runs on a control-plane machine in front of the real kubeadm, and adds the test's settings to `kubeadm init`.

/etc/kubeadm-additions.json has ``documents`` to merge by their kind, and the script ``addons``.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

KUBEADM = "/usr/bin/kubeadm"
MERGED = Path("/root/kubeadm.yaml")


def merge(given: dict, added: dict) -> dict:
    """Return both together. Where both have a value, the userData's stays."""
    nested = {key: merge(value, added.get(key, {})) for key, value in given.items() if isinstance(value, dict)}
    return added | given | nested


def main(words: list[str]) -> int:
    is_init = words[:2] == ["init", "--config"]
    if is_init or words[:3] == ["config", "images", "pull"]:
        additions = json.loads(Path("/etc/kubeadm-additions.json").read_text())
        position = words.index("--config") + 1
        given = {one["kind"]: one for one in map(json.loads, Path(words[position]).read_text().split("\n---\n"))}
        MERGED.write_text("\n---\n".join(map(json.dumps, merge(given, additions["documents"]).values())))
        words[position] = str(MERGED)
    if not is_init:
        os.execv(KUBEADM, [KUBEADM, *words])
    status = subprocess.call([KUBEADM, *words, "--skip-phases=addon"])
    return status or subprocess.call(["bash", "-eo", "pipefail", "-c", additions["addons"]])


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
