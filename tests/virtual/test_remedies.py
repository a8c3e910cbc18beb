"""Each suggested fix is applied: the node is removed, and nothing is lost that the fix did not warn about."""

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from itertools import product

import pytest

from agent.core.disruption.blocked_savings import running_candidates
from agent.core.disruption.blocking_workloads import find_blocking_workloads
from agent.core.disruption.effects_on_pods import NO_EDIT
from agent.core.draining.workloads.downtime_causes import MAINTENANCE_WINDOW_ADVICE, DowntimeCause
from agent.core.draining.workloads.suggested_edits import SuggestedEdit
from agent.core.forecast.effects_on_workloads import assess_workloads
from agent.core.state.cluster import ClusterState
from agent.model import names
from tests.virtual.histories.pods import IN_BUDGETS
from tests.virtual.models import kubectl
from tests.virtual.models.api_server import CLAIMS, PODS, Json, path_of
from tests.virtual.models.controllers import IN_DEFAULT, is_deleted
from tests.virtual.models.websites import HASH
from tests.virtual.ordinary.site import MINUTE, App, Site
from tests.virtual.workloads_helpers import DISPOSABLE, OPTED_IN, Chart, make_old, oversized

SAVING, UPGRADE = "on_consolidation", "on_drift"
STRICT = {"minAvailable": 1}
BY_ZONE = {"maxSkew": 1, "topologyKey": names.ZONE, "labelSelector": {"matchLabels": {"app": "app"}}}


@dataclass(frozen=True)
class Workload(Chart):
    """A chart with further facts that may keep its node. Its kind may also be Pod."""

    spec: Json = field(default_factory=dict)
    folder: str = ""
    """A hostPath to which it writes."""
    selects_hash: bool = False
    has_second_budget: bool = False
    is_pinned: bool = False
    serves_from_primary: bool = False
    """Whether it is an operator's database without a budget, whose Service selects only the primary."""
    has_disposable_claim: bool = False
    is_short: bool = False
    """Whether its budget also counts a pod that never starts."""

    @property
    def has_loose_data(self) -> bool:
        """Whether it has data that a new pod would lack."""
        is_local = bool(self.folder) or self.storage == "local-path"
        return is_local or bool(self.empty_dir) or (self.image == "redis" and not self.storage)

    def install(self, team: Site) -> None:
        if self.kind == "Pod":
            team.install(App(self.name, 1, 200, 1024, kind="Pod", service=None))
            if self.port is not None:
                spec = {"selector": {"app": self.name}, "ports": [self.port]}
                team.cluster.put(f"{IN_DEFAULT}/services/{self.name}", {"metadata": {}, "spec": spec})
            return
        super().install(team)
        if self.selects_hash:
            self.select(team, HASH)
        if self.serves_from_primary:
            team.cluster.remove(f"{IN_BUDGETS}/{self.name}-primary")
            team.cluster.change(f"{IN_DEFAULT}/services/{self.name}", {"spec": {"selector": {"role": "primary"}}})
        if self.has_disposable_claim:
            team.run(10)
            claim = f"{IN_DEFAULT}/persistentvolumeclaims/{self.name}-0"
            team.cluster.change(claim, {"metadata": {"annotations": DISPOSABLE}})
        if self.has_second_budget:
            spec = {"selector": {"matchLabels": {"app": self.name}}, "maxUnavailable": 1}
            team.cluster.put(f"{IN_BUDGETS}/second", {"metadata": {}, "spec": spec})
        if self.is_short:
            pod = App(self.name, kind="Pod").template().pod()
            pod["spec"]["schedulingGates"], pod["spec"]["nodeSelector"] = [{"name": "never"}], {"never": "true"}
            team.cluster.put(f"{IN_DEFAULT}/pods/stuck", pod | {"metadata": {"labels": {"app": self.name}}})

    def select(self, team: Site, template_hash: str | None) -> None:
        selector = {"selector": {names.POD_TEMPLATE_HASH: template_hash}}
        team.cluster.change(f"{IN_DEFAULT}/services/{self.name}", {"spec": selector})

    def _pod_spec(self, team: Site) -> Json:
        spec = super()._pod_spec(team) | self.spec
        if self.folder:
            spec["containers"][0].setdefault("volumeMounts", []).append({"name": "host", "mountPath": "/files"})
            spec["volumes"].append({"name": "host", "hostPath": {"path": self.folder}})
        return spec | ({"nodeSelector": {names.HOSTNAME: min(team.nodes())}} if self.is_pinned and team.nodes() else {})


