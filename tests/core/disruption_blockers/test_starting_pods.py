"""A pod that is just starting will be guarded by its PodDisruptionBudget before its node can be drained."""

from datetime import timedelta

import msgspec
import pytest

from tests.build import NOW, pod
from tests.core.disruption.rules_disruption_helpers import gone, guard, own


@pytest.mark.parametrize(("minutes", "expected"), [(1, {}), (10, {"workers-1": "Drifted"})])
def test_exhausted_pdb_blocks_the_node_of_a_starting_pod_unless_the_pod_is_stuck(
    minutes: int, expected: dict[str, str]
) -> None:
    drifted = own(1, pod("web"), image_id="ami-old")
    starting = drifted._replace(pods=(msgspec.structs.replace(drifted.pods[0], phase="Pending"),))
    assert gone(starting, pdbs=(guard(),), now=NOW + timedelta(minutes=minutes)) == expected
