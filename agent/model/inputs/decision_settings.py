"""The part of the daemon's settings that a decision sees. ``agent.settings`` validates them and documents them in full.

To add one, add a field at the end, and fill it in ``Settings.for_decisions``. tests/test_settings.py checks that the
defaults of both classes agree.

These settings are part of every saved snapshot, which omits default values. So the defaults here also say what the
snapshots of earlier releases mean.
"""

import msgspec

from agent.model.kubernetes import PodMatcher


class DecisionSettings(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """The daemon's settings that decisions depend on."""

    # Limits across all NodePools.
    max_nodes: int = 100
    max_price_nano_usd: int | None = None
    """The highest total price of Joinery's nodes, in 10^-9 USD per hour. None means no limit."""
    launches_per_minute: int = 20

    # Timeouts of new instances.
    launch_timeout_seconds: int = 300
    """Until a launch that has produced no instance is abandoned."""
    registration_timeout_seconds: int = 900
    """Until an instance that has not joined is terminated."""
    orphan_grace_seconds: int = 600
    """Until an instance that Joinery launched, but that has neither a Node nor a NodeClaim, is terminated."""

    # Scheduling.
    preference_policy: str = "Respect"
    """Whether pods' preferred affinities and spread constraints count: "Respect" or "Ignore"."""
    expendable_pods_priority_cutoff: int = -10
    """No node is launched for pods with a lower priority."""
    min_values_policy: str = "Strict"
    """Whether a launch must meet its NodePool's ``minValues``: "Strict" or "BestEffort"."""

    # Disruption.
    spot_to_spot_consolidation: bool = True
    move_again_after_seconds: int = 3600
    """How long a rescheduled pod is not evicted again to save money."""
    repair: bool = True
    """Whether unhealthy nodes are replaced."""
    repair_ignored_conditions: tuple[str, ...] = ()
    terminate_first: bool = True
    """Whether a node may be terminated before its replacement is launched, if a limit leaves no other way."""

    # Pods that need special treatment.
    node_pods: tuple[PodMatcher, ...] = ()
    """Pods that serve only their own node, as a DaemonSet's do."""
    server_pods: tuple[PodMatcher, ...] = ()
    """Pods that never finish, although their restartPolicy is not Always."""

    # How nodes join.
    node_name: str = "instance-id"
    """What nodes are named after: "instance-id" or "private-dns"."""
    admission: str = "verified"
    """Which instances may join, from strictest to loosest: "attested", "verified" or "token"."""

    # Drains.
    hand_over: bool = False
    """Whether a Deployment's only pod keeps serving until its replacement is ready."""
    hand_over_seconds: int = 600
    """How long any drain, even without ``hand_over``, waits for a replacement pod to be ready before it warns.

    0 turns the waiting off: all pods are evicted at once.
    """
    load_balancer_seconds: int = 180
    """How long load balancers take to add or remove a node."""

    # Sharing an AWS account.
    other_clusters: tuple[str, ...] = ()
    """The UIDs of other clusters with this cluster's name, whose instances are not reported as leftovers."""

    # Optional features.
    count_used_memory: bool = True
    """Whether nodes are sized for the memory that pods use, where that exceeds their requests."""
    bake_images: bool = False
    """Whether Joinery builds AMIs from which nodes start sooner."""
