"""The operating systems that nodes can run, with one ``AmiFamily`` record for each.

To add one, add a record here. If it installs packages differently from the others, the userData templates need a
section for it too.
"""

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Final, Literal

import msgspec

LATEST: Final = "latest"
_SDA1, _XVDA, _XVDB = "/dev/sda1", "/dev/xvda", "/dev/xvdb"
_CGROUP_V2_ONLY: Final = 35
"""The first minor version of Kubernetes whose kubelet refuses cgroup v1, unless failCgroupV1 is false."""


class AmiSource(msgspec.Struct, frozen=True):
    """Where a Linux distribution publishes its official AMIs: in public SSM parameters, or in its own AWS account.

    Parameter names and image names contain placeholders. ``{version}`` is the version in an image alias such as
    ``ubuntu@24.04``. ``{kubernetes}`` is the cluster's minor version. ``{amd64}`` and ``{x86_64}`` both stand for the
    architecture, in the publisher's spelling.
    """

    names: tuple[str, ...]
    """Patterns of the images' names."""
    latest: tuple[str, ...]
    """The versions that ``latest`` stands for. The first one that has a published image is used."""
    others: tuple[str, ...] = ()
    """Further versions that the documentation names."""
    any_version: bool = True
    """Whether an alias may name versions other than those in ``latest``."""
    parameters: tuple[str, ...] = ()
    """Names of the SSM parameters that hold the image ID. The first one that exists is used."""
    owner: str = ""
    """The publisher's AWS account, for distributions that have no SSM parameters."""
    kept: str = ""
    """Name pattern of pinned images that still count as ``latest``. If empty, only the versions in ``latest`` count."""
    cgroup_v2_from: int = 0
    """The first major version that boots with cgroup v2."""

    def versions(self, version: str) -> tuple[str, ...]:
        """Return the versions that an alias's version stands for; empty if the version is not supported."""
        if version == LATEST:
            return self.latest
        return (version,) if self.any_version or version in self.latest else ()

    def names_of(self, version: str) -> tuple[str, ...]:
        """Return the patterns of image names for an alias's version."""
        if version == LATEST and self.kept:
            return (self.kept,)
        return tuple(name.format(version=one) for one in self.versions(version) for name in self.names)

    def parameters_of(self, version: str, kubernetes: str) -> tuple[tuple[str, str], ...]:
        """Return the names of the SSM parameters that hold this version's AMI IDs, as (amd64, arm64) pairs.

        The preferred pair comes first. If ``kubernetes`` is empty, names that contain a Kubernetes version are left
        out.
        """
        return tuple(
            (
                name.format(version=one, kubernetes=kubernetes, amd64="amd64", x86_64="x86_64"),
                name.format(version=one, kubernetes=kubernetes, amd64="arm64", x86_64="arm64"),
            )
            for one in self.versions(version)
            for name in self.parameters
            if kubernetes or "{kubernetes}" not in name
        )


class AmiFamily(msgspec.Struct, frozen=True):
    """An operating system."""

    name: str
    """The value of ``spec.amiFamily``."""
    alias: str = ""
    """The part before the @ in an image alias."""
    system: str = ""
    """Readable name of the default image; ``{version}`` is the version that ``latest`` stands for."""
    published: AmiSource | None = None
    """Where its images are found; None if it has no image of its own that can join."""
    user_data: Literal["cloud-init", "Ignition", "TOML", "any", ""] = ""
    """The format of its userData; empty if machines of this family cannot join."""
    package_manager: Literal["apt", "dnf", "none"] = "none"
    """The tool that installs containerd and the kubelet; "none" if they are downloaded or are in the image."""
    lacks: tuple[str, ...] = ()
    """Interpreters that its images do not have, though those of the other families do."""
    root_device: str = ""
    """Device name of the first disk; empty if it depends on the image."""
    data_device: str = ""
    """Name of the disk that has the kubelet's directory, if that is not the first one."""
    disk_gib: int = 0
    """Size of the disk that has the kubelet's directory, unless a class maps it."""
    system_gib: int = 1
    """The space that other partitions take on that disk."""
    image_names: str = ""
    """Pattern that identifies this system in an image's name, or in the name of the image's SSM parameter."""
    only_here: str = ""
    """Pattern that matches only userData written for this system."""


