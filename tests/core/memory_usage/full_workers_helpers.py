"""Workers of which some are full by what their pods use, and a website's replicas on them."""

from dataclasses import dataclass, field

from msgspec.structs import replace

from agent.core.decide import decide
from agent.core.memory_usage.safety_margin import MIB
from agent.model import names
from agent.model.actions import SetMemoryFull
from agent.model.kubernetes import Node, Service
from agent.model.scheduling_constraints import Requirement
from tests.build import meta
from tests.core.disruption.rules_disruption_helpers import KIND, own, world
from tests.core.memory_usage.used_memory_helpers import replica

WEB = (Requirement("app", "In", ("web",)),)


def web(number, memory="64Mi", **fields):
    pod = replica(f"web-v1-{number}", memory, **fields)
    return replace(pod, meta=replace(pod.meta, labels={"app": "web"}))


@dataclass
class Workers:
    """Each is a t3.large. One that uses memory has a pod without a request, which cannot leave it."""

    nodes: list = field(default_factory=list)
    pods: list = field(default_factory=list)
    owned: list = field(default_factory=list)
    used: dict = field(default_factory=dict)

    def fixed(self, name, *pods, mib=0, labels=None, **fields):
        size = {"capacity": KIND["t3.large"].capacity, "allocatable": KIND["t3.large"].allocatable}
        about = meta(name, labels={names.HOSTNAME: name, names.OS: "linux"} | (labels or {}))
        self.nodes.append(Node(about, **({"ready": "True"} | size | fields)))
        if mib:
            pods = (*pods, replica(f"{name}-v1-0", node_selector={names.HOSTNAME: name}))
            self.used[pods[-1].key] = mib * MIB
        self.pods += (replace(pod, node_name=name, phase="Running", unschedulable=False) for pod in pods)
        return self

    def bought(self, *pods, **fields):
        self.owned.append(own(len(self.owned) + 1, *pods, **fields))
        return self

    def snapshot(self, **fields):
        service = Service(meta("web", namespace="default"), "Service", WEB)
        made = world(*self.owned, pods=self.pods, used_memory=self.used, services=(service,), **fields)
        return replace(made, nodes=(*self.nodes, *made.nodes))

    def tainted(self):
        """Return the nodes that have the taint after one decision."""
        snapshot = self.snapshot()
        plan = decide(snapshot)
        assert not plan.internal_errors
        changes = {one.node.name: one.is_full for one in plan.actions if isinstance(one, SetMemoryFull)}
        return {node.name for node in snapshot.nodes if changes.get(node.name, node.has_memory_full_taint)}
