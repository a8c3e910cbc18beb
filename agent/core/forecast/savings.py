"""The edits by which a cluster could save more. Each gives the edited snapshot, and the commands that make it true."""

import re
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from agent.core.cluster import ClusterState
from agent.core.disruption.assumed_memory import ASSUMED_BYTES
from agent.core.forecast.fixed_nodes import Facts, open_control_planes, why_no_candidate
from agent.core.forecast.safe_places import MIB, spread_workloads, zone_of
from agent.core.forecast.stateful_sets import has_data_in_empty_dir, topmost_owner
from agent.core.forecast.unrequested import above_request, without_memory_request
from agent.core.provisioning.pool_fit import may_run_in
from agent.core.scheduling.pods import is_reschedulable
from agent.core.scheduling.requirements import normalized
from agent.model import names
from agent.model.constraints import Requirement, TopologySpread
from agent.model.kubernetes import Meta, Node, NodePool, Pod, Workload
from agent.model.labels import DECIDED
from agent.model.names import ClassName
from agent.model.plan import Snapshot
from agent.model.quantity import format_amount
from agent.model.resources import Resources

Command = tuple[str, ...]
"""The arguments of kubectl."""
SHARED: Final = "shared"
OPEN_HOURS: Final = 60
_CLOSED: Final = '[{schedule: "0 20 * * mon-thu", duration: 12h}, {schedule: "0 20 * * fri", duration: 60h}]'
"""Open from 8 to 20 o'clock on weekdays, which makes ``OPEN_HOURS``."""
_FAMILY: Final = "karpenter.k8s.aws/instance-family"
_TYPE_NAME: Final = re.compile(r"(?P<category>[cmrt])(?P<generation>\d+)(?P<cpu>[agi]?)(?P<rest>.*)")
_NO_SPOT: Final = Requirement(names.CAPACITY_TYPE, "NotIn", ("spot",))
_MOST_WEIGHT: Final = 100
_STEP_BYTES: Final = 16 * MIB


class Edit(msgspec.Struct, frozen=True):
    """A cluster after some changes, and what makes them."""

    snapshot: Snapshot
    facts: Facts
    manifests: tuple[dict[str, Any], ...] = ()
    commands: tuple[Command, ...] = ()
    pool_commands: dict[str, Command] = {}
    """By pool. Such a command is needed only if the pool has or gets nodes."""
    workloads: frozenset[str] = frozenset()
    """The UIDs of the workloads that are changed, and whose pods therefore restart."""


class FirstContainer(msgspec.Struct, frozen=True):
    """The first container of a workload's template, with the bytes of memory that it requests and is limited to."""

    name: str
    request: int = 0
    limit: int = 0


def with_sibling_families(edit: Edit) -> Edit:
    """Let each pool also buy the families that differ from its own only by the maker or the age of their CPU."""
    return _with_requirements(edit, lambda pool: _with_siblings(edit.snapshot, pool, to_graviton=False))


def with_graviton(edit: Edit) -> Edit:
    """Let each pool also buy the Graviton counterparts of its families."""

    def widened(pool: NodePool) -> tuple[Requirement, ...]:
        return _allowing(_with_siblings(edit.snapshot, pool, to_graviton=True), names.ARCH, ["arm64"])

    return _with_requirements(edit, widened)


def with_moved_traffic(edit: Edit) -> Edit:
    """Assume that the user has pointed whatever reaches a worker's own address at another machine."""
    return replace(edit, facts=replace(edit.facts, traffic={})) if edit.facts.traffic else edit


def with_control_plane(edit: Edit) -> Edit:
    """Let applications move to the control-plane nodes that have no taint."""
    if not open_control_planes(ClusterState.of(edit.snapshot)):
        return edit
    return replace(edit, facts=replace(edit.facts, may_use_control_plane=True))


