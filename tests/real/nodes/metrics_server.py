"""Builds metrics-server from its Go module, in the version that docs/workloads/memory.md installs.

The image has the name that the release's manifest gives it, and machines pull it from `mirror.py`.
"""

from pathlib import Path

from tests.real.nodes import images
from tests.real.nodes.commands import run

VERSION = "0.7.2"
MANIFEST_URL = f"https://github.com/kubernetes-sigs/metrics-server/releases/download/v{VERSION}/components.yaml"


@images.cached(VERSION)
def metrics_server_release(folder: Path) -> None:
    """Compile `metrics-server`, and render `components.yaml` as its Makefile does for a release."""
    module = f"sigs.k8s.io/metrics-server@v{VERSION}"
    kubectl = images.kubernetes(images.KUBERNETES) / "root/usr/bin/kubectl"
    script = f"""export CGO_ENABLED=0 GOTOOLCHAIN=local GOFLAGS=-buildvcs=false
        go mod download {module}
        cd "$(go env GOMODCACHE)/{module}"
        go build -trimpath -gcflags 'all=-N -l -dwarf=false' -ldflags '-s -w' -o '{folder}' ./cmd/metrics-server
        '{kubectl}' kustomize manifests/overlays/release >'{folder}/components.yaml'"""
    run("bash", "-euc", script, cwd=folder)


@images.cached(metrics_server_release, images.OciLayout, VERSION)
def metrics_server_image(folder: Path) -> None:
    """Put the image into the folder, in the OCI's format."""
    layer = folder / "layer.tar"
    run("tar", "-C", metrics_server_release(), "--mode=755", "-cf", layer, "metrics-server")
    layout = images.OciLayout(folder)
    name = f"registry.k8s.io/metrics-server/metrics-server:v{VERSION}"
    layout.add_image(name, layout.add_layer(layer), Entrypoint=["/metrics-server"])
    layer.unlink()


def manifest() -> str:
    """Return the file that is published at ``MANIFEST_URL``."""
    return (metrics_server_release() / "components.yaml").read_text()
