"""Imported userData joins with a fresh token and retains its other content, labels and taints, but no secrets."""

import base64
import gzip
import json
import subprocess
from pathlib import Path

import pytest

from agent.manifests.userdata_checks import cloud_init
from agent.manifests.userdata_checks.cloud_init import InvalidUserData
from agent.manifests.userdata_checks.userdata import read_user_data, user_data_notes
from agent.migration.userdata.conversion import ImportedUserData, import_user_data
from tests.migration.groups import of, template

pytestmark = pytest.mark.slow

TOKEN = "abcdef.0123456789abcdef"
JOIN = f"kubeadm join 10.0.0.1:6443 --token {TOKEN} --discovery-token-unsafe-skip-ca-verification"
NEW_JOIN = "kubeadm join api.example:8443 --token fresh --discovery-token-ca-cert-hash sha256:00ff"
GPU = {"key": "nvidia.com/gpu", "value": "true", "effect": "NoSchedule"}
CONFIGURATION = f"""\
apiVersion: kubeadm.k8s.io/v1beta3
kind: JoinConfiguration
discovery: {{bootstrapToken: {{token: {TOKEN}}}}}
nodeRegistration:
  name: NAME
  kubeletExtraArgs:
    node-labels: "tier=gpu,version=1.10"
    max-pods: "50"
  taints:
  - {{key: nvidia.com/gpu, value: "true", effect: NoSchedule}}
"""


def script(body: str) -> ImportedUserData:
    return import_user_data(f"#!/bin/bash\n{body}\n")


def said(imported: ImportedUserData, *words: str) -> bool:
    return any(all(word in note for word in words) for note in imported.notes)


def calls(imported: ImportedUserData, folder: Path) -> list[str]:
    """Run the scripts as a new machine does, with programs that only say how they were called."""
    user_data = read_user_data("Ubuntu", imported.text)
    assert user_data.joins
    assert list(user_data_notes("Ubuntu", imported.text)) == []
    stubs = 'kubeadm() { echo kubeadm "$@"; }; step() { echo "$@"; }; aws() { :; }; sudo() { "$@"; }\n'
    given = {"CLUSTER_ENDPOINT": "api.example", "CLUSTER_PORT": "8443", "BOOTSTRAP_TOKEN": "fresh"}
    given |= {"CA_CERT_HASH": "00ff", "PATH": "/usr/bin:/bin"}
    text = stubs + "\n".join(user_data.scripts)
    done = subprocess.run(["bash", "-euc", text], env=given, cwd=folder, capture_output=True, text=True, check=True)
    return done.stdout.splitlines()


@pytest.mark.parametrize(
    "joining",
    [
        JOIN,
        f"IFS=$'\\n\\t'\nsudo kubeadm join 10.0.0.1:6443 \\\n  --token {TOKEN} \\\n  --node-name \"$(hostname -f)\"",
        f"BOOTSTRAP_TOKEN={TOKEN}\nCA_CERT_HASH=old\nkubeadm join x --token $BOOTSTRAP_TOKEN",
        f"kubeadm reset -f\nuntil {JOIN}; do kubeadm reset -f; sleep 5; done",
        f'retry() {{ shift; "$@"; }}\n# für später\nretry 5 {JOIN} 2>&1',
        f"cat >c.yaml <<'EOF'\n{CONFIGURATION}EOF\nsed -i s/NAME/x/ c.yaml\nkubeadm join --config c.yaml",
        f'COMMAND="{JOIN}"\n$COMMAND',
        f'su -c "{JOIN}"',
        f'bash -c "echo a >kubeadm-join.yaml"\n{JOIN}',
        ": install kubeadm\nRUN=$(aws ssm get-parameter --name /join --output text)\neval $RUN",
        ": install kubeadm\naws s3 cp s3://own/join.sh ./run.sh\nbash ./run.sh",
        ": install kubeadm\naws s3 cp s3://own/join.sh - | bash",
        f'true && hostnamectl set-hostname "$(echo a)"\ntrue && echo a >/etc/hostname\n{JOIN}',
    ],
)
def test_script_joins_with_a_fresh_token_at_its_original_join_line(joining: str, tmp_path: Path) -> None:
    imported = script(f"step before\n{joining}\nstep after")
    assert TOKEN not in imported.text + str(imported.notes)
    assert "set-hostname" not in imported.text
    assert "/etc/hostname" not in imported.text
    assert calls(imported, tmp_path) == ["before", NEW_JOIN, "after"]