def with_spot(edit: Edit) -> Edit:
    """Let the pools also buy spot instances, and keep the pods that have state off those.

    A pool is left as it is if it may get such a pod whose workload cannot be edited.
    """
    cluster = ClusterState.of(edit.snapshot)
    editable = _editable_workloads(cluster)
    stateful = [
        pod
        for pod in _pods_that_may_move(cluster, edit.facts)
        if pod.owner_kind != "ReplicaSet" or pod.claims or has_data_in_empty_dir(pod, edit.snapshot.workloads)
    ]
    exposed = [pod for pod in stateful if pod.owner_uid not in editable]

    def widened(pool: NodePool) -> tuple[Requirement, ...]:
        is_barred = any(may_run_in(pod, pool) for pod in exposed)
        return pool.requirements if is_barred else _allowing(pool.requirements, names.CAPACITY_TYPE, ["spot"])

    edited = _with_requirements(edit, widened)
    opened = [new for old, new in zip(edit.snapshot.pools, edited.snapshot.pools, strict=True) if old != new]
    for pod in {pod.owner_uid: pod for pod in stateful if any(may_run_in(pod, pool) for pool in opened)}.values():
        terms = tuple((*term, _NO_SPOT) for term in pod.affinity_terms or ((),))
        workload = editable[pod.owner_uid]
        edited = _with_workload(edited, workload, _patch(workload, _affinity(terms)), affinity_terms=terms)
    return edited


def with_closing_time(edit: Edit) -> Edit:
    """Close the pools at night and on weekends, unless one closes already, or data in an emptyDir would be lost."""
    snapshot = edit.snapshot
    moving = _pods_that_may_move(ClusterState.of(snapshot), edit.facts)
    if any(pool.closed for pool in snapshot.pools) or any(has_data_in_empty_dir(p, snapshot.workloads) for p in moving):
        return edit
    commands = {
        pool.name: ("annotate", "--overwrite", "nodepool", pool.name, f"{names.CLOSED}={_CLOSED}")
        for pool in snapshot.pools
    }
    return replace(edit, facts=replace(edit.facts, open_share=OPEN_HOURS / 168), pool_commands={**commands})


def with_shared_nodes(edit: Edit) -> Edit:
    """Let the workloads of tainted workers run anywhere: on those workers without their taints, or in a new pool."""
    cluster = ClusterState.of(edit.snapshot)
    editable = _editable_workloads(cluster)
    nodes = [node for node in edit.snapshot.nodes if _can_be_shared(cluster, node, edit.facts, editable)]
    pods = [pod for node in nodes for pod in cluster.pods_on.get(node.name, ()) if is_reschedulable(pod)]
    pools = [p for p in edit.snapshot.pools if p.taints and p.replicas is None and any(may_run_in(x, p) for x in pods)]
    if not pools:
        return edit
    edited = _with_shared_pool(edit, pools)
    fixed = {node.name: node for node in nodes if node.name in edit.facts.prices}
    untainted = tuple(replace(node, taints=()) if node.name in fixed else node for node in edit.snapshot.nodes)
    commands = [("taint", "node", node.name, *(f"{taint.key}-" for taint in node.taints)) for node in fixed.values()]
    edited = replace(edited, snapshot=replace(edited.snapshot, nodes=untainted), commands=(*edit.commands, *commands))
    for pod in {pod.owner_uid: pod for pod in pods if _selects_own_label(pod)}.values():
        selector = {key: value for key, value in pod.node_selector.items() if not _is_own_label(key)}
        terms = tuple(tuple(one for one in term if not _is_own_label(one.key)) for term in pod.affinity_terms)
        terms = terms if all(terms) else ()
        spec: dict[str, Any] = _affinity(terms) if terms != pod.affinity_terms else {}
        if selector != pod.node_selector:
            spec["nodeSelector"] = dict.fromkeys(sorted(pod.node_selector.keys() - selector.keys()))
        workload = editable[pod.owner_uid]
        edited = _with_workload(edited, workload, _patch(workload, spec), node_selector=selector, affinity_terms=terms)
    return edited


def with_declared_needs(edit: Edit, nodes: Collection[str], containers: Mapping[str, FirstContainer]) -> Edit:
    """Write down what the pods and systems of these nodes need, so that the daemon buys safe nodes for them.

    ``containers`` has the first container of each workload, by UID.
    """
    cluster = ClusterState.of(edit.snapshot)
    pods = [pod for pod in cluster.bound if pod.node_name in nodes and is_reschedulable(pod)]
    edited = _with_requests(edit, cluster, pods, containers)
    edited = _with_spreads(edited, cluster, nodes)
    return _with_reserves(edited, cluster, nodes)


