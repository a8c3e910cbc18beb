"""The copy of the settings that `joinery install` leaves on the namespace."""

import json
import os

import pytest
import yaml
from click.testing import CliRunner

from agent.cli import daemon_settings, root
from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.installation import rbac
from agent.kube.installation.recorded_settings import HOST_LOCAL_SETTINGS, digest, read_settings
from agent.kube.state_configmap import read_state_configmap
from agent.model import names
from agent.settings import Settings, SettingsError, load, parse
from agent.sim.apiserver import ApiServer

SHARED = {
    "clusterName": "team",
    "region": "eu-west-1",
    "maxPricePerHour": 7.5,
    "token": {"rotateSeconds": 1800},
    "nodePods": [{"ownerKind": "Agent"}],
    "defaultSpreadConstraints": [{"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule"}],
}
SECRET = {"webhookUrl": "https://chat.example/s3cret", "httpsProxy": "http://me:s3cret@proxy.example:3128"}


@pytest.fixture
def api(tmp_path):
    with (
        ApiServer(tmp_path) as server,
        KubeApi.from_kubeconfig(str(server.write_kubeconfig(tmp_path / "admin.conf"))) as connection,
    ):
        yield connection


def joinery(folder, *words, settings=None):
    if settings is not None:
        (folder / "agent.yaml").write_text(yaml.safe_dump(settings))
    where = ["--kubeconfig", str(folder / "admin.conf"), "--settings", str(folder / "agent.yaml")]
    done = CliRunner().invoke(root, [*words, *where])
    assert done.exit_code == 0, done.output


def annotate(api, text):
    api.merge_patch(api_paths.namespaces(names.NAMESPACE), {"metadata": {"annotations": {names.SETTINGS: text}}})


def test_an_upgrade_records_the_settings_without_their_secrets(api, tmp_path):
    joinery(tmp_path, "install")
    joinery(tmp_path, "install", "--dry-run", settings=SHARED | SECRET)
    assert read_settings(api) is None

    joinery(tmp_path, "install")

    recorded = read_settings(api)
    assert recorded == (parse(SHARED, ""), set(SECRET), digest(load(str(tmp_path / "agent.yaml"))))
    assert b"s3cret" not in api.get(api_paths.namespaces(names.NAMESPACE))
    (tmp_path / "agent.yaml").unlink()
    joinery(tmp_path, "install")
    assert read_settings(api) == recorded


def test_a_namespace_of_the_users_own_has_the_copy_until_joinery_is_uninstalled(api, tmp_path):
    api.create(api_paths.namespaces(), {"metadata": {"name": "ops"}})

    joinery(tmp_path, "install", "--namespace", "ops", settings=SHARED | {"namespace": "ops"})
    assert read_settings(api).settings.namespace == "ops"

    joinery(tmp_path, "uninstall")
    assert names.SETTINGS.encode() not in api.get(api_paths.namespaces("ops"))


def test_pause_finds_the_daemons_namespace_without_a_readable_settings_file(api, tmp_path, monkeypatch):
    api.create(api_paths.namespaces(), {"metadata": {"name": "ops"}})
    joinery(tmp_path, "install", "--namespace", "ops", settings=SHARED | {"namespace": "ops"})
    closed = tmp_path / "agent.yaml"
    closed.write_text("nobody: may read this")
    monkeypatch.setattr(daemon_settings, "SETTINGS", str(closed))
    access = os.access  # root may read any file
    monkeypatch.setattr(os, "access", lambda path, mode: (path, mode) != (str(closed), os.R_OK) and access(path, mode))

    joinery(tmp_path, "pause")
    assert read_state_configmap(api, "ops").paused

    joinery(tmp_path, "resume")
    assert not read_state_configmap(api, "ops").paused


def test_addresses_paths_and_unknown_settings_in_the_clusters_copy_are_ignored(api, tmp_path):
    joinery(tmp_path, "install")
    annotate(api, json.dumps(SHARED | SECRET | {"kubeconfig": "/tmp/other", "ofALaterRelease": 1}))

    assert read_settings(api).settings == parse(SHARED, "")


@pytest.mark.parametrize("text", ["{", "[]", '{"clusterName": "team", "region": "elsewhere.example/"}'])
def test_a_damaged_copy_is_named(api, tmp_path, text):
    joinery(tmp_path, "install")
    annotate(api, text)

    with pytest.raises(SettingsError, match=r"annotation joinery\.sh/settings of namespace joinery-system"):
        read_settings(api)


def test_empty_default_spread_constraints_do_not_change_the_settings_digest():
    first = {"clusterName": "team", "region": "eu-west-1"}

    assert digest(parse(first, "")) == digest(parse(first | {"defaultSpreadConstraints": []}, ""))
    assert digest(parse(first, "")) != digest(parse(SHARED, ""))


def test_the_daemon_cannot_write_the_copy():
    rules = [rule for grant in rbac.grants(hand_over=True) for rule in grant.rules]

    verbs = {
        verb for rule in rules if {"namespaces", "clusterrolebindings"} & set(rule.resources) for verb in rule.verbs
    }

    assert verbs == {"get", "list", "watch"}


def test_settings_that_look_like_addresses_or_paths_stay_local():
    every = {field.alias or name for name, field in Settings.model_fields.items()}

    assert (
        {name for name in every if name.endswith(("Url", "Proxy", "Mirror", "Mirrors", "Address"))}
        <= HOST_LOCAL_SETTINGS
        <= every
    )
