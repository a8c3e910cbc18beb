"""Which settings count as secrets, and which differences as edits on a host."""

import json

import pytest
import yaml

from agent.cli.installer import shared_settings
from agent.cli.installer.hosts import RECORD_PREFIX, ControlPlaneHost
from agent.kube.installation.install import InstallError
from agent.model.urls import redact_urls

URL, OTHER = "https://example.test/hush", "https://example.test/other"
GIT = {"maxPricePerHour": 5, "packageMirror": "https://example.test/k8s"}


def installed(values, public):
    """Return a host on which the installer has written these settings."""
    text = shared_settings.text_for_host(ControlPlaneHost("cp", "a", "a", "", {}, None), values, public)
    record = json.loads(text.partition(RECORD_PREFIX)[2].splitlines()[0])
    return ControlPlaneHost("cp", "a", "a", "1.0.0", yaml.safe_load(text), record)


@pytest.mark.parametrize("name", ["webhookUrl", "heartbeatUrl"])
def test_webhook_or_heartbeat_url_is_rejected_in_git(tmp_path, name):
    (path := tmp_path / "agent.yaml").write_text(f"{name}: {URL}\n")

    with pytest.raises(InstallError, match=f"must not contain secrets. Move {name}"):
        shared_settings.read_from_git(path)


@pytest.mark.parametrize("name", ["webhookUrl", "heartbeatUrl", "packageMirror", "packageKey", "interruptionQueue"])
def test_any_url_can_be_a_secret_and_is_then_neither_copied_nor_shown_nor_recorded(tmp_path, name):
    (path := tmp_path / "secrets.yaml").write_text(f"{name}: {URL}\n")
    host = installed(shared_settings.read_secrets(str(path)), {})

    assert not shared_settings.without_urls(host.settings)
    assert list(shared_settings.describe_changes(host, {name: OTHER}, {})) == [f"{name}: a secret -> another secret"]
    assert "hush" not in str(host.last_installed)
    assert shared_settings.with_secrets({}, [host], {}) == {name: URL}


@pytest.mark.parametrize(
    ("on_host", "in_git", "given", "undone"),
    [
        ({}, {"maxPricePerHour": 2, "packageMirror": None}, {"webhookUrl": OTHER}, []),
        ({"maxNodes": 0}, {}, {}, ["maxNodes"]),
        ({"maxNodes": 0}, {"maxNodes": 9}, {}, ["maxNodes"]),
        ({"maxNodes": 0}, {"maxNodes": 0}, {}, []),
        ({"maxPricePerHour": None}, {}, {}, ["maxPricePerHour"]),
        ({"packageMirror": OTHER}, {"packageMirror": None}, {}, ["packageMirror"]),
        ({"webhookUrl": OTHER, "heartbeatUrl": URL}, {}, {}, []),
        ({"webhookUrl": OTHER}, {}, {"webhookUrl": URL}, ["webhookUrl"]),
    ],
)
def test_only_what_differs_from_the_record_counts_as_an_edit_on_the_host(on_host, in_git, given, undone):
    host = installed(GIT | {"webhookUrl": URL}, GIT)
    host.settings.update(on_host)
    public = {name: value for name, value in (GIT | in_git).items() if value is not None}

    values = shared_settings.with_secrets(public, [host], given)

    assert shared_settings.overwritten_host_edits(host, values, public) == undone


def test_urls_in_message_are_redacted_to_their_hosts():
    said = "E: https://me:hush@a.test:8080/hush/key?x=hush: 404 ('http://b.test?hush'), and http://c.test."
    assert redact_urls(said) == "E: https://a.test:8080: 404 ('http://b.test'), and http://c.test."
