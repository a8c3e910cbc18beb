"""A team whose steps change pools, and its pools.yaml as people keep it."""

from msgspec.structs import replace

from agent.core.forecast.fixed_workers.declared_needs.all_needs import with_declared_needs
from agent.core.forecast.fixed_workers.edited_cluster import EditedCluster
from agent.core.forecast.fixed_workers.fixed_worker_facts import FixedWorkerFacts
from agent.core.forecast.fixed_workers.measured_usage import MeasuredUsage
from tests.report.costs.advice_helpers import Team, steps

POOL = """\
# Ask Jürgen before you change this.
apiVersion: karpenter.sh/v1
kind: NodePool
metadata:
    name: NAME
spec:
    template:
        spec:
            nodeClassRef: {group: karpenter.k8s.aws, kind: EC2NodeClass, name: default}
            requirements:
              - key: karpenter.k8s.aws/instance-family
                operator: In
                values:
                  - t3  # it's what we have reserved
              - {key: kubernetes.io/arch, operator: In, values: [amd64]}  # $HOME `id`
              - {key: karpenter.sh/capacity-type, operator: In, values: ["on-demand"]}
"""
CLASS = """\
apiVersion: karpenter.k8s.aws/v1
kind: EC2NodeClass
metadata:
    name: default
spec:
    amiSelectorTerms: [{alias: ubuntu@24.04}]
    instanceProfile: nodes
    subnetSelectorTerms: [{id: subnet-0123456789abcdef0}]
    securityGroupSelectorTerms: [{id: sg-0123456789abcdef0}]
    userData: |
        #!/bin/sh
        echo hunter2 >/etc/password
        echo done"""


def pools_yaml(report):
    return "---\n".join([*(POOL.replace("NAME", pool.name) for pool in report.snapshot.pools), CLASS])


def step_that_changes_pools(name):
    """Return a report, and its step of this name. The step `declare` raises the class's reserve."""
    team = Team()
    for worker in ("auth", "chat") if name == "share" else ("a",):
        team.worker(worker, is_tainted=name == "share")
        team.run(worker if name == "share" else "web", worker)
    report = team.report()
    if name != "declare":
        return report, steps(report)[name]
    used = MeasuredUsage.of({pod.key: 1 << 20 for pod in team.pods}, {"a": 2000 << 20})
    edit = with_declared_needs(EditedCluster(report.snapshot, FixedWorkerFacts({}, measured=used)), {"a"}, {})
    return report, replace(steps(report)["families"], name=name, edit=edit)
