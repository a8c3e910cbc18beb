"""The status document that `joinery status`, the status page and ``/api/v1/status`` all show.

These classes define the JSON (docs/reference/status.md): fields may be added, but never renamed or dropped. Money is US
dollars at list price, CPU is in cores, memory and storage are in bytes. This module does not import the engine, so
that commands that only query the daemon start at once.
"""

from collections import Counter
from collections.abc import Iterator
from datetime import datetime, timedelta
from typing import Final

import msgspec

from agent.report.json_text import API_VERSION

HOURS_PER_MONTH: Final = 730
FIXED: Final = "fixed"
"""Shown instead of a NodePool for nodes that Joinery did not launch."""
GOING: Final = frozenset({"Replacing", "Draining", "Terminating"})
"""Phases of a node that is being removed."""
COMING: Final = frozenset({"Launching", "Joining", "Starting"})
"""Phases of a node that is being launched and takes no pods yet."""


class _Part(msgspec.Struct, frozen=True, rename="camel", gc=False):
    """Base of all parts of the document."""


class Amount(_Part, frozen=True):
    """How much of one resource pods request, and how much is allocatable."""

    requested: float = 0
    allocatable: float = 0

    @property
    def share(self) -> float:
        """The requested amount as a fraction of the allocatable; 0 if nothing is allocatable."""
        return self.requested / self.allocatable if self.allocatable else 0.0


class NodeStartup(_Part, frozen=True):
    """How long a node took to start."""

    steps: dict[str, int] = {}
    """The seconds of each finished step, in their order: request, boot, userData, join, ready, firstPod.

    Steps that cannot be told apart are one, with a name such as ``boot+userData+join``.
    """
    ready_seconds: int | None = None
    """The seconds from the creation of the NodeClaim until it was ready for pods; None until then."""
    baked: bool | None = None
    """Whether the machine started from a baked image; None if it has not said so."""


class PoolStartup(_Part, frozen=True):
    """The medians of the starts of a pool's present nodes."""

    nodes: int
    """How many nodes were counted: those that have become ready."""
    baked_nodes: int
    ready_seconds: int
    steps: dict[str, int]


class FleetNode(_Part, frozen=True):
    """A node, from the moment its NodeClaim exists until its instance is gone."""

    name: str
    """The node's name, or the NodeClaim's name until the node exists."""
    phase: str
    """Launching, Joining, Starting, Booked, Ready, NotReady, Cordoned, Replacing, Draining, Terminating or Orphaned.

    Baking is the phase of a builder, a machine that prepares an image and never becomes a node.
    """
    since: datetime | None = None
    """When the phase began, if that is known."""
    reason: str = ""
    """Why it is being removed, or what is wrong with it."""
    node_claim: str = ""
    node_pool: str = ""
    """Empty if Joinery did not launch it."""
    instance_type: str = ""
    capacity_type: str = ""
    zone: str = ""
    price_per_hour: float | None = None
    """None if the price is not known."""
    idle_per_hour: float = 0
    """The part of the price that pays for capacity no pod requests."""
    created_at: datetime | None = None
    resources: dict[str, Amount] = {}
    labels: dict[str, str] = {}
    startup: NodeStartup | None = None
    """None if Joinery did not launch it, or has not yet."""


class Limit(_Part, frozen=True):
    """One of a NodePool's limits."""

    resource: str
    used: float
    limit: float


class Disruption(_Part, frozen=True):
    """How many nodes a NodePool's budgets allow to be disrupted for one reason."""

    reason: str
    allowed: int | None
    """How many more nodes may be disrupted now; None for any number."""
    message: str
    """A sentence on which budget sets that number."""