class Owner:
    """Somebody who makes the edits for one workload."""

    def __init__(self, team: Site, workload: Workload) -> None:
        self.team, self.workload, self._running = team, workload, workload

    def edit(self, **changes: object) -> None:
        self.workload = replace(self.workload, **changes)

    def annotate(self, annotations: dict[str, str]) -> None:
        self.edit(annotations=self.workload.annotations | annotations)

    def annotate_pods(self, annotations: dict[str, str]) -> None:
        for pod in self.team.controllers.pods_of(self.workload.name):
            self.team.cluster.change(path_of(PODS, pod), {"metadata": {"annotations": annotations}})

    def roll_out(self) -> None:
        """Replace the pods if their template has been edited."""
        team, new = self.team, self.workload
        if new == self._running:
            return
        self._running = new
        if new.kind == "Deployment":
            template = team.apps[new.name].template()
            template.extra |= new._pod_spec(team)
            template.annotations |= new.annotations
            team.websites[new.name].deploy(template)
            team.run(40)
            return
        template, _ = team.controllers.stateful[new.name]
        template.extra |= new._pod_spec(team)
        template.annotations |= new.annotations
        team.controllers.stateful[new.name] = (template, new.storage)
        for pod in team.controllers.pods_of(new.name):
            team.cluster.answer("DELETE", path_of(PODS, pod), b"{}")
            team.run(40)

    def copy_to_volume(self) -> None:
        if self.workload.storage:
            self.team.controllers.delete_volumes()
        self.edit(storage="ebs", empty_dir="")

    def copy_folder(self) -> None:
        [node] = self.team.nodes()
        self.edit(storage="ebs", folder="")
        self.roll_out()
        self.team.run(MINUTE)
        command = re.search(rf"annotate nodeclaim (\S+) {names.OBSERVED_DATA}-", self.team.what_keeps(node))
        assert command
        self.team.cluster.change(f"{CLAIMS}/{command[1]}", {"metadata": {"annotations": {names.OBSERVED_DATA: None}}})

    def give_up(self) -> None:
        snapshot, _ = self.team.world.processes[-1].cycle_logger.last()
        [answer] = assess_workloads(snapshot, lambda pod: pod.meta.labels["app"] == self.workload.name)
        [command] = kubectl.commands_in(answer.data_advice)
        kubectl.run(self.team.cluster, command)

    def restart_daemon(self) -> None:
        world = self.team.world
        world.cluster.may_patch_pods = True
        world.settings = world.settings.model_copy(update={"hand_over": True})
        world.processes[-1].kill()

    def open_budget(self) -> None:
        spec = {"minAvailable": None, "maxUnavailable": 1}
        self.team.cluster.change(f"{IN_BUDGETS}/{self.workload.name}", {"spec": spec})

    def keep_one_budget(self) -> None:
        self.team.cluster.remove(f"{IN_BUDGETS}/{self.workload.name}")

    def turn_budget_off(self) -> None:
        self.team.cluster.remove(f"{IN_BUDGETS}/{self.workload.name}-primary")

    def add_instance(self) -> None:
        self.team.controllers.stateful[self.workload.name][0].replicas += 1
        self.team.world.components.soon()

    def deploy_instead(self) -> None:
        self.team.install(App(self.workload.name, 1, 200, 1024, service=None))
        self.team.run(40)
        self.team.cluster.remove(f"{IN_DEFAULT}/pods/{self.workload.name}")

    def let_evict(self) -> None:
        self.annotate_pods({names.SAFE_TO_EVICT: "true"})


