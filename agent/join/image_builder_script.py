"""Renders the script that prepares a *baked image*: an AMI on which Kubernetes is already installed.

A node that boots from a base image, such as stock Ubuntu, must first install packages and pull container images. This
script does that work once, on an instance from which an AMI is then created. ``render_builder_user_data`` is for the
daemon, which launches such an instance, the *builder*, by itself. ``render_manual_bake_script`` is for
`joinery ami bake`, which prints the script for a user to run.

The script contains no secrets, and nothing that says where the cluster is. The daemon hashes the builder's script to
tell whether an image is current, so any change to the rendered text makes every cluster bake again.
"""

import re
from collections.abc import Iterable
from typing import Final

from agent.join import ecr_credential_provider
from agent.join.cluster_info import JoinFacts
from agent.join.errors import UserDataRenderError
from agent.join.jinja_templates import render_template
from agent.join.userdata import RenderOptions, enforce_size_limit, template_values
from agent.join.userdata_formats import JOINS_EARLY_MARKER
from agent.manifests.userdata_checks.ami_families import AMI_FAMILIES

MAX_IMAGES: Final = 20
"""How many container images a builder pulls. Their names must fit into its userData."""
MAX_NAME_LENGTH: Final = 200
"""A builder skips container images with longer names, for the same reason."""
PULL_WAIT_SECONDS: Final = 240
"""After this time, a builder starts no further pull. One that is running may take ``ONE_PULL_WAIT_SECONDS`` more."""
ONE_PULL_WAIT_SECONDS: Final = 120
"""The timeout for pulling one container image."""

_PACKAGE_MANAGERS: Final = {
    family.name: family.package_manager for family in AMI_FAMILIES if family.package_manager != "none"
}
"""The package manager of each AMI family that can be baked."""
_IMAGE_REFERENCE: Final = re.compile(
    r"(?=\w)"
    # The first component is a registry only if it is localhost, or has a dot or a port.
    r"(?:(?P<registry>localhost|[\w-]+(?:\.[\w-]+)+(?::\d+)?|[\w-]+:\d+)/)?"
    r"(?P<path>[a-z0-9][a-z0-9._/-]*)"
    r"(?P<tag>:\w[\w.-]*)?"
    r"(?P<digest>@[a-z0-9]+:[0-9a-f]{32,})?",
    re.ASCII,
)
"""A container image's name, as pods write it (github.com/distribution/reference)."""


def render_builder_user_data(
    family: str,
    facts: JoinFacts,
    options: RenderOptions,
    images: Iterable[str] = (),
    *,
    with_ecr: bool = False,
    local_disks: bool = False,
) -> str:
    """Return the userData of a builder, the instance from which a node image is baked.

    On success the builder powers off. On failure it keeps running, and its EC2 console output has the reason.

    Args:
        family: The AMI family of the base image.
        facts: The cluster's details, which determine the Kubernetes version to install.
        options: The cluster-wide options, whose mirrors supply the packages and container images.
        images: Container images to pull. Those that cannot be pulled are skipped, as are any beyond ``MAX_IMAGES``.
        with_ecr: Also install the credential provider for ECR. If that download fails, nodes try it themselves.
        local_disks: The nodes move containerd's directory to instance store disks. So install mdadm, and pull no image.

    Raises:
        UserDataRenderError: the family has nothing to bake, or a template cannot be rendered.
    """
    full_names = {full_image_name(image) for image in images}
    usable_names = [name for name in full_names if name and len(name) <= MAX_NAME_LENGTH]
    ecr_download = None
    if with_ecr:
        ecr_download = ecr_credential_provider.download_variables(options.package_mirror, required=False)
    values = {
        "builder": True,
        "images": sorted(usable_names)[:MAX_IMAGES],
        "poweroff": True,
        "local_disks": local_disks,
        "ecr_download": ecr_download,
        "pull_wait_seconds": PULL_WAIT_SECONDS,
        "one_pull_wait_seconds": ONE_PULL_WAIT_SECONDS,
    }
    return enforce_size_limit(_render(family, facts, options, values))


def render_manual_bake_script(
    family: str,
    kubernetes_version: str,
    options: RenderOptions,
    images: tuple[str, ...] = (),
    *,
    poweroff: bool = False,
) -> str:
    """Return the script for baking an image by hand. It fails if a container image cannot be pulled.

    Args:
        family: The AMI family of the base image.
        kubernetes_version: The version to install, such as v1.36.3. Nodes must not be newer than their API server.
        options: The cluster-wide options, whose mirrors supply the packages and container images.
        images: Container images to pull in addition to those that every node needs.
        poweroff: Power off the instance at the end, which EC2 needs for a clean image.

    Raises:
        UserDataRenderError: the family has nothing to bake, or a template cannot be rendered.
    """
    # The script joins no cluster, so only the version matters. The other values are placeholders.
    facts = JoinFacts(
        cluster="",
        region="",
        endpoint="none:1",
        ca_cert_hashes=("sha256:" + "0" * 64,),
        token_parameter="",
        kubernetes_version=kubernetes_version,
    )
    values = {
        "builder": False,
        "images": [full_image_name(name) or name for name in images],
        "poweroff": poweroff,
    }
    return _render(family, facts, options, values)


def full_image_name(image: str) -> str:
    """Return the name under which containerd stores a pod's image, or "" if it is not a valid name.

    For example, ``nginx`` is ``docker.io/library/nginx:latest``. A digest replaces the tag.
    """
    match = _IMAGE_REFERENCE.fullmatch(image)
    if match is None:
        return ""
    registry = match["registry"]
    path = match["path"]
    if registry in {None, "docker.io", "index.docker.io"}:
        registry = "docker.io"
        if "/" not in path:
            path = f"library/{path}"
    version = match["digest"] or match["tag"] or ":latest"
    return f"{registry}/{path}{version}"


def _render(family: str, facts: JoinFacts, options: RenderOptions, values: dict[str, object]) -> str:
    """Render bake.sh.j2. ``values`` are the caller's template variables, which override the shared ones."""
    if family not in _PACKAGE_MANAGERS:
        known = ", ".join(sorted(_PACKAGE_MANAGERS))
        raise UserDataRenderError(
            f"amiFamily {family} needs no prebuilt AMI from Joinery, which installs no packages on it at boot; "
            f"baking an AMI applies only to {known}"
        )
    bake_values = {
        "bake": True,
        "family": family,
        "package_manager": _PACKAGE_MANAGERS[family],
        "joins_early_line": JOINS_EARLY_MARKER.strip(),
    }
    all_values = template_values(facts, options) | bake_values | values
    return render_template(options.templates, ("bake.sh.j2",), all_values)
