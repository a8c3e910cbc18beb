"""Property tests of bin packing, with inputs that combine every kind of constraint."""

from collections import Counter

import msgspec
from hypothesis import given, settings
from hypothesis import strategies as st

from agent.core.provisioning.scheduler import schedule
from agent.core.scheduling.input_and_result import SchedulingInput
from agent.core.scheduling.node_affinity import required_node_alternatives
from agent.core.scheduling.taints import first_untolerated_taint
from agent.model import names
from agent.model.actions import Launch
from agent.model.ec2 import InstanceType
from agent.model.inputs.decision_settings import DecisionSettings
from agent.model.kubernetes import Pod
from agent.model.names import ClassName, InstanceTypeName, ProviderId
from agent.model.resources import Resources
from agent.model.scheduling_constraints import Requirement
from tests.build import NOW, TYPES, instance_type, meta, node_class, pod, pool
from tests.core.provisioning.bin_packing.packing_helpers import as_claim, with_claims
from tests.strategies import packing_inputs

LAWS = settings(max_examples=60)


def question(*pods: Pod, **fields: object) -> SchedulingInput:
    about: dict[str, object] = {
        "now": NOW,
        "pods": pods,
        "pools": (pool(),),
        "classes": (node_class(),),
        "instance_types": {ClassName("default"): TYPES},
        "settings": DecisionSettings(launches_per_minute=1000, max_nodes=1000),
    }
    return SchedulingInput(**(about | fields))  # type: ignore[arg-type]


@LAWS
@given(packing_inputs())
def test_every_result_passes_the_verifier_and_lists_each_pod_once(asked: SchedulingInput) -> None:
    result = schedule(asked)
    answered = Counter([p.pod for p in result.placements] + [r.pod for r in result.failures])
    assert answered == Counter(p.key for p in asked.pods)


@LAWS
@given(packing_inputs())
def test_pods_with_in_flight_nodeclaims_get_no_second_launch(asked: SchedulingInput) -> None:
    first = schedule(asked)
    second = schedule(with_claims(asked, first))
    again = {key for launch in second.launches for key in launch.pods}
    assert again & {key for launch in first.launches for key in launch.pods} == set()


@LAWS
@given(packing_inputs(), st.randoms(use_true_random=False))
def test_result_does_not_depend_on_the_order_of_the_input(asked: SchedulingInput, random: object) -> None:
    def mixed(values: tuple[object, ...]) -> tuple[object, ...]:
        listed = list(values)
        random.shuffle(listed)  # type: ignore[attr-defined]
        return tuple(listed)

    other = msgspec.structs.replace(
        asked,
        pods=mixed(asked.pods),
        pools=mixed(asked.pools),
        nodes=mixed(asked.nodes),
        daemonsets=mixed(asked.daemonsets),
        instance_types={name: mixed(kinds) for name, kinds in asked.instance_types.items()},
    )
    assert msgspec.json.encode(schedule(asked)) == msgspec.json.encode(schedule(other))


@LAWS
@given(packing_inputs())
def test_pods_of_a_launch_fit_on_each_of_its_instance_types(asked: SchedulingInput) -> None:
    """Once more by hand, from nothing but the input and what the claim says."""
    pods = {p.key: p for p in asked.pods}
    kinds = {t.name: t for t in asked.instance_types[ClassName("default")]}
    for launch in schedule(asked).launches:
        needed = sum((pods[k].requests for k in launch.pods), start=Resources())
        for name in launch.instance_types:
            assert needed.fits_in(kinds[name].allocatable)
        for key in launch.pods:
            assert first_untolerated_taint(pods[key].tolerations, launch.draft.taints) is None
            assert any(
                a.admits(labels) for a in required_node_alternatives(pods[key]) for labels in _nodes(launch, kinds)
            )
        written = {r.key: r.values for r in launch.draft.requirements if r.operator == "In"}
        assert written[names.INSTANCE_TYPE] == launch.instance_types
        assert launch.instance_type == launch.instance_types[0]
        assert launch.capacity_type in written[names.CAPACITY_TYPE]
        assert launch.price_nano_usd == min(
            o.price_nano_usd
            for o in kinds[launch.instance_type].offerings
            if o.available
            and o.capacity_type in written[names.CAPACITY_TYPE]
            and o.zone in written.get(names.ZONE, (o.zone,))
        )


def _nodes(launch: Launch, kinds: dict[InstanceTypeName, InstanceType]) -> list[dict[str, str]]:
    """Labels of the nodes that the launch may become; of a label with several values, each."""
    allowed = {r.key: r.values for r in launch.draft.requirements if r.operator == "In"}
    found = []
    for name in launch.instance_types:
        own = {r.key: r.values for r in kinds[name].requirements}
        for os in allowed.get(names.OS, own[names.OS]):
            for offering in kinds[name].offerings:
                labels = {k: v[0] for k, v in own.items()} | launch.draft.labels
                bought = {
                    names.OS: os,
                    names.INSTANCE_TYPE: str(name),
                    names.ZONE: str(offering.zone),
                    names.CAPACITY_TYPE: offering.capacity_type,
                }
                found.append(labels | bought)
    return found


