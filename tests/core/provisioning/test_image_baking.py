"""Which instance types a builder may have."""

from msgspec.structs import replace

from agent.core.decide import decide
from agent.model import names
from agent.model.baking import Baking, ClassBaking
from agent.model.ec2 import InstanceType
from agent.model.scheduling_constraints import Requirement
from agent.report.plans.image_baking import builder_launches
from tests.build import instance_type, meta, node_class, snapshot


def small(name: str, hypervisor: str, price: float) -> InstanceType:
    kind = instance_type(name, 2, 2, price)
    labels = {"karpenter.k8s.aws/instance-hypervisor": hypervisor, names.INSTANCE_MEMORY: "2048"}
    return replace(kind, requirements=(*kind.requirements, *(Requirement(k, "In", (v,)) for k, v in labels.items())))


def test_a_builder_is_no_xen_type_even_if_that_is_cheaper() -> None:
    asked = snapshot(
        classes=(node_class(meta=meta("default", generation=1, annotations={names.BAKE_NOW: "now"})),),
        instance_types={"default": (small("t2.small", "xen", 0.02), small("t3.small", "nitro", 0.03))},
        baking=Baking(classes={"default": ClassBaking("script")}),
    )

    [launch] = builder_launches(decide(asked))

    assert {one.instance_type for one in launch.candidates} == {"t3.small"}