def test_rest_of_the_script_is_unchanged() -> None:
    rest = """\
apt-get install -y kubelet=1.31.2-1.1 containerd
cat >/etc/containerd/config.toml <<EOF
SystemdCgroup = true
config_path = "/etc/containerd/mirrors"
EOF
echo 'KUBELET_EXTRA_ARGS=--root-dir=/mnt/kubelet' >/etc/default/kubelet
echo 'ops ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/ops
TOKEN=$(curl -X PUT -H "X-aws-ec2-metadata-token-ttl-seconds: 60" "$METADATA/token")
curl -H "X-aws-ec2-metadata-token: $TOKEN" "$METADATA/id"
aws secretsmanager get-secret-value --secret-id prod/registry
/opt/join-domain.sh
"""
    assert rest in script(f"{rest}{JOIN}").text


def test_a_script_that_only_joins_is_left_out() -> None:
    imported = script(f"set -eu\nAPI=10.0.0.1\nhostnamectl set-hostname a\necho joining\n{JOIN} >>/var/log/join.log")
    assert imported.text == ""
    assert said(imported, "only joined the node")
    assert script(f"echo 1 >/proc/sys/vm/x\n{JOIN}").text
    assert '--ignore-preflight-errors="all"' in script(f"{JOIN} --ignore-preflight-errors=all").text


def indented(text: str) -> str:
    return "".join(f"    {line}\n" for line in text.splitlines())


def written(text: str, path: str = "/run/kubeadm/kubeadm-join.yaml") -> str:
    return f"#cloud-config\nwrite_files:\n- path: {path}\n  content: |\n{indented(text)}"


RUN = "runcmd:\n- kubeadm join --config /run/kubeadm/kubeadm-join.yaml\n"
FLAGS = "--node-labels=tier=gpu,version=1.10 --register-with-taints=nvidia.com/gpu=true:NoSchedule --max-pods=50"
V1BETA4 = """\
kind: JoinConfiguration
nodeRegistration:
  kubeletExtraArgs:
  - {name: node-labels, value: "tier=$TIER,version=1.10"}
  - {name: max-pods, value: "50"}
  - {name: register-with-taints, value: "nvidia.com/gpu=true:NoSchedule"}
"""
QUOTED_COMMAND = '"$(curl -H "X-token: $(cat "/run/t")" "$METADATA/hostname")"'
PACKED = base64.b64encode(gzip.compress(CONFIGURATION.encode())).decode()


