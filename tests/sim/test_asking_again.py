"""A machine of the sandbox that asks for its certificate again."""

from tests.sim.machines.machines_helpers import api, rig
from tests.sim.rig import Rig

__all__ = ["api", "rig"]


def test_each_attempt_is_a_request_of_its_own_with_a_new_key(rig: Rig) -> None:
    rig.token()
    rig.launch()
    rig.until("a request", rig.requests)
    rig.decide("Denied")
    rig.until("another request", lambda: len(rig.requests()) > 1)

    keys = {request["spec"]["request"] for request in rig.requests()}

    assert len(keys) == len(rig.requests())
