"""Chooses among the nodes that can hold a pod, by the scores of kube-scheduler's default profile.

Each plugin gives a node 0 to 100 points. The node with the highest weighted sum wins, and chance breaks a tie. The
weights are in default_plugins.go, and each method names the directory of its plugin:

* https://github.com/kubernetes/kubernetes/blob/e81f39c0e03c/pkg/scheduler/apis/config/v1/default_plugins.go
* https://github.com/kubernetes/kubernetes/tree/e81f39c0e03c/pkg/scheduler/framework/plugins

Namespaces are ignored, and so is a pod's required affinity to other pods.
"""

import math
import random
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator

from agent.model import names
from agent.model.resources import Resources
from tests.virtual.models.api_server import NODES, PODS, Cluster, Json
from tests.virtual.models.workloads import amounts, has_ended, requests_of, tolerates

MAX_POINTS = 100
MIB = 1 << 20
ASSUMED_CPU_MILLI = 100
ASSUMED_MEMORY_BYTES = 200 * MIB
"""What a container without a request counts for in the score for free capacity."""
DEFAULT_SPREAD = ({"topologyKey": names.HOSTNAME, "maxSkew": 3}, {"topologyKey": names.ZONE, "maxSkew": 5})
IMAGE_MIB = 200
"""The size of every image."""
SMALLEST_SCORED_IMAGE_MIB = 23
LARGEST_SCORED_IMAGE_MIB = 1000
PREFERRED = "preferredDuringSchedulingIgnoredDuringExecution"

type Points = dict[str, int]
"""By node name. A plugin that has no opinion on a pod leaves the nodes out."""