Step = Callable[[Owner], None]
FOLLOWED: dict[SuggestedEdit, list[Step]] = {
    SuggestedEdit.ADD_PROBE: [lambda owner: owner.edit(has_probe=True)],
    SuggestedEdit.ALLOW_HAND_OVER: [lambda owner: owner.annotate(OPTED_IN)],
    SuggestedEdit.SECOND_REPLICA: [lambda owner: owner.team.scale(owner.workload.name, 2)],
    SuggestedEdit.ENABLE_HAND_OVER: [Owner.restart_daemon],
    SuggestedEdit.GRANT_POD_PATCH: [Owner.restart_daemon],
    SuggestedEdit.RELAX_AFFINITY: [
        lambda owner: owner.edit(
            spec={"topologySpreadConstraints": [BY_ZONE | {"whenUnsatisfiable": "ScheduleAnyway"}]}
        )
    ],
    SuggestedEdit.CHANGE_SELECTOR: [lambda owner: owner.workload.select(owner.team, None)],
    SuggestedEdit.COPY_OR_MARK_DISPOSABLE: [Owner.copy_to_volume, Owner.give_up],
    SuggestedEdit.ALLOW_DOWNTIME: [lambda owner: owner.team.annotate_pool({names.ALLOW_DOWNTIME: "true"})],
    SuggestedEdit.NETWORK_VOLUME: [Owner.copy_to_volume],
    SuggestedEdit.MARK_DISPOSABLE: [Owner.give_up],
    SuggestedEdit.COPY_DIRECTORY_OR_MARK_DISPOSABLE: [Owner.copy_folder, Owner.give_up],
    SuggestedEdit.UNPIN: [lambda owner: owner.edit(is_pinned=False)],
    SuggestedEdit.MAY_OVERLAP: [lambda owner: owner.annotate({names.SAFE_TO_EVICT: "true"})],
    SuggestedEdit.MARK_SAFE_TO_EVICT: [Owner.let_evict],
    SuggestedEdit.ADD_CONTROLLER: [Owner.deploy_instead, Owner.let_evict],
    SuggestedEdit.MAKE_PODS_READY: [lambda owner: owner.team.cluster.remove(f"{IN_DEFAULT}/pods/stuck")],
    SuggestedEdit.RELAX_PDB: [Owner.open_budget],
    SuggestedEdit.USE_ONE_PDB: [Owner.keep_one_budget],
    SuggestedEdit.DISABLE_OPERATOR_PDB: [Owner.turn_budget_off],
    SuggestedEdit.ADD_DATABASE_INSTANCE: [Owner.add_instance, Owner.turn_budget_off],
}
"""Each way in which an edit can be followed."""


@dataclass(frozen=True)
class Case:
    cause: DowntimeCause
    workload: Workload
    move: str = SAVING
    hand_over: bool = True
    may_patch_pods: bool = True
    allows_downtime: bool = False
    neighbour: Workload | None = None
    has_remedy: bool = True

    @property
    def workloads(self) -> list[Workload]:
        return [self.workload, *filter(None, [self.neighbour])]