@pytest.mark.parametrize(
    "user_data",
    [
        written(CONFIGURATION) + RUN,
        "## template: jinja\n" + written(CONFIGURATION.replace("NAME", "{{ ds.meta_data.hostname }}")) + RUN,
        f"#cloud-config\nwrite_files:\n- {{path: /run/join.yaml, encoding: gz+b64, content: {PACKED}}}\n{RUN}",
        written(f"#!/bin/sh\ncat >/run/kubeadm/kubeadm-join.yaml <<EOF\n{CONFIGURATION}EOF", "/opt/node.sh") + RUN,
        f"#!/bin/bash\ncat <<EOF | sudo tee c\n{CONFIGURATION.replace('NAME', QUOTED_COMMAND)}EOF\n{JOIN}",
        f"#!/bin/bash\nTIER=gpu\ncat >c <<EOF\n{V1BETA4}EOF\n{JOIN}",
        f"#!/bin/bash\necho '{CONFIGURATION}' >c\n{JOIN}",
        f"#!/bin/bash\nsudo bash -c 'cat <<EOF >/etc/kubeadm-join.yaml\n{CONFIGURATION}EOF'\n{JOIN}",
        f"#!/bin/bash\necho 'KUBELET_EXTRA_ARGS=\"{FLAGS}\"'>/etc/default/kubelet\n{JOIN}",
        written(f'[Service]\nEnvironment="KUBELET_EXTRA_ARGS={FLAGS}"', "/etc/systemd/system/kubelet.service.d/a.conf"),
        """#!/bin/bash
NODE_LABELS="tier=gpu"; NODE_LABELS+=",version=1.10"
TAINT=nvidia.com/gpu=true
echo "KUBELET_EXTRA_ARGS=--node-labels='${NODE_LABELS}' \\
  --register-with-taints \\"$TAINT:NoSchedule\\" --max-pods 50" >/etc/default/kubelet""",
        f"""#!/bin/bash
{JOIN}
echo KUBELET_EXTRA_ARGS=--max-pods=50 >/etc/default/kubelet
kubectl --kubeconfig /etc/kubernetes/kubelet.conf label node $(hostname -s) tier=gpu version=1.10 --overwrite
kubectl taint nodes "$NODE" nvidia.com/gpu=true:NoSchedule""",
        f"#!/bin/bash\n/etc/eks/bootstrap.sh team --kubelet-extra-args '{FLAGS}'",
        """#!/bin/bash
curl -sfL https://get.k3s.io | sh -s - agent --node-label tier=gpu --node-label version=1.10 \\
  --node-taint nvidia.com/gpu=true:NoSchedule --kubelet-arg="max-pods=50"
""",
        written(
            "node-label: [tier=gpu, version=1.10]\nnode-taint: nvidia.com/gpu=true:NoSchedule\n"
            "kubelet-arg: [max-pods=50]",
            "/etc/rancher/rke2/config.yaml",
        ),
        """apiVersion: node.eks.aws/v1alpha1
kind: NodeConfig
spec:
  kubelet:
    config: {maxPods: 50, registerWithTaints: [{key: nvidia.com/gpu, value: "true", effect: NoSchedule}]}
    flags: ["--node-labels=tier=gpu,version=1.10"]
""",
        """[settings.kubernetes]
max-pods = 50
node-labels = {tier = "gpu", version = "1.10"}
node-taints = {"nvidia.com/gpu" = ["true:NoSchedule"]}
""",
    ],
)
def test_labels_taints_and_settings_are_imported_from_anywhere_in_user_data(user_data: str) -> None:
    imported = import_user_data(user_data)
    kubelet = imported.kubelet
    assert (kubelet.labels, kubelet.taints) == ({"tier": "gpu", "version": "1.10"}, [GPU])
    assert kubelet.settings == {"maxPods": 50}
    assert kubelet.notes == {}
    assert TOKEN not in imported.text
    read_user_data("Ubuntu", imported.text)


@pytest.mark.parametrize(
    ("body", "words"),
    [
        ('echo "--node-labels=zone=$(cat /z)" >>/etc/default/kubelet', ("line 2", "`zone=$(cat /z)`", "known at boot")),
        ("echo --register-with-taints=gpu:Never >>/etc/default/kubelet", ("line 2", "`gpu:Never`", "will accept pods")),
        ("A=a\n[ -e /gpu ] && A=b\necho --node-labels=t=$A >f", ("line 4", "`t=$A`")),
        ("if [ -e /gpu ]; then\n echo --register-with-taints=gpu:NoSchedule >f\nfi", ("line 3", "runs conditionally")),
        ("echo --max-pods=$N >f", ("line 2", "--max-pods=$N")),
        ("echo --kube-reserved=gpu=1 >f", ("line 2", "kubeReserved", "cannot be read")),
        ("yq -i '.maxPods = 200' /var/lib/kubelet/config.yaml", ("line 2", "yq -i", "not understood")),
        ("cat >>c <<EOF\n  taints:\n  - key: gpu\nEOF", ("line 3", "taints:", "not understood")),
        ("cat >c <<EOF\nkind: JoinConfiguration\n a: [\nEOF", ("line 3", "JoinConfiguration", "not understood")),
        ("cat >c <<EOF\nkind: JoinConfiguration\n$(more)\nEOF", ("line 3", "`$(more)`")),
        (f"cat >c <<EOF\n{CONFIGURATION.replace('max-pods', 'root-dir')}EOF", ("line 3", "--root-dir=50")),
        ("aws s3 cp s3://own/c c\nkubeadm join --config c", ("line 3", "could not be read")),
        ("NODE_LABELS=a=b /opt/bootstrap", ("line 2", "NODE_LABELS=a=b", "not understood")),
        ("kubectl label node $(hostname) zone=$ZONE", ("line 2", "zone=$ZONE")),
        (f"{JOIN} --control-plane", ("control-plane nodes",)),
        (f"{JOIN}\nif then ((", ("could not be parsed",)),
    ],
)
def test_unrecognized_content_is_quoted_with_its_location(body: str, words: tuple[str, ...]) -> None:
    imported = script(body)
    assert said(imported, *words), imported.notes


