"""Notes in a plan about prices that apply only under certain conditions."""

import pytest

from agent.core.decide import decide
from agent.model.inputs.decision_settings import DecisionSettings
from agent.model.names import ClassName
from agent.report.plans.plan_notes import notes
from tests import build
from tests.report.example_plans import EXAMPLES, pod, run, written


@pytest.mark.parametrize(
    ("name", "cpu", "price", "said"),
    [
        ("t3.medium", 2, 0.0416, "$0.042/h covers up to 20% average CPU usage; at full load it costs $0.122/h"),
        ("t3a.xlarge", 4, 0.1504, "$0.150/h covers up to 40% average CPU usage; at full load it costs $0.270/h"),
        ("t4g.large", 2, 0.0672, "$0.067/h covers up to 30% average CPU usage; at full load it costs $0.123/h"),
        ("t2.xlarge", 4, 0.1856, "without CPU credits, it is throttled to 22.5% of its CPUs"),
        (
            "t8i.medium",
            2,
            0.05,
            (
                "Joinery knows neither its CPU baseline nor the price of CPU credits, "
                "so sustained load may cost more than shown"
            ),
        ),
        (
            "t9g.large",
            2,
            0.08,
            (
                "Joinery knows neither its CPU baseline nor the price of CPU credits, "
                "so sustained load may cost more than shown"
            ),
        ),
        ("m5.large", 2, 0.096, None),
        ("trn1.2xlarge", 8, 1.34, None),
    ],
)
def test_t_instance_price_note_shows_the_cpu_baseline_once(name, cpu, price, said):
    types = {ClassName("default"): (build.instance_type(name, cpu, 8, price),)}
    seen = build.snapshot(pods=tuple(build.pod(f"p{n}", memory="6Gi") for n in range(2)), instance_types=types)
    plan = decide(seen)
    assert len(plan.launches) == 2
    told = [note for note in notes(seen, plan, DecisionSettings()) if "reserves no memory" not in note]
    assert [note.partition(": ")[2] for note in told] == ([said] if said else [])


def test_a_reservation_that_is_too_small_gives_no_absurd_distance_from_the_lower_bound(tmp_path):
    key = "karpenter.k8s.aws/capacity-reservation-id"
    reserved = {"capacityType": "reserved", "price": 1e-8, "reservationCapacity": 1}
    reserved["requirements"] = [{"key": key, "operator": "In", "values": ["cr-1"]}]
    offerings = [{"zone": "eu-west-1a"} | o for o in ({"capacityType": "on-demand", "price": 0.1}, reserved)]
    kind = {"name": "m5.large", "capacity": {"cpu": "2", "memory": "8Gi", "pods": "110"}, "offerings": offerings}
    catalog = {"apiVersion": "joinery.sh/v1alpha1", "kind": "InstanceTypeCatalog", "instanceTypes": [kind]}
    pool = (EXAMPLES / "general.yaml").read_text().partition("      requirements:")[0] + "      requirements: []\n"
    pods = written(
        tmp_path, "pods.json", {"apiVersion": "v1", "kind": "List", "items": [pod(f"p{n}") for n in range(4)]}
    )
    shown = run("-f", "-", "-f", pods, "--catalog", written(tmp_path, "catalog.json", catalog), stdin=pool).stdout
    assert "reserved m5.large" in shown
    assert shown.endswith("$0.100/h afterwards (+$0.100/h).\n")