def _with_requests(
    edit: Edit, cluster: ClusterState, pods: list[Pod], containers: Mapping[str, FirstContainer]
) -> Edit:
    """Let the pods that request no memory, or far too little, request what they use or are assumed to."""
    editable, usage = _editable_workloads(cluster), edit.facts.measured.pods
    lacking = defaultdict[str, list[Pod]](list)
    for pod in (*without_memory_request(pods), *above_request(pods, usage)):
        if pod.owner_uid in editable and editable[pod.owner_uid].meta.uid in containers:
            lacking[pod.owner_uid].append(pod)
    for owner, some in lacking.items():
        workload = editable[owner]
        container, requests = containers[workload.meta.uid], some[0].requests
        used = max(_rounded_up(usage[pod.key].memory_bytes) if pod.key in usage else ASSUMED_BYTES for pod in some)
        wanted = container.request + used - requests.memory_bytes
        wanted = min(wanted, container.limit or wanted)
        command = ("set", "resources", *_named(workload), "-c", container.name, f"--requests=memory={wanted // MIB}Mi")
        if wanted > container.request:
            edit = _with_workload(edit, workload, command, requests=requests + Resources(0, wanted - container.request))
    return edit


def _with_spreads(edit: Edit, cluster: ClusterState, nodes: Collection[str]) -> Edit:
    """Require that the replicas which these nodes help to keep in two zones, or on two nodes, stay so."""
    editable, has_zones = _editable_workloads(cluster), False
    for key, replicas in spread_workloads(cluster):
        pod = replicas[0]
        workload = editable.get(pod.owner_uid)
        required = {one.topology_key for one in pod.anti_affinity} | {
            one.topology_key for one in pod.spread if one.hard
        }
        if workload is None or key in required or not any(one.node_name in nodes for one in replicas):
            continue
        spread = TopologySpread(key, len(replicas) - 1, workload.selector, min_domains=2, honor_taints=True)
        written = {
            "topologyKey": key,
            "maxSkew": spread.max_skew,
            "minDomains": spread.min_domains,
            "whenUnsatisfiable": "DoNotSchedule",
            "nodeTaintsPolicy": "Honor",
            "labelSelector": {"matchExpressions": _expressions(workload.selector)},
        }
        if workload.kind == "Deployment":  # or the old pods of a rollout would count too
            written["matchLabelKeys"] = [names.POD_TEMPLATE_HASH]
        command = _patch(workload, {"topologySpreadConstraints": [written]}, "strategic")
        others = (one for one in pod.spread if one.topology_key != key)
        edit = _with_workload(edit, workload, command, spread=(*others, spread))
        has_zones |= key == names.ZONE
    return _with_zone_labels(edit) if has_zones else edit


def _with_zone_labels(edit: Edit) -> Edit:
    """First label each node with its zone, since a pod that spreads over zones runs on no node without that label."""
    nodes, commands = list[Node](), list[Command]()
    for node in edit.snapshot.nodes:
        zone = zone_of(edit.snapshot, node)
        if zone and names.ZONE not in node.meta.labels:
            commands.append(("label", "--overwrite", "node", node.name, f"{names.ZONE}={zone}"))
            nodes.append(replace(node, meta=replace(node.meta, labels=node.meta.labels | {names.ZONE: zone})))
        else:
            nodes.append(node)
    return replace(edit, snapshot=replace(edit.snapshot, nodes=tuple(nodes)), commands=(*commands, *edit.commands))


def _with_reserves(edit: Edit, cluster: ClusterState, nodes: Collection[str]) -> Edit:
    """Raise each class's reserve to what the nodes that it would replace use beyond their pods."""
    snapshot = edit.snapshot
    needed = defaultdict[ClassName, int](int)
    for node in (node for node in snapshot.nodes if node.name in nodes):
        pods = cluster.pods_on.get(node.name, ())
        requested = sum(pod.requests.memory_bytes for pod in pods if pod.is_daemon)
        overhead = edit.facts.measured.overhead_of(cluster, node.name) - requested
        for pool in snapshot.pools:
            if any(may_run_in(pod, pool) for pod in pods if is_reschedulable(pod)):
                needed[pool.node_class] = max(needed[pool.node_class], overhead)
    types, commands = dict(snapshot.instance_types), list[Command]()
    for node_class in snapshot.classes:
        own = types.get(node_class.name, ())
        more = _rounded_up(needed[node_class.name] - min((one.overhead.memory_bytes for one in own), default=0))
        if own and more > 0 and not node_class.kubelet.expressions:
            types[node_class.name] = tuple(replace(one, overhead=one.overhead + Resources(0, more)) for one in own)
            reserve = {"memory": f"{(node_class.kubelet.system_reserved.memory_bytes + more) // MIB}Mi"}
            body = _json({"spec": {"kubelet": {"systemReserved": reserve}}})
            commands.append(("patch", "ec2nodeclass", node_class.name, "--type", "merge", "-p", body))
    return replace(edit, snapshot=replace(snapshot, instance_types=types), commands=(*commands, *edit.commands))


