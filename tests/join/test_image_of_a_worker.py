"""An instance whose image was made from a joined worker joins as a new node, and later keeps its own credentials."""

import json
from pathlib import Path

import pytest

from agent.join.terraform_userdata import base_worker
from agent.join.userdata import RenderOptions, SshJoinTarget, render_ssh_join_script, render_user_data
from tests.join.certificate_helpers import ID, ApiServer, Site, api, metadata, store
from tests.join.classes import FACTS, node_class
from tests.join.machine import Machine

__all__ = ["api", "metadata", "store"]

OLD_CREDENTIAL = "a credential of worker-1"
DROP_IN = "etc/systemd/system/kubelet.service.d/90-joinery.conf"
KUBEADM_PREFLIGHT = """
for file in kubelet.conf pki/ca.crt; do
  [ ! -e "$ROOT/etc/kubernetes/$file" ] || { echo "preflight: $file exists"; exit 1; }
done
"""


def write(machine: Machine, path: str, text: str) -> Path:
    file = machine.root / path
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text)
    return file


def add_old_credentials(machine: Machine) -> None:
    write(machine, "etc/kubernetes/kubelet.conf", OLD_CREDENTIAL)
    write(machine, "etc/kubernetes/pki/ca.crt", OLD_CREDENTIAL)
    write(machine, "var/lib/kubelet/pki/kubelet.key", OLD_CREDENTIAL)
    certificate = write(machine, "var/lib/kubelet/pki/kubelet-client-2026.pem", OLD_CREDENTIAL)
    certificate.with_name("kubelet-client-current.pem").symlink_to(certificate)


def options(*, attested: bool = True) -> RenderOptions:
    return RenderOptions(attested=attested, token_wait_seconds=20, join_wait_seconds=0, retry_seconds=0)


@pytest.fixture(params=["Ubuntu", "Flatcar"])
def site(request, tmp_path: Path, api: ApiServer, metadata, store) -> Site:
    site = Site(tmp_path, request.param, api, {"metadata": metadata.url, "ssm": store.url})
    site.machine.behave("join", KUBEADM_PREFLIGHT)
    return site


@pytest.mark.parametrize(
    ("attested", "spec"),
    [(True, {}), (False, {"userData": "#!/bin/bash\nsysctl -w vm.swappiness=1\n"})],
    ids=["attested", "with a script"],
)
def test_the_old_workers_credentials_are_removed_and_the_instance_joins(site: Site, attested, spec):
    add_old_credentials(site.machine)
    cloud_config = write(site.machine, "etc/kubernetes/cloud.conf", "[Global]\n")

    boot = site.boot(options(attested=attested), **spec)

    assert boot.phases[-2:] == ["join", "joined"], boot.console
    assert not site.machine.files_with(OLD_CREDENTIAL)
    assert cloud_config.exists()


def test_the_old_kubelet_and_its_pods_are_stopped_before_anything_else(site: Site):
    """The image was made from one of Joinery's nodes, so it has the drop-in of another instance."""
    add_old_credentials(site.machine)
    write(site.machine, DROP_IN, 'Environment="JOINERY_KUBELET_ARGS=--provider-id=aws:///zone/i-0123 --v=2"\n')

    boot = site.boot(options())

    assert boot.phases[-1] == "joined", boot.console
    changes = [call for call in boot.calls if not call.startswith("curl")]
    assert changes[:2] == ["systemctl stop kubelet", "systemctl kill -s KILL kubepods.slice"]


def test_a_second_run_leaves_a_joined_node_alone(site: Site):
    first_boot = site.boot(options())
    certificate = site.machine.text("var/lib/kubelet/pki/kubelet-client-current.pem")

    second_boot = site.boot(options())

    assert (first_boot.status, second_boot.status) == (0, 0)
    assert site.machine.text("var/lib/kubelet/pki/kubelet-client-current.pem") == certificate
    assert site.machine.text("etc/kubernetes/kubelet.conf") == "conf\n"
    new_calls = second_boot.calls[len(first_boot.calls) :]
    assert [call for call in new_calls if not call.startswith("curl")] == []


@pytest.mark.parametrize("site", ["Ubuntu"], indirect=True)
def test_the_old_workers_name_in_the_kubelets_flags_is_overridden(site: Site):
    write(site.machine, "etc/default/kubelet", "KUBELET_EXTRA_ARGS=--hostname-override=worker-1\n")

    site.boot(options())

    assert f" --hostname-override={ID} " in site.machine.text("etc/joinery/join.env")


@pytest.mark.parametrize("family", ["Ubuntu", "Debian", "RHEL", "AL2023"])
def test_only_instances_that_joinery_launches_remove_credentials(family):
    removal = "/var/lib/kubelet/{pki"

    assert removal in render_user_data(node_class(amiFamily=family), FACTS)
    assert removal not in render_ssh_join_script(SshJoinTarget("web-1"), FACTS, RenderOptions())
    assert removal not in base_worker()


def test_flatcar_runs_the_script_on_the_first_boot_although_the_image_has_joined():
    config = json.loads(render_user_data(node_class(amiFamily="Flatcar"), FACTS))

    unit_lines = config["systemd"]["units"][0]["contents"].splitlines()
    assert [line for line in unit_lines if line.startswith("Condition")] == [
        "ConditionPathExists=|!/etc/kubernetes/kubelet.conf",
        "ConditionKernelCommandLine=|flatcar.first_boot",
    ]
    assert config["storage"]["files"][0]["overwrite"]
