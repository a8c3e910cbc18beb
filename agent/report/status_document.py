"""The status document that `joinery status`, the status page and ``/api/v1/status`` all show.

These classes define the JSON (docs/reference/json.md): fields may be added, but never renamed or dropped. Money is US
dollars at list price, CPU is in cores, memory and storage are in bytes. This module does not import the engine, so
that commands that only query the daemon start at once.
"""

from collections.abc import Iterable, Iterator
from datetime import datetime, timedelta
from itertools import chain
from typing import Final

import msgspec

from agent.model import times
from agent.model.pod_wait_times import Waits
from agent.model.reasons import count
from agent.model.user_messages import Message, shell
from agent.report.formatting.json_output import API_VERSION

HOURS_PER_MONTH: Final = times.HOURS_PER_MONTH
FIXED: Final = "fixed"
"""Shown instead of a NodePool for nodes that Joinery did not launch."""
BUILDERS: Final = "(builders)"
TEST_NODES: Final = "(test nodes)"
"""Shown instead of a NodePool for instances that never take pods. No NodePool can have these names."""
GOING: Final = frozenset({"Replacing", "Draining", "Terminating"})
"""Phases of a node that is being removed."""
COMING: Final = frozenset({"Launching", "Joining", "Starting"})
"""Phases of a node that is being launched and takes no pods yet."""
CLOSED: Final = "Closed"
"""The code of a pending pod whose pool is closed."""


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


class ClassImage(_Part, frozen=True):
    """The image in use for one architecture of a baked class, with the median seconds until a node is ready."""

    node_class: str
    architecture: str
    baked_image: str
    """The ID of the baked image in use; empty if nodes start from the plain one."""
    baked_seconds: int | None
    """From that image, or else from the last one that was baked; None if no such node has been timed."""
    plain_seconds: int | None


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
    """Why it is being removed, what is wrong with it, or what a builder or a test node is for."""
    node_claim: str = ""
    node_pool: str = ""
    """Empty if Joinery did not launch it. Builders have ``BUILDERS``, and test nodes have ``TEST_NODES``."""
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
    used_memory: int | None = None
    """What its pods use at present; None if that is not known."""

    @property
    def used_share(self) -> float | None:
        """The used memory as a fraction of the allocatable; None if either is not known."""
        allocatable = self.resources.get("memory", Amount()).allocatable
        return self.used_memory / allocatable if self.used_memory is not None and allocatable else None


class UsedMemory(_Part, frozen=True):
    """What the pods of the measured nodes use at present."""

    used: int
    allocatable: float
    """Of those nodes only."""
    unmeasured_nodes: int = 0
    """The number of nodes that run pods, and that both amounts lack."""

    @property
    def share(self) -> float:
        """The used memory as a fraction of the allocatable."""
        return self.used / self.allocatable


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
    unpriced_nodes: int = 0
    """The number of nodes that ``price_per_hour`` lacks, because their price is not known."""
    not_ready: int = 0
    """How many of the nodes that ``ready`` counts have the phase NotReady."""

    @property
    def nodes(self) -> int:
        """How many nodes it has, in any phase."""
        return self.ready + self.coming + self.going


class PoolReason(_Part, frozen=True):
    """Why one NodePool buys no node for a pod. The name is empty for a reason that no pool can change."""

    node_pool: str
    code: str
    message: str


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
    workload: str = ""
    """``namespace/name`` of its Deployment or other owner, or its own if it has none."""
    reasons: tuple[PoolReason, ...] = ()
    """Of a refusal: each pool's, the closest first."""
    expendable: bool = False
    """Whether its priority is so low that it is meant to wait for spare room."""
    waits_from: datetime | None = None
    """If its pool is or was closed, the time before which it does not count as waiting. Only a daemon knows that."""
    workload_kind: str = ""

    @property
    def is_meant_to_wait(self) -> bool:
        """Whether it has no node by its users' choice: it is expendable, or its pool is closed."""
        return self.expendable or self.code == CLOSED

    def waited(self, now: datetime) -> timedelta:
        """Return how long it has waited for a node. The time before its pool opened does not count."""
        return max(timedelta(0), now - max(filter(None, (self.created_at, self.waits_from)), default=now))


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
    topic: str = ""
    """Shared by troubles that are signs of one problem, which the webhook gets once. Empty: code and name."""
    wasted_per_hour: float = 0.0
    """The dollars of a pool's waste, or of a leak's nodes. The webhook gets it again once that has doubled."""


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
    max_per_hour: float | None = None
    """The cap on ``own_per_hour``, which is the setting maxPricePerHour; None if it is not set or not known."""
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
    emptied_nodes: int = 0
    """The number of fixed machines that `joinery replace` has emptied, and that still run."""
    emptied_per_hour: float = 0
    """The part of the cost that is for those, as far as their prices are known."""

    @property
    def is_known(self) -> bool:
        """Whether the sums say anything. They do not if all nodes that cost money lack a price."""
        return bool(self.per_hour) or not self.unpriced_nodes

    @property
    def idle_share(self) -> float:
        """The idle cost as a fraction of the total cost."""
        return self.idle_per_hour / self.per_hour if self.per_hour else 0.0


