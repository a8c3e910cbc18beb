"""The pages for a new installation agree with the code."""

import re

from agent.cli.commands.install import installation_manifests
from agent.cli.installer.price_cap import MIN_CAP_USD
from agent.join.terraform_userdata import control_plane
from agent.kube.state_configmap import CONFIG_MAP
from agent.model import names
from agent.settings import parse
from tests.docs.pages import ROOT, Page

FIRST_DAY, INSTALL = Page(ROOT / "docs/start/first-day.md"), Page(ROOT / "docs/start/install.md")


def test_uninstall_page_lists_everything_that_an_installation_leaves_behind() -> None:
    section = (
        Page(ROOT / "docs/operate/uninstall.md")
        .text.partition("## Resources created in Kubernetes and AWS")[2]
        .partition("\n## ")[0]
    )
    rows = re.findall(r"^\| ([^|]+) \| ([^|]+) \|", section, re.MULTILINE)
    listed = {kind: named for kinds, named in rows for kind in kinds.split(", ")}
    for made in installation_manifests(names.NAMESPACE):
        assert f"`{made['metadata']['name']}`" in listed[made["kind"]]
    assert CONFIG_MAP in listed["ConfigMap"]
    settings = parse({"clusterName": "team", "region": "us-east-1"}, "")
    for parameter in (settings.token_parameter, settings.facts_parameter):
        assert parameter.replace("team", "<cluster>") in section


def test_the_signed_url_is_not_promised_for_longer_than_its_credentials_last() -> None:
    assert "presign" in FIRST_DAY.text
    assert not re.search(r"valid for \w+\s+hours", FIRST_DAY.text)
    assert ".Expiration" in FIRST_DAY.text
    for shown in ("the wheel of Joinery cannot be had", "bash /opt/joinery/unpacked/agent/host/install.sh --wheel"):
        assert shown in FIRST_DAY.text
        assert shown in control_plane()


def test_terraform_and_the_pages_use_the_installers_minimum_price_cap() -> None:
    assert f"maxPricePerHour = {MIN_CAP_USD} " in (ROOT / "terraform/modules/manifests/main.tf").read_text()
    for page in (FIRST_DAY, INSTALL):
        assert f"${MIN_CAP_USD} an hour" in page.text
