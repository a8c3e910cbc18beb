"""Ubuntu 24.04 and its cloud-init run the userData that Terraform gives a control plane: `make test-control-plane`.

The test ends inside `kubeadm init`, when the kubelet has started the control plane: under emulation, kube-apiserver can
miss its own deadlines. `make test-first-day` has the rest of the script, on Debian.

The machine gets only what leads it to this test's servers, and a wrapper of kubeadm for an older etcd and more time.
"""

import base64
import time
from contextlib import ExitStack, closing

import pytest

from agent.model import names
from agent.sim.aws.subprocess_client import REGION
from tests.real.cluster.instance import InstanceFacts
from tests.real.cluster.processes import wait_until
from tests.real.first_day import downloads, prepare, s3
from tests.real.first_day.account import kubeadm_files
from tests.real.first_day.laptop import Laptop
from tests.real.machine import image
from tests.real.machine.site import Site
from tests.real.machine.virtual import GATE, PATIENCE, VirtualMachine, is_alone
from tests.real.nodes import aws, images
from tests.real.nodes.commands import run, say
from tests.real.nodes.isolation import GATEWAY

pytestmark = pytest.mark.timeout(2 * PATIENCE)
LOG = "/var/log/joinery/bootstrap.log"
SHUT_DOWN = images.ROOT / "terraform/trial/shut-down.sh.tftpl"
SETTINGS = {
    "InitConfiguration": {
        "timeouts": dict.fromkeys(
            ("controlPlaneComponentHealthCheck", "kubeletHealthCheck", "kubernetesAPICall"), "30m"
        )
    },
    "ClusterConfiguration": {"etcd": {"local": {"imageTag": images.ETCD_TAG}}},
}


def append(machine, path, text):
    encoded = base64.b64encode(text.encode()).decode()
    machine.shell(f"echo {encoded} | base64 -d >>/{path}; chmod 755 /{path}")


@pytest.fixture
def machine(tmp_path):
    """The control plane of examples/minimal with the trial's deadline, at the start of cloud-init."""
    assert is_alone()
    built = image.snapshot(prepare.UBUNTU)
    run("ip", "address", "add", GATEWAY, "dev", "lo")
    with ExitStack() as stack:
        for server in (aws.serving(), s3.serving(), closing(Site(image.SITE, built))):
            stack.enter_context(server)
        certificate = stack.enter_context(downloads.serving(tmp_path, built / "kubernetes"))
        Laptop(tmp_path).apply_example(
            network={"cidr": "172.30.0.0/16", "zones": [f"{REGION}a"]},
            base_workers={},
            scripts={"before_setup": SHUT_DOWN.read_text().replace("${deadline}", "2100-01-01T00:00:00Z")},
        )
        [instance] = aws.EC2.listed()
        with closing(aws.client("ec2")) as ec2:
            sent = ec2.describe_instance_attribute(InstanceId=instance.id, Attribute="userData")["UserData"]["Value"]
        doors = {
            f"{image.SITE}:80": f"{image.SITE}:80",
            f"{image.SITE}:443": f"{GATEWAY}:443",
            f"{image.PARAMETER_STORE}:80": f"{GATEWAY}:{aws.PORT}",
        }
        facts = InstanceFacts(instance.id, private_ip=instance.private_ip)
        made = VirtualMachine(facts, base64.b64decode(sent), tmp_path / "machine", image=built, doors=doors)
        stack.callback(made.unplug)
        made.start()
        files = {
            "etc/hosts": f"127.0.0.1 localhost\n{image.SITE} {' '.join(downloads.HOSTS)}\n",
            "etc/ssl/certs/ca-certificates.crt": certificate,
        }
        for path, text in (files | kubeadm_files(SETTINGS, addons="")).items():
            append(made, path, text)
        made.shell(f"date -s @{int(time.time())}; touch {GATE}")
        yield made


def follow_console(machine, until):
    """Print the script's lines until a condition holds. Fails if the script does."""
    shown = 0
    while not until():
        assert not machine.powered_off, machine.console
        lines = [line for line in machine.console.split("\n")[:-1] if "joinery: " in line]
        for line in lines[shown:]:
            say(line)
            assert "phase=failed" not in line
        shown = len(lines)
        time.sleep(15)


def test_ubuntu_starts_the_control_plane_and_powers_off_at_the_trials_deadline(machine):
    def has_started():
        is_in_init = "phase=init" in machine.console
        return is_in_init and "kube-controller-manager is healthy" in machine.shell(f"cat {LOG}")

    follow_console(machine, has_started)

    say(machine.shell(f"tail {LOG}"))
    machine.shell("pgrep -x etcd")
    assert f"{names.ZONE}={REGION}a,{names.REGION}={REGION} " in machine.shell("pgrep -ax kubelet")
    machine.shell("date -d '10 seconds' +%s >/var/lib/joinery-trial/deadline")
    wait_until("the shutdown", lambda: machine.powered_off, timeout=PATIENCE)
