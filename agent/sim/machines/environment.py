"""What all simulated machines of a sandbox share: clients, a cache of the cluster, and timings.

The sandbox is Joinery's simulated AWS and cluster. A *machine* simulates the software on one of its EC2 instances: the
boot script, kubeadm and the kubelet. It does no real work, but waits for the times in ``MachineTimings``, which tests
shorten.
"""

from collections.abc import Callable
from datetime import datetime
from pathlib import Path
from typing import Any, Final

import msgspec

from agent.kube.api_paths import nodes, pods
from agent.kube.clock import utc_now
from agent.kube.watch_cache import WatchCache, WatchedResource
from agent.sim.aws.subprocess_client import AdminClient

# The names under which the watch cache keeps these objects.
PODS: Final = "pods"
NODES: Final = "nodes"


class MachineTimings(msgspec.Struct, frozen=True):
    """The delays and timeouts of simulated machines, in seconds."""

    phase: float = 0.4
    """How long each phase of the boot script takes, in place of real work such as installing packages."""
    install: float = 0.0
    """How much longer the phase that installs packages takes. An AMI that already has them saves this time."""
    retry: float = 2.0
    """The pause before a failed step is retried."""
    token_wait: float = 600.0
    """How long a machine waits for a bootstrap token before it powers itself off."""
    certificate_wait: float = 60.0
    """How long one attempt to join waits for its certificate."""
    join_wait: float = 780.0
    """How long a machine tries to join before it powers itself off."""
    network: float = 1.0
    """How long a new node is not ready, in place of the start of its pod network."""
    pod_start: float = 0.6
    """How long a pod takes from being bound to being ready."""
    pod_stop: float = 0.6
    """How long a deleted pod takes to stop, whatever its grace period."""
    heartbeat: float = 10.0
    """The interval between renewals of a node's Lease, the same as the kubelet's."""
    ec2_poll: float = 0.5
    """The interval between polls of EC2's instances."""
    tick: float = 0.1
    """The interval between checks for work that is due. A machine takes at most one step in each."""


class MachineEnvironment(msgspec.Struct):
    """The services and settings that all machines share."""

    ec2: AdminClient
    """Lists the simulated instances, writes their consoles and powers them off."""
    ssm_endpoint: str
    """The URL of the simulated Parameter Store, which has the bootstrap token."""
    folder: Path
    """The directory in which each machine keeps its kubeconfigs, under its instance ID."""
    cache: WatchCache
    """Must watch ``pod_and_node_resources``. Machines read from it, but write with their own credentials."""
    timings: MachineTimings = MachineTimings()
    clock: Callable[[], datetime] = utc_now
    """The source of the timestamps that machines report. Their delays and timeouts use ``time.monotonic`` instead."""
    builder_failure: str = ""
    """For tests: unless it is empty, instances that build an AMI fail for this reason while they install packages."""


def _decode_manifest(raw: bytes | msgspec.Raw) -> dict[str, Any]:
    return msgspec.json.decode(raw, type=dict[str, Any])


def watched_as_dicts(name: str, path: str, params: dict[str, str] | None = None) -> WatchedResource:
    """Return a resource for a ``WatchCache``, which then keeps the objects at ``path`` under ``name``, as dicts."""
    return WatchedResource(name, path, _decode_manifest, params or {})


def pod_and_node_resources() -> tuple[WatchedResource, ...]:
    """Return the resources that machines read from the cache: pods and nodes."""
    return (watched_as_dicts(PODS, pods()), watched_as_dicts(NODES, nodes()))
