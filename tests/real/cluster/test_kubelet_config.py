"""A real kubelet keeps the configuration of its image or script, and gets the class's fields and the default reserve.

`make test-oldest` and `make test-newest` run it too.
"""

import json
import ssl
import sys
import urllib.request

import pytest

from agent.join.cluster_info import read_facts
from agent.join.userdata import render_user_data
from agent.kube.api import KubeApi
from agent.manifests import ParsedNodeClass
from agent.manifests import node_class as class_model
from agent.model.ec2 import KubeletSettings
from agent.model.kubernetes import Meta
from agent.model.quantity import parse_amount
from tests.join.classes import node_class
from tests.join.cluster import AwsAnswering
from tests.real.cluster.instance import Image, InstanceFacts

HEAD = "apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\n"
HARDENING = f"{HEAD}allowedUnsafeSysctls: [net.core.somaxconn]\npodPidsLimit: 4096\n"
UNITS = "/etc/systemd/system/kubelet.service.d"
READS_A_FOLDER = """\
[Service]
Environment="KUBELET_CONFIG_ARGS=--config=/var/lib/kubelet/config.yaml --config-dir /etc/kubelet.d"
Environment=KUBELET_CONFIG_DROPIN_DIR_ALPHA=on
"""
"""As Cluster API's image-builder has it. Kubernetes 1.29 needs the last line."""
LONGER_LINE = """\
[Service]
Environment=KUBELET_OWN_ARGS=--event-qps=7
ExecStart=
ExecStart=/usr/bin/kubelet $KUBELET_KUBECONFIG_ARGS $KUBELET_CONFIG_ARGS $KUBELET_KUBEADM_ARGS \\
  $KUBELET_EXTRA_ARGS $KUBELET_OWN_ARGS --registry-qps=9
"""
OWN_FILE = """\
#!/bin/bash
cat >/etc/own.py <<'END'
import json, yaml
config = yaml.safe_load(open("/var/lib/kubelet/config.yaml")) | {"podPidsLimit": 4096}
json.dump(config, open("/etc/kubernetes/own.json", "w"), indent=2)
END
printf '[Service]\\nExecStartPre=-PYTHON /etc/own.py\\n' >UNITS/20-own.conf
echo 'KUBELET_EXTRA_ARGS=--config=/etc/kubernetes/own.json --system-reserved=cpu=20m' >/etc/default/kubelet
"""


@pytest.fixture
def join(control_plane, make_instance):
    """Join a node with maxPods 37. Return its kubelet's merged configuration, and the memory kept from pods."""
    token, names = control_plane.token(), []
    store = AwsAnswering(lambda _operation, _body: (200, {"Parameter": {"Value": token}}))
    with KubeApi.from_kubeconfig(str(control_plane.kubeconfig)) as api:
        facts = read_facts(api, cluster="team", region="ap-northeast-2", token_parameter="/joinery/team/token")

    def joined(name, files, **spec):
        image = Image(preinstalled=("containerd", "kubelet", "kubeadm"), files=tuple(files.items()), reserves=False)
        script = render_user_data(node_class(kubelet={"maxPods": 37}, **spec), facts)
        instance = make_instance(InstanceFacts(name), script, image=image, ssm_endpoint=store.url)
        assert instance.wait_exit() == 0, instance.console + instance.log("kubelet")[-3000:]
        names.append(name)
        status = control_plane.wait_ready(name)["status"]
        kept = parse_amount(status["capacity"]["memory"]) - parse_amount(status["allocatable"]["memory"])
        return configuration_of(control_plane, instance), kept

    yield joined
    store.close()
    for name in names:
        control_plane.kubectl("delete", "node", name)


def configuration_of(control_plane, instance):
    """Ask the kubelet at the address that the instance has given it, as the API server would."""
    address = json.loads((instance.folder / "state/machine.json").read_text())["kubelet_patch"]["address"]
    client = control_plane.work_dir / "pki/apiserver-kubelet-client"
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.load_cert_chain(f"{client}.crt", f"{client}.key")
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context))
    with opener.open(f"https://{address}:10250/configz") as answer:
        return json.load(answer)["kubeletconfig"]


def test_an_images_drop_in_and_flags_apply_beside_the_reserve_that_planning_counts(join):
    files = {"/etc/kubelet.d/50-own.conf": HARDENING}
    files |= {f"{UNITS}/20-folder.conf": READS_A_FOLDER, f"{UNITS}/30-line.conf": LONGER_LINE}

    config, kept = join("i-0ddddddddddddd001", files)

    assert (config["allowedUnsafeSysctls"], config["podPidsLimit"]) == (["net.core.somaxconn"], 4096)
    assert (config["eventRecordQPS"], config["registryPullQPS"]) == (7, 9)
    assert (config["maxPods"], config["systemReserved"]) == (37, {"cpu": "10m", "memory": "512Mi"})
    planned = class_model(ParsedNodeClass(Meta("a"), node_class()), KubeletSettings()).kubelet
    assert kept == planned.system_reserved.memory_bytes


def test_images_own_reserve_replaces_the_default(join):
    files = {"/etc/kubelet.d/50-own.conf": f"{HEAD}kubeReserved:\n  memory: 1Gi\n", f"{UNITS}/20.conf": READS_A_FOLDER}

    config, kept = join("i-0ddddddddddddd002", files)

    assert (config["maxPods"], kept) == (37, 1 << 30)


def test_a_scripts_own_file_in_json_and_its_reserve_of_cpu_apply_too(join):
    script = OWN_FILE.replace("PYTHON", sys.executable).replace("UNITS", UNITS)

    config, _ = join("i-0ddddddddddddd003", {}, userData=script)

    assert (config["maxPods"], config["podPidsLimit"]) == (37, 4096)
    assert config["systemReserved"] == {"cpu": "20m", "memory": "512Mi"}
