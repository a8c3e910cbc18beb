"""Serves the container images and Kubernetes' packages of `images.py` and its siblings to the machines."""

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import unquote, urlsplit

from tests.real.nodes import flannel, images, metrics_server
from tests.real.nodes.isolation import GATEWAY

URL = f"http://{GATEWAY}"
_BLOBS = "containerd/io.containerd.content.v1.content/blobs"
_COMPILED = {"flannel-io": flannel.flannel_images, "metrics-server": metrics_server.metrics_server_image}
"""The images that need Go, by the first part of their name. Only the stories that pull them need them built."""


class _Handler(SimpleHTTPRequestHandler):
    def handle(self) -> None:
        with suppress(ConnectionError):  # containerd may hang up during a download
            super().handle()

    def translate_path(self, path: str) -> str:
        """Return the file for a URL's path, or "" if there is none."""
        folder = images.kubernetes(images.KUBERNETES)
        match Path(unquote(urlsplit(path).path)).parts[1:]:
            case ("v2", project, name, "manifests" | "blobs", reference) if project in _COMPILED:
                folder = _COMPILED[project]()
                digest = _digests(folder).get(f"{project}/{name}:{reference}", reference)
                return f"{folder}/blobs/{digest.replace('sha256:', 'sha256/')}"
            case ("v2", *repository, "manifests" | "blobs", reference):
                digest = _digests(folder).get(f"{'/'.join(repository)}:{reference}", reference)
                return f"{folder}/{_BLOBS}/{digest.replace('sha256:', 'sha256/')}"
            case ("core:", "stable:", minor, "deb", name) if f"v{images.KUBERNETES}".startswith(f"{minor}."):
                return str(images.apt_repository(images.KUBERNETES) / name)
        return ""

    def guess_type(self, _: object) -> str:
        return images.MANIFEST if "/manifests/" in self.path else "application/octet-stream"

    def log_message(self, *_: object) -> None:
        """Keep requests out of the tests' output."""


def _digests(folder: Path) -> dict[str, str]:
    """Return the digest of each image, by its name without the registry."""
    listed = json.loads((folder / "index.json").read_text())["manifests"]
    return {image["annotations"]["io.containerd.image.name"].partition("/")[2]: image["digest"] for image in listed}


@contextmanager
def serving() -> Iterator[None]:
    with ThreadingHTTPServer((GATEWAY, 80), _Handler) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield
        finally:
            server.shutdown()
