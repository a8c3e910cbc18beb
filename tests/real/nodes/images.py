"""Builds the machines' disk and the container images, from Debian's and conda-forge's programs. Nothing is compiled.

Each part is cached outside the tree, under a name that includes a digest of its recipe.
"""

import hashlib
import inspect
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from functools import cache, wraps
from pathlib import Path

from agent.try_node.probe_pods import PROBE_IMAGE as BUSYBOX
from tests.real.machine import packages

KUBERNETES, OLDER_KUBERNETES = "1.34.3", "1.33.4"
PREVIOUS_RELEASE = "9a71c851"
"""The commit of the release from which an upgrade of Joinery is tested."""
LAST_RELEASE_ON_SYSTEM_PYTHON = "b58ee012"
"""The commit of 0.12.0. Later releases bring their own Python."""
ETCD_TAG = "3.5.16-0"
APP, NGINX = "registry.test/app:1", "registry.test/nginx:1"
"""Both are Debian with bash, nginx and Redis. The second is stopped by SIGQUIT, as nginx's own image is."""
PAUSE = "registry.test/pause:1"
MANIFEST = "application/vnd.oci.image.manifest.v1+json"
ROOT = Path(__file__).resolve().parents[3]
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "joinery/nodes"
CONDA = "micromamba create --quiet --yes --override-channels --channel conda-forge --prefix ./conda"
PYTHON = (ROOT / ".python-version").read_text().strip()
PACKAGE_SOURCES = {
    "etc/pip.conf": "[install]\nno-index = yes\nfind-links = /shared/wheels\ncompile = no\n",
    "etc/uv/uv.toml": (
        'no-index = true\nfind-links = ["/shared/wheels"]\npython-downloads-json-url = "/shared/wheels/pythons.json"\n'
    ),
}
"""The files that lead a machine's pip and uv to ``python_packages``."""
_LOCKS = (ROOT / "requirements-runtime.lock", ROOT / "requirements-uv.lock")
_FOR_MACHINES = (
    "--quiet --disable-pip-version-check --only-binary=:all: "
    "--platform manylinux_2_28_x86_64 --platform manylinux2014_x86_64"
)


def cached(*inputs: object) -> Callable[[Callable[..., None]], Callable[..., Path]]:
    """Turn a recipe that fills a folder into a function that returns the folder, and builds it if it is missing.

    ``inputs`` are the values, functions and other recipes on which the result depends.
    """

    def decorate(recipe: Callable[..., None]) -> Callable[..., Path]:
        sources = [inspect.getsource(part) if callable(part) else part for part in (recipe, *inputs)]
        digest = hashlib.sha256(repr(sources).encode()).hexdigest()[:12]

        @cache
        @wraps(recipe)
        def built(*arguments: str) -> Path:
            folder = CACHE / "-".join((recipe.__name__, *arguments, digest))
            if not folder.exists():
                print(f"building {folder}", flush=True)
                partial = folder.with_name(f"{folder.name}.partial")
                shutil.rmtree(partial, ignore_errors=True)
                partial.mkdir(parents=True)
                recipe(partial, *arguments)
                partial.rename(folder)
            return folder

        return built

    return decorate


def _run(folder: Path, script: str) -> None:
    """Run a script whose mounts and processes end with it."""
    alone = ["unshare", "--mount", "--pid", "--fork", "--mount-proc", "--kill-child"]
    command = [*alone, "bash", "-euo", "pipefail", "-c", f"{script}\nexit"]
    subprocess.run(command, cwd=folder, stdin=subprocess.DEVNULL, umask=0o022, check=True)


@cached()
def debian(folder: Path) -> None:
    """Install Debian 12 in `root`, and pack the part that containers need as `debian.tar`."""
    wanted = (
        "systemd systemd-sysv dbus procps curl openssl ca-certificates python3-venv iproute2 iptables conntrack "
        "containerd runc containernetworking-plugins haproxy nginx-light redis-server"
    )
    _run(
        folder,
        f"""mmdebstrap --quiet --variant=apt --include='{wanted}' --dpkgopt=force-unsafe-io \
          --dpkgopt=path-exclude=/usr/share/{{doc,locale}}/'*' bookworm root
        tar -C root -cf debian.tar --exclude=./{{dev/'*',var/lib/dpkg,usr/share,usr/bin/{{'containerd*',ctr,runc}}}} \
          --exclude=./usr/lib/{{cni,systemd,'python*','*/gconv','*/perl*'}} .""",
    )