class FleetPool(_Part, frozen=True):
    """A NodePool, with totals over its nodes."""

    name: str
    weight: int = 0
    replicas: int | None = None
    """How many nodes a static pool keeps; None for other pools."""
    ready: int = 0
    coming: int = 0
    going: int = 0
    price_per_hour: float = 0
    idle_per_hour: float = 0
    resources: dict[str, Amount] = {}
    limits: tuple[Limit, ...] = ()
    disruptions: tuple[Disruption, ...] = ()
    budgets_change_at: datetime | None = None
    """When a window of its budgets next opens or closes."""
    trouble: str = ""
    """Why it cannot launch nodes now; empty if it can."""
    startup: PoolStartup | None = None
    """None while none of its nodes has become ready."""

    @property
    def nodes(self) -> int:
        """How many nodes it has, in any phase."""
        return self.ready + self.coming + self.going


class PendingPod(_Part, frozen=True):
    """A pod without a node."""

    name: str
    """``namespace/name``."""
    state: str
    """Launching (a node is being launched for it), Placed (it fits on a node), Refused (it gets no node) or
    Waiting (not decided yet).
    """
    message: str
    """What happens next, or why nothing does."""
    created_at: datetime | None = None
    cpu: float = 0
    memory: float = 0
    code: str = ""
    """Why it is refused, as a code for programs."""


class Request(_Part, frozen=True):
    """A ProvisioningRequest that has not ended."""

    name: str
    """``namespace/name``."""
    state: str
    """Waiting, Refused, Provisioning, Provisioned or Ignored."""
    pods: int
    message: str
    created_at: datetime | None = None


class Trouble(_Part, frozen=True):
    """A problem to report to the operator."""

    kind: str
    name: str
    code: str
    """A stable code, for programs."""
    message: str
    title: str = ""
    """A short form, for the headline."""
    handled: bool = False
    """Whether it needs no action, because the daemon deals with it or it is harmless."""


class Step(_Part, frozen=True):
    """One item of the current plan: a launch, a disruption, or a disruption that is blocked."""

    action: str
    """launch, disrupt or keep."""
    object: str
    node_pool: str
    price_per_hour: float
    """How much the step changes the hourly cost; negative for a saving."""
    message: str


class Share(_Part, frozen=True):
    """What the nodes of one pool and capacity type cost."""

    node_pool: str
    capacity_type: str
    nodes: int
    price_per_hour: float
    idle_per_hour: float


class Money(_Part, frozen=True):
    """What the fleet costs."""

    per_hour: float = 0
    per_month: float = 0
    """For 730 hours at the present price."""
    own_per_hour: float = 0
    """For the nodes that Joinery launched."""
    spot_saves_per_hour: float = 0
    """How much less the spot instances cost than they would on demand."""
    idle_per_hour: float = 0
    """The part of the cost that pays for capacity no pod requests."""
    unpriced_nodes: int = 0
    """The number of nodes left out because their price is unknown."""
    estimated_nodes: int = 0
    """The number of nodes counted at another region's prices."""
    prices_of: str = ""
    """The region whose prices are used for the ``estimated_nodes``."""
    shares: tuple[Share, ...] = ()
    namespaces: dict[str, float] = {}
    """The hourly cost of each namespace's pods, highest first."""

    @property
    def idle_share(self) -> float:
        """The idle cost as a fraction of the total cost."""
        return self.idle_per_hour / self.per_hour if self.per_hour else 0.0


class Running(_Part, frozen=True):
    """The state of the daemon that serves this document."""

    version: str
    host: str = ""
    leading: bool = True
    leader: str = ""
    """Who holds the Lease, if another daemon does."""
    dry_run: bool = False
    cycle_age_seconds: float = 0
    """How long ago the last cycle ended."""
    waiting: str = ""
    """Why it cannot make decisions now; empty if it can."""
    token_expires_at: datetime | None = None
    """When the newest bootstrap token expires."""
    faults: tuple[str, ...] = ()
    """One message for each source that it cannot read now."""


