"""Starts a cluster with Joinery for a person, who uses it from another terminal."""

import math
import shlex

from tests.real.nodes import aws, images, isolation
from tests.real.nodes.cluster import OWN_CREDENTIALS, start

with start(workers=2) as cluster:
    cluster.install()
    cluster.import_workers()
    folder = isolation.own_folder()
    quoted = shlex.quote(str(folder))
    kubectl = shlex.quote(f"{images.kubernetes(images.KUBERNETES)}/root/usr/bin/kubectl")
    (folder / "admin.conf").write_text(cluster.run("cat $KUBECONFIG"))
    scripts = {
        "kubectl": f'exec {quoted}/enter {kubectl} --kubeconfig {quoted}/admin.conf --cache-dir {quoted}/cache "$@"',
        "on": f'node=$1; shift; exec {quoted}/enter {quoted}/machines/"$node"/enter "$@"',
        "joinery": f'exec {quoted}/on control-plane {OWN_CREDENTIALS} joinery "$@"',
    }
    for name, text in scripts.items():
        isolation.write_script(folder / name, text)
    print(f"""
The cluster is up, and Joinery runs on its control plane. As root in another terminal:

  export PATH={quoted}:$PATH
  kubectl create deployment big --image {images.APP} --replicas 3 -- sleep infinity
  kubectl set resources deployment big --requests cpu=1
  joinery status
  on control-plane journalctl -u joinery
  enter curl {aws.URL}/_instances

Ctrl-C stops the cluster and removes everything.
""")
    cluster.wait("Ctrl-C", lambda: False, seconds=math.inf)