AMI_FAMILIES: Final = (
    AmiFamily(
        "Bottlerocket",
        alias="bottlerocket",
        system="Bottlerocket for the cluster's minor version",
        published=AmiSource(
            parameters=("/aws/service/bottlerocket/aws-k8s-{kubernetes}/{x86_64}/{version}/image_id",),
            names=("bottlerocket-aws-k8s-*{version}-*",),
            latest=(LATEST,),
            kept="bottlerocket-aws-k8s-*",
        ),
        user_data="TOML",
        root_device=_XVDA,
        data_device=_XVDB,
        disk_gib=20,
        image_names="bottlerocket",
        only_here=r"(?m)^\s*\[settings[.\]]",
    ),
    AmiFamily(
        "Flatcar",
        alias="flatcar",
        system="Flatcar, {version}",
        published=AmiSource(
            owner="075585003325",
            names=("Flatcar-{version}-*hvm", "Flatcar-*-{version}-*hvm"),
            latest=("stable",),
            others=("beta", "lts"),
        ),
        user_data="Ignition",
        lacks=("python", "perl"),
        root_device=_XVDA,
        disk_gib=12,
        system_gib=6,  # two copies of /usr (github.com/flatcar/scripts, build_library/disk_layout.json)
        image_names="flatcar|coreos",
        only_here=r"(?s)^\s*\{.*\"ignition\"",
    ),
    # A subscription for Red Hat's own images is charged by the hour beside the instance, which no price list of ours
    # knows. So the alias means Rocky Linux; theirs are found by owner and name.
    AmiFamily(
        "RHEL",
        alias="rhel",
        system="Rocky Linux {version}",
        published=AmiSource(
            owner="792107900819",
            names=("Rocky-{version}-EC2-Base-*",),
            latest=("9",),
            others=("10",),
            cgroup_v2_from=9,
        ),
        user_data="cloud-init",
        package_manager="dnf",
        root_device=_SDA1,
        disk_gib=10,
        image_names="rocky|alma|rhel|red ?hat|centos",
        only_here=r"\b(rocky|almalinux|centos|subscription-manager|epel-release)\b|/etc/redhat-release",
    ),
    AmiFamily(
        "Ubuntu",
        alias="ubuntu",
        system="Ubuntu {version}",
        published=AmiSource(  # documentation.ubuntu.com/aws
            parameters=(
                "/aws/service/canonical/ubuntu/server/{version}/stable/current/{amd64}/hvm/ebs-gp3/ami-id",
                "/aws/service/canonical/ubuntu/server/{version}/stable/current/{amd64}/hvm/ebs-gp2/ami-id",
            ),
            names=("ubuntu/images/*-{version}-*",),
            latest=("24.04", "26.04", "22.04"),
            any_version=False,  # the LTS releases that the template is written for
        ),
        user_data="cloud-init",
        package_manager="apt",
        root_device=_SDA1,
        disk_gib=8,
        image_names="ubuntu|canonical",
        only_here=r"\bubuntu\b|\bsnap install\b|\badd-apt-repository\b|\bdo-release-upgrade\b",
    ),
    AmiFamily(
        "Debian",
        alias="debian",
        system="Debian {version}",
        published=AmiSource(  # wiki.debian.org/Cloud/AmazonEC2Image
            parameters=("/aws/service/debian/release/{version}/latest/{amd64}",),
            names=("debian-{version}-*",),
            latest=("13",),
            others=("12",),
            kept="debian-1*",
            cgroup_v2_from=11,
        ),
        user_data="cloud-init",
        package_manager="apt",
        root_device=_XVDA,
        disk_gib=8,
        image_names="debian",
        only_here=r"(?i)\bdebian\b(?!_frontend)|\bbackports\b",
    ),
    AmiFamily(
        "AL2023",
        alias="al2023",
        system="Amazon Linux 2023",
        published=AmiSource(  # docs.aws.amazon.com/linux/al2023; versions are those of the kernel
            parameters=("/aws/service/ami-amazon-linux-latest/al2023-ami-kernel-{version}-{x86_64}",),
            names=("al2023-ami-2*-{version}-*",),
            latest=("default",),
            kept="al2023-ami-2*",
        ),
        user_data="cloud-init",
        package_manager="dnf",
        root_device=_XVDA,
        disk_gib=8,
        image_names="al2023|amazon-linux-2023",
        only_here=r"amazon-linux|\bal2023\b|\bec2-user\b",
    ),
    AmiFamily("Custom", user_data="any"),
    AmiFamily("AL2", alias="al2", root_device=_XVDA, disk_gib=8),
    AmiFamily("Windows2019", alias="windows2019"),
    AmiFamily("Windows2022", alias="windows2022"),
    AmiFamily("Windows2025", alias="windows2025"),
)
"""Karpenter's families and Joinery's. An image of unknown family is matched against them in this order."""

