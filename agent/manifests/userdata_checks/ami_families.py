"""The operating systems that nodes can run, with one ``AmiFamily`` record for each value of ``spec.amiFamily``.

Joinery launches the distributions' own images and not those for EKS. So it must know where each is published, which
format of userData it reads, and how its disks are laid out. An *alias* such as ``ubuntu@24.04`` or ``ubuntu@latest``
selects a family's official image.

To add a family, add a record here and run `make generate`, which updates the CRD and the manual. If it installs
packages differently from the others, the userData templates need a section for it too.
"""

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Final, Literal

import msgspec

LATEST: Final = "latest"
_SDA1: Final = "/dev/sda1"
_XVDA: Final = "/dev/xvda"
_XVDB: Final = "/dev/xvdb"
_FIRST_MINOR_WITHOUT_CGROUP_V1: Final = 35
"""The first minor version of Kubernetes whose kubelet does not start on cgroup v1, unless failCgroupV1 is false."""


class AmiSource(msgspec.Struct, frozen=True):
    """Where a Linux distribution publishes its official AMIs: in public SSM parameters, or in its own AWS account.

    In ``names`` and ``parameters``, ``{version}`` is the version in an image alias such as ``ubuntu@24.04``. Only
    ``parameters`` may have three more placeholders. ``{kubernetes}`` is the cluster's minor version. ``{amd64}`` and
    ``{x86_64}`` both stand for the architecture: each becomes its own name on Intel and AMD, and arm64 on Graviton.
    """

    names: tuple[str, ...]
    """Patterns of the images' names, with EC2's wildcard *."""
    latest: tuple[str, ...]
    """The versions that ``latest`` stands for. The first one that has a published image is used."""
    other_versions: tuple[str, ...] = ()
    """Further versions that the documentation names."""
    any_version: bool = True
    """Whether an alias may name versions other than those in ``latest``."""
    parameters: tuple[str, ...] = ()
    """Names of the SSM parameters that hold the image ID. The first one that exists is used."""
    owner: str = ""
    """The publisher's AWS account, for distributions that have no SSM parameters."""
    pinned_name_pattern: str = ""
    """Name pattern of the images that still count as ``latest`` once they are pinned in an EC2NodeClass's status.

    If it is empty, only the images of the versions in ``latest`` count.
    """
    cgroup_v2_from: int = 0
    """The distribution's first major version that boots with cgroup v2, or 0 if versions are not checked for that."""

    def versions(self, version: str) -> tuple[str, ...]:
        """Return the versions that an alias's version stands for; empty if the version is not supported."""
        if version == LATEST:
            return self.latest
        is_supported = self.any_version or version in self.latest
        return (version,) if is_supported else ()

    def names_of(self, version: str) -> tuple[str, ...]:
        """Return the patterns of image names for an alias's version."""
        if version == LATEST and self.pinned_name_pattern:
            return (self.pinned_name_pattern,)
        patterns = []
        for release in self.versions(version):
            patterns += [name.format(version=release) for name in self.names]
        return tuple(patterns)

    def parameters_of(self, version: str, kubernetes: str) -> tuple[tuple[str, str], ...]:
        """Return the names of the SSM parameters that hold this version's AMI IDs, as (amd64, arm64) pairs.

        The preferred pair comes first. If ``kubernetes`` is empty, names that contain a Kubernetes version are left
        out.
        """
        templates = [name for name in self.parameters if kubernetes or "{kubernetes}" not in name]
        pairs = []
        for release in self.versions(version):
            for template in templates:
                amd64_name = template.format(version=release, kubernetes=kubernetes, amd64="amd64", x86_64="x86_64")
                arm64_name = template.format(version=release, kubernetes=kubernetes, amd64="arm64", x86_64="arm64")
                pairs.append((amd64_name, arm64_name))
        return tuple(pairs)