SECRET = "Zx81hunter2Qp"


@pytest.mark.parametrize(
    ("name", "body"),
    [
        ("k3s", f"curl -sfL https://get.k3s.io | K3S_URL=https://x K3S_TOKEN={SECRET} sh -"),
        ("k3s", f"export K3S_TOKEN='{SECRET}'\ncurl -sfL https://get.k3s.io | sh -"),
        ("k3s", f'T={SECRET}\nk3s agent --token "$T"'),
        ("RKE2", f"cat >/etc/rancher/rke2/config.yaml <<EOF\ntoken: {SECRET}\nEOF\nsystemctl start rke2-agent"),
        ("RKE2", f'mkdir -p /x && echo "token: {SECRET}" >>/etc/rancher/rke2/config.yaml'),
        ("Rancher", f"curl -fL https://r.example/system-agent-install.sh | sudo sh -s - --token {SECRET} --worker"),
        ("Rancher", f"docker run -d rancher/rancher-agent:v2.8 --server https://r.example \\\n --token {SECRET}"),
        ("MicroK8s", f"microk8s join 10.0.0.1:25000/{SECRET} --worker"),
    ],
)
def test_join_commands_of_other_distributions_are_removed_and_reported(name: str, body: str) -> None:
    imported = script(f"mount /dev/sdf /data\n{body}")
    assert SECRET not in imported.text + str(imported.notes)
    assert said(imported, "line", f"sets up {name}")
    assert said(imported, f"joins nodes to {name}")
    assert "mount /dev/sdf /data" in imported.text
    assert not read_user_data("Ubuntu", imported.text).joins
    subprocess.run(["bash", "-n"], input=imported.text, text=True, check=True)


@pytest.mark.parametrize(
    "user_data",
    [
        f"#!/bin/bash\nexport AWS_SECRET_ACCESS_KEY={SECRET}",
        f'#!/bin/bash\nDB_PASSWORD="two {SECRET}"',
        f"#!/bin/bash\nP={SECRET}\ndocker login -u ops -p $P registry.example",
        f"#!/bin/bash\necho 'ops:{SECRET}' | chpasswd",
        f"#!/bin/bash\ngit clone https://ops:{SECRET}@git.example/x",
        f"#!/bin/bash\ncurl -H 'Authorization: Bearer {SECRET}' https://x.example",
        f"#!/bin/bash\ntailscale up --authkey {SECRET}",
        f"#!/bin/bash\necho {base64.b64encode(f'registry_password={SECRET}'.encode()).decode()} | base64 -d >f",
        written(f'{{"auths": {{"r": {{"auth": "{SECRET}"}}}}}}', "/var/lib/kubelet/config.json"),
        written(f"-----BEGIN RSA PRIVATE KEY-----\n{SECRET}\n-----END RSA PRIVATE KEY-----", "/root/key"),
        f"#cloud-config\npassword: {SECRET}",
        f"#cloud-config\nchpasswd: {{list: ['ops:{SECRET}']}}",
    ],
)
def test_secrets_are_redacted_and_user_data_with_the_placeholder_is_rejected(user_data: str) -> None:
    imported = import_user_data(user_data)
    assert SECRET not in imported.text + str(imported.notes)
    assert said(imported, "contained secrets")
    with pytest.raises(InvalidUserData, match="REMOVED_SECRET"):
        read_user_data("Ubuntu", imported.text)