BY_NAME: Final[Mapping[str, AmiFamily]] = {family.name: family for family in AMI_FAMILIES}
BY_ALIAS: Final[Mapping[str, AmiFamily]] = {family.alias: family for family in AMI_FAMILIES if family.alias}
if TYPE_CHECKING:
    FamilyName = str
else:
    FamilyName = Literal[tuple(BY_NAME)]
"""The values of ``spec.amiFamily``, which the CRD lists."""
SUPPORTED: Final = tuple(sorted(family.name for family in AMI_FAMILIES if family.user_data))
"""Values of ``spec.amiFamily`` whose machines can join."""
KNOWN_ALIASES: Final = tuple(
    sorted(
        f"{family.alias}@{version}"
        for family in AMI_FAMILIES
        if family.published is not None
        for version in (LATEST, *(() if family.published.any_version else family.published.latest))
    )
)
"""Aliases that can stand for an image; most families have further versions."""


def published(alias: str) -> tuple[AmiSource, str] | None:
    """Return the image source and the version for an alias such as ``ubuntu@24.04``; None if it is not supported."""
    name, _, version = alias.partition("@")
    version = version.removeprefix("v")
    family = BY_ALIAS.get(name)
    if family is None or family.published is None or not family.published.versions(version):
        return None
    return family.published, version


def cgroup_v1_fault(aliases: Iterable[str | None], kubernetes_minor: str) -> str:
    """Return an error message if one of the image aliases uses cgroup v1 and the kubelet refuses that; else "".

    ``kubernetes_minor`` is the kubelet's version, such as ``1.36``.
    """
    if int(kubernetes_minor.partition(".")[2]) < _CGROUP_V2_ONLY:
        return ""
    for alias in filter(None, aliases):
        source, version = published(alias) or (None, "")
        major = version.partition(".")[0]
        if source is not None and major.isdecimal() and int(major) < source.cgroup_v2_from:
            return (
                f"the images of {alias} have cgroup v1, on which the kubelet does not start from Kubernetes "
                f"1.{_CGROUP_V2_ONLY} on; use {alias.partition('@')[0]}@{source.latest[0]}"
            )
    return ""


def default_alias(family: str) -> str:
    """Return the image alias for a class that names no image, or "" if the family has no default image."""
    known = BY_NAME[family]
    return f"{known.alias}@{LATEST}" if known.published is not None else ""


def unsupported(family: str) -> str:
    """Return why nodes cannot run this family, or "" if they can."""
    return "" if family in SUPPORTED else f"{family} is not supported; use one of {', '.join(SUPPORTED)}"