class AmiFamily(msgspec.Struct, frozen=True):
    """An operating system."""

    name: str
    """The value of ``spec.amiFamily``."""
    alias: str = ""
    """The part before the @ in an image alias."""
    display_name: str = ""
    """Readable name of the default image; ``{version}`` is the version that ``latest`` stands for."""
    published: AmiSource | None = None
    """Where its images are found; None if it has no image of its own that can join."""
    user_data: Literal["cloud-init", "Ignition", "TOML", "any", ""] = ""
    """The format of its userData. "any" means that the user decides it, and "" that its instances cannot join."""
    package_manager: Literal["apt", "dnf", "none"] = "none"
    """The tool that installs containerd and the kubelet; "none" if they are downloaded or are in the image."""
    missing_interpreters: tuple[str, ...] = ()
    """Interpreters that its images lack, though those of other families have them. "python" also covers python3."""
    root_device: str = ""
    """Device name of the first disk; empty if it depends on the image."""
    data_device: str = ""
    """Name of the disk that has the kubelet's directory, if that is not the first one."""
    disk_gib: int = 0
    """Size of the disk that has the kubelet's directory, unless an EC2NodeClass overrides it; 0 if it is unknown."""
    system_gib: int = 1
    """The space that other partitions take on that disk."""
    image_names: str = ""
    """Regular expression that recognizes this system in the name of an image or its SSM parameter, for an import."""
    user_data_pattern: str = ""
    """Regular expression that matches only userData written for this system, also for an import."""

    @property
    def can_join(self) -> bool:
        """Whether its instances can join a kubeadm cluster. Those of the families that exist only for EKS cannot."""
        return bool(self.user_data)

    @property
    def is_bottlerocket(self) -> bool:
        """Whether it is Bottlerocket, whose userData has settings and no scripts."""
        return self.user_data == "TOML"


AMI_FAMILIES: Final = (
    AmiFamily(
        "Bottlerocket",
        alias="bottlerocket",
        display_name="Bottlerocket for the cluster's minor version",
        published=AmiSource(
            parameters=("/aws/service/bottlerocket/aws-k8s-{kubernetes}/{x86_64}/{version}/image_id",),
            names=("bottlerocket-aws-k8s-*{version}-*",),
            latest=(LATEST,),
            pinned_name_pattern="bottlerocket-aws-k8s-*",
        ),
        user_data="TOML",
        root_device=_XVDA,
        data_device=_XVDB,
        disk_gib=20,
        image_names="bottlerocket",
        user_data_pattern=r"(?m)^\s*\[settings[.\]]",
    ),
    AmiFamily(
        "Flatcar",
        alias="flatcar",
        display_name="Flatcar, {version}",
        published=AmiSource(
            owner="075585003325",
            names=("Flatcar-{version}-*hvm", "Flatcar-*-{version}-*hvm"),
            latest=("stable",),
            other_versions=("beta", "lts"),
        ),
        user_data="Ignition",
        missing_interpreters=("python", "perl"),
        root_device=_XVDA,
        disk_gib=12,
        system_gib=6,  # two copies of /usr (github.com/flatcar/scripts, build_library/disk_layout.json)
        image_names="flatcar|coreos",
        user_data_pattern=r"(?s)^\s*\{.*\"ignition\"",
    ),
    # Red Hat's own images have an hourly subscription fee, which Joinery's prices do not include. So the alias means
    # Rocky Linux, and users select Red Hat's images by owner and name.
    AmiFamily(
        "RHEL",
        alias="rhel",
        display_name="Rocky Linux {version}",
        published=AmiSource(
            owner="792107900819",
            names=("Rocky-{version}-EC2-Base-*",),
            latest=("9",),
            other_versions=("10",),
            cgroup_v2_from=9,
        ),
        user_data="cloud-init",
        package_manager="dnf",
        root_device=_SDA1,
        disk_gib=10,
        image_names="rocky|alma|rhel|red ?hat|centos",
        user_data_pattern=r"\b(rocky|almalinux|centos|subscription-manager|epel-release)\b|/etc/redhat-release",
    ),
    AmiFamily(
        "Ubuntu",
        alias="ubuntu",
        display_name="Ubuntu {version}",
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
        user_data_pattern=r"\bubuntu\b|\bsnap install\b|\badd-apt-repository\b|\bdo-release-upgrade\b",
    ),
    AmiFamily(
        "Debian",
        alias="debian",
        display_name="Debian {version}",
        published=AmiSource(  # wiki.debian.org/Cloud/AmazonEC2Image
            parameters=("/aws/service/debian/release/{version}/latest/{amd64}",),
            names=("debian-{version}-*",),
            latest=("13",),
            other_versions=("12",),
            pinned_name_pattern="debian-1*",
            cgroup_v2_from=11,
        ),
        user_data="cloud-init",
        package_manager="apt",
        root_device=_XVDA,
        disk_gib=8,
        image_names="debian",
        user_data_pattern=r"(?i)\bdebian\b(?!_frontend)|\bbackports\b",
    ),
    AmiFamily(
        "AL2023",
        alias="al2023",
        display_name="Amazon Linux 2023",
        published=AmiSource(  # docs.aws.amazon.com/linux/al2023; versions are those of the kernel
            parameters=("/aws/service/ami-amazon-linux-latest/al2023-ami-kernel-{version}-{x86_64}",),
            names=("al2023-ami-2*-{version}-*",),
            latest=("default",),
            pinned_name_pattern="al2023-ami-2*",
        ),
        user_data="cloud-init",
        package_manager="dnf",
        root_device=_XVDA,
        disk_gib=8,
        image_names="al2023|amazon-linux-2023",
        user_data_pattern=r"amazon-linux|\bal2023\b|\bec2-user\b",
    ),
    AmiFamily("Custom", user_data="any"),
    # These exist only for EKS. They are listed so that a manifest from Karpenter gets a clear message.
    AmiFamily("AL2", alias="al2", root_device=_XVDA, disk_gib=8),
    AmiFamily("Windows2019", alias="windows2019"),
    AmiFamily("Windows2022", alias="windows2022"),
    AmiFamily("Windows2025", alias="windows2025"),
)
"""Karpenter's families and Joinery's. An image of unknown family is matched against them in this order."""