class Change(_Part, frozen=True):
    """A node that was launched or removed."""

    at: datetime
    action: str
    """bought or removed."""
    node: str
    node_pool: str
    instance_type: str
    capacity_type: str
    price_per_hour: float
    reason: str
    pods: tuple[str, ...] = ()
    """Some of the pods that it was launched for, as ``namespace/name``."""
    bought_at: datetime | None = None
    """For a removed node, when it was launched."""

    @property
    def cost(self) -> float:
        """The cost of a removed node over its whole life, at its launch price. It is 0 if this change is a launch."""
        lasted = self.at - self.bought_at if self.bought_at is not None else timedelta(0)
        return self.price_per_hour * lasted.total_seconds() / 3600


class Fleet(_Part, frozen=True):
    """The whole status document: the cluster's nodes, pools, costs and problems at one moment."""

    at: datetime
    cluster: str = ""
    region: str = ""
    paused: bool = False
    money: Money = Money()
    resources: dict[str, Amount] = {}
    nodes: tuple[FleetNode, ...] = ()
    pools: tuple[FleetPool, ...] = ()
    pending_pods: tuple[PendingPod, ...] = ()
    provisioning_requests: tuple[Request, ...] = ()
    trouble: tuple[Trouble, ...] = ()
    plan: tuple[Step, ...] = ()
    changes: tuple[Change, ...] = ()
    """The launches and removals of the last day, newest first."""
    daemon: Running | None = None
    """None if no daemon answered and the status was read directly from the cluster."""
    api_version: str = API_VERSION
    kind: str = "Status"


STUCK_SECONDS: Final = 60.0
"""The daemon counts as stuck after this long without a cycle. One is due every ten seconds."""


NAMED: Final = 3
"""The most problems that the headline lists."""


def verdict(fleet: Fleet) -> tuple[bool, str]:
    """Return whether all is well, and the status headline.

    If something is wrong, the headline names up to ``NAMED`` problems. A daemon that is stuck or cannot make decisions
    is reported as the only problem.
    """
    daemon = fleet.daemon
    if daemon is not None and daemon.cycle_age_seconds > STUCK_SECONDS:
        return False, f"The daemon has not finished a cycle for {daemon.cycle_age_seconds:.0f} s"
    if daemon is not None and daemon.waiting:
        return False, f"The daemon cannot decide anything: {daemon.waiting}"
    needs = list(dict.fromkeys(_problem_titles(fleet)))
    if not needs:
        return True, "All is well" if daemon is not None else "Nothing in the cluster needs attention"
    more = [f"{len(needs) - NAMED + 1} more things need attention"] if len(needs) > NAMED else []
    sentence = "; ".join([*needs[: NAMED - len(more)], *more])
    # People copy a name such as i-0123, so its case stays.
    begins_with_name = "-" in sentence.partition(" ")[0]
    return False, sentence if begins_with_name else sentence[0].upper() + sentence[1:]


def _problem_titles(fleet: Fleet) -> Iterator[str]:
    """Yield a short title for each problem that needs action, most important first.

    A pause comes first, then unreadable data sources, then troubles, then refused pods. Troubles with the same code
    share one title.
    """
    if fleet.paused:
        yield "paused: no more nodes are launched or disrupted until joinery resume"
    yield from (fault.partition(":")[0] for fault in (fleet.daemon.faults if fleet.daemon is not None else ()))
    troubles = [trouble for trouble in fleet.trouble if not trouble.handled]
    alike = Counter(trouble.code for trouble in troubles)
    for code, number in alike.items():
        first = next(trouble for trouble in troubles if trouble.code == code)
        title = first.title or f"{first.kind} {first.name} needs attention"
        yield title if number == 1 else f"{title} (+{number - 1})"
    # Pods that are refused because of one of these troubles are already covered.
    refused = [pod.name for pod in fleet.pending_pods if pod.state == "Refused" and pod.code not in alike]
    if refused:
        pods = f"pod {refused[0]}" if len(refused) == 1 else f"{len(refused)} pods"
        yield f"{pods} cannot get a node"
    if stuck := [request.name for request in fleet.provisioning_requests if request.state == "Refused"]:
        requests = f"ProvisioningRequest {stuck[0]}" if len(stuck) == 1 else f"{len(stuck)} ProvisioningRequests"
        yield f"{requests} cannot get nodes"