@cached()
def addons(folder: Path) -> None:
    """Pack etcd, CoreDNS and busybox as layers. Debian 12's and conda-forge's etcd are too old for Kubernetes."""
    _run(
        folder,
        f"""mmdebstrap --quiet --variant=extract --include=etcd-server,busybox-static trixie root
        tar -C root -cf etcd.tar usr/bin/etcd
        mkdir -p box/bin && cp root/usr/bin/busybox box/bin && chroot box /bin/busybox --install -s /bin
        tar -C box -cf busybox.tar .
        {CONDA} coredns=1.8.4
        tar -C conda --transform s,^,usr/, -chf coredns.tar bin/coredns
        rm -r root box conda""",
    )


class OciLayout:
    """A folder of container images in the OCI's format."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._manifests: list[dict] = []
        (folder / "blobs/sha256").mkdir(parents=True)
        (folder / "oci-layout").write_text('{"imageLayoutVersion": "1.0.0"}')

    def add_layer(self, archive: Path) -> dict:
        return self._add_blob("application/vnd.oci.image.layer.v1.tar", archive.read_bytes())

    def add_image(self, name: str, *layers: dict, **settings: object) -> None:
        config = {
            "architecture": "amd64",
            "os": "linux",
            "config": {"Env": ["PATH=/usr/sbin:/usr/bin:/bin"], **settings},
            "rootfs": {"type": "layers", "diff_ids": [layer["digest"] for layer in layers]},
        }
        stored = self._add_blob("application/vnd.oci.image.config.v1+json", json.dumps(config).encode())
        manifest = {"schemaVersion": 2, "mediaType": MANIFEST, "config": stored, "layers": layers}
        stored = self._add_blob(MANIFEST, json.dumps(manifest).encode())
        self._manifests.append(stored | {"annotations": {"io.containerd.image.name": name}})
        (self._folder / "index.json").write_text(json.dumps({"schemaVersion": 2, "manifests": self._manifests}))

    def _add_blob(self, media_type: str, content: bytes) -> dict:
        digest = hashlib.sha256(content).hexdigest()
        (self._folder / "blobs/sha256" / digest).write_bytes(content)
        return {"mediaType": media_type, "digest": f"sha256:{digest}", "size": len(content)}


@cached(debian, addons, OciLayout, APP, NGINX, PAUSE, BUSYBOX, ETCD_TAG)
def kubernetes(folder: Path, version: str) -> None:
    """Put a node's programs in `root`, all images unpacked in `containerd`, and the list of them in `index.json`."""
    _run(folder, f"{CONDA} kubernetes-{{server,node,client}}={version}")
    listing = [folder / "conda/bin/kubeadm", "config", "images", "list", "--kubernetes-version", version]
    names = {Path(name).name.partition(":")[0]: name for name in subprocess.check_output(listing, text=True).split()}
    layout = OciLayout(folder / "layout")
    base, busybox = layout.add_layer(debian() / "debian.tar"), layout.add_layer(addons() / "busybox.tar")
    layout.add_image(APP, base)
    layout.add_image(NGINX, base, StopSignal="SIGQUIT")
    layout.add_image(BUSYBOX, busybox)
    pause = '[ "$0" = -v ] || { trap exit TERM; sleep infinity & wait; }'  # `kubeadm upgrade` runs it with -v
    for name in (PAUSE, names["pause"]):
        layout.add_image(name, busybox, Entrypoint=["sh", "-c", pause])
    layout.add_image(f"registry.k8s.io/etcd:{ETCD_TAG}", base, layout.add_layer(addons() / "etcd.tar"))
    layout.add_image(names["coredns"], base, layout.add_layer(addons() / "coredns.tar"), Entrypoint=["coredns"])
    for program in ("kube-apiserver", "kube-controller-manager", "kube-scheduler", "kube-proxy"):
        _run(folder, f"tar -C conda --transform s,^,usr/local/, -chf layer.tar bin/{program}")
        path = "PATH=/usr/local/bin:/usr/sbin:/usr/bin"
        layout.add_image(names[program], base, layout.add_layer(folder / "layer.tar"), Env=[path])
    _run(
        folder,
        f"""install -D -t root/usr/bin conda/bin/{{kubeadm,kubelet,kubectl}}
        mount -t tmpfs tmpfs /run
        echo 'version = 2
          disabled_plugins = ["io.containerd.grpc.v1.cri", "io.containerd.internal.v1.opt"]' >/run/toml
        PATH='{debian()}/root/usr/bin':$PATH unshare --net containerd -c /run/toml -l fatal --root "$PWD/containerd" &
        until [ -S /run/containerd/containerd.sock ]; do kill -0 $!; sleep 0.1; done
        (cd layout && tar -c *) | '{debian()}/root/usr/bin/ctr' -n k8s.io images import - >/dev/null
        kill $! && wait
        mv layout/index.json . && rm -r conda layout layer.tar""",
    )


