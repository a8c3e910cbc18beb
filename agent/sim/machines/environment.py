"""The environment that all machines of a sandbox share, and the timing of their actions."""

from collections.abc import Callable
from datetime import datetime
from pathlib import Path
from typing import Any

import msgspec

from agent.kube.api_paths import nodes, pods
from agent.kube.clock import utc_now
from agent.kube.watch_cache import WatchCache, WatchedResource
from agent.sim.aws.subprocess_client import AdminClient

PODS, NODES = "pods", "nodes"


class MachineTimings(msgspec.Struct, frozen=True):
    """The delays and timeouts of simulated machines, in seconds."""

    phase: float = 0.4
    """How long each phase of the boot script takes, in place of real work such as installing packages."""
    install: float = 0.0
    """How much longer the installation of packages takes, which a baked image saves."""
    retry: float = 2.0
    """The pause before a failed step is retried."""
    token_wait: float = 600.0
    """How long a machine waits for a token before it powers itself off."""
    certificate_wait: float = 60.0
    """How long one attempt to join waits for its certificate."""
    join_wait: float = 780.0
    """How long a machine tries to join before it powers itself off."""
    network: float = 1.0
    """How long a new node is not ready, in place of the start of its pod network."""
    pod_start: float = 0.6
    pod_stop: float = 0.6
    heartbeat: float = 10.0
    """The interval between renewals of a node's Lease, the same as kubelet's."""
    look: float = 0.5
    """The interval between listings of EC2's instances."""
    tick: float = 0.1
    """The interval between checks for work that is due."""


class MachineEnvironment(msgspec.Struct):
    """The services and settings that all machines share."""

    ec2: AdminClient
    ssm_endpoint: str
    folder: Path
    """Where machines keep their kubeconfigs."""
    seen: WatchCache
    """A shared cache of pods and nodes. Machines read from it, but call the API with their own credentials."""
    pace: MachineTimings = MachineTimings()
    clock: Callable[[], datetime] = utc_now
    builder_failure: str = ""
    """If it is not empty, builders fail for this reason while they install packages."""


def _manifest(raw: bytes | msgspec.Raw) -> dict[str, Any]:
    return msgspec.json.decode(raw, type=dict[str, Any])


def kind(name: str, path: str, params: dict[str, str] | None = None) -> WatchedResource:
    """Return a Watched for the cache whose objects are kept as plain dicts."""
    return WatchedResource(name, path, _manifest, params or {})


def machine_kinds() -> tuple[WatchedResource, ...]:
    """Return the kinds that machines watch: pods and nodes."""
    return (kind(PODS, pods()), kind(NODES, nodes()))
