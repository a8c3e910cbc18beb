"""Helpers that test_cheapest_nodes.py shares with other tests."""

import msgspec

from agent.core.scheduling.input_and_result import SchedulingInput, SchedulingResult
from agent.core.state.state_nodes import StateNode
from agent.model.actions import Launch
from agent.model.kubernetes import NodeClaim
from tests.build import meta


def as_claim(launch: Launch, **fields: object) -> StateNode:
    """The claim of a launch, as it is before EC2 has answered."""
    about: dict[str, object] = {
        "meta": meta(f"claim-{launch.id}", labels=launch.draft.labels, annotations=launch.draft.annotations),
        "node_class": launch.draft.node_class,
        "requirements": launch.draft.requirements,
        "requests": launch.draft.requests,
        "taints": launch.draft.taints,
        "startup_taints": launch.draft.startup_taints,
        "pool": launch.draft.pool,
    }
    return StateNode(None, NodeClaim(**(about | fields)))  # type: ignore[arg-type]


def with_claims(asked: SchedulingInput, result: SchedulingResult) -> SchedulingInput:
    return msgspec.structs.replace(
        asked, nodes=(*asked.nodes, *(as_claim(x) for x in result.launches)), launch_times=()
    )
