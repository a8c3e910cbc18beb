"""Installs the real metrics-server by the steps of docs/workloads/memory.md."""

from tests.real.nodes import images, metrics_server
from tests.real.nodes.cluster import Cluster

_ADD_THE_LINE = r"sed -i 's/^\( *\)kind: KubeletConfiguration/&\n\1serverTLSBootstrap: true/'"


def install(cluster: Cluster) -> None:
    """Follow all steps, and wait until every node has figures."""
    _sign_fixed_kubelets(cluster)
    _replace_bought_nodes(cluster)
    cluster.run("cat >/run/components.yaml", metrics_server.manifest())
    cluster.run("cat >/run/metrics-server.sh", _last_step())
    # The script ends with `kubectl top nodes`, which fails until the first figures are there.
    script = "sh -e /run/metrics-server.sh >&2 && kubectl top nodes || true"
    cluster.wait("figures of every node", lambda: "%" in (top := cluster.run(script)) and "unknown" not in top, pause=5)
    cluster.show("kubectl top nodes")


def _sign_fixed_kubelets(cluster: Cluster) -> None:
    """Take steps 1 to 3."""

    def requests() -> list[str]:
        found = cluster.get("csr --field-selector spec.signerName=kubernetes.io/kubelet-serving")
        return [name for name, request in found.items() if not request["status"]]

    cluster.run(f'KUBE_EDITOR="{_ADD_THE_LINE}" kubectl edit configmap kubelet-config -n kube-system')
    fixed = cluster.get("nodes").keys() - cluster.bought()
    for name in fixed:
        cluster.machines[name].run(f"{_ADD_THE_LINE} /var/lib/kubelet/config.yaml; systemctl restart kubelet")
    cluster.wait("the kubelets' certificate requests", lambda: len(requests()) == len(fixed))
    cluster.run(f"kubectl certificate approve {' '.join(requests())}")


def _replace_bought_nodes(cluster: Cluster) -> None:
    """Take step 4."""
    if old := cluster.bought():
        for name in cluster.get("ec2nodeclasses"):
            cluster.patch(f"ec2nodeclass {name}", {"spec": {"kubelet": {"serverTLSBootstrap": True}}})
        for node in old:
            cluster.wait_until_gone(node)


def _last_step() -> str:
    """Return the manual's commands, with a file in place of the address that machines cannot reach."""
    blocks = (images.ROOT / "docs/workloads/memory.md").read_text().split("```")
    [script] = [block.removeprefix("sh") for block in blocks if metrics_server.MANIFEST_URL in block]
    return script.replace(metrics_server.MANIFEST_URL, "/run/components.yaml")
