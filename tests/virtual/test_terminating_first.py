"""A static pool at its limit is rolled over one node at a time, without ever exceeding the limit."""

from agent.model import names
from tests.virtual.models.world import World


def test_a_static_pool_at_its_limit_replaces_its_drifted_nodes_one_after_the_other() -> None:
    with World(seed=3) as world:
        world.pool(replicas=3, limits={"nodes": "3"}, disruption={"budgets": [{"nodes": "100%"}]})
        world.start("one")
        world.run(300)
        world.components.deploy("web", 3, cpu="1500m")
        world.run(60)
        world.template(requirements=[{"key": names.INSTANCE_TYPE, "operator": "In", "values": ["t3.large"]}])

        def is_rolled() -> bool:
            assert 2 <= len(world.claims()) <= 3
            assert len(world.pending()) <= 1
            return [kind for kind, _, _ in world.fleet().elements()] == ["t3.large"] * 3 and not world.pending()

        world.until(is_rolled, 3600)
        assert [str(violation) for violation in world.violations()] == []