BY_NAME: Final[Mapping[str, AmiFamily]] = {family.name: family for family in AMI_FAMILIES}
BY_ALIAS: Final[Mapping[str, AmiFamily]] = {family.alias: family for family in AMI_FAMILIES if family.alias}
if TYPE_CHECKING:  # type checkers cannot evaluate a computed Literal
    FamilyName = str
else:
    FamilyName = Literal[tuple(BY_NAME)]
"""The values of ``spec.amiFamily``, which the CRD lists."""
SUPPORTED: Final = tuple(sorted(family.name for family in AMI_FAMILIES if family.can_join))
"""Values of ``spec.amiFamily`` whose instances can join."""


def _known_aliases() -> tuple[str, ...]:
    aliases = []
    for family in AMI_FAMILIES:
        source = family.published
        if source is None:
            continue
        aliases.append(f"{family.alias}@{LATEST}")
        if not source.any_version:
            aliases += [f"{family.alias}@{version}" for version in source.latest]
    return tuple(sorted(aliases))


KNOWN_ALIASES: Final = _known_aliases()
"""Aliases that are known to select an image. Most families accept further versions."""


def family_of_alias(alias: str) -> AmiFamily:
    """Return the family of a validated alias such as ``ubuntu@24.04``. Raises ``KeyError`` for an unknown family."""
    return BY_ALIAS[alias.partition("@")[0]]


def resolve_ami_alias(alias: str) -> tuple[AmiSource, str] | None:
    """Return the image source and the version for an alias such as ``ubuntu@24.04``; None if it is not supported."""
    name, _, version = alias.partition("@")
    version = version.removeprefix("v")
    family = BY_ALIAS.get(name)
    if family is None or family.published is None or not family.published.versions(version):
        return None
    return family.published, version


def find_cgroup_v1_problem(aliases: Iterable[str | None], kubernetes_minor: str) -> str:
    """Return an error message if an alias selects images with cgroup v1, which this kubelet rejects; otherwise "".

    ``kubernetes_minor`` is the kubelet's version, such as ``1.36``.
    """
    minor = int(kubernetes_minor.partition(".")[2])
    if minor < _FIRST_MINOR_WITHOUT_CGROUP_V1:
        return ""
    for alias in aliases:
        if not alias:
            continue
        source_and_version = resolve_ami_alias(alias)
        if source_and_version is None:
            continue
        source, version = source_and_version
        major = version.partition(".")[0]
        if major.isdecimal() and int(major) < source.cgroup_v2_from:
            return (
                f"the images of {alias} use cgroup v1, on which the kubelet of Kubernetes "
                f"1.{_FIRST_MINOR_WITHOUT_CGROUP_V1} and later does not start; use "
                f"{alias.partition('@')[0]}@{source.latest[0]}"
            )
    return ""


def default_alias(family: str) -> str:
    """Return the alias for an EC2NodeClass that names no image, or "" if the family has no default image."""
    record = BY_NAME[family]
    return f"{record.alias}@{LATEST}" if record.published is not None else ""


def find_unsupported_family_problem(family: str) -> str:
    """Return why nodes cannot run this family, or "" if they can."""
    return "" if family in SUPPORTED else f"{family} is not supported; use one of {', '.join(SUPPORTED)}"
