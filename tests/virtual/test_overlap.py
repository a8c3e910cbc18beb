"""A Deployment with the strategy Recreate on a shared volume is never made to run twice."""

import re
from dataclasses import replace

import pytest

from agent.report.status_problems import problems_needing_attention
from tests.virtual.models import failures, kubectl
from tests.virtual.models.api_server import NODES, PODS
from tests.virtual.models.controllers import IN_DEFAULT, VOLUMES
from tests.virtual.models.websites import APPS, Website
from tests.virtual.models.workloads import STOP_SECONDS
from tests.virtual.ordinary.site import HOUR, MINUTE, App, site

NFS = {"nfs": {"server": "files.example.com", "path": "/"}}


class Wiki:
    """One replica on a volume. It counts how many copies have been on nodes at once."""

    def __init__(self, s, source=None, mode="ReadWriteMany", strategy="Recreate"):
        self.s, self.most = s, 0
        for path, spec in (
            (f"/{VOLUMES}/files", source or NFS),
            (f"{IN_DEFAULT}/persistentvolumeclaims/files", {"volumeName": "files"}),
        ):
            meta = {"annotations": {"pv.kubernetes.io/bind-completed": "yes"}}
            s.cluster.put(
                path, {"metadata": meta, "spec": {"accessModes": [mode]} | spec, "status": {"phase": "Bound"}}
            )
        s.apps["wiki"] = App("wiki", 1, 200, 256)
        volumes = [{"name": "files", "persistentVolumeClaim": {"claimName": "files"}}]
        template = replace(s.apps["wiki"].template(), extra={"volumes": volumes})
        template.annotations[STOP_SECONDS] = "25"
        self.website = Website(s.world, "wiki", template=template)
        self._set_strategy = lambda: s.cluster.change(
            f"{APPS}/deployments/wiki", {"spec": {"strategy": {"type": strategy}}}
        )
        self._set_strategy()
        s.cluster.watchers.append(self._count)
        s.install(App("web", 2, 200, 256))
        s.run(5 * MINUTE)
        [self.node] = s.nodes()

    def _count(self, collection, *_):
        if collection == PODS:
            alive = self.s.nodes()
            self.most = max(self.most, sum(pod["spec"].get("nodeName") in alive for pod in self.website.pods()))

    def restart(self):
        """Roll out as Recreate does: the new pod is created once the old one is gone."""
        self.website.scale(0)
        while self.website.pods():
            self.s.run(1)
        self.website.scale(1)
        self._set_strategy()


def warning(s):
    [trouble] = problems_needing_attention(s.world.processes[-1].status())
    return trouble.message


def delete_node(s, node):
    s.cluster.answer("DELETE", f"/{NODES}/{node}", b"{}")


@pytest.mark.parametrize("reason", [lambda s, _: s.upgrade(0), delete_node], ids=["drift", "a deleted Node"])
def test_node_is_retained_until_the_printed_commands_have_rescheduled_the_pod(reason):
    with site(sizes=("large",)) as s:
        s.world.template(terminationGracePeriod="10m")
        wiki = Wiki(s)
        reason(s, wiki.node)
        s.run(HOUR)
        assert s.nodes_of("wiki") == [wiki.node]
        commands = re.findall(r"`(.*?)`", warning(s))
        assert commands[:2] == [f"kubectl cordon {wiki.node}", "kubectl rollout restart deployment -n default wiki"]

        s.cluster.change(f"/{NODES}/{wiki.node}", {"spec": {"unschedulable": True}})
        wiki.restart()
        s.run(15 * MINUTE)
        assert (wiki.node in s.nodes(), len(s.nodes_of("wiki")), wiki.most, s.outages(0)["web"]) == (False, 1, 1, 0)
        assert not problems_needing_attention(s.world.processes[-1].status())


def test_one_annotation_unblocks_the_node_of_a_pod_that_may_run_twice():
    with site(sizes=("large",)) as s:
        wiki = Wiki(s)
        assert s.upgrade(MINUTE)
        [command] = set(re.findall(r"`(kubectl annotate .*?)`", s.what_keeps(wiki.node)))
        kubectl.run(s.cluster, command)
        s.run(15 * MINUTE)
        assert (wiki.node in s.nodes(), wiki.most) == (False, 2)


def test_after_a_spot_notice_the_pod_runs_until_its_instance_terminates():
    with site(sizes=("large",), capacity_type="spot", interruptionQueue="notices") as s:
        wiki = Wiki(s)
        s.add_fixed_worker("m5.large")
        s.run(5 * MINUTE)
        s.world.cloud.take_back(s.world.cloud.instances[wiki.node])
        s.run(110)
        assert (s.nodes_of("wiki"), wiki.node in s.nodes_of("web")) == ([wiki.node], False)
        s.run(3 * MINUTE)
        assert (wiki.node in s.nodes(), len(s.nodes_of("wiki")), wiki.most) == (False, 1, 1)


def test_recreate_pod_does_not_block_removal_of_an_instance_that_fails_status_checks():
    with site(sizes=("large",)) as s:
        failures.Kubelets(s.world)
        wiki = Wiki(s)
        s.world.cloud.instances[wiki.node].impaired_at = s.now
        failures.hang(s.world, wiki.node)
        s.run(130 + 2 * MINUTE)
        assert wiki.node not in s.nodes()
