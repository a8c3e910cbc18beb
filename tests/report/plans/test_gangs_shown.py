"""How `joinery status` and the status page describe gangs of pods that cannot start."""

from datetime import timedelta

from msgspec.structs import replace

from agent.core.decide import decide
from agent.model.inputs.snapshot import Snapshot
from agent.model.inputs.stored_state import StateConfigMap
from agent.report.status.status_text import Screen, format_status
from tests.core.disruption.methods.partial_gangs_helpers import half
from tests.core.provisioning.all_or_nothing_gangs_helpers import gang, limited
from tests.report.fleets import drawn
from tests.report.serving.page_helpers import draw


def shown(asked: Snapshot) -> tuple[str, str]:
    """Return the text of the status and that of the page."""
    fleet = drawn(asked)[2]
    return " ".join(format_status(fleet, Screen()).split()), draw(fleet).words


def test_gang_at_a_limit_is_shown_with_the_available_capacity() -> None:
    sentence = (
        "start together, but only 5 of 8 pods can get a node, because NodePool workers is at its limit (nodes: 5)"
    )
    assert all(sentence in text for text in shown(limited(5, *gang("a", 8))))


def test_partially_provisioned_gang_is_shown_until_its_next_attempt() -> None:
    paused = half(configmap=StateConfigMap(stored=decide(half()).stored))
    sentence = (
        "Gang default/a could not start on its nodes (only 2 of 4 pods can get a node, because NodePool "
        "workers: EC2 has no "
        "capacity for any suitable type (no capacity)). The gang's pods must all start together, so "
        "Joinery removes those nodes, and retries at 12:03 UTC"
    )
    assert all(sentence in text for text in shown(paused))
    later = replace(paused, now=paused.now + timedelta(minutes=3), claims=(), nodes=(), instances=())
    assert not any(
        "Joinery removes those nodes" in text for asked in (later, replace(paused, pods=())) for text in shown(asked)
    )
