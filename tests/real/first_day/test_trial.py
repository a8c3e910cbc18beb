"""`make aws-trial` as a user runs it, with real Terraform, real nodes and Flannel: `make test-first-day`."""

import math
import os
import re
import signal
import subprocess
import threading
import time
from datetime import UTC, datetime, timedelta

import pytest

from agent.aws_trial.step_results import STEPS
from agent.model import names
from agent.sim.aws.interruption_notices import ACCOUNT
from agent.sim.aws.subprocess_client import REGION
from tests.aws_trial.profiles import write_profiles
from tests.real.first_day.account import open_account
from tests.real.first_day.laptop import Laptop
from tests.real.nodes import aws, images

pytestmark = pytest.mark.timeout(3600)
DEADLINE = "/var/lib/joinery-trial/deadline"


class Trial:
    """The running command, to which the user has said yes."""

    def __init__(self, folder, *, has_logged_in=False):
        self.laptop, self.output = Laptop(folder), ""
        if has_logged_in:
            del self.laptop.environment["AWS_ACCESS_KEY_ID"], self.laptop.environment["AWS_SECRET_ACCESS_KEY"]
            self.laptop.environment |= write_profiles(folder) | {"AWS_PROFILE": "login"}
        arguments = f"ARGS=--kubernetes {images.KUBERNETES} --into {folder}/trials"
        self._process = subprocess.Popen(
            # The wheel was built before, because that needs the network.
            ["make", "-C", images.ROOT, "--assume-old=wheel", "aws-trial", f"REGION={REGION}", arguments],
            env=self.laptop.environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )
        self._process.stdin.write("y\n")
        self._process.stdin.close()
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self):
        with self._process.stdout as lines:
            for line in lines:
                print(line, end="")
                self.output += line

    def wait_until(self, condition):
        while not condition():
            assert self._process.poll() is None, "the trial has ended"
            time.sleep(0.5)

    def send(self, number):
        """Signal the whole job, as a terminal does."""
        os.killpg(self._process.pid, number)

    def finish(self):
        self._reader.join()
        return self._process.wait()

    @property
    def report(self):
        [file] = self.laptop.folder.glob("trials/*/report.txt")
        return file.read_text()

    def steps(self, outcome):
        return [step.strip() for step in re.findall(rf"^{outcome:<8}(.{{1,11}})", self.report, re.MULTILINE)]


@pytest.fixture
def account():
    """An account with another cluster's node, address and token, and just enough quota beside that node."""
    with open_account() as opened:
        tags = [{"Key": names.TAG_CLUSTER, "Value": "minimal"}, {"Key": names.TAG_MANAGED, "Value": "true"}]
        opened.client("ec2").run_instances(
            ImageId="ami-000000000debian12",
            InstanceType="t3.small",
            SubnetId=opened._network["subnets"][f"{REGION}a"],
            MinCount=1,
            MaxCount=1,
            TagSpecifications=[{"ResourceType": "instance", "Tags": tags}],
        )
        opened.client("ec2").allocate_address(TagSpecifications=[{"ResourceType": "elastic-ip", "Tags": tags}])
        opened.client("ssm").put_parameter(Name="/joinery/minimal/bootstrap-token", Value="a", Type="SecureString")
        aws.EC2.account(vcpus=8)
        yield opened


def test_a_whole_trial_passes_and_leaves_the_account_as_it_was(account, tmp_path):
    before = account.inventory()
    trial = Trial(tmp_path, has_logged_in=True)
    trial.wait_until(lambda: "step=try" in trial.output)
    fixed = account.get(f"nodes -l {names.ZONE}={REGION}a,{names.REGION}={REGION},!{names.NODEPOOL}")
    pool = account.get("nodepools")["default"]
    rules = account.get("clusterroles")["joinery"]["rules"]

    assert trial.finish() == 0
    assert trial.steps("ok") == ["create", "boot", *STEPS, "remove"]
    assert re.search(
        r"from a pending pod to a running one in \d+ s on the baked image, and \d+ s on the base image", trial.report
    )
    assert account.inventory() == before
    from_baked_image = [bool(machine.builder) for machine in account.machines.values()]
    assert from_baked_image == [False] * 7 + [True] * 2  # with the builder, and a test node of each image
    assert ACCOUNT in trial.output
    assert not re.search(rf"{ACCOUNT}|X-Amz|\b[a-z0-9]{{6}}\.[a-z0-9]{{16}}\b", trial.report)
    assert len(fixed) == 2
    assert pool["spec"]["template"]["spec"]["expireAfter"] == "Never"
    assert {"apiGroups": [""], "resources": ["pods"], "verbs": ["patch"]} in rules


