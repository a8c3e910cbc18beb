"""Automatic updates on an instance that a node's boot script has prepared: `make test-roots`.

systemd, systemd-networkd, unattended-upgrades and the updated packages are the distribution's own, with `+fix1` behind
their versions. dnf and needs-restarting are real too, but run in a root of Debian, on packages that are only names.
"""

import json
import re

import pytest

from agent.join.terraform_userdata import control_plane
from agent.join.userdata import TERRAFORM_PLACEHOLDER, render_user_data
from tests.join.classes import FACTS, node_class
from tests.real.clean_roots.node_helpers import RUNNING
from tests.real.clean_roots.trees import SUITES, clean_root
from tests.real.systemd.machine import Machine

pytestmark = pytest.mark.timeout(3600)

PATH = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
NO_METADATA = "AWS_EC2_METADATA_SERVICE_ENDPOINT=http://127.0.0.1:1"
PUBLISH = r"""
set -e
dpkg-divert --rename /usr/sbin/update-initramfs && ln -s /bin/true /usr/sbin/update-initramfs
apt-get update
DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends $KERNEL
mkdir /security && cd /security
apt-get download $(dpkg-query -W -f '${Package}\n' | grep -E '^(libc6|libc-bin|libssl3|openssl|(lib)?dbus|linux-image)')
for deb in *.deb; do
  version=$(dpkg-deb -f "$deb" Version) && dpkg-deb -R "$deb" tree
  sed -i "/^Version:/s/$/+fix1/; s/(= $version)/(= $version+fix1)/g" tree/DEBIAN/control
  dpkg-deb -Znone -b tree "$deb" && rm -r tree
done
apt-ftparchive packages . >Packages
. /etc/os-release
{ printf '%s\n' {Origin,Label}:\ "${ID^}" {Suite,Codename}:\ "$VERSION_CODENAME"; apt-ftparchive release .; } >/Release
mv /Release .
echo 'deb [trusted=yes] file:/security ./' >/etc/apt/sources.list
rm -f /etc/apt/sources.list.d/* /usr/sbin/policy-rc.d
apt-get update
"""
NETWORK = r"""
set -e
mkdir -p /run/systemd/network
printf '[Match]\nName=ens5\n[Network]\nAddress=10.0.0.50/24\n' >/run/systemd/network/10-ens5.network
ip link add ens5 type veth peer name gate && ip link set gate up
systemctl start dbus systemd-networkd
until ip address show ens5 | grep -q 10.0.0.50; do sleep 0.2; done
ip route add 10.244.2.0/24 via 10.0.0.1 dev ens5
ip rule add from 10.0.0.77 lookup 2 priority 1536
"""
"""A route to another node's pods, as without a tunnel, and a rule as the VPC CNI and kube-router make them."""
OF_PODS = "/lib/systemd/systemd-networkd-wait-online -i ens5; ip route show 10.244.2.0/24; ip rule show priority 1536"
SENTINEL = "/var/run/reboot-required"
"""What kured looks for."""
OWN_UNIT = "[Service]\nType=oneshot\nExecStart=/usr/bin/kubelet $KUBELET_KUBEADM_ARGS \\\n  --own=flag\n"


def with_fixed_answers(script):
    """Return a script that asks neither the metadata service nor Parameter Store."""
    asking = 'python3 "$run/instance.py" "$@" 2>&3'
    assert asking in script
    return script.replace(asking, "echo i-0123 eu-west-1a ip-10-0-0-50 10.0.0.50")


def stand_in_for_kubernetes(tree):
    for name in ("kubelet", "kubeadm", "containerd"):
        tree.stand_in(name)
    with (tree.folder / "usr/bin/kubeadm").open("a") as program:
        program.write(f"echo {FACTS.kubernetes_version}\n")


def shell(machine, script):
    return machine.ok("env", "-i", "--chdir=/", PATH, NO_METADATA, "bash", "-c", script)


def update(machine, script):
    """Run the script, and then an update. Return the updated packages, and whether networkd has restarted."""
    machine.write("/root/script", with_fixed_answers(script).partition("\nphase packages\n")[0])
    shell(machine, "bash /root/script || { cat /var/log/joinery/bootstrap.log; false; }")
    shell(machine, NETWORK)
    before = machine.show("systemd-networkd", "InvocationID")
    # dpkg's own hook runs before apt's, so this notes a request for a reboot that would last only for a moment.
    machine.write("/etc/dpkg/dpkg.cfg.d/note", f"post-invoke=[ ! -e {SENTINEL} ] || touch /run/asked\n")
    print(shell(machine, "unattended-upgrade -v 2>&1"))
    listed = shell(machine, "dpkg-query -W -f '${Package} ${Version}\\n'")
    return set(re.findall(r"(?m)^(\S+) .*\+fix1$", listed)), machine.show("systemd-networkd", "InvocationID") != before