SERVER, BLIND, BARE = Workload(), Workload(has_probe=False), Workload("Pod", port=None)
REDIS, GRAFANA = Workload(image="redis"), Workload(image="grafana", empty_dir="/var/lib/grafana")
PROMETHEUS = Workload("StatefulSet", image="prometheus", empty_dir="/prometheus")
DATABASE = Workload("StatefulSet", storage="ebs")
SPREAD = Workload(spec={"topologySpreadConstraints": [BY_ZONE | {"whenUnsatisfiable": "DoNotSchedule"}]})
TOLERANT = {"tolerations": [{"operator": "Exists"}], "nodeSelector": {"role": "worker"}}
ON_NFS = {
    "containers": [
        {"resources": {"requests": {"cpu": "200m"}}, "volumeMounts": [{"name": "files", "mountPath": "/f"}]}
    ],
    "volumes": [{"name": "files", "nfs": {"server": "files.example.com", "path": "/"}}],
}
PROTECTED = Workload(annotations={names.DO_NOT_DISRUPT: "true"})
CASES = {
    "old server": Case(DowntimeCause.OLD_POD, SERVER),
    "server without a probe": Case(DowntimeCause.NO_PROBE, BLIND),
    "hand-overs off": Case(DowntimeCause.HAND_OVER_OFF, SERVER, hand_over=False),
    "hand-overs off, in an upgrade": Case(DowntimeCause.HAND_OVER_OFF, SERVER, UPGRADE, hand_over=False),
    "hand-overs off for a store": Case(DowntimeCause.DATA_STORE, REDIS, hand_over=False),
    "hand-overs off for a store that opted in": Case(
        DowntimeCause.HAND_OVER_OFF_WITH_DATA, replace(REDIS, annotations=OPTED_IN), hand_over=False
    ),
    "no right": Case(DowntimeCause.NO_PERMISSION, SERVER, may_patch_pods=False),
    "Redis": Case(DowntimeCause.DATA_STORE, REDIS),
    "disposable Redis without a probe": Case(
        DowntimeCause.NO_PROBE, replace(REDIS, annotations=DISPOSABLE, has_probe=False)
    ),
    "Redis where downtime is allowed": Case(DowntimeCause.DATA_STORE, REDIS, allows_downtime=True),
    "Grafana": Case(DowntimeCause.EMPTY_DIR, GRAFANA),
    "recreated Grafana": Case(DowntimeCause.EMPTY_DIR, replace(GRAFANA, strategy="Recreate")),
    "one Prometheus": Case(DowntimeCause.EMPTY_DIR, PROMETHEUS),
    "two of Prometheus": Case(DowntimeCause.EMPTY_DIR, replace(PROMETHEUS, replicas=2)),
    "recreated server": Case(DowntimeCause.RECREATE, Workload(strategy="Recreate")),
    "recreated server on NFS": Case(DowntimeCause.OVERLAP, Workload(strategy="Recreate", spec=ON_NFS), UPGRADE),
    "server on a volume": Case(DowntimeCause.VOLUME, Workload(storage="ebs")),
    "database": Case(DowntimeCause.NOT_A_DEPLOYMENT, DATABASE),
    "database, in an upgrade": Case(DowntimeCause.NOT_A_DEPLOYMENT, DATABASE, UPGRADE),
    "server that opted out": Case(DowntimeCause.OPTED_OUT, Workload(annotations={names.HAND_OVER: "false"})),
    "server with a rule about zones": Case(DowntimeCause.AFFINITY, SPREAD),
    "the same in an upgrade, with hand-overs off": Case(DowntimeCause.AFFINITY, SPREAD, UPGRADE, hand_over=False),
    "server selected by its hash": Case(DowntimeCause.HASH_SELECTOR, Workload(selects_hash=True)),
    "server with a strict budget": Case(DowntimeCause.PDB, Workload(budget=STRICT)),
    "workers whose budget lacks a pod": Case(
        DowntimeCause.PDB, Workload(replicas=2, port=None, budget={"maxUnavailable": 1}, is_short=True)
    ),
    "worker with two budgets": Case(
        DowntimeCause.SEVERAL_PDBS, Workload(port=None, budget=STRICT, has_second_budget=True), UPGRADE
    ),
    "operator's only instance": Case(DowntimeCause.OPERATOR_PDB, Workload("Cluster")),
    "the same in an upgrade": Case(DowntimeCause.OPERATOR_PDB, Workload("Cluster"), UPGRADE),
    "database on its node's disk": Case(DowntimeCause.NODE_DISK, replace(DATABASE, storage="local-path")),
    "the same with a disposable claim": Case(
        DowntimeCause.LOCAL_VOLUME, replace(DATABASE, storage="local-path", has_disposable_claim=True)
    ),
    "primary and standby": Case(DowntimeCause.ONLY_SERVING_REPLICA, Workload("Cluster", 2, serves_from_primary=True)),
    "server with a folder": Case(DowntimeCause.NODE_DISK, Workload(folder="/srv/files")),
    "database with a folder": Case(DowntimeCause.NODE_DISK, Workload("StatefulSet", folder="/srv/files")),
    "pinned server without a probe": Case(DowntimeCause.PINNED, replace(BLIND, is_pinned=True)),
    "bare pod": Case(DowntimeCause.NO_CONTROLLER, BARE),
    "bare server": Case(DowntimeCause.NO_CONTROLLER, Workload("Pod")),
    "Redis beside a server without a probe": Case(
        DowntimeCause.DATA_STORE, REDIS, neighbour=replace(BLIND, name="other")
    ),
    "Redis beside a database": Case(DowntimeCause.DATA_STORE, REDIS, neighbour=replace(DATABASE, name="other")),
    "operator's pair": Case(DowntimeCause.SWITCHOVER, Workload("Cluster", 2), has_remedy=False),
    "servers that would come back": Case(DowntimeCause.TIED, Workload(replicas=2, spec=TOLERANT), has_remedy=False),
    "protected server": Case(DowntimeCause.DO_NOT_DISRUPT, PROTECTED, has_remedy=False),
    "Redis beside a protected server": Case(
        DowntimeCause.DATA_STORE, REDIS, neighbour=replace(PROTECTED, name="other"), has_remedy=False
    ),
}
ADVISED_ONLY = {DowntimeCause.NO_SERVICE, DowntimeCause.RETRIED, DowntimeCause.YOUNG_POD}
"""The causes that keep no node, and whose advice is not about one."""
WITHOUT_REMEDY = {
    *(
        DowntimeCause.UNREADY,
        DowntimeCause.GANG,
        DowntimeCause.DEADLINE,
        DowntimeCause.EXPENDABLE,
        DowntimeCause.HAND_OVER_SECONDS_ZERO,
    ),
    *(
        DowntimeCause.FORBIDDEN_BY_POOL,
        DowntimeCause.RUNS_ONCE,
        DowntimeCause.REPLACEMENT_STARTS_FIRST,
        DowntimeCause.OTHER_REPLICAS_SERVE,
    ),
}