def test_the_note_on_a_broken_cloud_config_quotes_nothing_of_it() -> None:
    found = of(None, template(f"#cloud-config\nruncmd:\n- a\npassword: {SECRET}: x\n"))
    assert SECRET not in str(found)
    assert any("not valid YAML" in note and "line 4" in note for note in found.notes)


def test_commands_of_a_cloud_config_become_a_script_that_gets_the_token(tmp_path: Path) -> None:
    commands = "runcmd:\n- [step, be fore]\n- kubeadm join --config /run/kubeadm/kubeadm-join.yaml && step after\n"
    imported = import_user_data(f"{written(CONFIGURATION)}hostname: a\npackages: [nfs-common]\n{commands}")
    assert calls(imported, tmp_path) == ["be fore", NEW_JOIN, "after"]
    assert cloud_init.parse_cloud_config(cloud_init.split_mime_parts(imported.text)[0].text).keys() == {
        "packages",
        "write_files",
    }
    assert said(imported, "runcmd, line 2", "fresh token")
    assert said(imported, "hostname of the cloud-config is left out")


def test_join_command_in_a_written_file_is_disabled_and_the_node_joins_afterwards(tmp_path: Path) -> None:
    imported = import_user_data(written(f"#!/bin/sh\nmount -a\n{JOIN}", "/opt/join.sh") + "runcmd: [step first]\n")
    assert "mount -a\n    true\n" in imported.text
    assert calls(imported, tmp_path) == ["first", NEW_JOIN]
    assert said(imported, "/opt/join.sh, line 3", "replaced by true")


def test_base64_and_gzip_user_data_is_decoded_and_corrupt_data_is_rejected() -> None:
    for text in ("#!/bin/bash\nmount -a\n", "#cloud-config\n# disks\nruncmd: [mount -a]\n"):
        for data in (text.encode(), gzip.compress(text.encode())):
            assert import_user_data(base64.b64encode(data).decode()).text == text
    for data in (gzip.compress(bytes(2_000_000)), gzip.compress(b"x" * 99)[:-20] + b"x" * 9, b"\xff\xfe\x00"):
        with pytest.raises(InvalidUserData):
            import_user_data(base64.b64encode(data).decode())


def test_join_settings_are_removed_from_bottlerocket_user_data() -> None:
    imported = import_user_data(f"""[settings.kubernetes]
api-server = "https://10.0.0.10:6443"
bootstrap-token = "{TOKEN}"
log-level = 3
[settings.network]
hostname = "worker"
""")
    assert imported.text == "[settings.kubernetes]\nlog-level = 3\n"
    assert said(imported, "api-server, bootstrap-token, hostname")


def test_an_ignition_configuration_no_longer_joins_by_itself() -> None:
    def file(path: str, text: str) -> dict[str, object]:
        return {"path": path, "contents": {"source": "data:;base64," + base64.b64encode(text.encode()).decode()}}

    files = [file("/etc/motd", "hello\n"), file("/etc/kubeadm.yml", CONFIGURATION)]
    units = [{"name": "join.service", "contents": f"[Service]\nExecStart=/opt/bin/{JOIN}\n"}]
    config = {"ignition": {"version": "3.3.0"}, "storage": {"files": files}, "systemd": {"units": units}}
    imported = import_user_data(json.dumps(config))
    left = json.loads(imported.text)
    assert left["storage"]["files"][0] == files[0]
    assert "JoinConfiguration" not in left["storage"]["files"][1]["contents"]["source"]
    assert left["systemd"]["units"][0]["contents"] == "[Service]\nExecStart=/bin/true\n"
    assert imported.kubelet.taints == [GPU]


def test_indented_delimiter_does_not_end_a_here_document() -> None:
    written = "cat <<'EOF' >notes.txt\n  EOF\nhostnamectl set-hostname example\nEOF\n"
    imported = script(f"{written}cat <<-EOF\n\tdone\n\tEOF\n{JOIN}")
    assert written in imported.text
    assert '\tEOF\nkubeadm join "$JOINERY_ADDRESS"' in imported.text
