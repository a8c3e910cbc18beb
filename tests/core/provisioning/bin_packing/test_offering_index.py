"""Required labels are still enforced when limits leave only some instance types."""

import msgspec

from agent.core.provisioning.scheduler import schedule
from agent.core.scheduling.input_and_result import SchedulingInput
from agent.model.kubernetes import Pod
from agent.model.names import ClassName
from agent.model.scheduling_constraints import Requirement
from tests.build import GIB, NOW, TYPES, node_class, pod, pool

SIZE = "example.com/size"


def question(*pods: Pod, memory_gib: int) -> SchedulingInput:
    """A pool that requires a label which the small type does not have."""
    small, medium, large = TYPES
    known = tuple(
        msgspec.structs.replace(kind, requirements=(*kind.requirements, Requirement(SIZE, "In", (value,))))
        for kind, value in ((medium, "3"), (large, "4"))
    )
    bigger = pool(requirements=(Requirement(SIZE, "Gt", ("2",)),), limits={"memory": memory_gib * GIB})
    return SchedulingInput(
        now=NOW,
        pods=pods,
        pools=(bigger,),
        classes=(node_class(),),
        instance_types={ClassName("default"): (small, *known)},
    )


def test_type_without_a_required_label_is_not_launched_even_if_limits_allow_no_other() -> None:
    result = schedule(question(pod("one"), memory_gib=7))
    assert result.launches == ()
    assert "limit" in result.failures[0].reasons[0][1].message


def test_type_with_the_required_label_is_launched_while_limits_allow_it() -> None:
    result = schedule(question(pod("one"), memory_gib=8))
    assert [launch.instance_types for launch in result.launches] == [(TYPES[1].name,)]