def _with_shared_pool(edit: Edit, pools: list[NodePool]) -> Edit:
    """Add a pool without taints that is tried first. It is like the largest of these, and may grow as they all may."""
    if any(pool.name == SHARED for pool in edit.snapshot.pools):
        return edit
    model = max(pools, key=lambda pool: (pool.limits.get("cpu", 0), pool.name))
    limits = {"cpu": sum(pool.limits["cpu"] for pool in pools)} if all("cpu" in pool.limits for pool in pools) else {}
    weight = min(_MOST_WEIGHT, max(pool.weight for pool in edit.snapshot.pools) + 1)
    shared = NodePool(
        Meta(SHARED),
        model.node_class,
        weight,
        startup_taints=model.startup_taints,
        requirements=tuple(one for one in model.requirements if not _is_own_label(one.key)),
        limits=limits,
        consolidate_after_seconds=600,
        conditions=model.conditions,
    )
    template: dict[str, Any] = {
        "nodeClassRef": {"group": names.AWS_GROUP, "kind": "EC2NodeClass", "name": str(model.node_class)},
        "requirements": _expressions(shared.requirements),
        "expireAfter": "Never",
    }
    if model.startup_taints:
        template["startupTaints"] = msgspec.to_builtins(list(model.startup_taints))
    spec = {"weight": weight, "template": {"spec": template}, "disruption": {"consolidateAfter": "10m"}}
    if limits:
        spec["limits"] = {"cpu": format_amount("cpu", limits["cpu"])}
    manifest = {"apiVersion": "karpenter.sh/v1", "kind": "NodePool", "metadata": {"name": SHARED}, "spec": spec}
    snapshot = replace(edit.snapshot, pools=(*edit.snapshot.pools, shared))
    return replace(edit, snapshot=snapshot, manifests=(*edit.manifests, manifest))


def _can_be_shared(cluster: ClusterState, node: Node, facts: Facts, editable: Collection[str]) -> bool:
    """Return whether a node is tainted, and nothing but its labels ties its pods to it: no data, device or port."""
    if not node.taints or any("kubernetes.io/" in taint.key or "karpenter.sh/" in taint.key for taint in node.taints):
        return False
    if node.name in facts.prices and why_no_candidate(cluster, node, facts):
        return False
    for pod in filter(is_reschedulable, cluster.pods_on.get(node.name, ())):
        is_tied = pod.host_ports or pod.claims or pod.requests.extended or pod.device_claims
        if is_tied or (_selects_own_label(pod) and pod.owner_uid not in editable):
            return False
    return True


def _selects_own_label(pod: Pod) -> bool:
    return any(map(_is_own_label, (*pod.node_selector, *(one.key for term in pod.affinity_terms for one in term))))


def _is_own_label(key: str) -> bool:
    """Return whether a label is one that people give to nodes, unlike their zone or architecture."""
    return normalized(key) not in DECIDED or key == names.NODEPOOL


def _pods_that_may_move(cluster: ClusterState, facts: Facts) -> Iterable[Pod]:
    for node in cluster.snapshot.nodes:
        if node.name not in facts.prices or not why_no_candidate(cluster, node, facts):
            yield from filter(is_reschedulable, cluster.pods_on.get(node.name, ()))


def _editable_workloads(cluster: ClusterState) -> dict[str, Workload]:
    """Return the Deployments and StatefulSets that can be edited, by the UID of their pods' owner.

    An operator would undo an edit of its workload, and the restart after an edit would lose the data of an emptyDir.
    """
    workloads = cluster.snapshot.workloads
    owners = (topmost_owner(pod, workloads) for pod in cluster.bound if has_data_in_empty_dir(pod, workloads))
    losing = {one.meta.uid for one in owners if one is not None}
    topmost = {uid: workloads.get(one.owner_uid, one) for uid, one in workloads.items()}
    return {
        uid: one
        for uid, one in topmost.items()
        if one.kind != "ReplicaSet" and not one.owner_uid and one.meta.uid not in losing
    }


