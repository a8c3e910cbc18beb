"""An unschedulable reason names the constraint, or the pair of constraints, that excludes all instance types."""

from typing import Any

import msgspec

from agent.core.provisioning.scheduler import schedule
from agent.core.scheduling.input_and_result import SchedulingInput
from agent.model import names
from agent.model.ec2 import InstanceType
from agent.model.kubernetes import DaemonSet, Meta, NodePool, Pod
from agent.model.names import ClassName
from agent.model.resources import Resources
from agent.model.scheduling_constraints import Operator, Requirement
from tests.build import GIB, NOW, ZONE_A, ZONE_C, instance_type, meta, node_class, pod, pool
from tests.core.scheduling import neighbours
from tests.core.scheduling.neighbours import app, spread, term

GPU = "nvidia.com/gpu"


def with_gpu(kind: InstanceType, count: int) -> InstanceType:
    capacity = kind.capacity
    more = Resources(
        capacity.cpu_milli, capacity.memory_bytes, capacity.pods, capacity.ephemeral_storage_bytes, ((GPU, count),)
    )
    return msgspec.structs.replace(kind, capacity=more)


def arm(kind: InstanceType) -> InstanceType:
    return msgspec.structs.replace(
        kind, requirements=(Requirement(names.ARCH, "In", ("arm64",)), Requirement(names.OS, "In", ("linux",)))
    )


TYPES = (
    instance_type("small", 2, 4, 0.05),
    arm(instance_type("arm", 4, 8, 0.06, (ZONE_A,))),
    with_gpu(instance_type("gpu", 8, 32, 0.9, (ZONE_C,)), 1),
)


def why(wanted: Pod, workers: NodePool | None = None, *, types: tuple[InstanceType, ...] = TYPES, **more: Any) -> str:
    asked = SchedulingInput(
        now=NOW,
        pods=(wanted,),
        pools=(workers or pool(),),
        classes=(node_class(),),
        instance_types={ClassName("default"): types},
        **more,
    )
    [(name, reason)] = schedule(asked).failures[0].reasons
    assert name == "workers"
    return reason.message.removeprefix("NodePool workers: ")


def requiring(*requirements: tuple[str, Operator, tuple[str, ...]], **labels: str) -> NodePool:
    written = tuple(Requirement(key, operator, values) for key, operator, values in requirements)
    return msgspec.structs.replace(pool(), requirements=written, labels=labels)


def test_a_label_that_no_type_has_is_named_alone() -> None:
    assert why(pod(node_selector={names.ARCH: "s390x"})) == (
        "the pod requires the node label kubernetes.io/arch=s390x, which the NodePool does not provide; remove "
        "this requirement from the pod, or let the NodePool launch nodes with kubernetes.io/arch=s390x (its types "
        "have amd64, arm64)"
    )


def test_pool_requirement_for_an_ec2_label_that_no_type_has_is_reported() -> None:
    for label in ("placement-group-id", "nitro-sandbox"):
        asked = requiring((f"karpenter.k8s.aws/{label}", "In", ("pg-1",)))
        assert (
            why(pod(), asked)
            == f"no available instance type meets the NodePool's requirement {label}=pg-1; change that requirement"
        )


def test_two_labels_that_no_type_has_both_are_named_as_a_pair() -> None:
    assert why(pod(node_selector={names.ARCH: "arm64", names.ZONE: ZONE_C})) == (
        "the pod requires kubernetes.io/arch=arm64 and topology.kubernetes.io/zone=ap-northeast-2c, but no "
        "instance type of the NodePool has both; remove one of them from the pod"
    )


def test_request_that_no_type_fits_is_reported_with_the_largest_available_amount() -> None:
    wanted = Resources(1000, GIB, 1, 0, ((GPU, 2),))
    assert why(pod(requests=wanted)) == (
        "the pod needs 2 of nvidia.com/gpu, but none of the NodePool's 3 instance types has enough; a node would "
        "have at most 1 free for pods: request less, or allow larger types"
    )


def test_largest_memory_is_reported_in_the_unit_of_the_request() -> None:
    in_gi, in_mi = (why(pod(requests=Resources(1000, 900 * GIB + more, 1))) for more in (0, 1 << 20))
    gi, mi = (float(said.split("have at most ")[1].split(unit)[0]) for said, unit in ((in_gi, "Gi"), (in_mi, "Mi")))
    assert 0 <= mi / 1024 - gi < 0.1


def test_advice_for_ephemeral_storage_is_a_larger_root_disk_and_not_larger_types() -> None:
    wanted = Resources(1000, GIB, 1, 500 * GIB)
    assert why(pod(requests=wanted)).endswith(
        "request less, or set a larger root disk in blockDeviceMappings of EC2NodeClass default"
    )


def test_request_and_label_that_exclude_each_other_are_named_as_a_pair() -> None:
    wanted = Resources(1000, GIB, 1, 0, ((GPU, 1),))
    assert why(pod(requests=wanted, node_selector={names.ZONE: ZONE_A})) == (
        "the pod needs 1 of nvidia.com/gpu, but none of the NodePool's 2 instance types with "
        "topology.kubernetes.io/zone=ap-northeast-2a has enough; allow a type that meets both needs, or remove the "
        "pod's requirement on topology.kubernetes.io/zone"
    )


