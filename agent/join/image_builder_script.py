"""Renders the script that turns a machine with a plain image into a baked image.

The daemon gives it to a builder as userData, and `joinery ami bake` prints it. It contains no secrets, and nothing
that says where the cluster is.
"""

import re
from collections.abc import Iterable
from typing import Final

from agent.join import ecr_credential_provider
from agent.join.cluster_info import JoinFacts
from agent.join.errors import TemplateFault
from agent.join.jinja_templates import render_template
from agent.join.userdata import RenderOptions, template_values, within_size_limit
from agent.join.userdata_formats import JOINS_EARLY
from agent.manifests.userdata_checks.ami_families import AMI_FAMILIES

MAX_IMAGES: Final = 20
"""How many container images a builder pulls. Their names must fit into its userData."""
MAX_NAME_LENGTH: Final = 200
PULL_WAIT_SECONDS: Final = 240
"""How long a builder begins further pulls. The last one may take ``ONE_PULL_WAIT_SECONDS`` more."""
ONE_PULL_WAIT_SECONDS: Final = 120

_PACKAGE_MANAGERS: Final = {f.name: f.package_manager for f in AMI_FAMILIES if f.package_manager != "none"}
"""The package manager of each family that can be baked."""
_REFERENCE: Final = re.compile(
    r"(?=\w)(?:(?P<registry>localhost|[\w-]+(?:\.[\w-]+)+(?::\d+)?|[\w-]+:\d+)/)?(?P<path>[a-z0-9][a-z0-9._/-]*)"
    r"(?P<tag>:\w[\w.-]*)?(?P<digest>@[a-z0-9]+:[0-9a-f]{32,})?",
    re.ASCII,
)
"""A container image's name, as pods write it (github.com/distribution/reference)."""


def render_builder(
    family: str,
    facts: JoinFacts,
    options: RenderOptions,
    images: Iterable[str] = (),
    *,
    with_ecr: bool = False,
    local_disks: bool = False,
) -> str:
    """Return the userData of a builder, the instance from which a node image is baked.

    The script installs the packages and pulls the container ``images``. It skips those that cannot be pulled, and any
    beyond ``MAX_IMAGES``. On success the builder powers off. On failure it stays up, and its console says why.
    ``with_ecr`` adds the credential provider for ECR; if that download fails, nodes try it themselves.
    ``local_disks`` is for nodes that move containerd's folder to such disks: it adds mdadm, and pulls no image at all.

    Raises:
        TemplateFault: the family has nothing to bake, or a template cannot be rendered.
    """
    names = {name for name in map(full_image_name, images) if 0 < len(name) <= MAX_NAME_LENGTH}
    values = {
        "builder": True,
        "images": sorted(names)[:MAX_IMAGES],
        "poweroff": True,
        "local_disks": local_disks,
        "ecr_download": ecr_credential_provider.download(options.package_mirror, required=False) if with_ecr else None,
        "pull_wait_seconds": PULL_WAIT_SECONDS,
        "one_pull_wait_seconds": ONE_PULL_WAIT_SECONDS,
    }
    return within_size_limit(_render(family, facts, options, values))


def render_bake(
    family: str,
    kubernetes_version: str,
    options: RenderOptions,
    images: tuple[str, ...] = (),
    *,
    poweroff: bool = False,
) -> str:
    """Return the script for baking an image by hand. It fails if a container image cannot be pulled.

    Args:
        family: The AMI family of the machine's plain image.
        kubernetes_version: The version to install, such as v1.36.3. Nodes must not be newer than their API server.
        options: The cluster-wide options, whose mirrors supply the packages and container images.
        images: Container images to pull in addition to those that every node needs.
        poweroff: Power off the machine at the end, which EC2 needs for a clean image.

    Raises:
        TemplateFault: the family has nothing to bake, or a template cannot be rendered.
    """
    facts = JoinFacts("", "", "none:1", ("sha256:" + "0" * 64,), "", kubernetes_version)
    values = {"builder": False, "images": [full_image_name(name) or name for name in images], "poweroff": poweroff}
    return _render(family, facts, options, values)


def full_image_name(image: str) -> str:
    """Return the name under which containerd keeps a pod's image, or "" if it is not a valid name.

    For example, ``nginx`` is ``docker.io/library/nginx:latest``. A digest replaces the tag.
    """
    found = _REFERENCE.fullmatch(image)
    if found is None:
        return ""
    registry, path = found["registry"], found["path"]
    if registry in {None, "docker.io", "index.docker.io"}:
        registry, path = "docker.io", path if "/" in path else f"library/{path}"
    return f"{registry}/{path}{found['digest'] or found['tag'] or ':latest'}"


def _render(family: str, facts: JoinFacts, options: RenderOptions, values: dict[str, object]) -> str:
    if family not in _PACKAGE_MANAGERS:
        known = ", ".join(sorted(_PACKAGE_MANAGERS))
        raise TemplateFault(f"amiFamily {family} installs no packages, so there is nothing to bake; use one of {known}")
    common = {
        "bake": True,
        "family": family,
        "package_manager": _PACKAGE_MANAGERS[family],
        "joins_early_line": JOINS_EARLY.strip(),
    }
    return render_template(options.templates, ("bake.sh.j2",), template_values(facts, options) | common | values)
