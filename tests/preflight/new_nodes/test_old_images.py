"""`joinery check` reports an image that is months old, and says how to update it."""

from datetime import UTC, datetime, timedelta

from agent.aws.nodeclass_resolution import NodeClassResolver
from agent.model.ec2 import Image
from agent.preflight.new_nodes.old_images import check_image_ages
from tests.preflight.nodepool_readiness_helpers import site, with_class
from tests.sim.conftest import server, session, world

__all__ = ["server", "session", "site", "world"]
OLDER = Image("ami-0000000000ubu24ol", "ubuntu/images/hvm-ssd-gp3/ubuntu-noble-24.04-amd64-server-20260901")
"""The simulated EC2 has published it two months before its newest."""


def found(site, days):
    return list(check_image_ages(site, datetime.now(UTC) + timedelta(days=days)))


def test_a_pinned_image_is_named_with_the_command_once_it_is_three_months_old(site):
    [(manifest, _)] = with_class(site).resolved_classes
    vars(site)["resolved_classes"] = ((manifest, NodeClassResolver(site.session).resolve(manifest.spec, (OLDER,), ())),)

    assert not found(site, 0)
    [finding] = found(site, 60)
    assert finding.message == "the AMI of EC2NodeClass default, including its kernel, is 4 months old"
    assert finding.fix.endswith("`joinery ami bump default`")


def test_a_distributions_newest_image_is_not_named_however_old(site):
    assert not found(with_class(site), 365)


def test_an_image_that_is_selected_by_its_id_needs_another_id(site):
    [finding] = found(with_class(site, amiFamily="Ubuntu", amiSelectorTerms=[{"id": OLDER.id}]), 60)
    assert "spec.amiSelectorTerms" in finding.fix
