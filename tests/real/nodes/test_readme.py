"""The README's commands as they are printed, typed by an ordinary user on a laptop, with real containers."""

import re
from collections import Counter
from contextlib import contextmanager

import pytest

from agent.model import names
from tests.docs.pages import ROOT, Page
from tests.guides.bill_helpers import monthly_invoice
from tests.real.nodes import aws
from tests.real.nodes.cluster import Cluster, start
from tests.real.nodes.laptop import CLONE, Laptop
from tests.real.nodes.manifests import REDIS_PORT, container, nginx, redis, service, workload

*_, GET_JOINERY, COST, INSTALL, IAM, APPLY, TRY, STEP, MOVE, TERMINATE = "".join(
    Page(ROOT / "README.md").blocks("sh")
).splitlines()
MESSAGES = 100
WORKER = """
trap exit TERM
while sleep 0.1; do
  message=$(redis-cli -h queue blmove waiting taken left right 1) || continue
  [ -z "$message" ] || redis-cli -h queue rpush handled "$message"
done
"""
VISITOR = """
import http.client, sys, time
for _ in range(18_000):
    connection = http.client.HTTPConnection(sys.argv[1], timeout=10)
    try:
        connection.request("GET", "/")
        print(connection.getresponse().status)
    except (OSError, http.client.HTTPException) as error:
        print(time.strftime("%T"), repr(error))
    connection.close()
    time.sleep(0.1)
"""


@pytest.mark.timeout(1800)
def test_readme_migrates_fixed_workers_to_autoscaled_nodes_with_the_predicted_savings():
    with start() as cluster:
        aws.EC2.delays(shutting_down=5)
        cluster.add_workers({"worker-1": "t3.medium", "worker-2": "t3.large"})
        cluster.enforce_iam()
        laptop = Laptop(cluster)
        laptop.allow_login(cluster.control_plane, "cp1")
        deploy_services(cluster)
        laptop.type(f"cd {CLONE}; {GET_JOINERY}")
        before, promised = monthly_invoice(aws.EC2.listed(), cluster.client("ec2")), ask_for_the_cost(laptop)
        install(cluster, laptop)
        assert "bakeImages: true" in laptop.type("cat joinery/agent.yaml")
        assert "ec2:CreateImage" in laptop.type("cat joinery/iam.sh")
        cluster.decline_baking()
        open_the_shop(cluster)
        work_off_a_queue(cluster)
        with no_failed_connection(cluster, "shop"):
            deploy_during_the_peak(cluster)
            undo_a_hand_over(cluster)
            give_the_last_node_back(cluster)
        cluster.run("kubectl delete deployment shop --cascade=foreground")
        replace_a_worker(cluster, laptop)
        assert before - monthly_invoice(aws.EC2.listed(), cluster.client("ec2")) == pytest.approx(promised, abs=1)
        assert cluster.run("systemctl show joinery --property NRestarts --value") == "0\n"
        assert "PlanFault" not in cluster.run("journalctl -u joinery")


def deploy_services(cluster: Cluster):
    """Fill worker-1 with a queue and worker-2 with a website."""
    queue = workload("queue", 1, redis(cpu="1500m"), nodeSelector={"kubernetes.io/hostname": "worker-1"})
    cluster.apply(queue, service("queue", REDIS_PORT))
    cluster.wait("the queue's place", lambda: cluster.nodes_of("queue"))
    server = nginx(probe=True) | {"resources": {"requests": {"cpu": "600m", "memory": "300Mi"}}}
    web = workload("web", 2, server)
    # Otherwise Joinery would launch a second node to separate the replicas, and no saving would be left.
    web["spec"]["template"]["metadata"]["annotations"] = {names.HAND_OVER: "false"}
    cluster.apply(web, service("web"))
    cluster.wait_for_pods()
    assert cluster.nodes_of("web") == {"worker-2"}


def last_line(said: str):
    return said.strip().splitlines()[-1]


def ask_for_the_cost(laptop: Laptop):
    """Return the dollars a month that `joinery cost` promises."""
    said = laptop.type(COST)
    assert "1 t3.medium replaces worker-2" in said
    assert "joinery install USER@" in last_line(said)
    return int(re.search(r"Save \$(\d+) a month", said)[1])


def install(cluster: Cluster, laptop: Laptop):
    assert last_line(laptop.type(INSTALL, answer="y")).endswith(IAM)
    assert laptop.type("ls -A joinery").split() == [
        "agent.yaml",
        "hosts",
        "iam.sh",
        "iam.tf",
        "pools.yaml",
    ]
    assert cluster.run("ps -o user= -p $(systemctl show joinery --property MainPID --value)") == "joinery\n"
    assert last_line(laptop.type(IAM)).endswith(f"{APPLY} && {TRY}")
    said = laptop.type(f"{APPLY} && {TRY}", answer="y")
    assert STEP in last_line(said)
    passed = {line.split()[1] for line in said.splitlines() if line.startswith("ok ")}
    assert passed >= {"join", "pod", "daemonsets", "service", "dns", "peer", "pull"}
    assert not cluster.bought()


def queue_client(cluster: Cluster):
    return f"redis-cli -h {cluster.get('services')['queue']['spec']['clusterIP']}"