def test_provisioner_name_label_gets_the_advice_to_use_the_nodepool_label() -> None:
    asked = pod(node_selector={"karpenter.sh/provisioner-name": "default"})
    assert why(asked).endswith(
        "since Karpenter 0.32 that label is called karpenter.sh/nodepool; use that name in the pod"
    )


def test_advice_does_not_suggest_removing_a_volumes_requirement_from_the_pod() -> None:
    there = {"extra_node_terms": ((Requirement(names.ZONE, "In", (ZONE_C,)),),), "claims": ("data",)}
    data = "its volume (PersistentVolumeClaim data)"
    assert why(pod(**there), requiring((names.ZONE, "In", (ZONE_A,)))).endswith(
        f"; {data} can only be used in that location; allow the location in the NodePool's requirements "
        "and in the subnets of its EC2NodeClass"
    )
    assert why(pod(**there, node_selector={names.ARCH: "arm64"})).endswith(
        f"; {data} needs topology.kubernetes.io/zone={ZONE_C}: remove kubernetes.io/arch=arm64 from the pod"
    )
    kept = {"extra_node_terms": ((Requirement(names.HOSTNAME, "In", ("i-1",)),),), "claims": ("data",)}
    asked = SchedulingInput(now=NOW, pods=(pod(**kept),), pools=(pool(),), classes=(node_class(),), instance_types={})
    [(_, reason)] = schedule(asked).failures[0].reasons
    assert reason.message.startswith(
        f"{data} was on node i-1, which no longer exists; to discard its data and get a new volume"
    )


def test_pods_whose_volumes_were_on_the_same_node_are_each_told_to_delete_their_own_pvc() -> None:
    on_lost_node = ((Requirement(names.HOSTNAME, "In", ("i-1",)),),)
    pvcs = {"default/db": "data-db", "default/queue": "data", "shop/queue": "data"}
    pods = []
    for key, pvc in pvcs.items():
        namespace, name = key.split("/")
        pods.append(pod(meta=meta(name, namespace=namespace), extra_node_terms=on_lost_node, claims=(pvc,)))
    asked = SchedulingInput(now=NOW, pods=tuple(pods), pools=(pool(),), classes=(node_class(),), instance_types={})

    messages = {failure.pod: failure.reasons[0][1].message for failure in schedule(asked).failures}

    for key, pvc in pvcs.items():
        assert f"kubectl delete pvc -n {key.partition('/')[0]} {pvc} " in messages[key].replace("`", " ")


def test_affinity_rules_are_named_only_where_they_prevent_scheduling() -> None:
    zone = names.ZONE
    apart = app(3, anti_affinity=(term(),))
    (sentence,) = {neighbours.why(neighbours.planned(*apart, *app(1, "last", labels={"app": "web"})))}
    assert sentence.startswith(f"the podAntiAffinity of other pods (topologyKey {zone}) keeps this pod out of ")
    alone = neighbours.planned(*app(1, "alone", affinity=(term(),), anti_affinity=(term(app="nobody"),)))
    assert neighbours.why(alone) == (
        f"its podAffinity requires the same {zone} as a pod with app=web, "
        "but no such pod runs anywhere that this pod can run"
    )
    both = app(3, affinity=(term(),), anti_affinity=(term(app="db"),))
    there, bound = neighbours.fixed("n", ZONE_A), (neighbours.running("n"), neighbours.running("n", "db"))
    kept_out = neighbours.planned(*both, nodes=(there,), bound=bound)
    assert neighbours.why(kept_out) == (
        f"its podAffinity requires the same {zone} as a pod with app=web, "
        f"but no such pod is in {neighbours.ZONE_B}, {ZONE_C}; "
        f"its podAntiAffinity forbids the same {zone} as a pod with app=db, and there is such a pod in {ZONE_A}"
    )
    uneven = app(2, spread=(spread(honor_affinity=False),), node_selector={zone: str(ZONE_A)})
    assert "podAntiAffinity" not in neighbours.why(neighbours.planned(*uneven))


def test_pool_requirement_that_no_type_meets_is_reported_with_the_available_values() -> None:
    assert why(pod(), requiring((names.ZONE, "In", (ZONE_A,)), (names.ARCH, "In", ("x86_64",)))) == (
        "no available instance type meets the NodePool's requirement kubernetes.io/arch=x86_64 (they have amd64, "
        "arm64); change that requirement"
    )


def test_two_requirements_of_a_pool_that_no_type_meets_together_are_named_as_a_pair() -> None:
    assert why(pod(), requiring((names.ARCH, "In", ("arm64",)), (names.ZONE, "In", (ZONE_C,)))) == (
        "no available instance type meets the NodePool's requirement topology.kubernetes.io/zone=ap-northeast-2c "
        "together with kubernetes.io/arch=arm64; change one of them"
    )


