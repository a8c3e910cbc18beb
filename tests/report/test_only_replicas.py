"""`joinery cost` names the nodes that single replicas keep, with what that really costs."""

from agent.model.constraints import Requirement
from agent.model.kubernetes import Service
from agent.report.only_replicas import Kept, kept_by_only_replicas, lines
from tests.build import meta
from tests.core.rules_disruption_helpers import own, running, world

SERVICE = Service(meta("db", namespace="default"), "Service", (Requirement("app", "In", ("db",)),))


def kept(memory: str, *services: Service) -> Kept:
    about = meta("db-0", namespace="default", labels={"app": "db"})
    database = running("db-0", memory=memory, meta=about, owner_uid="db")
    return kept_by_only_replicas(world(own(1, database, kind="t3.xlarge"), services=services))


def test_the_cost_is_what_a_smaller_node_would_save_and_the_remedies_follow() -> None:
    found = kept("2Gi", SERVICE)
    assert lines(found) == [
        "You pay $114 a month more because single replicas keep 1 node.",
        f"  {found.nodes[0].node} ($152 a month): default/db-0",
        "To save that, add a replica, or accept the downtime:",
        "  kubectl annotate nodepool workers joinery.sh/allow-downtime=true",
    ]


def test_nothing_is_said_of_a_full_node_or_of_one_that_goes_anyway() -> None:
    assert kept("14Gi", SERVICE) == kept("2Gi") == Kept()
