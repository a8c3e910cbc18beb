"""A simulated instance requests its certificate again after a denial."""

from tests.sim.machines.machines_helpers import api, rig
from tests.sim.rig import Rig

__all__ = ["api", "rig"]


def test_each_attempt_creates_a_new_csr_with_a_new_key(rig: Rig) -> None:
    rig.token()
    rig.launch()
    rig.until("a request", rig.requests)
    rig.decide("Denied")
    rig.until("another request", lambda: len(rig.requests()) > 1)

    keys = {request["spec"]["request"] for request in rig.requests()}

    assert len(keys) == len(rig.requests())