@pytest.mark.parametrize(
    ("suite", "kernel", "more"),
    [(SUITES[1], "linux-image-cloud-amd64", ()), (SUITES[3], "linux-image-virtual", ("update-notifier-common",))],
    ids=["trixie", "noble"],
)
def test_apt_patches_openssl_and_libc_preserves_routes_and_requests_reboot_only_on_fixed_nodes(
    suite, kernel, more, tmp_path
):
    packages = ("unattended-upgrades", "needrestart", "dbus", "iproute2", "apt-utils", "openssl", *more)
    tree = clean_root(suite, tmp_path / "root", *packages)
    published = tree.run("bash", "-c", PUBLISH, KERNEL=kernel)
    assert published.returncode == 0, published.stdout[-2000:] + published.stderr[-2000:]
    for name in set(RUNNING) - {"systemctl"}:
        tree.stand_in(name)
    stand_in_for_kubernetes(tree)
    (tree.folder / "usr/lib/systemd/system/kubelet.service").write_text(OWN_UNIT)

    with Machine(tmp_path / "node", tmp_path, tree.folder, is_isolated=True) as machine:
        updated, has_restarted_networkd = update(machine, render_user_data(node_class(), FACTS))

        assert {"openssl", "libssl3t64", "libc6"} <= updated
        assert not {name for name in updated if "dbus" in name or name.startswith("linux-")}
        assert shell(machine, f"ls {SENTINEL} /run/asked || true") == ""
        assert has_restarted_networkd == (suite.name == "trixie")
        assert len(shell(machine, OF_PODS).splitlines()) == 2

        if has_restarted_networkd:
            shell(machine, "rm /etc/systemd/networkd.conf.d/90-joinery.conf; systemctl restart systemd-networkd")
            machine.wait("the loss of both without the guard", lambda: not shell(machine, OF_PODS))

        shell(machine, f"apt-get install -y --only-upgrade dbus {kernel}")
        assert shell(machine, f"ls {SENTINEL} /run/asked || true") == "/run/asked\n", "an upgrade by a user's script"

        shell(machine, "install -D /dev/null /var/lib/kubelet/config.yaml; systemctl start kubelet")
        assert re.search(r"(?m)^kubelet --own=flag --provider-id=.* --config=", shell(machine, "cat /var/log/calls"))

    with Machine(tmp_path / "fixed", tmp_path, tree.folder, is_isolated=True) as machine:
        known = json.dumps({"region": FACTS.region, "prefix": "/joinery/demo", "release": FACTS.release})
        updated, _ = update(machine, control_plane().replace(TERRAFORM_PLACEHOLDER, known))

        assert {"openssl", "libc6", "dbus", kernel} <= updated
        assert shell(machine, f"ls {SENTINEL}") == f"{SENTINEL}\n"
        assert len(shell(machine, OF_PODS).splitlines()) == 2


ASK_FOR_REBOOT = ("kernel-core", "dbus-broker", "glibc", "linux-firmware", "microcode_ctl", "systemd")
PATCHED = ("openssl-libs", "selinux-policy", "util-linux-core")
SPEC = """\
Name: {0}
Version: %{{number}}
Release: 1
Summary: pretends
License: none
BuildArch: noarch
{1}%description
%files
"""
BUILD = r"""
set -e
for number in 1 2; do rpmbuild --quiet -bb -D "number $number" -D "_rpmdir /rpms$number" /root/*.spec; done
SOURCE_DATE_EPOCH=1000000000 rpm -i --justdb /rpms1/noarch/*
createrepo_c -q /rpms2
mkdir -p /etc/yum.repos.d /etc/dnf/vars
echo 9 >/etc/dnf/vars/releasever
printf '[updates]\nbaseurl=file:///rpms2\ngpgcheck=0\n' >/etc/yum.repos.d/updates.repo
printf '[main]\nbest=True\n' >/etc/dnf/dnf.conf
mv /etc/dnf/automatic.conf /root
"""
"""`best` is as on Red Hat. The first packages get a time of installation that lies before this machine's boot."""
INSTALLS_AUTOMATIC = "#!/bin/sh\nmv /root/automatic.conf /etc/dnf\necho joined >/etc/kubernetes/kubelet.conf\n"
UPDATE = r"""
python3 -c 'from dnf.automatic.main import main; raise SystemExit(main(["--installupdates"]))' >&2 || exit
rpm -qa --qf '%{name} %{version}\n' | sed -n 's/ 2$//p'
ask() {
  for program in {,'dnf '}needs-restarting; do sh -c "! $program --reboothint" >&2 && echo "$1: $program"; done
}
ask automatic
dnf upgrade -y >&2
ask 'by hand'
"""
"""Prints the updated packages, and each form of kured's command that would make it reboot."""


def test_dnf_patches_openssl_and_leaves_out_what_makes_kured_reboot(tmp_path):
    tree = clean_root(SUITES[1], tmp_path / "root", "dnf", "dnf-plugins-core", "rpm", "createrepo-c")
    for name in (*ASK_FOR_REBOOT, *PATCHED, "needs-newer-glibc"):
        requires = "Requires: glibc >= %{number}\n" if name.startswith("needs") else ""
        (tree.folder / f"root/{name}.spec").write_text(SPEC.format(name, requires))
    built = tree.run("bash", "-c", BUILD)
    assert built.returncode == 0, built.stderr
    for name in RUNNING:
        tree.stand_in(name)
    stand_in_for_kubernetes(tree)
    (tree.folder / "etc/kubernetes").mkdir()
    script = render_user_data(node_class(amiFamily="RHEL", userData=INSTALLS_AUTOMATIC), FACTS)
    (tree.folder / "root/script").write_text(with_fixed_answers(script))
    booted = tree.run("env", NO_METADATA, "bash", "/root/script")
    assert booted.stdout.endswith("phase=joined\n"), booted.stdout

    done = tree.run("bash", "-c", UPDATE)

    assert sorted(done.stdout.splitlines()) == sorted([*PATCHED, "by hand: dnf needs-restarting"]), done.stderr
