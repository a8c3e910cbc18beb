"""`joinery install USER@HOST` with a wrong host, a cut connection, two hosts and a colleague; and the removal."""

from concurrent.futures import ThreadPoolExecutor

import pytest
import yaml

from agent.manifests.yaml_documents import EMPTY_LIST
from agent.model import names
from agent.sim.aws import iam
from tests.docs.pages import ROOT, Page
from tests.real.nodes import isolation, kubeadm
from tests.real.nodes.cluster import Cluster, start
from tests.real.nodes.commands import run
from tests.real.nodes.laptop import CLONE, Laptop
from tests.real.nodes.machine import Machine
from tests.real.nodes.manifests import nginx, workload

SECOND = "control-plane-2"
BOTH = "joinery install ubuntu@cp1 ubuntu@cp2 --yes"
SECRET = "http://127.0.0.1:8099/T0/secret-path"
CHAT = """
from http.server import BaseHTTPRequestHandler, HTTPServer
class Chat(BaseHTTPRequestHandler):
    def do_POST(self):
        print(self.rfile.read(int(self.headers["Content-Length"])).decode())
        self.send_response(200)
        self.end_headers()
HTTPServer(("127.0.0.1", 8099), Chat).serve_forever()
"""
SETTINGS = "/etc/joinery/agent.yaml"


@pytest.mark.timeout(1800)
def test_two_colleagues_install_on_two_control_plane_nodes_and_on_no_other_host():
    with start() as cluster:
        cluster.run(kubeadm.SHARE_CONTROL_PLANE)
        cluster.launch(SECOND, kubeadm.join_control_plane(SECOND), iam.CONTROL_PLANE_IAM_ROLE)
        cluster.launch("staging", kubeadm.init(), iam.CONTROL_PLANE_IAM_ROLE)
        laptop = Laptop(cluster)
        laptop.type(f"cd {CLONE}; git init -q; git add .; git -c user.name=a -c user.email=a commit -qm all")
        laptop.type("uv tool install --python 3.14 git+file://localhost$HOME/clone")
        nodes = cluster.control_plane, cluster.booted(SECOND)
        cluster.add_workers({"worker-1": "t3.medium"})
        laptop.allow_login(nodes[0], "cp1")
        laptop.allow_login(nodes[1], "cp2", through="cp1")
        configure_ssh_and_sudo(laptop, nodes[1])

        name_wrong_hosts(cluster, laptop)
        lose_the_connection(cluster, laptop, nodes)
        set_a_secret(laptop, nodes)
        hand_over_to_a_colleague(laptop, nodes)
        stop_purchases_on_a_host(laptop, nodes)
        buy_a_node(cluster, laptop)
        remove_joinery(cluster, laptop, nodes)


def configure_ssh_and_sudo(laptop: Laptop, node: Machine):
    """The second host logs sudo's input. Alice's logins there start a command and a tunnel, and one is open."""
    node.run("echo 'Defaults log_input' >/etc/sudoers.d/audit")
    options = "RemoteCommand sleep infinity\nLocalForward 9845 127.0.0.1:9845\nExitOnForwardFailure yes\n"
    laptop.machine.run("cat >>/home/alice/.ssh/config", f"Host cp2\n{options}")
    laptop.machine.run("systemd-run --uid alice ssh -n ubuntu@cp2")
    laptop.machine.run("timeout 60 sh -c 'until grep -q 0100007F:2675 /proc/net/tcp; do sleep 0.2; done'")


def refused(laptop: Laptop, line: str):
    return laptop.type(f"{line}; [ $? = 1 ]")


def settings_of(node: Machine):
    return yaml.safe_load(node.run(f"cat {SETTINGS}"))


def daemons(nodes):
    """Return the ID of each node's running daemon, which changes with a restart."""
    return [node.run("systemctl is-active joinery; systemctl show joinery -p InvocationID") for node in nodes]


def name_wrong_hosts(cluster: Cluster, laptop: Laptop):
    """The other cluster's node has the same name as the first one of this cluster."""
    staging = cluster.booted("staging")
    laptop.allow_login(staging, "staging")
    laptop.allow_login(cluster.machines["worker-1"], "worker")
    install = "joinery install --cluster team --yes ubuntu@cp1"

    assert "belongs to a different cluster" in refused(laptop, f"{install} ubuntu@staging")
    assert "is not a control plane node" in refused(laptop, f"{install} ubuntu@worker")
    staging.run("rm /etc/sudoers.d/ubuntu")
    assert "cannot use sudo without a password" in refused(laptop, f"{install} ubuntu@staging")
    assert f"node {SECOND} is not included" in laptop.type(f"{install} --dry-run")

    for machine in (cluster.control_plane, staging):
        machine.run("test ! -e /opt/joinery -a ! -e /etc/joinery")
    assert not cluster.get("crds")
    assert not laptop.type("ls -A").strip()
    staging.crash()


