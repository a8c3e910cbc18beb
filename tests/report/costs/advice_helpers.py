"""Helpers that test_advice.py shares with other tests."""

from datetime import timedelta

from msgspec import to_builtins
from msgspec.structs import replace

from agent.aws.price_table import bundled_price_table
from agent.core.decide import decide
from agent.core.draining.workloads.workload_replicas import topmost_owner
from agent.core.forecast.fixed_workers.declared_needs.memory_requests import FirstContainer
from agent.core.forecast.fixed_workers.fixed_worker_facts import FixedWorkerFacts
from agent.model import names
from agent.model.ec2 import Offering
from agent.model.kubernetes import Node, Taint, Toleration, Workload
from agent.model.resources import Resources
from agent.model.scheduling_constraints import Requirement
from agent.report.costs import advice_text
from agent.report.costs.advice import CostAdvice
from agent.report.status.document_builder import build_status_document
from tests.build import ZONE_A, ZONE_C, amounts, instance_type, meta, pod, pool, snapshot
from tests.core.disruption.rules_disruption_helpers import ANY, own, running, world

FAMILY = "karpenter.k8s.aws/instance-family"
MEDIUM = 52_000_000


def kind(name, gib, price, arch="amd64"):
    one = instance_type(name, 2, gib, price)
    labels = {FAMILY: name.partition(".")[0], names.ARCH: arch, names.OS: "linux"}
    labels[names.INSTANCE_MEMORY] = str(gib * 1024)
    spot = tuple(Offering(zone, "spot", round(price * 0.35e9)) for zone in (ZONE_A, ZONE_C))
    requirements = tuple(Requirement(key, "In", (value,)) for key, value in labels.items())
    return replace(one, requirements=requirements, offerings=(*one.offerings, *spot), overhead=Resources(0, 612 << 20))


TYPES = (kind("t3.medium", 4, 0.052), kind("t3a.medium", 4, 0.047), kind("t4g.medium", 4, 0.042, "arm64"))
LIKE_WORKERS = tuple(
    Requirement(key, "In", (value,))
    for key, value in {FAMILY: "t3", names.ARCH: "amd64", names.CAPACITY_TYPE: "on-demand"}.items()
)


class Team:
    """Fixed t3.medium workers, their workloads, and a pool for each taint."""

    def __init__(self):
        self.nodes, self.pods, self.workloads, self.pools = [], [], {}, {}
        self.seen = {}
        """Further fields of the snapshot."""

    def worker(self, name, zone=ZONE_A, *, is_tainted=False):
        domain = {"domain": name} if is_tainted else {}
        taints = (Taint("domain", "NoSchedule", name),) * is_tainted
        labels = domain | {names.ZONE: zone, names.INSTANCE_TYPE: "t3.medium"}
        size = amounts("2", "4Gi", pods="110")
        self.nodes.append(Node(meta(name, labels=labels), taints=taints, capacity=size, allocatable=size, ready="True"))
        its = name if is_tainted else "workers"
        self.pools[its] = pool(its, labels=domain, taints=taints, requirements=LIKE_WORKERS)

    def run(self, name, *nodes, memory="512Mi", kind="Deployment", operator="", **fields):
        selector = (Requirement("app", "In", (name,)),)
        owner = top = Workload(meta(name, namespace="shop"), kind, selector, replicas=len(nodes), owner_uid=operator)
        if kind == "Deployment":
            owner = replace(top, meta=meta(f"{name}-1", namespace="shop"), kind="ReplicaSet", owner_uid=top.meta.uid)
        self.workloads |= {one.meta.uid: one for one in (top, owner)}
        if nodes[0] in self.pools:
            fields |= {"node_selector": {"domain": nodes[0]}, "tolerations": (Toleration("domain", "Equal", nodes[0]),)}
        for number, node in enumerate(nodes):
            about = meta(f"{name}-{number}", namespace="shop", labels={"app": name})
            owned = {"owner_kind": owner.kind, "owner_uid": owner.meta.uid}
            self.pods.append(pod(cpu="100m", memory=memory, node=node, meta=about, **owned, **fields))

    def report(self, price=MEDIUM, **facts):
        seen = snapshot(
            nodes=tuple(self.nodes),
            pods=tuple(self.pods),
            pools=tuple(self.pools.values()),
            workloads=self.workloads,
            instance_types={"default": TYPES},
            **self.seen,
        )
        containers = dict.fromkeys(self.workloads, FirstContainer("main"))
        tolerations = {uid: [] for uid in self.workloads}
        for one in self.pods:
            if owner := topmost_owner(one, self.workloads):
                tolerations[owner.meta.uid] = to_builtins(one.tolerations)
        facts = {"tolerations": tolerations} | facts
        advised = CostAdvice(seen, FixedWorkerFacts({node.name: price for node in self.nodes}, **facts), containers)
        fleet = build_status_document(seen, decide(seen), bundled_price_table("ap-northeast-2"))
        return advice_text.CostReport(seen, fleet, advised, None, time_zone="Asia/Seoul")


def screen_of(report, **options):
    return [*advice_text.format_bill(report), *advice_text.format_advice(report, **options)]


def steps(report):
    return {step.name: step for step in (report.advice.first, *report.advice.further)}


def own_report(*pods, fixed=None, **fields):
    """Return the report for one t3.xlarge of Joinery's for each pod, beside the workers of the team ``fixed``."""
    fixed = fixed or Team()
    nodes = (own(number, one, kind="t3.xlarge") for number, one in enumerate(pods, 1))
    on_demand = (Requirement(names.CAPACITY_TYPE, "In", ("on-demand",)),)
    seen = world(*nodes, pools=(replace(ANY, requirements=on_demand, **fields.pop("of_pool", {})),), **fields)
    types = tuple(
        replace(one, offerings=(*one.offerings, Offering(ZONE_A, "spot", one.offerings[0].price_nano_usd // 3)))
        for one in seen.instance_types["default"]
    )
    every = {"nodes": (*seen.nodes, *fixed.nodes), "pods": (*seen.pods, *fixed.pods)}
    # Nodes of this age do not count as part of a burst.
    launched_at = seen.now - timedelta(days=2)
    claims = tuple(replace(claim, meta=replace(claim.meta, created_at=launched_at)) for claim in seen.claims)
    seen = replace(seen, instance_types={"default": types}, claims=claims, **every)
    fleet = build_status_document(seen, decide(seen), bundled_price_table("ap-northeast-2"))
    return advice_text.CostReport(
        seen, fleet, CostAdvice(seen, FixedWorkerFacts({node.name: MEDIUM for node in fixed.nodes}), {}), None
    )


def replica(name, **fields):
    about = meta(name, namespace="default", labels={"app": name})
    return running(name, memory="12Gi", meta=about, owner_kind="ReplicaSet", owner_uid=name, **fields)