@cached(kubernetes)
def apt_repository(folder: Path, version: str) -> None:
    """Make a signed repository with a node's programs, from which a machine with older ones upgrades."""
    for program in (kubernetes(version) / "root/usr/bin").iterdir():
        packages.deb(folder, program.name, f"{version}-1.1", files={f"usr/bin/{program.name}": program})
    packages.index(folder)


def _download_wheels(folder: Path, *locks: Path) -> None:
    """Download the packages of these locks into `wheels`. `venv` has pip, which uv's lacks."""
    _run(
        folder,
        f"""'{sys.executable}' -m venv venv
        venv/bin/python -m pip download {_FOR_MACHINES} --python-version {PYTHON} --no-deps --require-hashes \
          {" ".join(f"-r '{lock}'" for lock in locks)} -d wheels""",
    )


@cached(PYTHON)
def python_archive(folder: Path) -> None:
    """Pack conda-forge's Python as uv expects it. It stands in for uv's own download."""
    _run(
        folder,
        f"""{CONDA} python={PYTHON}
        conda/bin/python -c 'import platform; print(platform.python_version(), end="")' >version
        tar -C conda --exclude=__pycache__ --exclude='*.a' --transform 's,^,python/,S' -c bin lib |
          gzip -1 >python.tar.gz
        rm -r conda""",
    )


def python_downloads(url: str) -> str:
    """Return a list of Pythons for uv's `python-downloads-json-url`, with only that archive, at this address."""
    version = (python_archive() / "version").read_text()
    entry = {
        "name": "cpython",
        "arch": {"family": "x86_64", "variant": None},
        "os": "linux",
        "libc": "gnu",
        **dict(zip(("major", "minor", "patch"), map(int, version.split(".")), strict=True)),
        "prerelease": "",
        "url": url,
        "sha256": hashlib.sha256((python_archive() / "python.tar.gz").read_bytes()).hexdigest(),
        "variant": None,
    }
    return json.dumps({f"cpython-{version}-linux-x86_64-gnu": entry})


def _download_install_files(folder: Path, *locks: Path) -> None:
    """Put all that install.sh downloads into `wheels`. Machines with ``PACKAGE_SOURCES`` find it in /shared/wheels."""
    _download_wheels(folder, *locks)
    shutil.copy(python_archive() / "python.tar.gz", folder / "wheels")
    (folder / "wheels/pythons.json").write_text(python_downloads("file:///shared/wheels/python.tar.gz"))


_INSTALL_RECIPES = (_download_install_files, _download_wheels, python_archive, python_downloads, PYTHON)


@cached(*_INSTALL_RECIPES, *(lock.read_text() for lock in _LOCKS))
def python_packages(folder: Path) -> None:
    """Provide the `wheels` of this tree."""
    _download_install_files(folder, *_LOCKS)