def lose_the_connection(cluster: Cluster, laptop: Laptop, nodes):
    """Cut it while pip runs on the second node. The next run meets the installer of this one."""
    with ThreadPoolExecutor(1) as thread:
        said = thread.submit(refused, laptop, f"{BOTH} --cluster team")
        cluster.wait("pip", lambda: said.done() or nodes[1].run("pgrep -f '[r]equire-hashes' || true"), pause=0.5)
        nodes[1].run("kill -9 $(pgrep -u ubuntu -x sshd)")
        assert "To finish it, run the same command again" in said.result()
    assert not nodes[1].run("pgrep -u joinery 2>/dev/null || true")
    first = daemons(nodes[:1])

    assert laptop.type(f"{BOTH} --cluster team").endswith("sh joinery/iam.sh\n")

    assert daemons(nodes)[:1] == first
    assert settings_of(nodes[0]) == settings_of(nodes[1])
    assert yaml.safe_load(laptop.type("cat joinery/agent.yaml")) == settings_of(nodes[0]) | EMPTY_LIST
    assert not nodes[1].run("find /tmp -name install.sh")


def set_a_secret(laptop: Laptop, nodes):
    for node in nodes:
        node.run("cat >/run/chat.py", CHAT)
        node.run("systemd-run -p StandardOutput=file:/run/chat -p StandardError=null python3 -u /run/chat.py")
    laptop.type(f"echo 'webhookUrl: {SECRET}' >~/secrets.yaml")

    assert SECRET not in laptop.type(f"{BOTH} --secrets ~/secrets.yaml")

    assert SECRET not in laptop.type("cat joinery/*; kubectl get namespace joinery-system -o yaml >~/seen; cat ~/seen")
    for node in nodes:
        assert node.run(f"stat -c '%U:%G %a' {SETTINGS}") == "root:joinery 640\n"
        assert not node.run(f"runuser -u ubuntu -- grep -rls {SECRET} /etc /tmp /var/log /var/lib/joinery || true")


def hand_over_to_a_colleague(laptop: Laptop, nodes):
    """He has the folder and a wheel, but not the secret."""
    shared = laptop.machine.folder.parent / "shared"
    run("tar", "-xf", isolation.own_folder() / "bundle.tar.gz", "-C", shared)
    laptop.type(
        "uv tool install --python 3.14 /shared/joinery-*/*.whl; cp -r ~alice/infrastructure/joinery .", user="bob"
    )
    running = daemons(nodes)

    assert "Written" not in laptop.type("joinery install --yes", user="bob")
    assert daemons(nodes) == running, "a Git URL and a wheel give the same release"

    laptop.type("sed -i 's/^maxPricePerHour: 5/maxPricePerHour: 2/' joinery/agent.yaml", user="bob")
    assert laptop.type("joinery install", answer="y", user="bob").count("maxPricePerHour: 5 -> 2") == 2
    assert not set(daemons(nodes)) & set(running)
    for node in nodes:
        assert settings_of(node).items() >= {"maxPricePerHour": 2, "webhookUrl": SECRET}.items()
    laptop.type("joinery check --send-test", user="bob")
    assert "test" in "".join(node.run("cat /run/chat") for node in nodes).lower()
    laptop.type("cp ~bob/infrastructure/joinery/agent.yaml joinery")


def stop_purchases_on_a_host(laptop: Laptop, nodes):
    nodes[1].run(f"echo 'maxNodes: 0' >>{SETTINGS}")

    assert "maxNodes was edited in ubuntu@cp2" in refused(laptop, "joinery install --yes")

    assert settings_of(nodes[1])["maxNodes"] == 0
    assert "overwrites an edit on this host" in laptop.type("joinery install", answer="y")
    assert "maxNodes" not in settings_of(nodes[1])


def buy_a_node(cluster: Cluster, laptop: Laptop):
    laptop.type("sh joinery/iam.sh && kubectl apply -f joinery/pools.yaml")
    assert "differs" not in laptop.type("joinery install --dry-run")
    cluster.apply(workload("web", 1, nginx(), nodeSelector={names.NODEPOOL: "workers"}))
    cluster.wait_for_pods()
    [node] = cluster.bought()

    assert node in laptop.type("joinery history", user="bob")
    laptop.type("joinery cost --since 1h && joinery report", user="bob")
    laptop.type("sed -i 's/{cpu: [0-9]*}/{cpu: 4}/' joinery/pools.yaml", user="bob")
    assert "in NodePool workers." in laptop.type("joinery install --dry-run", user="bob")
    assert "now shows this result" in laptop.type("joinery report --with joinery/pools.yaml --publish", user="bob")


def remove_joinery(cluster: Cluster, laptop: Laptop, nodes):
    """Follow the manual, and paste what `joinery uninstall` prints."""
    delete_pools, _, uninstall, *_ = Page(ROOT / "docs/operate/uninstall.md").blocks("sh")
    assert "still has 1 node" in refused(laptop, "joinery uninstall --yes")
    [node] = cluster.bought()
    cluster.run("kubectl delete deployment web")
    laptop.type(" && ".join(delete_pools.splitlines()))
    cluster.wait_until_gone(node)
    cluster.wait("the last NodeClaim's end", lambda: not cluster.get("nodeclaims"))

    printed = [line.strip() for line in laptop.type(uninstall.strip(), answer="y").splitlines()]

    for host in nodes:
        assert not host.run("find /etc /opt /usr/local /var/lib -maxdepth 3 -name 'joinery*' -not -path '/etc/cni/*'")
        assert not host.run("grep joinery /etc/passwd /etc/group || systemctl list-units --all -q 'joinery*'")
    assert not cluster.run("kubectl get clusterroles,clusterrolebindings -o name | grep joinery || true")
    laptop.type(" && ".join(line for line in printed if line.startswith("aws ")))
    assert laptop.type("joinery uninstall --yes").endswith("No Joinery resources remain in AWS.\n")
