"""A kubelet gets the EC2NodeClass's fields and the default reserve, and keeps its host's other configuration.

The merge runs here with a kubelet that only notes its flags. tests/real/cluster has the real one.
"""

import subprocess

import pytest
import yaml
from msgspec.structs import replace

from agent.join.userdata import render_user_data
from tests.join.classes import FACTS, node_class
from tests.join.script_helpers import QUICK, make, metadata, store

__all__ = ["make", "metadata", "store"]

DROP_IN = "etc/systemd/system/kubelet.service.d/90-joinery.conf"
OF_KUBEADM = "cgroupDriver: systemd\nkind: KubeletConfiguration\n"


def booted(make, facts=FACTS, **spec):
    machine = make(True)
    assert machine.boot(render_user_data(node_class(**spec), facts, options=QUICK)).status == 0
    return machine


def start_kubelet(machine, config, flags="", drop_in=""):
    """Return the flags that the kubelet gets, and the text of its file. OWN in a flag is a folder with the drop-in."""
    (own := machine.root / "own").mkdir(exist_ok=True)
    (own / "50-own.conf").write_text(drop_in)
    (own / "50-own.conf.old").write_text("kubeReserved: {memory: 1Gi}\n")
    (own / "kubelet.yaml").write_text(config + "readOnlyPort: 0\n")
    (machine.root / "var/lib/kubelet/config.yaml").write_text(config)
    command = ["bash", machine.root / "etc/joinery/kubelet.sh", "echo", *flags.replace("OWN", str(own)).split()]
    given = subprocess.run(command, check=True, capture_output=True, text=True).stdout.split()
    return given[:-1], machine.text(given[-1].removeprefix("--config="))


def test_the_class_replaces_just_the_fields_and_keys_that_it_names(make):
    webhook = {"enabled": True, "cacheTTL": "0s"}
    cluster = {"clusterDNS": ["10.96.0.10"], "maxPods": 50, "rotateCertificates": True}
    cluster |= {"authentication": {"anonymous": {"enabled": False}, "webhook": webhook}}
    fields = {"clusterDNS": ["169.254.25.10"], "kubeReserved": {"memory": "1Gi"}, "rotateCertificates": False}
    fields |= {"evictionHard": {"memory.available": "5%"}, "authentication": {"webhook": {"cacheTTL": "1m"}}}
    machine = booted(make, replace(FACTS, kubelet=cluster), kubelet=fields | {"resolvConf": "", "featureGates": {}})
    patched = cluster | {"kubeReserved": {"cpu": "1", "memory": "64Mi", "pid": "100"}, "featureGates": {"A": True}}
    as_kubeadm_writes = yaml.safe_dump(patched)

    for text in (as_kubeadm_writes, f"---\n# Ours\n{as_kubeadm_writes}---\n".replace("\n", "\r\n")):
        flags, merged = start_kubelet(machine, text)

        assert flags == []
        assert (merged.count("clusterDNS"), merged.count("memory:")) == (1, 1), "a kubelet warns of repeated keys"
        assert yaml.safe_load(merged) == patched | fields | {
            "resolvConf": "",
            "kubeReserved": {"cpu": "1", "memory": "1Gi", "pid": "100"},
            "authentication": {"anonymous": {"enabled": False}, "webhook": webhook | {"cacheTTL": "1m"}},
            "evictionHard": {"memory.available": "5%", "nodefs.available": "10%", "nodefs.inodesFree": "5%"}
            | {"imagefs.available": "15%", "imagefs.inodesFree": "5%"},
        }
    for layout in ("kubeReserved: {\n  cpu: '1',\n  pid: '9'}\n", "kubeReserved:\n    cpu: '1'\n"):
        assert yaml.safe_load(start_kubelet(machine, layout)[1])["kubeReserved"] == {"memory": "1Gi"}
    as_json = yaml.safe_load(start_kubelet(machine, '{\n  "maxPods": 9,\n  "resolvConf": "/own"\n}')[1])
    assert (as_json["maxPods"], as_json["resolvConf"]) == (9, "")


