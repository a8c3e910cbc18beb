"""Helpers that test_trying.py shares with other tests."""

from pathlib import Path

from agent.sim.aws.iam import CONTROL_PLANE_IAM_ROLE
from agent.sim.sandbox import Sandbox
from tests.try_node.command import Trying

POOL = "worker-scalable"


def trying(sandbox: Sandbox, folder: Path, *words: str, **more: int) -> Trying:
    """As root on a control-plane node, which has that machine's rights in AWS."""
    own = {"KUBECONFIG": str(sandbox.kubeconfig), "JOINERY_SETTINGS": str(sandbox.settings)}
    return Trying(folder, sandbox.environment | own | {"AWS_ACCESS_KEY_ID": CONTROL_PLANE_IAM_ROLE}, *words, **more)
