"""userData is validated the way the program that runs it on the instance would parse it."""

import base64
import gzip

import pytest

from agent.manifests import EC2NodeClassSpec, is_surely_valid_class, planned_kubelet
from agent.manifests.userdata_checks.bottlerocket import kubelet_fields
from agent.manifests.userdata_checks.cloud_init import (
    CLOUD_CONFIG,
    SCRIPT,
    InvalidUserData,
    MimePart,
    build_mime_archive,
)
from agent.manifests.userdata_checks.userdata import read_user_data, user_data_notes
from tests.manifests.cases import CLASS, changed
from tests.manifests.validation.faults_helpers import lines

TOKEN = "k2jd8s.9f8e7d6c5b4a3210"


def settings(text: str) -> dict[str, object]:
    return read_user_data("Bottlerocket", text).settings["settings"]


@pytest.mark.parametrize(
    ("text", "sentence"),
    [
        ("version = 2\n", 'not the top-level key "version"'),
        ('[plugins."io.containerd.grpc.v1.cri"]\nsandbox_image = "a"\n', 'not the top-level key "plugins"'),
        ("[setting.kubernetes]\nmax-pods = 5\n", 'not the top-level key "setting" (did you mean [settings]?)'),
        ("[kubernetes]\nmax-pods = 5\n", 'not the top-level key "kubernetes" (did you mean [settings.kubernetes]?)'),
        (
            "[settings.kubernets]\nmax-pods = 5\n",
            "settings.kubernets is not a setting (did you mean settings.kubernetes?)",
        ),
        ("[settings.kubernetes]\nmaxPods = 5\n", "(did you mean settings.kubernetes.max-pods?)"),
        ("[settings]\nmax-pods = 5\n", "(did you mean settings.kubernetes.max-pods?)"),
        ("[settings.kubernetes.sysctl]\na = '1'\n", "(did you mean settings.kernel.sysctl?)"),
        ('[settings.kubernetes]\nmax-pods = "many"\n', "settings.kubernetes.max-pods must be an integer"),
        (
            '[settings.kubernetes]\nnode-labels = ["a=b"]\n',
            "settings.kubernetes.node-labels must be a table of strings",
        ),
        ("[settings.kernel]\nsysctl = 1\n", "settings.kernel.sysctl must be a table of strings"),
        ("[settings]\nkubernetes = 1\n", "settings.kubernetes must be a table"),
    ],
)
def test_settings_that_bottlerocket_would_reject_are_reported(text: str, sentence: str) -> None:
    with pytest.raises(InvalidUserData) as error:
        settings(text)
    assert sentence in str(error.value)


def test_a_setting_has_the_type_that_bottlerocket_wants_whatever_it_was_written_as() -> None:
    text = """\
[settings.kernel.sysctl]
"vm.max_map_count" = 262144
[settings.kubernetes]
max-pods = "58"
seccomp-default = "true"
cluster-dns-ip = ["10.96.0.10"]
later-setting = 1
[settings.kubernetes.node-labels]
on = true
[settings.later-table]
a = 1
"""
    assert settings(text) == {
        "kernel": {"sysctl": {"vm.max_map_count": "262144"}},
        "kubernetes": {
            "max-pods": 58,
            "seccomp-default": True,
            "cluster-dns-ip": ["10.96.0.10"],
            "later-setting": 1,
            "node-labels": {"on": "true"},
        },
        "later-table": {"a": 1},
    }


def test_bottlerocket_settings_that_affect_allocatable_are_mapped_to_kubelet_fields() -> None:
    text = '[settings.kubernetes]\nmax-pods = 58\nlog-level = 3\n[settings.kubernetes.kube-reserved]\nmemory = "1Gi"\n'
    assert kubelet_fields(read_user_data("Bottlerocket", text).settings) == {
        "maxPods": 58,
        "kubeReserved": {"memory": "1Gi"},
    }


def test_plan_uses_kubelet_settings_from_user_data_unless_the_nodeclass_overrides_them() -> None:
    text = "[settings.kubernetes]\nmax-pods = 58\n[settings.kubernetes.kube-reserved]\ncpu = '1'\nmemory = '1Gi'\n"
    own = {"amiFamily": "Bottlerocket", "userData": text, "kubelet": {"kubeReserved": {"cpu": "2"}}}
    spec = EC2NodeClassSpec.model_validate(CLASS["spec"] | own)
    assert planned_kubelet(spec) == {"maxPods": 58, "kubeReserved": {"cpu": "2", "memory": "1Gi"}}
    broken = spec.model_copy(update={"user_data": "max-pods = 58\n"})
    assert planned_kubelet(broken) == {"kubeReserved": {"cpu": "2"}}


@pytest.mark.parametrize(
    ("changes", "plain"),
    [
        ({}, True),
        ({"userData": "#!/bin/bash\n"}, True),
        ({"userData": "#!/bin/bash\ncat <<EOF\n"}, False),
        ({"userData": "#!/bin/bash\n" + "#" * 5000}, False),
        ({"amiFamily": "Bottlerocket"}, False),
        ({"amiSelectorTerms": [{"alias": "ubuntu@latest"}]}, True),
        ({"amiSelectorTerms": [{"alias": "ubuntu@20.04"}]}, False),
        ({"role": ""}, True),  # a fault of its own
    ],
)
def test_only_nodeclasses_that_may_be_invalid_get_the_full_check(changes: dict[str, object], plain: bool) -> None:
    assert is_surely_valid_class(CLASS | {"spec": CLASS["spec"] | changes}) is plain


