"""Debian's automatic updates on a node that Joinery launched, while clients use its pods."""

import pytest

from agent.model.quantity import parse_amount
from tests.real.nodes import images
from tests.real.nodes.cluster import start
from tests.real.nodes.commands import run
from tests.real.nodes.manifests import node_class, node_pool
from tests.real.nodes.sites import WEBSITES, Sites

AS_A_CLOUD_IMAGE = """\
#!/bin/bash -ex
dpkg -i /shared/updates/programs/*.deb
echo 'deb [trusted=yes] file:/shared/updates/security ./' >/etc/apt/sources.list
systemctl unmask apt-daily.timer apt-daily-upgrade.timer
systemctl start apt-daily.timer apt-daily-upgrade.timer
# No update may start before the node has joined.
systemctl start apt-daily-upgrade.service
[ ! -e /var/lib/apt/periodic/upgrade-stamp ]
"""
SERVICES = "systemctl show -P InvocationID containerd kubelet systemd-journald"


@pytest.mark.timeout(1800)
def test_openssl_is_updated_and_what_would_restart_the_runtime_is_left_out():
    def update() -> set[str]:
        """Let the timer fire now. Return the packages that have been updated."""
        machine.run(
            """rm -f /var/lib/apt/periodic/*; apt-get update; cd /run/systemd/system; mkdir -p apt-daily-upgrade.timer.d
            printf '%s\\n' [Timer] {OnActive,Accuracy,RandomizedDelay}Sec=1 >apt-daily-upgrade.timer.d/now.conf
            systemctl daemon-reload; systemctl try-restart apt-daily-upgrade.timer"""
        )
        cluster.wait("the update", lambda: "upgrade-stamp" in machine.run("ls /var/lib/apt/periodic"))
        print(machine.run("cat /var/log/unattended-upgrades/*.log"))
        listed = machine.run("dpkg-query -W -f '${Package} ${Version}\\n'").splitlines()
        return {line.split()[0] for line in listed if line.endswith("+fix1")}

    def containers() -> set[str]:
        pods = cluster.get("pods").values()
        return {one["containerID"] for pod in pods for one in pod["status"]["containerStatuses"]}

    with start() as cluster:
        run("cp", "-alT", images.security_updates(), cluster.folder / "shared/updates")
        cluster.install()
        written = node_class(cluster.balancer.groups.values())
        written["spec"]["userData"] = AS_A_CLOUD_IMAGE
        cluster.apply(written, node_pool())
        sites = Sites(cluster, {name: WEBSITES[name] for name in ("three-plain", "one-plain")})
        machine = cluster.machines[sites.node()]
        status = cluster.get("nodes")[sites.node()]["status"]
        kept = parse_amount(status["capacity"]["memory"]) - parse_amount(status["allocatable"]["memory"])
        assert kept == (512 + 100) << 20, "the default reserve, in which updates run, and the threshold of evictions"
        before = machine.run(SERVICES), containers()

        with sites.measure("a security update") as traffic:
            assert update() == {"openssl", "libssl3"}
        assert not traffic.new.failed + traffic.kept.failed
        assert (machine.run(SERVICES), containers()) == before

        machine.run("rm /etc/apt/apt.conf.d/99-joinery")
        assert {"containerd", "systemd"} <= update()
        assert machine.run(SERVICES) != before[0], "without the guard, the same update restarts services"
