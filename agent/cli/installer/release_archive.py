"""Packs the running copy of Joinery, so that `joinery install` can send it to a control-plane node.

The user may have installed Joinery with pip or may run it from a Git clone, and need not have a release archive or
build tools. So this module rebuilds the wheel from the package's own files, and wraps it in a tar.gz with install.sh.

The wheel must be reproducible. A node identifies a release by the wheel's checksum, so if the same code gave other
bytes on a colleague's computer, the colleague's run would restart the daemons for nothing.
"""

import base64
import hashlib
import io
import tarfile
import tomllib
import zipfile
from collections.abc import Iterator, Mapping
from importlib.metadata import requires
from pathlib import Path
from typing import Final

import agent

WHEEL_NAME: Final = f"joinery_agent-{agent.__version__}-py3-none-any.whl"
"""The wheel's file name."""
_HOST_FILES_PREFIX: Final = "agent/host/"
"""The directory in the wheel that has install.sh, and the files that this script expects next to itself."""
_DIST_INFO: Final = f"joinery_agent-{agent.__version__}.dist-info"
_EXCLUDED_PATTERNS: Final = (".*", "__pycache__", "*.tfstate*", "*.tfvars")
"""Files that Python, an editor or Terraform leaves in a clone. Terraform's files can contain secrets."""


def build_wheel(package: Path = Path(agent.__file__).parent) -> bytes:
    """Return the package as a wheel, with the same bytes however it was installed. Raises ``OSError``."""
    files = {name: path.read_bytes() for name, path in sorted(_package_files(package))}
    for name, text in _metadata_files().items():
        files[f"{_DIST_INFO}/{name}"] = text.encode()
    # The wheel format requires RECORD to list every file with its hash and size, and itself without them.
    record = "".join(f'"{name}",sha256={_record_hash(content)},{len(content)}\n' for name, content in files.items())
    files[f"{_DIST_INFO}/RECORD"] = f"{record}{_DIST_INFO}/RECORD,,\n".encode()

    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as wheel:  # not compressed, because versions of zlib give different bytes
        for name, content in files.items():
            wheel.writestr(zipfile.ZipInfo(name), content)  # a ZipInfo has a fixed date instead of the current time
    return buffer.getvalue()


def build_archive(wheel: bytes, extra_files: Mapping[str, bytes]) -> bytes:
    """Return a tar.gz like that of `make bundle`: install.sh, its files and the wheel, plus ``extra_files`` by name."""
    files = {}
    with zipfile.ZipFile(io.BytesIO(wheel)) as wheel_zip:
        for name in wheel_zip.namelist():
            if name.startswith(_HOST_FILES_PREFIX):
                files[name.removeprefix(_HOST_FILES_PREFIX)] = wheel_zip.read(name)
    files[WHEEL_NAME] = wheel
    files.update(extra_files)

    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w:gz", compresslevel=1) as tar:
        for name, content in files.items():
            member = tarfile.TarInfo(name)
            member.size = len(content)
            tar.addfile(member, io.BytesIO(content))
    return buffer.getvalue()


def _metadata_files() -> dict[str, str]:
    """Return the text of each .dist-info file, by name. The installed ones vary with the build tool's version."""
    requirements = sorted(requires("joinery-agent") or ())
    requires_dist = "".join(f"Requires-Dist: {requirement}\n" for requirement in requirements)
    return {
        "METADATA": f"Metadata-Version: 2.1\nName: joinery-agent\nVersion: {agent.__version__}\n{requires_dist}",
        "WHEEL": "Wheel-Version: 1.0\nGenerator: joinery\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        "entry_points.txt": "[console_scripts]\njoinery = agent.cli:main\n",
    }


def _package_files(package: Path) -> Iterator[tuple[str, Path]]:
    """Yield the name in the wheel and the path on disk of each file that belongs in the wheel."""
    targets_by_source = {package.name: "agent"}
    is_clone = not (package / "host/install.sh").exists()
    if is_clone:
        # In a clone, files such as install.sh are outside the package. pyproject.toml says where a build puts them.
        project = tomllib.loads((package.parent / "pyproject.toml").read_text(encoding="utf-8"))
        targets_by_source |= project["tool"]["hatch"]["build"]["targets"]["wheel"]["force-include"]

    for source, target in targets_by_source.items():
        root = package.parent / source
        paths = [root] if root.is_file() else root.rglob("*")
        for path in paths:
            relative_path = path.relative_to(root)
            if path.is_file() and not _is_excluded(relative_path):
                yield (target / relative_path).as_posix(), path


def _is_excluded(relative_path: Path) -> bool:
    """Return whether the file, or any directory on its path, matches one of ``_EXCLUDED_PATTERNS``."""
    for part in relative_path.parts:
        if any(Path(part).match(pattern) for pattern in _EXCLUDED_PATTERNS):
            return True
    return False


def _record_hash(content: bytes) -> str:
    """Return the SHA-256 hash as a wheel's RECORD file has it: URL-safe base64 without padding."""
    return base64.urlsafe_b64encode(hashlib.sha256(content).digest()).rstrip(b"=").decode()
