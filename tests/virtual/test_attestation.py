"""With ``admission: attested``, which every new installation has, a node must prove which instance it is."""

from agent.model import names
from tests.virtual.models.api_server import CSRS, PODS
from tests.virtual.models.network import Mishap
from tests.virtual.models.world import World


def test_an_instance_joins_with_its_own_proof_but_not_without_one_or_with_that_of_another_instance() -> None:
    with World(admission="attested") as world:
        world.start("one")
        world.components.deploy("scan", 2, cpu="3")
        world.run(25)
        booting, other = (instance for instance in world.cloud.alive() if instance.fleet)
        token = world.cluster.user(world.cloud.parameters[world.settings.token_parameter][-1])
        for proof in ("", world.components.proof_of_identity(other)):
            world.components.request_certificate(booting.id, token, lambda: None, proof)
        world.run(90)

        all_verdicts = [request["status"]["conditions"][0] for request in world.cluster.items(CSRS)]
        verdicts = [verdict for verdict in all_verdicts if booting.id in verdict["message"]]
        assert [verdict["type"] for verdict in verdicts] == ["Denied", "Denied", "Approved"]
        assert names.CALLER_IDENTITY in verdicts[0]["message"]
        assert other.id in verdicts[1]["message"]
        assert {pod["spec"]["nodeName"] for pod in world.cluster.items(PODS)} == {booting.id, other.id}


def test_nothing_is_launched_while_sts_is_unreachable_and_pod_runs_once_it_recovers() -> None:
    with World(admission="attested") as world:
        daemon = world.start("one")
        daemon.network.mishap = lambda call: Mishap("unreachable") if call.service == "sts" else None
        world.components.deploy("scan", 1)
        world.run(600)
        assert not world.fleet()
        assert any("STS does not respond" in trouble.message for trouble in daemon.status().trouble)

        daemon.network.mishap = lambda _: None
        world.run(180)
        assert not world.pending()
        assert not daemon.status().trouble