def _with_workload(edit: Edit, workload: Workload, command: Command, **fields: Any) -> Edit:  # noqa: ANN401 - those of a Pod
    """Add a command that changes a workload, and give its pods the fields that they then have."""
    uid = workload.meta.uid
    owners = {uid, *(key for key, one in edit.snapshot.workloads.items() if one.owner_uid == uid)}
    pods = tuple(replace(pod, **fields) if pod.owner_uid in owners else pod for pod in edit.snapshot.pods)
    commands = tuple(dict.fromkeys((*edit.commands, command)))
    return replace(
        edit, snapshot=replace(edit.snapshot, pods=pods), commands=commands, workloads=edit.workloads | {uid}
    )


def _with_requirements(edit: Edit, widened: Callable[[NodePool], tuple[Requirement, ...]]) -> Edit:
    """Give each pool that is not static the requirements that ``widened`` returns for it."""
    pools, commands = list[NodePool](), dict[str, Command]()
    for pool in edit.snapshot.pools:
        requirements = widened(pool) if pool.replicas is None else pool.requirements
        pools.append(replace(pool, requirements=requirements))
        if requirements != pool.requirements:
            body = _json({"spec": {"template": {"spec": {"requirements": _expressions(requirements)}}}})
            commands[pool.name] = ("patch", "nodepool", pool.name, "--type", "merge", "-p", body)
    return (
        replace(edit, snapshot=replace(edit.snapshot, pools=tuple(pools)), pool_commands=commands) if commands else edit
    )


def _with_siblings(snapshot: Snapshot, pool: NodePool, *, to_graviton: bool) -> tuple[Requirement, ...]:
    """Return a pool's requirements with the siblings of the families or types that they name."""
    types = {str(one.name) for one in snapshot.instance_types.get(pool.node_class, ())}
    requirements = pool.requirements
    for key, offered in ((names.INSTANCE_TYPE, types), (_FAMILY, {name.partition(".")[0] for name in types})):
        own = [value for one in pool.requirements if one.key == key and one.operator == "In" for value in one.values]
        siblings = [other for other in offered if any(_is_sibling(one, other, to_graviton) for one in own)]
        requirements = _allowing(requirements, key, siblings)
    return requirements


def _is_sibling(name: str, other: str, to_graviton: bool) -> bool:
    """Return whether the other family or type differs only by its CPU, which is no older."""
    old, new = _TYPE_NAME.fullmatch(name), _TYPE_NAME.fullmatch(other)
    if old is None or new is None or (old["category"], old["rest"]) != (new["category"], new["rest"]):
        return False
    is_graviton = old["cpu"] == "g"
    has_wanted_cpu = new["cpu"] == "g" and not is_graviton if to_graviton else (new["cpu"] == "g") == is_graviton
    return has_wanted_cpu and int(new["generation"]) >= int(old["generation"])


def _allowing(requirements: Iterable[Requirement], key: str, values: Collection[str]) -> tuple[Requirement, ...]:
    """Return the requirements with more values in each that lists the allowed values of this label."""
    return tuple(
        replace(one, values=(*one.values, *sorted(set(values) - set(one.values))))
        if (one.key, one.operator) == (key, "In")
        else one
        for one in requirements
    )


def _affinity(terms: Iterable[Iterable[Requirement]]) -> dict[str, Any]:
    """Return the patch of a pod's spec that sets its required node affinity, or removes it if there are no terms."""
    written = [{"matchExpressions": _expressions(term)} for term in terms]
    required = {"nodeSelectorTerms": written} if written else None
    return {"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": required}}}


def _expressions(requirements: Iterable[Requirement]) -> list[dict[str, Any]]:
    written = list[dict[str, Any]]()
    for one in requirements:
        optional = {"values": list(one.values), "minValues": one.min_values}
        written.append({"key": one.key, "operator": one.operator} | {k: v for k, v in optional.items() if v})
    return written


def _patch(workload: Workload, spec: Mapping[str, Any], kind: str = "merge") -> Command:
    return ("patch", *_named(workload), "--type", kind, "-p", _json({"spec": {"template": {"spec": spec}}}))


def _named(workload: Workload) -> Command:
    return (workload.kind.lower(), workload.meta.name, "-n", workload.meta.namespace)


def _json(body: object) -> str:
    return msgspec.json.encode(body).decode()


def _rounded_up(size_bytes: int) -> int:
    return -(-size_bytes // _STEP_BYTES) * _STEP_BYTES
