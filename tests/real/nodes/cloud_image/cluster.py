"""A cluster whose bought nodes start as they would on EC2: they install real packages, and pull real images."""

from collections.abc import Iterator
from contextlib import contextmanager

from agent.model.baking.condition import BAKED_CONDITION
from tests.real.nodes import cluster as clusters
from tests.real.nodes.cloud_image import content, downloads
from tests.real.nodes.cloud_image.machine import CloudMachine
from tests.real.nodes.cluster import Cluster
from tests.real.nodes.manifests import Json, workload

SETTINGS = "/etc/joinery/agent.yaml"


def pulled(image: str, script: str = "trap exit TERM; sleep infinity & wait", **fields: object) -> Json:
    """Return a container with one of the registry's images."""
    return {"name": image, "image": f"{content.REGISTRY}/{image}:1", "command": ["sh", "-c", script], **fields}


def _daemon_set(name: str, main: Json, **pod: object) -> Json:
    manifest = workload(name, 1, main, "DaemonSet", **pod)
    del manifest["spec"]["replicas"]
    manifest["metadata"]["namespace"] = "kube-system"
    return manifest


@contextmanager
def start() -> Iterator[Cluster]:
    """Yield a cluster without Joinery. It has the DaemonSets of a pod network, of an exporter and of a log shipper."""
    with downloads.serving(), clusters.start() as cluster:
        cluster.bought_machine = CloudMachine
        hosts = f'server = "{downloads.URL}"\n[host."{downloads.URL}"]\n'
        cluster.run(f"install -D /dev/stdin /etc/containerd/certs.d/{content.REGISTRY}/hosts.toml", hosts)
        mounts, volumes = [{"name": "cni", "mountPath": "/cni"}], [{"name": "cni", "hostPath": {"path": "/etc/cni"}}]
        setup = pulled("network-setup", "[ -e /cni/net.d/* ] || cp /cni/*.conflist /cni/net.d", volumeMounts=mounts)
        everywhere = {"tolerations": [{"operator": "Exists"}], "hostNetwork": True}
        cluster.apply(
            # Joinery knows a pod network by its name, and waits for its pod if that is ready on another node.
            _daemon_set("kube-flannel-ds", pulled("network"), initContainers=[setup], volumes=volumes, **everywhere),
            _daemon_set("exporter", pulled("exporter"), **everywhere),
            _daemon_set("shipper", pulled("shipper"), tolerations=everywhere["tolerations"]),
        )
        yield cluster


def add_settings(cluster: Cluster, **settings: str) -> None:
    """Add these and the mirror of Kubernetes' packages to the settings that the installer has written."""
    lines = "".join(f"{name}: {value}\n" for name, value in (settings | {"packageMirror": downloads.URL}).items())
    cluster.run(f"cat >>{SETTINGS}; systemctl restart joinery", lines)


def wait_for_baked_image(cluster: Cluster, node_class: str = "workers") -> None:
    """Wait until new nodes of the class start from a baked image, and its builder and test node are gone."""
    path = f'{{.status.conditions[?(@.type=="{BAKED_CONDITION}")].reason}}'
    reason = f"kubectl get ec2nodeclass {node_class} -o jsonpath='{path}'"
    cluster.wait("a baked image", lambda: cluster.run(reason) == "Baked" and not cluster.baking())
