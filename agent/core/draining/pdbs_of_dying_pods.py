"""Charges PodDisruptionBudgets for pods that end with their machine, without an eviction.

A budget's status goes on counting such a pod until Kubernetes notices. Its allowance would be spent twice meanwhile.
"""

from collections import defaultdict
from collections.abc import Collection

from agent.core.draining import load_balancer_draining
from agent.core.draining.eviction_order import Drain, Wait
from agent.core.scheduling.pod_classification import budgets_of, guarded_pods, is_active, overspent_budget
from agent.core.state.cluster import ClusterState
from agent.model.kubernetes import Pod, PodDisruptionBudget
from agent.model.names import NodeName


class EndingPods:
    """The ready pods on machines that have ended or end now, and what has to wait for them."""

    def __init__(self, cluster: ClusterState, drains: Collection[Drain]) -> None:
        self._cluster = cluster
        self._ending = defaultdict[str, list[Pod]](list)
        """Those pods, by budget."""
        self.node_waits = dict[NodeName, Wait]()
        """The wait of each drained node whose end would overspend a budget."""
        ended = {drain.node.name for drain in drains if _has_ended(cluster, drain)}
        deleted = cluster.pods_on.keys() - {node.name for node in cluster.snapshot.nodes}
        for name in sorted(ended | deleted):
            self._charge(name)
        # Nodes that cannot wait are charged first, so that the others wait for them.
        for drain in sorted(drains, key=lambda drain: (_may_wait(cluster, drain), drain.node.name)):
            if drain.node.name in ended or not _ends_now(cluster, drain):
                continue
            if (budget := self._overspent(drain)) is not None:
                self.node_waits[drain.node.name] = self._wait(budget)
            else:
                self._charge(drain.node.name)

    def wait_of(self, drain: Drain, pod: Pod) -> Wait | None:
        """Return a wait if another pod of this pod's budget is ending, else None."""
        if not self._ending or not _serves(pod) or drain.departure.is_hurried:
            return None
        charged = (budget for budget in budgets_of(self._cluster, pod) if budget.key in self._ending)
        return next((self._wait(budget) for budget in charged), None)

    def _guarded_on(self, node: NodeName) -> dict[str, list[Pod]]:
        return guarded_pods(self._cluster, filter(_serves, self._cluster.pods_on.get(node, ())))

    def _charge(self, node: NodeName) -> None:
        for key, pods in self._guarded_on(node).items():
            self._ending[key] += pods

    def _overspent(self, drain: Drain) -> PodDisruptionBudget | None:
        """Return a budget that cannot spare the node's pods besides those that end already, or None."""
        guarded = self._guarded_on(drain.node.name) if _may_wait(self._cluster, drain) else {}
        shared = (pod for key, pods in guarded.items() if key in self._ending for pod in pods)
        overspent = overspent_budget(self._cluster, shared, self._ending)
        return overspent[0] if overspent and overspent[0].key in self._ending else None

    def _wait(self, budget: PodDisruptionBudget) -> Wait:
        """Return the wait for the budget's ending pod. If that takes long, the drain of its node tells why."""
        node = self._ending[budget.key][0].node_name
        return Wait(f"PodDisruptionBudget {budget.key} still counts a pod that ends with node {node}")


def _serves(pod: Pod) -> bool:
    """Return whether the pod is ready. DaemonSet pods and mirror pods serve only their node, and do not count."""
    return pod.ready and is_active(pod) and not (pod.is_daemon or pod.is_mirror)


def _may_wait(cluster: ClusterState, drain: Drain) -> bool:
    """Return whether the drain is in no hurry, and its deadline has not come."""
    deadline = drain.departure.deadline
    return not drain.departure.is_hurried and (deadline is None or cluster.snapshot.now < deadline)


def _has_ended(cluster: ClusterState, drain: Drain) -> bool:
    """Return whether the node's machine has been terminated, or is shutting down."""
    claim = drain.departure.claim
    if claim is None:
        return False
    machine = cluster.machine_of(claim)
    return claim.is_true("InstanceTerminating") or (machine is not None and not machine.alive)


def _ends_now(cluster: ClusterState, drain: Drain) -> bool:
    """Return whether the node is drained, and has a machine that Joinery terminates next."""
    claim = drain.departure.claim
    if drain.waiting or claim is None or cluster.machine_of(claim) is None or cluster.untagged_machine_of(claim):
        return False
    return load_balancer_draining.wait_of(cluster, drain) is None
