"""`joinery ami bake`: prints the script that prepares a node image, so that its machines join in seconds."""

import re
from pathlib import Path
from typing import Final

import click

from agent.cli.options import settings_option
from agent.join.builder import render_bake
from agent.join.errors import JoinError
from agent.join.facts import facts_for
from agent.join.userdata import RenderOptions, render_options
from agent.kube.api import KubeApi
from agent.kube.errors import KubeError
from agent.settings import SettingsError, load

_VERSION: Final = re.compile(r"v?\d+\.\d+\.\d+")


@click.command(name="bake")
@click.option(
    "--family", default="Ubuntu", show_default=True, help="Operating system of the plain image, as in amiFamily."
)
@click.option(
    "--kubernetes-version",
    "version",
    metavar="VERSION",
    help="Kubernetes version, such as 1.36.3.  [default: the cluster's]",
)
@click.option(
    "--image",
    "images",
    multiple=True,
    help="A container image to pull in advance, such as the pod network's. May be repeated.",
)
@click.option("--poweroff", is_flag=True, help="Shut the machine down at the end, which gives a clean image.")
@settings_option
@click.option("--kubeconfig", metavar="FILE", help="Kubeconfig to use.  [default: from the settings]")
def bake(
    family: str, version: str | None, images: tuple[str, ...], poweroff: bool, settings: str, kubeconfig: str | None
) -> None:
    """Print a script that prepares a machine to become a node image.

    Run the script as root, or as userData, on a machine launched from the plain image. Then create an image of that
    machine and select it in spec.amiSelectorTerms, with the same amiFamily. With --kubernetes-version, no cluster is
    needed.

    Exit codes: 0 the script was printed, 1 it could not be rendered, 64 wrong usage.
    """
    if version is not None and not _VERSION.fullmatch(version):
        raise click.BadParameter("must be a full version, such as 1.36.3", param_hint="--kubernetes-version")
    try:
        loaded = load(settings) if version is None or Path(settings).exists() else None
        if version is None:
            assert loaded is not None  # the line above read them
            with KubeApi.from_kubeconfig(kubeconfig or loaded.kubeconfig) as api:
                version = facts_for(api, loaded).kubernetes_version
        options = render_options(loaded) if loaded is not None else RenderOptions()
        script = render_bake(family, f"v{version.removeprefix('v')}", options, images, poweroff=poweroff)
    except (JoinError, KubeError, SettingsError) as error:
        raise click.ClickException(str(error)) from error
    click.echo(script, nl=False)