class Saved(_Part, frozen=True):
    """How much less the machines have cost than the fixed ones from before Joinery's first node."""

    per_hour: float
    """The average over the daemon's record; negative if they have cost more."""
    seconds: int
    """How much time that average covers."""
    fixed_at: datetime
    """When the cluster had those fixed machines."""
    fixed_per_hour: float
    fixed_unpriced_nodes: int = 0
    """How many of them ``fixed_per_hour`` lacks."""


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
    is_denied: bool = False
    """Whether AWS refuses it even the list of instances, for lack of rights or credentials."""
    stuck: str = ""
    """Why it needs a restart, such as a thread that hangs; empty if it needs none."""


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
    instance: str = ""
    """The ID of its instance, which is its node's name by default. ``node`` is the name of its NodeClaim."""
    bought_for: dict[str, float] = {}
    """The shares of its price, by the kind and name of the workloads or the headroom that it was launched for."""
    node_name: str = ""
    """For a removed node, the name of its Node, if it had one."""
    is_estimate: bool = False
    """Whether the price is that of another region, because this region's prices had not been read."""

    @property
    def is_builder(self) -> bool:
        """Whether it is about a builder, which is an instance without a NodeClaim. ``node`` is then its ID."""
        return self.node_pool == BUILDERS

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
    waits: Waits | None = None
    """How long the new pods of the last day waited for a node. Only a daemon knows that."""
    daemon: Running | None = None
    """None if the status has only what the cluster's objects show. A trouble then says why."""
    api_version: str = API_VERSION
    kind: str = "Status"
    used_memory: UsedMemory | None = None
    """None if no node is measured."""
    saved: Saved | None = None
    """None until Joinery has launched a node in a cluster with fixed machines. Only a daemon knows that."""
    images: tuple[ClassImage, ...] = ()


STUCK_SECONDS: Final = 60.0
"""The daemon counts as stuck after this long without a cycle. One is due every ten seconds."""


NAMED: Final = 3
"""The most problems that the headline lists, and the most messages that are shown for one code."""
LONG_WAIT: Final = timedelta(minutes=10)
"""A pod that has waited this long needs attention even if its refusal ends by itself."""
DAEMON_DOWN: Final = "daemon"
"""The topic of all troubles that mean that no daemon makes decisions."""
JOB_FAILING: Final = "JobFailing"
"""The code of the trouble that a job or a watch of the daemon fails. It stops the heartbeat."""
NO_POOL: Final = "NoNodePool"
"""The code of the note that there is no NodePool. Nobody is alarmed, because every installation begins so."""
EMPTIED: Final = frozenset({"MachinesEmptied", "MachinesKept", "MachinesOff"})
"""The codes of the troubles about machines that `joinery replace` has emptied."""
API_UNREADABLE: Final = "the API server cannot be read"
_NEED_RIGHTS: Final = frozenset({"Unreadable", "PricesUnreadable", "TokenNotRenewed"})
"""The codes of the troubles that a daemon without rights in AWS has."""
ABOUT_THE_DAEMON: Final = frozenset({"Daemon", "Lease"})
"""The kinds of troubles that a daemon knows of even if it does not lead, or cannot see the cluster."""


def needs_attention(fleet: Fleet) -> tuple[Trouble, ...]:
    """Return everything that needs a person, most important first.

    This is the one list behind the headline, the page, the webhook and the metric ``trouble``. It adds a pause,
    unreadable sources and refused pods to ``fleet.trouble``. If the daemon cannot decide, that comes first and stands
    for all that it cannot read. The troubles of its last decision follow, because nothing has ended them.
    """
    found = [*_paused(fleet), *_unreadable(fleet)]
    titles = {trouble.title for trouble in found}
    found += [trouble for trouble in fleet.trouble if not trouble.handled and trouble.title not in titles]
    if _awaits_rights(fleet):
        found = [trouble for trouble in found if trouble.code not in _NEED_RIGHTS or trouble.title == API_UNREADABLE]
    if fleet.daemon is not None and (stopped := not_deciding(fleet.daemon)) is not None:
        found = [stopped, *(trouble for trouble in found if trouble.code not in {"Unreadable", JOB_FAILING})]
    return (*found, *_refused_pods(fleet, found), *_refused_requests(fleet))