class Scores:
    """The scoring plugins of one cluster's scheduler."""

    def __init__(self, cluster: Cluster, seed: int) -> None:
        self._cluster = cluster
        self._seed = seed
        self._nodes_by_image: defaultdict[str, set[str]] = defaultdict(set)
        self.ignores_zone_of: Callable[[Json], bool] = lambda _node: False
        """Whether a node is scored as if it had no zone label."""

    def record_image(self, pod: Json, node_name: str) -> None:
        """Remember that the node has pulled the pod's image."""
        self._nodes_by_image[_image(pod)].add(node_name)

    def best_node(self, pod: Json, candidates: list[Json], free: dict[str, Resources]) -> Json:
        """Return the candidate that gets the pod. ``free`` is what each node has left without the pod."""
        if len(candidates) == 1:
            return candidates[0]
        totals = self.totals(pod, candidates, free)
        highest = max(totals.values())
        winners = [node for node in candidates if totals[_name(node)] == highest]
        # A generator of its own for each pod, so that one more pod in a story does not move all later ones.
        return random.Random(f"{self._seed} {_name(pod)}").choice(winners)

    def totals(self, pod: Json, candidates: list[Json], free: dict[str, Resources]) -> Points:
        """Return each candidate's weighted sum."""
        nodes = self._cluster.objects[NODES]
        bound_pods = [
            other
            for other in self._cluster.objects[PODS].values()
            if other["spec"].get("nodeName") in nodes and not has_ended(other)
        ]
        weighted_points = (
            (3, _taint_points(pod, candidates)),
            (2, _node_affinity_points(pod, candidates)),
            (2, self._spread_points(pod, candidates, bound_pods)),
            (2, self._pod_affinity_points(pod, candidates, bound_pods)),
            (1, _free_capacity_points(pod, candidates, free, bound_pods)),
            (1, _balance_points(pod, candidates, free)),
            (1, self._image_points(pod)),
        )
        totals: Points = {}
        for name in map(_name, candidates):
            totals[name] = sum(weight * points.get(name, 0) for weight, points in weighted_points)
        return totals

    def _spread_points(self, pod: Json, candidates: list[Json], bound_pods: list[Json]) -> Points:
        """podtopologyspread: prefer the hosts and zones with the fewest similar pods."""
        if own_constraints := pod["spec"].get("topologySpreadConstraints"):
            constraints = [rule for rule in own_constraints if rule["whenUnsatisfiable"] == "ScheduleAnyway"]
            for rule in constraints:
                candidates = [node for node in candidates if self._domain(node, rule["topologyKey"]) is not None]
        elif labels := self._default_selector(pod):
            constraints = [rule | {"labelSelector": {"matchLabels": labels}} for rule in DEFAULT_SPREAD]
        else:
            constraints = []
        if not constraints or not candidates:
            return {}

        penalties = dict.fromkeys(map(_name, candidates), 0.0)
        for rule in constraints:
            domains = {_name(node): self._domain(node, rule["topologyKey"]) for node in candidates}
            pods_by_domain = self._count_similar_pods(pod, rule, bound_pods)
            penalty_per_pod = math.log(len(set(domains.values())) + 2)
            for name, domain in domains.items():
                # A node without the label gets no penalty at all. So a worker without a zone attracts all replicas.
                if domain is not None:
                    penalties[name] += pods_by_domain[domain] * penalty_per_pod + rule["maxSkew"] - 1

        rounded = {name: round(penalty) for name, penalty in penalties.items()}
        highest = max(rounded.values())
        lowest = min(rounded.values())
        if highest == 0:
            return dict.fromkeys(rounded, MAX_POINTS)
        return {name: MAX_POINTS * (highest + lowest - penalty) // highest for name, penalty in rounded.items()}

    def _default_selector(self, pod: Json) -> Json:
        """Return the labels by which the pod's Services, and its ReplicaSet or StatefulSet, select it."""
        pod_labels = _labels(pod)
        selector: Json = {}
        for service in self._cluster.objects["api/v1/services"].values():
            service_selector = service["spec"].get("selector") or {}
            if service_selector.items() <= pod_labels.items():
                selector |= service_selector
        owner_kinds = {owner["kind"] for owner in pod["metadata"].get("ownerReferences", ())}
        if owner_kinds & {"ReplicaSet", "StatefulSet"}:
            # The models of these controllers all select by the same labels.
            selector |= {key: pod_labels[key] for key in ("app", names.POD_TEMPLATE_HASH) if key in pod_labels}
        return selector

    def _count_similar_pods(self, pod: Json, constraint: Json, bound_pods: list[Json]) -> Counter[str | None]:
        """Return how many pods the spread constraint selects in each domain, on the nodes that ``pod`` selects."""
        shared_labels = {key: _labels(pod)[key] for key in constraint.get("matchLabelKeys", ()) if key in _labels(pod)}
        node_selector = pod["spec"].get("nodeSelector", {})
        counts: Counter[str | None] = Counter()
        for other in bound_pods:
            if "deletionTimestamp" in other["metadata"] or not _selects(constraint.get("labelSelector"), other):
                continue
            node = self._node_of(other)
            if shared_labels.items() <= _labels(other).items() and node_selector.items() <= _labels(node).items():
                counts[self._domain(node, constraint["topologyKey"])] += 1
        return counts

    def _pod_affinity_points(self, pod: Json, candidates: list[Json], bound_pods: list[Json]) -> Points:
        """interpodaffinity: add up the pod's preferences for other pods, and their preferences for this pod."""
        own_terms = list(_preferred_pod_terms(pod))
        weight_by_domain: Counter[tuple[str, str | None]] = Counter()
        for other in bound_pods:
            matches = [(weight, term) for weight, term in own_terms if _selects(term.get("labelSelector"), other)]
            for weight, term in _preferred_pod_terms(other):
                if _selects(term.get("labelSelector"), pod):
                    matches.append((weight, term))
            for weight, term in matches:
                key = term["topologyKey"]
                if (domain := self._domain(self._node_of(other), key)) is not None:
                    weight_by_domain[key, domain] += weight
        if not weight_by_domain:
            return {}

        keys = {key for key, _ in weight_by_domain}
        sums: Points = {}
        for node in candidates:
            sums[_name(node)] = sum(weight_by_domain[key, self._domain(node, key)] for key in keys)
        lowest = min(sums.values())
        return _scaled({name: weight - lowest for name, weight in sums.items()})

    def _image_points(self, pod: Json) -> Points:
        """imagelocality: prefer the nodes that have the image. It counts for more the more nodes have it."""
        nodes = self._cluster.objects[NODES]
        nodes_with_image = self._nodes_by_image[_image(pod)] & nodes.keys()
        scored_mib = IMAGE_MIB * len(nodes_with_image) / len(nodes)
        share = (scored_mib - SMALLEST_SCORED_IMAGE_MIB) / (LARGEST_SCORED_IMAGE_MIB - SMALLEST_SCORED_IMAGE_MIB)
        return dict.fromkeys(nodes_with_image, int(MAX_POINTS * max(share, 0)))

    def _domain(self, node: Json, topology_key: str) -> str | None:
        """Return the node's value of the label, or None if it has none."""
        if topology_key == names.HOSTNAME:  # every kubelet sets it, but not every story's Node has it
            return _name(node)
        if topology_key == names.ZONE and self.ignores_zone_of(node):
            return None
        return _labels(node).get(topology_key)

    def _node_of(self, pod: Json) -> Json:
        return self._cluster.objects[NODES][pod["spec"]["nodeName"]]


def _taint_points(pod: Json, candidates: list[Json]) -> Points:
    """tainttoleration: avoid the nodes with the most PreferNoSchedule taints that the pod does not tolerate."""
    counts: Points = {}
    for node in candidates:
        soft_taints = [taint for taint in node["spec"].get("taints") or () if taint["effect"] == "PreferNoSchedule"]
        counts[_name(node)] = sum(not tolerates(pod, taint) for taint in soft_taints)
    return {name: MAX_POINTS - points for name, points in _scaled(counts).items()}


def _node_affinity_points(pod: Json, candidates: list[Json]) -> Points:
    """nodeaffinity: add up the weights of the pod's preferences that a node meets."""
    terms = pod["spec"].get("affinity", {}).get("nodeAffinity", {}).get(PREFERRED, ())
    sums: Points = {}
    for node in candidates:
        sums[_name(node)] = sum(term["weight"] for term in terms if _selects(term["preference"], node))
    return _scaled(sums)


def _free_capacity_points(
    pod: Json, candidates: list[Json], free: dict[str, Resources], bound_pods: list[Json]
) -> Points:
    """noderesources, LeastAllocated: the mean share of CPU and memory that would be left."""
    pods_by_node: dict[str, list[Json]] = {_name(node): [pod] for node in candidates}
    for other in bound_pods:
        if other["spec"]["nodeName"] in pods_by_node:
            pods_by_node[other["spec"]["nodeName"]].append(other)

    points: Points = {}
    requests = requests_of(pod)
    for node in candidates:
        name = _name(node)
        cpu_milli = free[name].cpu_milli - requests.cpu_milli
        memory_bytes = free[name].memory_bytes - requests.memory_bytes
        for other in pods_by_node[name]:
            for container in other["spec"]["containers"]:
                # Stories write a request of zero where a manifest has none.
                requested = amounts(container["resources"]["requests"])
                cpu_milli -= 0 if requested.cpu_milli else ASSUMED_CPU_MILLI
                memory_bytes -= 0 if requested.memory_bytes else ASSUMED_MEMORY_BYTES
        allocatable = amounts(node["status"]["allocatable"])
        cpu_points = MAX_POINTS * max(cpu_milli, 0) // allocatable.cpu_milli
        memory_points = MAX_POINTS * max(memory_bytes, 0) // allocatable.memory_bytes
        points[name] = (cpu_points + memory_points) // 2
    return points


def _balance_points(pod: Json, candidates: list[Json], free: dict[str, Resources]) -> Points:
    """noderesources, BalancedAllocation: 75 points, or more if the pod evens out the use of CPU and memory."""
    requests = requests_of(pod)
    if not requests.cpu_milli and not requests.memory_bytes:
        return {}
    points: Points = {}
    for node in candidates:
        name = _name(node)
        allocatable = amounts(node["status"]["allocatable"])
        improvement = _balance(free[name] - requests, allocatable) - _balance(free[name], allocatable)
        points[name] = 50 + (50 + improvement) // 2
    return points


def _balance(free: Resources, allocatable: Resources) -> int:
    """Return 100 if equal shares of CPU and memory are free, down to 50 if only one of them is."""
    difference = abs(free.cpu_milli / allocatable.cpu_milli - free.memory_bytes / allocatable.memory_bytes)
    return int(MAX_POINTS * (1 - difference / 2))


def _scaled(values: Points) -> Points:
    """Scale the values so that the highest gets all points. If all are zero, they stay so."""
    highest = max(values.values()) or 1
    return {name: MAX_POINTS * value // highest for name, value in values.items()}


def _preferred_pod_terms(pod: Json) -> Iterator[tuple[int, Json]]:
    """Yield the pod's preferences for other pods with their weights, which are negative for an anti-affinity."""
    if affinity := pod["spec"].get("affinity"):
        for kind, sign in (("podAffinity", 1), ("podAntiAffinity", -1)):
            for preference in affinity.get(kind, {}).get(PREFERRED, ()):
                yield sign * preference["weight"], preference["podAffinityTerm"]


def _selects(selector: Json | None, pod_or_node: Json) -> bool:
    """Return whether the label selector matches. A missing selector matches nothing."""
    labels = _labels(pod_or_node)
    if selector is None or not selector.get("matchLabels", {}).items() <= labels.items():
        return False
    for expression in selector.get("matchExpressions", ()):
        has_label = expression["key"] in labels
        has_value = labels.get(expression["key"]) in expression.get("values", ())
        results = {"In": has_value, "NotIn": not has_value, "Exists": has_label, "DoesNotExist": not has_label}
        if not results[expression["operator"]]:
            return False
    return True


def _image(pod: Json) -> str:
    """Return the name of the pod's image. Most stories name none; then each revision of a workload has its own."""
    labels = _labels(pod)
    return pod["spec"]["containers"][0].get("image") or f"{labels.get('app')}:{labels.get(names.POD_TEMPLATE_HASH)}"


def _labels(pod_or_node: Json) -> Json:
    return pod_or_node["metadata"].get("labels", {})


def _name(pod_or_node: Json) -> str:
    return pod_or_node["metadata"]["name"]
