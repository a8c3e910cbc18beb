"""Workloads whose pods really hold memory, and request none."""

from collections.abc import Collection

from agent.kube.approvals import PEAK_MEMORY
from agent.model import names
from tests.real.nodes.cluster import Cluster
from tests.real.nodes.manifests import Json, container, workload

HOLDER = r"""
$SIG{TERM} = sub { exit };
$SIG{PIPE} = "IGNORE";
socket my $server, 2, 1, 0; # AF_INET and SOCK_STREAM; the image has no modules that name them
setsockopt $server, 1, 2, 1; # SO_REUSEADDR
bind $server, pack "Snx12", 2, 80;
listen $server, 50;
while (accept my $probe, $server) {
    open my $file, "<", "/size/mib";
    my $mib = <$file>;
    push @held, chr(1 + @held % 100) x 2**20 while @held < $mib;
    sysread $probe, my $request, 1000;
    syswrite $probe, "HTTP/1.0 204 No Content\r\n\r\n";
}
"""
"""Answers a probe only once it holds what its ConfigMap says. It grows faster than a kubelet notices."""


def size(name: str, mib: int) -> Json:
    """Return the ConfigMap that says how much the holder of this name holds."""
    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"mib": str(mib)}}


def holder(name: str, kind: str = "Deployment", **pod: object) -> Json:
    """Return a workload with one such pod. ``pod`` has further fields of its spec."""
    probe = {"httpGet": {"port": 80}, "periodSeconds": 5, "timeoutSeconds": 30}
    main = container("", readinessProbe=probe, volumeMounts=[{"name": "size", "mountPath": "/size"}])
    main |= {"command": ["perl", "-e", HOLDER], "resources": {}}
    manifest = workload(name, 1, main, kind, volumes=[{"name": "size", "configMap": {"name": name}}], **pod)
    if kind == "Deployment":
        manifest["spec"]["strategy"] = {"type": "Recreate"}
    return manifest


def wait_for_peaks(cluster: Cluster, apps: Collection[str]) -> None:
    """Wait until the daemon has stored the peaks of these workloads."""

    def has_peaks() -> bool:
        stored = cluster.get(f"configmaps -n {names.NAMESPACE}").values()
        peaks = "".join(one.get("data", {}).get(PEAK_MEMORY, "") for one in stored)
        return all(f"default/{name}" in peaks for name in apps)

    cluster.wait("the daemon's peaks", has_peaks, seconds=300, pause=5)