def test_repeated_ctrl_c_during_terraform_launches_leaves_no_resources(account, tmp_path):
    account.boot_seconds = math.inf
    before = account.inventory()
    trial = Trial(tmp_path)
    trial.wait_until(lambda: account.machines)
    trial.send(signal.SIGINT)
    trial.wait_until(lambda: "terraform destroy" in trial.output)
    trial.send(signal.SIGINT)

    assert trial.finish() != 0
    assert (trial.steps("fail"), trial.steps("ok")) == (["create"], ["remove"])
    assert account.inventory() == before


def test_trial_continues_after_a_failed_step_and_a_hangup_also_removes_joinerys_node(account, tmp_path):
    before = account.inventory()
    trial = Trial(tmp_path)
    trial.wait_until(lambda: "step=try" in trial.output)
    aws.EC2.fault("PutParameter", code="AccessDeniedException", times=-1)
    trial.wait_until(lambda: "step=scale up" in trial.output and len(account.machines) == 4)
    trial.send(signal.SIGHUP)

    assert trial.finish() != 0
    assert trial.steps("fail") == ["token", "scale up"]
    assert "ssm:PutParameter: access denied" in trial.report
    assert re.search(r"\| .* Warning +FailedScheduling", trial.report)
    assert "Console of the control plane" in trial.report
    assert account.inventory() == before


def test_a_failed_kubelet_is_reported_and_after_an_expired_login_the_printed_command_removes_all(account, tmp_path):
    kubelet = f"kubelet $KUBELET_KUBECONFIG_ARGS $KUBELET_CONFIG_ARGS --container-runtime-endpoint unix:///{ACCOUNT}"
    account.files["etc/systemd/system/kubelet.service.d/zz.conf"] = (
        f"[Service]\nExecStart=\nExecStart=/usr/bin/{kubelet}\n"
    )
    before, began = account.inventory(), datetime.now(UTC)
    aws.EC2.fault("TerminateInstances", code="RequestExpired", times=100)
    trial = Trial(tmp_path)

    assert trial.finish() != 0
    assert trial.steps("fail") == ["boot", "remove"]
    for occasion in ("late", "log"):
        assert re.search(rf"{occasion}: kubelet: .*/\[account\]: connect: no such file", trial.report)
        assert f"{occasion}: containerd: " in trial.report
    assert "MAY STILL COST MONEY" in trial.output

    assert len(account.machines) == 2
    for machine in account.machines.values():
        deadline = datetime.fromtimestamp(int(machine.run(f"cat {DEADLINE}")), UTC)
        assert timedelta(hours=1) < deadline - began < timedelta(hours=2)
    rebooted = account.control_plane
    rebooted.shut_down("reboot")
    account.wait("a reboot", lambda: rebooted.boots == 2)
    for machine in account.machines.values():
        machine.run(f"date -d '3 seconds' +%s >{DEADLINE}")
    account.wait("the shutdown", lambda: {aws.EC2.state(one) for one in account.machines} == {"stopped"}, seconds=180)

    aws.EC2.heal()
    [command] = re.findall(r"^  (make .*)", trial.output.partition("Begin?")[0], re.MULTILINE)
    for _ in range(2):
        subprocess.run(command, shell=True, cwd="/", env=trial.laptop.environment, check=True)
        assert account.inventory() == before
