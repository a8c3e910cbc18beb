"""An instance that fails EC2's status checks is terminated without a graceful drain, unless repair is blocked."""

import pytest

from agent.daemon.startup_and_shutdown import Daemon
from agent.kube import api_paths
from agent.kube.state_configmap import update_state_configmap
from agent.model import names
from tests.daemon.interruptions.conftest import Site
from tests.daemon.interruptions.fleet import Member

pytestmark = pytest.mark.slow


def failing(site: Site, member: Member, seconds: int, check: str = "instance") -> Member:
    site.until("a running instance", lambda: site.sandbox.ec2.state(member.instance) == "running")
    site.sandbox.ec2.apply_action("impair", member.instance, check=check, seconds=str(seconds))
    return member


def ask(site: Site, daemon: Daemon, *members: Member) -> None:
    site.until("the nodes in the cache", lambda: all(daemon.cache.get("nodes", m.instance) for m in members))
    site.until("their claims", lambda: all(daemon.cache.get("nodeclaims", m.claim) for m in members if m.claim))
    daemon.instance_poller.poll()
    assert daemon.interruptions is not None
    daemon.interruptions.poll_ec2()


def test_managed_instance_failing_a_status_check_for_two_minutes_gets_no_time_to_drain(site: Site) -> None:
    dead = {check: failing(site, site.fleet.add(spot=False), 121, check) for check in ("instance", "system")}
    rebooting, well = failing(site, site.fleet.add(), 10), site.fleet.add()
    fixed = failing(site, site.fleet.add_fixed(), 600)
    ask(site, site.leader(interruptionQueue=None), *dead.values(), rebooting, well, fixed)
    for check, member in dead.items():
        written = site.fleet.claim(member)["metadata"]["annotations"]
        assert written[names.FAILED_STATUS_CHECK] == check
        assert written[names.TERMINATION_TIMESTAMP] == written[names.INTERRUPTION]
        assert site.fleet.taints(member) == [f"{names.DISRUPTED_TAINT}:NoSchedule"]
    assert [site.fleet.taints(member) for member in (rebooting, well, fixed)] == [[], [], []]


@pytest.mark.parametrize("kept_by", ["annotation", "volume", "setting", "pause"])
def test_failed_instance_is_not_repaired_if_an_annotation_volume_setting_or_pause_blocks_it(
    site: Site, kept_by: str
) -> None:
    member = failing(site, site.fleet.add(), 600)
    if kept_by == "annotation":
        annotated = {"metadata": {"annotations": {names.DO_NOT_REPAIR: "true"}}}
        site.fleet.api.merge_patch(api_paths.nodes(member.instance), annotated)
    if kept_by == "volume":
        here = {"matchExpressions": [{"key": names.HOSTNAME, "operator": "In", "values": [member.instance]}]}
        disk = {"local": {"path": "/mnt"}, "nodeAffinity": {"required": {"nodeSelectorTerms": [here]}}}
        site.fleet.api.create(api_paths.persistent_volumes(), {"metadata": {"name": "disk"}, "spec": disk})
        claim = {"metadata": {"name": "data"}, "spec": {"volumeName": "disk"}}
        site.fleet.api.create("/api/v1/namespaces/default/persistentvolumeclaims", claim)
    update_state_configmap(site.fleet.api, {"paused": "true" if kept_by == "pause" else None})
    try:
        ask(site, site.leader(interruptionQueue=None, repair=kept_by != "setting"), member)
    finally:
        update_state_configmap(site.fleet.api, {"paused": None})
    assert (site.fleet.notice(member), site.fleet.taints(member)) == ("", [])