@contextmanager
def kept(case: Case) -> Iterator[tuple[Site, dict[str, Owner]]]:
    """Yield a cluster in which the case's workloads are a week old, on a node that is far too large."""
    with oversized(*(one.install for one in case.workloads), hand_over=case.hand_over) as team:
        owners = {one.name: Owner(team, replace(one, is_pinned=False)) for one in case.workloads}
        owners["app"].workload = case.workload
        owners["app"].roll_out()  # only now is there a node to which it can be pinned
        make_old(team)
        if not case.may_patch_pods:
            team.cluster.may_patch_pods = False
            team.world.processes[-1].kill()  # a daemon asks for its rights when it starts
        if case.allows_downtime:
            team.annotate_pool({names.ALLOW_DOWNTIME: "true"})
        team.run(3 * MINUTE)
        yield team, owners


def edits_in(text: str) -> frozenset[SuggestedEdit]:
    """Return the edits that a printed remedy names. Messages about a pool have words of their own for its downtime."""
    found = {SuggestedEdit.ALLOW_DOWNTIME} if "last resort" in text else set()
    for edit in sorted(SuggestedEdit, key=len, reverse=True):
        if edit in text:
            found.add(edit)
            text = text.replace(edit, "")
    return frozenset(found)


def printed(team: Site, case: Case) -> set[tuple[tuple[str, frozenset[SuggestedEdit]], ...]]:
    """Return each set of edits, by workload, that the commands, the warning about waste or the node's hold offer."""
    snapshot, _ = team.world.processes[-1].cycle_logger.last()
    effects = {one.pods[0].meta.labels["app"]: getattr(one, case.move) for one in assess_workloads(snapshot)}
    # The commands answer for a workload whose pods are all ready.
    assert effects["app"].cause is case.cause or case.workload.is_short
    # A workload's own remedy says what that workload needs. Only those of all that stay free the node.
    remedies = {name: effect.advice for name, effect in effects.items()}
    sources = [remedies] if all(map(edits_in, remedies.values())) else []
    if case.move == SAVING:
        cluster = ClusterState.of(snapshot)
        staying = find_blocking_workloads(cluster, running_candidates(cluster, snapshot.claims))
        assert "default/app" in staying.by_cause[case.cause]
        advice = {key: one.message for one, keys in staying.by_advice.items() for key in keys}
        sources.append({key.removeprefix("default/"): clause for key, clause in advice.items()})
        first_hold = team.what_keeps(*team.nodes()).partition("something else also blocks removal")[0]
        sources.append({"app": first_hold.partition("to let consolidation move the pod, ")[2]})
    offers = set()
    for source in sources:
        choices = ([(name, edits_in(one)) for one in text.split("; or ")] for name, text in sorted(source.items()))
        offers |= {offer for offer in product(*choices) if any(edits for _, edits in offer)}
    assert offers or not {"", NO_EDIT, MAINTENANCE_WINDOW_ADVICE}.isdisjoint(remedies.values())
    return offers