def open_the_shop(cluster: Cluster):
    """Fill the rest of worker-2 with a prepared single replica. Its pods do not start while the key `closed` is set."""
    server = nginx(probe=True, pause_seconds=10) | {"resources": {"requests": {"cpu": "600m", "memory": "32Mi"}}}
    script = f"trap exit TERM; until {queue_client(cluster)} exists closed | grep -q 0; do sleep 1; done"
    cluster.apply(workload("shop", 1, server, initContainers=[container(script, name="gate")]), service("shop"))
    cluster.wait("the shop's place", lambda: cluster.nodes_of("shop") == {"worker-2"})


def open_files(cluster: Cluster, node: str):
    """Return containerd's hard and soft limit of open files, as systemd reports them. Debian's unit has infinity."""
    return cluster.machines[node].run("systemctl show containerd -p LimitNOFILE -p LimitNOFILESoft --value").split()


def work_off_a_queue(cluster: Cluster):
    queue = queue_client(cluster)
    cluster.run(f"{queue} rpush waiting $(seq {MESSAGES})")
    cluster.patch("nodepool workers", {"spec": {"disruption": {"consolidateAfter": "0s"}}})  # saves minutes
    cluster.apply(workload("worker", 2, container(WORKER, cpu="1200m")))
    rotate_the_token_during_a_join(cluster)
    cluster.wait_for_pods()
    nodes = cluster.nodes_of("worker")
    assert nodes == cluster.bought()
    assert open_files(cluster, min(nodes)) == ["1048576", "1048576"] != open_files(cluster, "worker-1")
    cluster.wait("all messages", lambda: int(cluster.run(f"{queue} llen handled")) >= MESSAGES)
    assert sorted(map(int, cluster.run(f"{queue} lrange handled 0 -1").split())) == list(range(1, MESSAGES + 1))


@contextmanager
def no_failed_connection(cluster: Cluster, name: str):
    """Ask the Service from the control plane, always on a new connection. A node port would add minutes of waiting."""
    address = cluster.get("services")[name]["spec"]["clusterIP"]
    cluster.run("cat >/run/visitor.py", VISITOR)
    cluster.run(f"systemd-run --unit visitor -p StandardOutput=file:/run/visits python3 -u /run/visitor.py {address}")
    yield
    answers = Counter(cluster.run("systemctl stop visitor; cat /run/visits").splitlines())
    print(f"answers of {name}: {dict(answers)}")
    assert list(answers) == ["204"]
    assert answers["204"] > 100


def deploy_during_the_peak(cluster: Cluster):
    cluster.show("kubectl rollout restart deployment shop")
    cluster.wait_for_pods()
    assert cluster.nodes_of("shop") <= cluster.bought()


def undo_a_hand_over(cluster: Cluster):
    """End the peak while no new pod of the shop can start, and keep its node as the manual says."""
    [old], [node] = cluster.get("pods -l app=shop"), cluster.nodes_of("shop")
    cluster.run(f"{queue_client(cluster)} set closed yes")
    cluster.show("kubectl scale deployment worker --replicas 0")
    cluster.wait("a successor", lambda: len(cluster.get("pods -l app=shop")) == 2)
    assert list(cluster.get("pods -l 'app=shop,!pod-template-hash'")) == [old]

    [claim] = (name for name, one in cluster.get("nodeclaims").items() if one["status"].get("nodeName") == node)
    cluster.show(f"kubectl annotate nodeclaim {claim} {names.UNDO_DELETION}=true")
    cluster.wait("the pod's return", lambda: list(cluster.get("pods -l app=shop,pod-template-hash")) == [old])
    cluster.run(f"{queue_client(cluster)} del closed")


def give_the_last_node_back(cluster: Cluster):
    nodes = cluster.bought()
    cluster.show(f"kubectl annotate nodeclaims,nodes --all {names.DO_NOT_DISRUPT}-")
    for node in nodes:
        cluster.wait_until_gone(node)
    assert not cluster.bought()
    assert cluster.nodes_of("shop") == {"worker-2"}


def rotate_the_token_during_a_join(cluster: Cluster):
    """Halt a machine that has read the token, so that it has to join with the old one."""

    def token():
        found = cluster.client("ssm").get_parameter(Name="/joinery/team/bootstrap-token", WithDecryption=True)
        return found["Parameter"]["Value"]

    old = token()
    name = min(cluster.wait("a launch", lambda: cluster.bought() & cluster.machines.keys(), pause=0.5))
    machine = cluster.machines[name]
    cluster.wait("its kubeadm join", lambda: "phase=join\n" in machine.console, pause=0.02)
    with machine.frozen():
        cluster.show("joinery token rotate")
        assert token() != old
        assert "phase=joined" not in machine.console
    cluster.wait("the end of the join", lambda: "phase=joined" in machine.console)
    assert machine.console.count("phase=token") == 1


def replace_a_worker(cluster: Cluster, laptop: Laptop):
    old = cluster.machines["worker-2"]
    assert MOVE in last_line(laptop.type(STEP))
    printed = last_line(laptop.type(MOVE)).strip()
    assert printed.startswith(TERMINATE.removesuffix("..."))
    cluster.wait_for_pods()
    assert cluster.nodes_of("web") == cluster.bought()
    assert aws.EC2.state(old.id) == "running"
    laptop.type(printed)
    cluster.wait_until_gone("worker-2")
    address = cluster.get("services")["web"]["spec"]["clusterIP"]
    assert cluster.run(f"curl -sS -m 30 -w '%{{http_code}}' {address}") == "204"