@LAWS
@given(packing_inputs(), st.integers(1, 8))
def test_limits_are_respected_over_several_cycles_whichever_type_ec2_launches(
    asked: SchedulingInput, cores: int
) -> None:
    """Each launch becomes the largest type that it may; then what could not be bought is asked for again."""
    kinds = {t.name: t for t in asked.instance_types[ClassName("default")]}
    limited = tuple(msgspec.structs.replace(own, limits=own.limits | {"cpu": cores * 1000}) for own in asked.pools)
    current = msgspec.structs.replace(asked, pools=limited)
    for _ in range(3):
        result = schedule(current)
        claims = []
        for launch in result.launches:
            largest = max((kinds[n] for n in launch.instance_types), key=lambda t: (t.capacity.cpu_milli, t.name))
            claims.append(
                as_claim(
                    launch,
                    meta=meta(f"c-{len(current.nodes)}-{launch.id}", labels=launch.draft.labels),
                    provider_id=ProviderId(f"aws:///z/i-{len(current.nodes)}-{launch.id}"),
                    capacity=largest.capacity,
                    allocatable=largest.allocatable,
                )
            )
        current = msgspec.structs.replace(current, nodes=(*current.nodes, *claims))
    for own in limited:
        held = [p.claim for p in current.nodes if p.claim is not None and p.claim.pool == own.name]
        assert sum(c.capacity.cpu_milli for c in held) <= cores * 1000
        assert len(held) <= own.limits.get("nodes", 1 << 60)
    assert sum(p.claim is not None for p in current.nodes) <= asked.settings.max_nodes


SIZES = st.lists(
    st.tuples(st.integers(100, 4000), st.integers(100, 15_000), st.integers(1, 6)), min_size=1, max_size=8, unique=True
)
SHELF = (
    *TYPES,
    instance_type("c6i.xlarge", 4, 8, 0.17),
    instance_type("r6i.large", 2, 16, 0.126),
    instance_type("m6i.2xlarge", 8, 32, 0.384),
)


@settings(max_examples=75)
@given(SIZES)
def test_plan_is_never_more_expensive_than_first_fit_decreasing(sizes: list[tuple[int, int, int]]) -> None:
    pods = [(c, m << 20) for c, m, count in sizes for _ in range(count)]
    named = tuple(pod(f"p{n}", requests=Resources(cpu, memory, 1)) for n, (cpu, memory) in enumerate(pods))
    result = schedule(question(*named, instance_types={ClassName("default"): SHELF}))
    assert not result.failures
    assert result.price_nano_usd <= _first_fit(pods)


GRID = st.lists(
    st.tuples(st.sampled_from([250, 500, 1000, 1500]), st.sampled_from([256, 1024, 4096]), st.integers(1, 40)),
    min_size=1,
    max_size=8,
    unique=True,
)


@settings(max_examples=75)
@given(SIZES | GRID)
def test_no_plan_is_cheaper_than_the_lower_bound(sizes: list[tuple[int, int, int]]) -> None:
    pods = [(c, m << 20) for c, m, count in sizes for _ in range(count)]
    named = tuple(pod(f"p{n}", requests=Resources(cpu, memory, 1)) for n, (cpu, memory) in enumerate(pods))
    result = schedule(question(*named, instance_types={ClassName("default"): SHELF}))
    assert 0 < result.lower_bound_nano_usd <= min(result.price_nano_usd, _first_fit(pods))


def test_lower_bound_accounts_for_unusable_leftover_capacity() -> None:
    """A node of four cores holds two pods of one and a half."""
    four = instance_type("r5.xlarge", 4, 32, 0.2)
    pods = [pod(f"p{n}", cpu="1500m", memory="1Gi") for n in range(300)]
    result = schedule(question(*pods, instance_types={ClassName("default"): (four,)}))
    assert result.price_nano_usd == 150 * 200_000_000
    assert result.lower_bound_nano_usd > 0.999 * result.price_nano_usd


def _first_fit(pods: list[tuple[int, int]]) -> int:
    """As Karpenter narrows a claim: a node keeps every type that still holds it, and in the end is the cheapest."""
    bins: list[list[tuple[int, int]]] = []
    for one in sorted(pods, reverse=True):
        held = next((b for b in bins if _cheapest([*b, one]) is not None), None)
        if held is None:
            bins.append([one])
        else:
            held.append(one)
    return sum(_cheapest(b) or 0 for b in bins)


def _cheapest(content: list[tuple[int, int]]) -> int | None:
    needed = Resources(sum(c for c, _ in content), sum(m for _, m in content), len(content))
    return min((t.offerings[0].price_nano_usd for t in SHELF if needed.fits_in(t.allocatable)), default=None)


def test_low_max_nodes_gives_larger_nodes_instead_of_unschedulable_pods() -> None:
    """The cheapest plan has a node for each pod, and maxNodes allows four."""
    kinds = (instance_type("t3.nano", 2, 1, 0.005), instance_type("m5.2xlarge", 8, 32, 0.4))
    pods = [pod(f"p{n}", cpu="500m", memory="400Mi") for n in range(40)]
    types = {ClassName("default"): kinds}
    free = schedule(question(*pods, instance_types=types))
    assert {launch.instance_type for launch in free.launches} == {"t3.nano"}
    bound = schedule(
        question(*pods, instance_types=types, settings=DecisionSettings(launches_per_minute=1000, max_nodes=4))
    )
    assert not bound.failures
    assert len(bound.launches) <= 4


@settings(max_examples=75)
@given(SIZES, st.integers(1, 4))
def test_pool_with_min_values_launches_as_many_nodes_as_max_nodes_allows(
    sizes: list[tuple[int, int, int]], most: int
) -> None:
    pods = [(c, m << 20) for c, m, count in sizes for _ in range(count)]
    named = tuple(pod(f"p{n}", requests=Resources(cpu, memory, 1)) for n, (cpu, memory) in enumerate(pods))
    flexible = pool(requirements=(Requirement(names.INSTANCE_TYPE, "Exists", (), 2),))
    asked = question(*named, pools=(flexible,), instance_types={ClassName("default"): SHELF})
    served = schedule(asked).placements
    capped = schedule(msgspec.structs.replace(asked, settings=DecisionSettings(max_nodes=most)))
    assert len(capped.placements) == len(served) or len(capped.launches) == most