@cached(debian)
def debian_packages(folder: Path, *wanted: str) -> None:
    """Download these packages, and those that they need beside the machines' Debian, for `dpkg -i`."""
    _run(
        folder,
        f"""mkdir -p lists/partial partial
        apt=(apt-get -qq -o Dir::State::Lists="$PWD/lists" -o Dir::Cache="$PWD" -o Dir::Cache::Archives="$PWD" \
          -o Dir::State::Status='{debian()}/root/var/lib/dpkg/status' -o APT::Sandbox::User=root \
          -o Dir::Etc::SourceList='{debian()}/root/etc/apt/sources.list' -o Dir::Etc::SourceParts=/dev/null)
        "${{apt[@]}}" update
        "${{apt[@]}}" install --download-only --no-install-recommends {" ".join(wanted)}
        rm -r lists partial""",
    )


@cached(debian_packages)
def security_updates(folder: Path) -> None:
    """Put what installs automatic updates in `programs`, and a source of updates in `security`.

    The updates are Debian's own packages of OpenSSL, containerd and systemd, with `+fix1` behind their versions.
    """
    updated = "openssl libssl3 containerd systemd systemd-sysv libsystemd0 libsystemd-shared"
    _run(
        folder,
        f"""mkdir programs security
        cp '{debian_packages("unattended-upgrades", "needrestart")}'/*.deb programs
        for deb in '{debian_packages("--reinstall", *updated.split())}'/*.deb; do
          dpkg-deb -R "$deb" tree && version=$(dpkg-deb -f "$deb" Version)
          sed -i "/^Version:/s/$/+fix1/; s/(= $version)/(= $version+fix1)/g" tree/DEBIAN/control
          file=$(dpkg-deb -f "$deb" Package).deb
          dpkg-deb -Znone -b tree "security/$file" >/dev/null && rm -r tree
          (cd security; dpkg-deb -f "$file"; echo "Filename: $file"; echo "Size: $(stat -c %s "$file")"
           echo "SHA256: $(sha256sum <"$file" | cut -c -64)"; echo) >>security/Packages
        done
        cd security
        printf '%s\\n' 'Origin: Debian' 'Label: Debian-Security' 'Codename: bookworm-security' "Date: $(date -Ru)" \
          SHA256: " $(sha256sum <Packages | cut -c -64) $(stat -c %s Packages) Packages" >Release""",
    )


@cached()
def aws_command_line(folder: Path) -> None:
    """Install the AWS command line in `conda`. Debian 12's is too old to obey AWS_ENDPOINT_URL."""
    _run(folder, f"{CONDA} awscli=2")


@cached(python_packages, (ROOT / "requirements-sandbox.lock").read_text())
def laptop_packages(folder: Path) -> None:
    """Download what `uv tool install` of a clone takes from a package index."""
    download = f"'{python_packages()}/venv/bin/python' -m pip download {_FOR_MACHINES} --python-version {PYTHON} -d ."
    _run(
        folder,
        f"""{download} --no-deps --require-hashes -r '{ROOT}/requirements-sandbox.lock'
        {download} hatchling""",
    )


def make_bundle(target: Path, tree: Path = ROOT) -> None:
    """Bundle a source tree as `make bundle` does, and copy the archive to ``target``."""
    environment = os.environ | {"PYTHON": f"{python_packages()}/venv/bin/python", "PIP_DISABLE_PIP_VERSION_CHECK": "1"}
    said = subprocess.check_output([tree / ".ci/bundle"], env=environment, text=True)
    shutil.copy(tree / said.split()[0], target)


@cached(make_bundle)
def release_bundle(folder: Path, commit: str) -> None:
    """Unpack a release from the history of this clone into `tree`, and make its `bundle.tar.gz`."""
    _run(folder, f"git -C '{ROOT}' archive --prefix tree/ {commit} | tar -x")
    make_bundle(folder / "bundle.tar.gz", folder / "tree")


@cached(PREVIOUS_RELEASE, release_bundle, *_INSTALL_RECIPES)
def previous_release(folder: Path) -> None:
    """Provide the previous release's `bundle.tar.gz` and its `wheels`."""
    release = release_bundle(PREVIOUS_RELEASE)
    shutil.copy(release / "bundle.tar.gz", folder)
    _download_install_files(folder, *(release / "tree" / lock.name for lock in _LOCKS))