OWN_RESERVES = [
    ("", "--kube-reserved=cpu=100m,memory=1Gi", ""),
    ("", "--system-reserved memory=0", ""),
    ("kubeReserved:\n  cpu: 100m\n  memory: 1Gi\n", "", ""),
    ("", "--config-dir OWN", "kubeReserved:\r\n  ephemeral-storage: 1Gi # disk\r\n  memory: 1Gi\r\n"),
    ("", "--config-dir=/none --config-dir=OWN", '{"systemReserved": {\n"cpu": "70m",\n"memory": "1843Mi"}}'),
]
NO_RESERVES = [
    ("", "", ""),
    ("", "--kube-reserved=cpu=100m --eviction-hard=memory.available<1Gi --kube-reserved-cgroup=/memory", ""),
    ("# kubeReserved: {memory: 1Gi}\n", "--config-dir=OWN", "maxPods: 58\n"),
    ("kubeReserved:\n  cpu: 100m\nqosReserved:\n  memory: 50%\n", "", ""),
    ("", "", "kubeReserved: {memory: 1Gi}\n"),
]


def test_default_reserve_is_set_unless_the_host_already_reserves_memory(make):
    machine = booted(make)

    for config, flags, drop_in in [*OWN_RESERVES, *NO_RESERVES]:
        given, merged = start_kubelet(machine, OF_KUBEADM + config, flags, drop_in)

        reserve = {"systemReserved": {"memory": "512Mi"}} if (config, flags, drop_in) in NO_RESERVES else {}
        assert yaml.safe_load(merged) == yaml.safe_load(OF_KUBEADM + config) | reserve, (config, flags, drop_in)
        assert given == flags.replace("OWN", str(machine.root / "own")).split()

    _, merged = start_kubelet(machine, "systemReserved:\n  cpu: 100m\n", "--config OWN/kubelet.yaml")
    assert yaml.safe_load(merged) == {"systemReserved": {"cpu": "100m", "memory": "512Mi"}, "readOnlyPort": 0}
    given, _ = start_kubelet(machine, OF_KUBEADM, "--system-reserved=cpu=100m")
    assert given == ["--system-reserved=cpu=100m", "--system-reserved=memory=512Mi"], "the flag replaces the field"


def test_flags_that_a_script_adds_to_kubeadms_line_are_kept(make):
    machine = make(True)
    usual = "$KUBELET_CONFIG_ARGS $KUBELET_KUBEADM_ARGS"
    (machine.root / "etc/unit").write_text(f"ExecStart=/usr/bin/kubelet\nExecStart=/usr/bin/kubelet {usual}\n")
    shown = f'cat "$ROOT/etc/unit"; echo "# /{DROP_IN}"; cat "$ROOT/{DROP_IN}"'
    machine.behave("systemctl", f'[ "$1" != cat ] || {{ {shown}; }}')
    script = f"#!/bin/bash\ncat >>/etc/unit <<'END'\nExecStart=/usr/bin/kubelet {usual} \\\n--v=2 $OWN\nEND\n"

    boot = machine.boot(render_user_data(node_class(userData=script), FACTS, options=QUICK))

    assert boot.status == 0, boot.console
    assert machine.text(DROP_IN).endswith(f"/kubelet $JOINERY_ECR_ARGS {usual}  --v=2 $OWN $JOINERY_KUBELET_ARGS\n")
    assert boot.called("systemctl try-restart kubelet"), "the script may have joined"


@pytest.mark.parametrize("name", ["a\nJOINERY_KUBELET\nfalse", "a: b", "#"])
def test_unknown_field_name_with_special_characters_is_escaped(make, name):
    machine = booted(make, kubelet={name: {name: 1}})

    assert yaml.safe_load(start_kubelet(machine, OF_KUBEADM)[1])[name] == {name: 1}