@pytest.mark.parametrize(
    ("first", "why"),
    [
        ("#!/usr/bin/python", "have no python; write #!/usr/bin/env python3"),
        ("#!/usr/bin/env -S zsh -e", "have no zsh; write #!/usr/bin/env bash"),
        ("#!/usr/local/bin/bash", "have no interpreter /usr/local/bin/bash; write #!/bin/bash"),
        ("#!bin/bash", "bin/bash needs its full path"),
        ("#!", "names no interpreter"),
    ],
)
def test_script_whose_interpreter_the_image_lacks_is_reported(first: str, why: str) -> None:
    [line] = lines(changed(CLASS, ("spec.userData", f"{first}\necho\n")))
    assert line.startswith("spec.userData: ")
    assert why in line
    own_image = changed(CLASS, ("spec.userData", f"{first}\n"), ("spec.amiSelectorTerms", [{"id": "ami-1"}]))
    assert lines(own_image) == []


@pytest.mark.parametrize("first", ["#!/bin/bash", "#! /bin/sh -eux", "#!/usr/bin/env python3", "#!/usr/bin/perl"])
def test_interpreters_that_the_image_has_are_accepted(first: str) -> None:
    assert lines(changed(CLASS, ("spec.userData", f"{first}\n"))) == []


@pytest.mark.parametrize(
    ("script", "number"),
    [
        ("cat >f <<EOF\na\n  EOF\necho\n", 2),
        ("cat <<'E O F' >f\nE\n", 2),
        ("cat <<A; cat <<B\nA\n", 2),
        ("echo\ncat <<-END\n    END\n", 3),
    ],
)
def test_unterminated_here_document_is_reported_with_its_line(script: str, number: int) -> None:
    with pytest.raises(InvalidUserData, match=rf"of line {number} is not closed"):
        read_user_data("Ubuntu", "#!/bin/bash\n" + script)


@pytest.mark.parametrize(
    "script",
    [
        "cat <<EOF\ncat <<INNER\nEOF\n",
        "cat <<-EOF\n\ttext\n\tEOF\n",
        "cat <<A; cat <<'B'\nA\nB",
        "x=$((1 << n)); expr=$((\n  size << 12))\ngrep a <<< word; grep a <<<word # <<EOF\n",
        'sudo tee /etc/f<<"EOF" >/dev/null\nEOF\n',
    ],
)
def test_terminated_or_only_apparent_here_document_is_accepted(script: str) -> None:
    assert read_user_data("Ubuntu", "#!/bin/bash\n" + script).scripts


@pytest.mark.parametrize(
    "script",
    [
        f"kubeadm join 10.0.0.10:6443 --token {TOKEN}",
        f"TOKEN={TOKEN}\nkubeadm join --token $TOKEN",
        f'cat >f <<EOF\nkind: JoinConfiguration\ntoken: "{TOKEN}"\nEOF',
    ],
)
def test_hardcoded_join_token_is_reported_with_what_to_write_instead(script: str) -> None:
    [note] = user_data_notes("Ubuntu", f"#!/bin/bash\n{script}\n")
    assert "expires after 24 hours" in note
    assert "$BOOTSTRAP_TOKEN" in note


@pytest.mark.parametrize(
    "script",
    [
        "hostnamectl set-hostname worker-1\nkubeadm join --config f",
        "echo worker >/etc/hostname\nkubeadm join --config f",
        "hostname worker-1; kubeadm join --config f",
        "kubeadm join 10.0.0.10:6443 --node-name $(hostname -f)",
    ],
)
def test_script_that_joins_under_another_node_name_is_reported(script: str) -> None:
    [note] = user_data_notes("Ubuntu", f"#!/bin/bash\n{script}\n")
    assert "changes the hostname" in note


def test_token_and_host_name_are_found_in_a_compressed_mime_archive() -> None:
    script = f"#!/bin/bash\nkubeadm join x --token {TOKEN}\n"
    parts = [MimePart(CLOUD_CONFIG, "#cloud-config\nhostname: worker-1\n"), MimePart(SCRIPT, script)]
    packed = base64.b64encode(gzip.compress(build_mime_archive(parts).encode())).decode()
    token, name = user_data_notes("Ubuntu", packed)
    assert "$BOOTSTRAP_TOKEN" in token
    assert "changes the hostname" in name


def test_bottlerocket_settings_with_their_own_token_or_node_name_are_reported() -> None:
    text = f'[settings.kubernetes]\nbootstrap-token = "{TOKEN}"\nhostname-override = "worker-1"\n'
    token, name = user_data_notes("Bottlerocket", text)
    assert token.endswith("remove it")
    assert "changes the hostname" in name


@pytest.mark.parametrize(
    "script",
    [
        "kubeadm join $CLUSTER_ENDPOINT:6443 --token $BOOTSTRAP_TOKEN; echo $(hostname) `hostname -f`",
        "hostnamectl set-hostname worker-1",
        f"curl -O https://example.com/{TOKEN}.tar\n# kubeadm join --token {TOKEN}",
    ],
)
def test_script_that_joins_correctly_or_not_at_all_gets_no_warning(script: str) -> None:
    assert list(user_data_notes("Ubuntu", f"#!/bin/bash\n{script}\n")) == []
