"""Beside kured, the updates of Joinery's nodes drain nothing.

Every node starts from the same image, so each morning's updates are new to every node that has not had them. Which of
them arrive, and whether kured then reboots, follows from the files that the node's own userData writes on a pretended
machine. tests/real/clean_roots shows that the real programs read those files in this way.
"""

import re
import subprocess
from configparser import ConfigParser
from fnmatch import fnmatchcase

import pytest

from agent.manifests.userdata_checks.cloud_init import unpack_user_data
from tests.join.script_helpers import make, metadata, store
from tests.virtual.models.api_server import CLASSES, NODES
from tests.virtual.models.controllers import IN_DEFAULT, is_deleted, label, name_of
from tests.virtual.models.world import CLASS
from tests.virtual.ordinary.site import MINUTE, App, site

__all__ = ["make", "metadata", "store"]

DAY = 40 * MINUTE
"""A day is cut short once its reboots are over and their empty nodes are gone."""
NOTIFIER = "usr/share/update-notifier/notify-reboot-required"


def update_with_apt(machine):
    """Return the packages that arrive, and whether kured ever finds its file."""
    settings = machine.root / "etc/apt/apt.conf.d/99-joinery"
    listed = re.search(r"Package-Blacklist \{(.*)\}", settings.read_text() if settings.exists() else "")
    patterns = re.findall('"(.*?)"', listed[1]) if listed else []
    offered = {"openssl", "libc6", "libpam0g", "dbus", "linux-image-aws", "intel-microcode"}
    arrived = {name for name in offered if not any(re.match(one, name) for one in patterns)}
    through_notifier = {"libc6", "libpam0g"} if (machine.root / NOTIFIER).stat().st_mode & 0o111 else set()
    return arrived, bool(arrived & {"dbus", "linux-image-aws", "intel-microcode", *through_notifier})


def update_with_dnf(machine):
    """Return the packages that arrive, and whether `! needs-restarting --reboothint` or dnf's own command succeeds."""
    settings = ConfigParser(strict=False)
    settings.read_string(machine.text("etc/dnf/automatic.conf"))
    patterns = settings.get("base", "excludepkgs", fallback="").split()
    asking = {"kernel-core", "glibc", "dbus-broker", "systemd", "linux-firmware", "microcode_ctl"}
    arrived = {name for name in {"openssl", *asking} if not any(fnmatchcase(name, one) for one in patterns)}
    sentinel = ["/bin/sh", "-c", "! needs-restarting --reboothint"]
    path = {"PATH": f"{machine.root}/usr/local/bin:/bin"}
    done = subprocess.run(sentinel, env=path, capture_output=True, check=False)
    return arrived, bool(arrived & asking) or done.returncode == 0


def image(make, manager):
    machine = make(False, manager)
    for path in (NOTIFIER, "etc/dnf/automatic.conf"):
        (machine.root / path).parent.mkdir(parents=True)
        (machine.root / path).touch(0o755)
    return machine


def reboot(s, node):
    """Do as kured does: cordon, evict, reboot for three minutes, and uncordon."""
    s.cluster.change(f"/{NODES}/{node}", {"spec": {"unschedulable": True}})
    while pods := [pod for pod in s.controllers.pods_on(node) if label(pod, "app") in s.apps]:
        for pod in (pod for pod in pods if not is_deleted(pod)):
            s.cluster.answer("POST", f"{IN_DEFAULT}/pods/{name_of(pod)}/eviction", b"{}")
        s.run(5)
    s.world.components.make_unready(node)
    s.run(3 * MINUTE)
    s.world.components.make_ready(node)
    s.cluster.change(f"/{NODES}/{node}", {"spec": {"unschedulable": None}})


def four_days(s, update):
    """Return the number of drains by day. ``update`` takes a node, and returns whether it then asks for a reboot."""
    updated, drains = set(), []
    for _ in range(4):
        end = s.now + DAY
        due = [node for node in s.nodes() if node not in updated]
        updated.update(due)
        asking = [node for node in due if update(node)]
        for node in asking:
            reboot(s, node)
        drains.append(len(asking))
        s.run(end - s.now)
    return drains


def install(s):
    s.install(App("web", 3, 250, 512), App("api", 2, 250, 512), App("admin", 1, 100, 256))
    s.world.cycle_seconds = 10.0
    s.run(20 * MINUTE)
    assert s.nodes()


@pytest.mark.parametrize(
    ("family", "manager", "update"), [("Ubuntu", "apt", update_with_apt), ("RHEL", "dnf", update_with_dnf)]
)
def test_four_days_of_os_updates_cause_no_drain_by_kured(make, family, manager, update):
    def boot_and_update(node):
        [instance] = [one for one in s.world.cloud.alive() if one.id == node]
        script = unpack_user_data(instance.user_data).partition("\nphase packages\n")[0]
        assert machine.boot(script).status == 0
        arrived, asks = update(machine)
        assert "openssl" in arrived
        return asks

    machine = image(make, manager)
    assert update(machine)[1], "the image by itself would ask"
    with site() as s:
        s.cluster.change(f"/{CLASSES}/{CLASS}", {"spec": {"amiFamily": family, "userData": None}})
        install(s)
        began, nodes = s.now, s.nodes()

        assert four_days(s, boot_and_update) == [0, 0, 0, 0]
        assert (s.nodes(), s.evictions(began), s.outages(began)) == (nodes, [], {})


def test_nodes_that_request_reboots_would_be_drained_and_replaced_every_day():
    with site() as s:
        install(s)

        assert all(four_days(s, lambda _: True))