def test_types_that_cannot_be_launched_are_reported_as_unavailable() -> None:
    small = instance_type("small", 2, 4, 0.05)
    gone = tuple(msgspec.structs.replace(offering, available=False) for offering in small.offerings)
    none = (
        "none of the instance types of its EC2NodeClass can be launched at the moment; if this lasts, allow more "
        "instance types or zones"
    )
    assert why(pod(), types=(msgspec.structs.replace(small, offerings=gone),)) == none
    assert why(pod(), types=(msgspec.structs.replace(small, overhead=Resources(9000)),)) == none


def test_daemonsets_that_fit_no_type_are_reported_as_the_reason() -> None:
    agent = DaemonSet(Meta("agent", namespace="kube-system"), pod(requests=Resources(64_000, GIB, 1)))
    assert why(pod(), daemonsets=(agent,)) == (
        "none of its instance types is large enough for the DaemonSets that would run on it; allow larger types in"
        " the NodePool's requirements"
    )


def test_conflict_between_pod_and_pool_is_reported_with_the_pools_requirement() -> None:
    amd = requiring((names.ARCH, "In", ("amd64",)))
    assert why(pod(node_selector={names.ARCH: "arm64"}), amd) == (
        "the pod requires the node label kubernetes.io/arch=arm64, which the NodePool does not provide; the "
        "NodePool has kubernetes.io/arch=amd64; remove kubernetes.io/arch=arm64 from the pod, or allow it in the "
        "NodePool"
    )
    assert why(pod(node_selector={names.INSTANCE_TYPE: "arm"}), amd) == (
        "the pod requires the node label node.kubernetes.io/instance-type=arm, which the NodePool does not "
        "provide; no type matches both this requirement of the pod and the NodePool's kubernetes.io/arch=amd64; "
        "remove this requirement from the pod, or relax the NodePool's requirements"
    )
    assert why(pod(requests=Resources(1000, GIB, 1, 0, ((GPU, 1),))), requiring((names.ZONE, "In", (ZONE_A,)))) == (
        "the pod needs 1 of nvidia.com/gpu, but none of the NodePool's 2 instance types has enough; a node would "
        "have none: request less, or relax the NodePool's requirement topology.kubernetes.io/zone=ap-northeast-2a"
    )


def test_custom_nodepool_and_hostname_labels_have_their_own_advice() -> None:
    labelled = requiring(team="a")
    assert why(pod(node_selector={"team": "b"}), labelled).endswith(
        "the pod requires the node label team=b, which the NodePool does not provide; the NodePool has team=a; "
        "remove team=b from the pod, or allow it in the NodePool"
    )
    assert why(pod(node_selector={"disk": "ssd"})).endswith(
        "the pod requires the node label disk=ssd, which the NodePool does not provide; remove this requirement "
        "from the pod, or set disk in the NodePool's spec.template.metadata.labels"
    )
    assert why(pod(node_selector={names.NODEPOOL: "other"})).endswith(
        "=other, which the NodePool does not provide; the pod selects another NodePool"
    )
    assert why(pod(node_selector={names.HOSTNAME: "ip-1"})).endswith(
        "=ip-1, which the NodePool does not provide; the name of a new node is not known in advance; remove this "
        "requirement from the pod"
    )


def test_reason_says_that_the_other_node_affinity_terms_match_no_type_either() -> None:
    terms = tuple((Requirement(names.ARCH, "In", (arch,)),) for arch in ("s390x", "ppc64le", "riscv64"))
    assert why(pod(affinity_terms=terms)).endswith("; the other alternatives of its node affinity match no type either")
    assert why(pod(affinity_terms=terms[:2])).endswith(
        "; the other alternative of its node affinity matches no type either"
    )


def test_resource_that_no_type_has_gets_the_advice_to_use_a_node_overlay() -> None:
    assert why(pod(requests=Resources(1000, GIB, 1, 0, (("example.com/fpga", 1),)))) == (
        "the pod needs 1 of example.com/fpga, but none of the NodePool's 3 instance types has enough; "
        "no instance type is known to have example.com/fpga; "
        "if some types do have this resource, declare it in a NodeOverlay (spec.capacity)"
    )


def test_limit_reason_names_the_planned_usage_and_the_smallest_type_that_fits_the_pod() -> None:
    tight = msgspec.structs.replace(pool(), limits={"cpu": 9000})
    asked = SchedulingInput(
        now=NOW,
        pods=(pod("big-1", cpu="7"), pod("big-2", cpu="7"), pod("little", cpu="1500m")),
        pools=(tight,),
        classes=(node_class(),),
        instance_types={ClassName("default"): TYPES},
    )
    packed = schedule(asked)
    told = {refusal.pod: refusal.reasons[0][1].message for refusal in packed.failures}
    refused = (
        "NodePool workers uses 2 of its cpu limit of 9, so even the smallest suitable instance type (gpu) "
        "would exceed it"
    )
    assert told == {
        "default/big-1": f"{refused}; raise spec.limits or remove nodes",
        "default/big-2": f"{refused}; raise spec.limits or remove nodes",
    }
