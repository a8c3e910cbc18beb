"""What `joinery try` and a step say of the kernel, containerd and cgroups of new nodes."""

import pytest
from msgspec.structs import replace

from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.migration.system_differences import (
    NodeSoftware,
    describe_software_difference,
    read_new_node_software,
    remember_trial,
)
from agent.model import names
from agent.model.ec2 import Image
from agent.model.kubernetes import Node
from tests.build import meta, pool, snapshot
from tests.kube.install_server import InstallServer


def node(kernel="", runtime="", image=""):
    return {"status": {"nodeInfo": {"kernelVersion": kernel, "containerRuntimeVersion": runtime, "osImage": image}}}


NEW = node("7.0.0-1014-aws", "containerd://2.2.1", "Ubuntu 24.04.3 LTS")


@pytest.mark.parametrize(
    ("worker", "said"),
    [
        (node("7.0.3-1-aws", "containerd://2.0.5", "Ubuntu 22.04.5 LTS"), ""),
        (node("sandbox", "cri-o://1.30.1", "Flatcar Container Linux by Kinvolk 4081"), ""),
        (node("6.8.0-1021-aws", "containerd://2.2.1", "Amazon Linux 2023.6"), "kernel 7.0 instead of 6.8"),
        (node("", "containerd://1.7.28", "Debian GNU/Linux 12 (bookworm)"), "containerd 2 instead of 1"),
        *(
            (node(image=image), "cgroup v2 instead of v1 (by their systems' defaults)")
            for image in ("Ubuntu 20.04.6 LTS", "Amazon Linux 2", "Rocky Linux 8.10 (Green Obsidian)")
        ),
    ],
)
def test_only_known_differences_are_reported(worker, said):
    assert (
        describe_software_difference(NodeSoftware.of(NEW), [NodeSoftware.of(worker)]).partition("new nodes get ")[2]
        == said
    )


def test_trial_result_is_used_until_the_image_changes_or_the_nodepool_has_a_node(tmp_path):
    seen = snapshot(pools=(pool("web"),))
    [node_class] = seen.classes
    bumped = replace(seen, classes=(replace(node_class, images=(Image("ami-new", "new", "amd64"),)),))
    running = replace(seen, nodes=(Node(meta("i-1", labels={names.NODEPOOL: "web"})),))
    server = InstallServer()
    server.store(api_paths.nodes("i-1"), node("7.1.0"))
    try:
        with KubeApi.from_kubeconfig(str(server.kubeconfig(tmp_path / "admin.conf"))) as api:

            def kernels(state):
                return [one.kernel for one in read_new_node_software(api, state, names.NAMESPACE, {"web"})]

            assert kernels(seen) == []
            remember_trial(api, names.NAMESPACE, node_class, NodeSoftware.of(NEW))
            assert (kernels(seen), kernels(bumped), kernels(running)) == (["7.0"], [], ["7.1"])
    finally:
        server.close()