def next_steps(fleet: Fleet) -> list[Trouble]:
    """Return what a new installation still lacks, in the order in which it is added: rights in AWS, and a NodePool."""
    steps = [trouble for trouble in fleet.trouble if trouble.code == NO_POOL]
    if _awaits_rights(fleet) and (denial := next(_unreadable(fleet), None)):
        title = "the daemon has no rights in AWS yet"
        return [Trouble("Daemon", "rights", denial.code, f"{title}: {denial.message}", title, handled=True), *steps]
    return steps


def emptied_notes(fleet: Fleet) -> list[Trouble]:
    """Return what is said of emptied machines while they need nobody. It stands beside the cost."""
    return [trouble for trouble in fleet.trouble if trouble.handled and trouble.code in EMPTIED]


def _awaits_rights(fleet: Fleet) -> bool:
    """Return whether AWS refuses a daemon that has neither a NodePool nor a node. Every installation begins so."""
    is_denied = fleet.daemon is not None and fleet.daemon.is_denied
    return is_denied and any(t.code == NO_POOL for t in fleet.trouble) and not any(n.node_claim for n in fleet.nodes)


def not_deciding(daemon: Running) -> Trouble | None:
    """Return the trouble that the daemon is stuck or lacks what it needs for a decision; None if it decides."""
    outcome = "it launches and removes no node"
    if daemon.stuck:
        code, title = "LoopStuck", f"the daemon is stuck: {daemon.stuck}"
        outcome = "it is about to exit; if systemd runs it, it starts again"
    elif daemon.cycle_age_seconds > STUCK_SECONDS:
        code, title = "LoopStuck", f"the daemon has not finished a cycle for {daemon.cycle_age_seconds:.0f} s"
    elif daemon.waiting:
        code, title = "CannotDecide", f"the daemon cannot decide anything: {daemon.waiting}"
    else:
        return None
    where = f" on {daemon.host}" if daemon.host else ""
    message = "; ".join((title, *daemon.faults, f"{outcome}; see{where}: `journalctl -u joinery`"))
    return Trouble("Daemon", "cycle", code, message, title=title, topic=DAEMON_DOWN)


def verdict(fleet: Fleet) -> tuple[bool, str]:
    """Return whether all is well, and the status headline, which names up to ``NAMED`` problems."""
    needs = list(dict.fromkeys(shared_title(alike) for alike in by_code(needs_attention(fleet))))
    if not needs and (first_step := next(iter(next_steps(fleet)), None)):
        return True, first_step.title[0].upper() + first_step.title[1:]
    if not needs:
        return True, "All is well"
    more = [f"{len(needs) - NAMED + 1} more things need attention"] if len(needs) > NAMED else []
    sentence = "; ".join([*needs[: NAMED - len(more)], *more])
    # People copy names such as i-0123 and maxNodes, so their case stays.
    first = sentence.partition(" ")[0]
    return False, sentence if "-" in first or not first.islower() else sentence[0].upper() + sentence[1:]


def by_code(troubles: Iterable[Trouble]) -> list[list[Trouble]]:
    """Group the troubles by their code, keeping their order."""
    groups: dict[str, list[Trouble]] = {}
    for trouble in troubles:
        groups.setdefault(trouble.code, []).append(trouble)
    return list(groups.values())


def shared_title(alike: Iterable[Trouble]) -> str:
    """Return one title for troubles of one code: the first, and how many different ones follow."""
    first, *others = dict.fromkeys(t.title or f"{t.kind} {t.name} needs attention" for t in alike)
    return f"{first} (+{len(others)})" if others else first


def messages(troubles: Iterable[Trouble], most: int = NAMED) -> list[str]:
    """Return the troubles' different messages, at most ``most`` for each code, and count the rest."""
    return [_with_object(trouble) + rest for trouble, rest in _first_of_each_code(troubles, most)]


def laid_out(troubles: Iterable[Trouble], most: int = NAMED) -> list[Message]:
    """Return the troubles' different messages in their shape, at most ``most`` for each code, and count the rest."""
    shown = ((_message(trouble), rest) for trouble, rest in _first_of_each_code(troubles, most))
    return [msgspec.structs.replace(message, title=message.title + rest) for message, rest in shown]


