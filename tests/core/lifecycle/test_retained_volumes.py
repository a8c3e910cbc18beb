"""Which retained EBS volumes are reported, and how many of them by name."""

from datetime import UTC, datetime

from agent.core.lifecycle.retained_volumes import MAX_VOLUME_NOTICES, notices
from agent.model.ec2 import RetainedVolume
from agent.model.inputs.decision_settings import DecisionSettings
from agent.model.inputs.snapshot import ClusterIdentity, Snapshot


def told(disks, **settings):
    now, cluster = datetime(2027, 1, 1, tzinfo=UTC), ClusterIdentity("team", "ours", "us-east-1")
    return notices(Snapshot(now, cluster, DecisionSettings(**settings), retained_volumes=tuple(disks)))


def test_volumes_beyond_the_notice_limit_are_summarized_in_one_notice_with_their_price():
    *named, others = told(RetainedVolume(f"vol-{n}", "a", 20, 10_000_000) for n in range(MAX_VOLUME_NOTICES + 100))
    assert len(named) == MAX_VOLUME_NOTICES
    assert "100 more EBS volumes, costing about $730.00 a month" in others.reason.message


def test_volumes_of_an_earlier_cluster_are_reported_but_not_of_a_live_one_of_that_name():
    disks = [RetainedVolume(f"vol-{uid}", "a", 20, 1, cluster_uid=uid) for uid in ("ours", "earlier", "living")]
    assert [notice.name for notice in told(disks, other_clusters=("living",))] == ["vol-ours", "vol-earlier"]