def has_gone(team: Site, case: Case, seconds: float = 20 * MINUTE) -> bool:
    if case.move == UPGRADE:
        return not team.upgrade(seconds)
    end = team.now + seconds
    while "m5.2xlarge" in team.nodes().values() and team.now < end:
        team.run(MINUTE)
    return "m5.2xlarge" not in team.nodes().values()


def follow(
    case: Case, offer: tuple[tuple[str, frozenset[SuggestedEdit]], ...], steps: tuple[tuple[str, Step], ...]
) -> None:
    said = {name: " ".join(edits) for name, edits in offer}
    with kept(case) as (team, owners):
        start = team.now
        for name, step in steps:
            step(owners[name])
        for owner in owners.values():
            owner.roll_out()
        assert has_gone(team, case), f"after {said}: {team.what_keeps(min(team.nodes()))}"
        team.run(MINUTE)

        may_be_down = case.allows_downtime or any(SuggestedEdit.ALLOW_DOWNTIME in text for text in said.values())
        for name, owner in owners.items():
            may_be_lost = any(words in said.get(name, "") for words in ("may be lost", "losing its data is acceptable"))
            was_given_up = name == "app" and case.workload.annotations in (DISPOSABLE, OPTED_IN)
            assert not owner.workload.has_loose_data or may_be_lost or was_given_up, said
            if owner.workload.kind == "Pod" and may_be_lost:
                continue
            assert team.nodes_of(name), said
            is_served = owner.workload.port is not None and not (may_be_down or "outage is acceptable" in said[name])
            assert not is_served or team.fewest_nodes(name, start), said


def choose_window(case: Case) -> None:
    with kept(case) as (team, _):
        now = team.cluster.now()
        closed = {"nodes": "0", "schedule": f"{now.minute} {now.hour} * * *", "duration": "10m"}
        team.world.pool(disruption={"budgets": [closed]})
        assert not has_gone(team, case, 8 * MINUTE)
        assert team.fewest_nodes("app", team.now - 8 * MINUTE)
        snapshot, _ = team.world.processes[-1].cycle_logger.last()
        assert [one.on_drift.advice for one in assess_workloads(snapshot)] == [""]
        assert has_gone(team, case)


@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
def test_every_suggested_fix_unblocks_the_node_and_loses_only_what_it_warns_about(case: Case) -> None:
    with kept(case) as (team, _):
        offers = printed(team, case)
        if case.move == SAVING:
            assert not has_gone(team, case, 4 * MINUTE)
        assert not any(map(is_deleted, team.controllers.pods_of("app")))
    if case.move == UPGRADE and case.cause.advice == MAINTENANCE_WINDOW_ADVICE:
        choose_window(case)
        return
    assert bool(offers) == case.has_remedy
    for offer in sorted(offers, key=str):
        ways = [[(name, step) for step in FOLLOWED[edit]] for name, edits in offer for edit in sorted(edits)]
        for steps in product(*ways):
            follow(case, offer, steps)


def test_every_downtime_cause_and_every_suggested_edit_has_a_test_case() -> None:
    assert {case.cause for case in CASES.values()} | ADVISED_ONLY | WITHOUT_REMEDY == set(DowntimeCause)
    assert not any(cause.advice for cause in WITHOUT_REMEDY)
    assert set(FOLLOWED) == set(SuggestedEdit)