def _first_of_each_code(troubles: Iterable[Trouble], most: int) -> Iterator[tuple[Trouble, str]]:
    """Yield up to ``most`` troubles of each code with different messages, each with the words that count the rest.

    Refused pods share a code whatever their reasons are, so their rest gets a trouble of its own.
    """
    for alike in by_code(troubles):
        different = list({_with_object(trouble): trouble for trouble in alike}.values())
        (*first, last), rest = different[:most], different[most:]
        yield from ((trouble, "") for trouble in first)
        if rest and last.code == "PodsRefused":
            title = f"pods of {count(len({trouble.name for trouble in rest}), 'more workload')} cannot get a node"
            yield last, ""
            yield Trouble("Workload", "", "MorePodsRefused", f"{title}; see: `joinery pending`", title), ""
        else:
            yield last, f" (and {len(rest)} more like it)" if rest else ""


def _message(trouble: Trouble) -> Message:
    # The title of refused pods counts those of all workloads, but each message begins with its own.
    title = trouble.message.partition(": ")[0] if trouble.code == "PodsRefused" else trouble.title
    if trouble.handled:
        return Message.of(_with_object(trouble))
    return Message.of(trouble.message if title else _with_object(trouble), title=title, level="fail")


def _with_object(trouble: Trouble) -> str:
    """Return the trouble's message, after the name of its Kubernetes object if it does not mention that."""
    is_object = trouble.kind in {"Pod", "Node", "NodePool", "EC2NodeClass", "NodeOverlay"}
    is_named = not is_object or trouble.name in trouble.message
    return trouble.message if is_named else f"{trouble.kind} {trouble.name}: {trouble.message}"


def pod_groups(pods: Iterable[PendingPod]) -> list[list[PendingPod]]:
    """Group each workload's pending pods that have the same requests and reason: refused ones first, then by age."""
    groups: dict[tuple[str, str, str, str, float, float], list[PendingPod]] = {}
    for pod in sorted(pods, key=lambda p: (p.state != "Refused", p.created_at.timestamp() if p.created_at else 0)):
        groups.setdefault((pod.workload_kind, pod.workload, pod.state, pod.message, pod.cpu, pod.memory), []).append(
            pod
        )
    return list(groups.values())


def group_name(pods: list[PendingPod]) -> str:
    """Return the name of the first pod and the number of the others, such as ``default/web-1 (+11)``."""
    return f"{pods[0].name} (+{len(pods) - 1})" if len(pods) > 1 else pods[0].name


def _paused(fleet: Fleet) -> Iterator[Trouble]:
    if fleet.paused:
        title = "paused: no more nodes are launched or disrupted until joinery resume"
        yield Trouble("Cluster", fleet.cluster, "Paused", f"{title}; to continue: `joinery resume`", title=title)


def _unreadable(fleet: Fleet) -> Iterator[Trouble]:
    for fault in fleet.daemon.faults if fleet.daemon is not None else ():
        title = fault.partition(":")[0]
        message = f"{fault}; to test the daemon's access: `joinery check`"
        yield Trouble("Daemon", title, "Unreadable", message, title=title, topic=title)


def _refused_pods(fleet: Fleet, known: Iterable[Trouble]) -> Iterator[Trouble]:
    """Yield a trouble for each workload and reason for which pods get no node, unless a ``known`` trouble is the cause.

    The title counts those pods too, so that it agrees with the list of pending pods.
    """
    codes = {trouble.code for trouble in known}
    refused = [
        pod
        for pod in fleet.pending_pods
        if not pod.is_meant_to_wait and (pod.state == "Refused" or (pod.code and pod.waited(fleet.at) >= LONG_WAIT))
    ]
    title = f"{f'pod {refused[0].name}' if len(refused) == 1 else f'{len(refused)} pods'} cannot get a node"
    workloads: dict[tuple[str, str, str], list[PendingPod]] = {}
    for pod in chain.from_iterable(pod_groups(refused)):  # so that both lists name a group by the same pod
        if pod.code not in codes:
            workloads.setdefault((pod.workload or pod.name, pod.workload_kind, pod.message), []).append(pod)
    for (workload, _, _), pods in workloads.items():
        first = pods[0]
        message = (
            f"pod {group_name(pods)} cannot get a node: {first.message}; see: `joinery explain pod/{shell(first.name)}`"
        )
        yield Trouble("Workload", workload, "PodsRefused", message, title=title)


def _refused_requests(fleet: Fleet) -> Iterator[Trouble]:
    for request in fleet.provisioning_requests:
        if request.state == "Refused":
            title = f"ProvisioningRequest {request.name} cannot get nodes"
            message = f"{title}: {request.message}"
            yield Trouble("ProvisioningRequest", request.name, "RequestRefused", message, title=title)
