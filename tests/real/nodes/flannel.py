"""Builds Flannel, the default pod network of the Terraform modules, from its Go module.

The images have the names that Flannel's own manifest gives them, and machines pull them from `mirror.py`.
"""

import re
from pathlib import Path

from tests.real.nodes import images
from tests.real.nodes.commands import run

VERSION = "0.27.4"
NAMESPACE = "kube-flannel"
# Flannel's CNI plugin is a separate project. Like the real one, this stand-in hands over to the bridge plugin, and
# cannot add a pod before flanneld has written the node's subnet.
_CNI_PLUGIN = r"""#!/bin/bash
lease=/run/flannel/subnet.env
if [ "$CNI_COMMAND" = VERSION ]; then
  exec /opt/cni/bin/bridge
elif [ -f $lease ]; then
  source $lease
  addresses='{"type": "host-local", "dataDir": "/run/ipam", "subnet": "'${FLANNEL_SUBNET/.1\//.0/}'"}'
  printf '{"cniVersion": "0.3.1", "name": "cbr0", "type": "bridge", "mtu": %s, "ipam": %s,
    "hairpinMode": true, "isDefaultGateway": true}' "$FLANNEL_MTU" "$addresses" | /opt/cni/bin/bridge
elif [ "$CNI_COMMAND" != DEL ]; then
  echo '{"code": 999, "msg": "open '$lease': no such file or directory"}'
  exit 1
fi
"""


@images.cached(VERSION)
def flannel_release(folder: Path) -> None:
    """Compile `flanneld`, and copy its manifest `kube-flannel.yml`. Two backends that need C or an SDK are left out."""
    module = f"github.com/flannel-io/flannel@v{VERSION}"
    script = f"""export CGO_ENABLED=0 GOTOOLCHAIN=local GOFLAGS=-buildvcs=false
        go mod download {module}
        cp -r "$(go env GOMODCACHE)/{module}" module && chmod -R u+w module && cd module
        sed -i '/backend.udp"/d; /backend.tencentvpc"/d' main.go
        go build -trimpath -gcflags 'all=-N -l -dwarf=false' -ldflags '-s -w' -o ../flanneld
        cd .. && cp module/Documentation/kube-flannel.yml . && rm -r module"""
    run("bash", "-euc", script, cwd=folder)


@images.cached(flannel_release, images.debian, images.OciLayout, VERSION, _CNI_PLUGIN)
def flannel_images(folder: Path) -> None:
    """Put the images that the manifest names into the folder, in the OCI's format."""
    script = f"""install -D '{flannel_release()}/flanneld' root/opt/bin/flanneld
        install /dev/stdin root/flannel
        tar -C root -cf layer.tar . && rm -r root"""
    run("bash", "-euc", script, stdin=_CNI_PLUGIN, cwd=folder)
    layout = images.OciLayout(folder)
    layers = layout.add_layer(images.debian() / "debian.tar"), layout.add_layer(folder / "layer.tar")
    (folder / "layer.tar").unlink()
    for name in sorted(set(re.findall(r"image: (\S+)", manifest()))):
        layout.add_image(name, *layers)


def manifest() -> str:
    """Return Flannel's own manifest, whose range of pod addresses is 10.244.0.0/16."""
    return (flannel_release() / "kube-flannel.yml").read_text()
