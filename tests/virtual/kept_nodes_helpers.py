"""Helpers that test_kept_nodes.py shares with other tests."""

from agent.model import names
from tests.virtual.models.api_server import NODES, PODS, stamp
from tests.virtual.models.jobs import Work


class Story:
    """A running daemon with a pool of the given on-demand types."""

    def __init__(self, world, types=("t3.xlarge",), pool=None, **template):
        allowed = {names.INSTANCE_TYPE: list(types), names.CAPACITY_TYPE: ["on-demand"]}
        rules = [{"key": key, "operator": "In", "values": values} for key, values in allowed.items()]
        world.template(requirements=rules, **template)
        world.pool(**({"limits": {"cpu": 100}} | (pool or {})))
        world.start("one")
        world.run(200 if pool and "replicas" in pool else 20)
        self.world, self.work = world, Work(world.fibers, world.cluster)

    def deploy(self, name, replicas, **about):
        self.world.components.deploy(name, replicas, **about)
        self.world.run(200)

    def submit(self, owner, seconds, **about):
        self.work.submit(owner, seconds, **about)
        self.world.run(200)

    def node_of(self, prefix):
        pods = self.world.cluster.items(PODS)
        return next(pod["spec"].get("nodeName") for pod in pods if pod["metadata"]["name"].startswith(prefix))

    def node(self, name):
        return self.world.cluster.get(f"/{NODES}/{name}")

    def report(self, name, kind="AcceleratedHardwareReady", status="False", reason="NvidiaXID79Error"):
        found = {
            "type": kind,
            "status": status,
            "reason": reason,
            "lastTransitionTime": stamp(self.world.cluster.now()),
        }
        others = [one for one in self.node(name)["status"]["conditions"] if one["type"] != kind]
        self.world.cluster.change(f"/{NODES}/{name}", {"status": {"conditions": [*others, found]}})

    def plan(self):
        return self.world.processes[-1].cycle_logger.last()[1]

    def warnings(self):
        return {notice.reason.code: notice.reason.message for notice in self.plan().notices if notice.warning}

    def size(self):
        return self.world.fleet().total()


def put_volume(world, node):
    """Bind a volume on the node's disk, and return the path of its claim."""
    term = {"matchExpressions": [{"key": names.HOSTNAME, "operator": "In", "values": [node]}]}
    spec = {"claimRef": {"namespace": "default", "name": "data"}, "local": {"path": "/mnt/data"}}
    spec["nodeAffinity"] = {"required": {"nodeSelectorTerms": [term]}}
    world.cluster.put("/api/v1/persistentvolumes/disk", {"metadata": {}, "spec": spec, "status": {"phase": "Bound"}})
    claim = "/api/v1/namespaces/default/persistentvolumeclaims/data"
    world.cluster.put(claim, {"metadata": {}, "spec": {"volumeName": "disk"}, "status": {"phase": "Bound"}})
    return claim
