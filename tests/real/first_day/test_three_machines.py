"""Three control-plane instances from Terraform survive the loss of the first: `make test-first-day-long`.

HAProxy stands in for the Network Load Balancer, with its target group's targets and health check.
"""

import time
from contextlib import suppress

import pytest

from tests.real.cluster.processes import ClusterError
from tests.real.first_day.account import open_account
from tests.real.first_day.laptop import Laptop
from tests.real.nodes import aws, images
from tests.real.nodes.commands import running, say
from tests.real.nodes.isolation import GATEWAY

pytestmark = pytest.mark.timeout(3600)
DNS_PODS = "pods -n kube-system -l k8s-app=kube-dns"
TEN_QUERIES = r"""
import socket
for _ in range(10):
    with socket.socket(type=socket.SOCK_DGRAM) as connection:
        connection.settimeout(2)
        name = b"\12kubernetes\7default\3svc\7cluster\5local\0"
        connection.sendto(b"id\1\0\0\1" + bytes(6) + name + b"\0\1\0\1", ("10.96.0.10", 53))
        assert connection.recv(512).endswith(socket.inet_aton("10.96.0.1"))
print("answered")
"""


def load_balancer(client, folder):
    [group] = client.describe_target_groups()["TargetGroups"]
    lines = [
        *("global", "maxconn 1000", "listen api", f"bind {GATEWAY}:{group['Port']}", "retries 0"),
        *("timeout connect 10s", "timeout client 350s", "timeout server 350s"),
        f"option httpchk GET {group['HealthCheckPath']}",
        f"default-server check check-ssl verify none inter {group['HealthCheckIntervalSeconds']}s rise 3 fall 3",
        "default-server on-marked-down shutdown-sessions",
    ]
    targets = client.describe_target_health(TargetGroupArn=group["TargetGroupArn"])["TargetHealthDescriptions"]
    lines += ["server {Id} {Id}:{Port}".format(**one["Target"]) for one in targets]
    (folder / "api.cfg").write_text("\n".join(lines) + "\n")
    usr = images.debian() / "root/usr"
    loader = usr / "lib/x86_64-linux-gnu/ld-linux-x86-64.so.2"
    return running(loader, "--library-path", loader.parent, usr / "sbin/haproxy", "-q", "-db", "-f", folder / "api.cfg")


def ask(account, script, stdin=""):
    """Return a script's output, or "" if it fails, as it may while the balancer still uses the dead machine."""
    with suppress(ClusterError):
        return account.run(script, stdin)
    return ""


def leader(account):
    lease = "leases -A --field-selector metadata.name=joinery"
    holder = ask(account, f"kubectl get {lease} --request-timeout 5s -o jsonpath={{..holderIdentity}}")
    return next((one for one in account.control_planes if one.id in holder), None)


def have_joined(account):
    assert not any("phase=failed" in one.console for one in account.control_planes)
    return sum("phase=joined" in one.console for one in account.control_planes) == 3


def let_lead(account, machine):
    if leader(account) is machine:
        return
    others = [one for one in account.control_planes if one is not machine]
    for one in others:
        one.run("systemctl stop joinery")
    account.wait("the first machine's lead", lambda: leader(account) is machine)
    for one in others:
        one.run("systemctl start joinery")


def test_leader_loss_during_a_launch_is_reported_dns_still_works_and_one_node_is_launched(tmp_path):
    with open_account() as account:
        three = {"machines": 3, "instance_type": "t3.medium", "termination_protection": False}
        applied = Laptop(tmp_path).apply_example(control_plane=three, base_workers={})
        assert "One zone holds the majority" in applied
        with load_balancer(account.client("elbv2"), tmp_path):
            account.wait("three control-plane machines", lambda: have_joined(account))
            account.wait_until_all_is_well()
            assert len({pod["spec"]["nodeName"] for pod in account.get(DNS_PODS).values()}) == 2
            assert len(account.machines) == 3
            [first] = [one for one in account.control_planes if "phase=init" in one.console]
            let_lead(account, first)

            # A builder and its test node would be further machines.
            account.run("""kubectl patch ec2nodeclass default -p '{"spec": {"bake": false}}' --type merge""")
            calls = len(aws.EC2.calls("CreateFleet"))
            aws.EC2.fault("CreateFleet", moment="delay", delay_seconds=10)
            account.run(f"kubectl create deployment web --image {images.PAUSE}")
            account.wait("the launch", lambda: len(aws.EC2.calls("CreateFleet")) > calls, pause=0.3)
            first.crash()
            died_at = time.monotonic()

            def reach(what, condition, within_seconds, pause=2):
                account.wait(what, condition, seconds=died_at + within_seconds - time.monotonic(), pause=pause)
                say(f"{what} after {time.monotonic() - died_at:.0f} s")

            # Kubernetes would move the pods of CoreDNS only after more than 300 seconds.
            reach("another leader", lambda: leader(account), 200)
            reach("ten answers of DNS in a row", lambda: ask(account, "python3 -", TEN_QUERIES), 240)
            reach("a ready pod", lambda: ask(account, "kubectl rollout status deployment web --timeout 10s"), 400)
            told = f"node {first.id} is not ready"
            reach("the message", lambda: told in ask(account, "joinery status || true"), 600, pause=15)
            assert "All is well" not in account.show("joinery status || true")
            assert (len(account.bought()), len(account.machines)) == (1, 4)
