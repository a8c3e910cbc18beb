"""Servers without a probe, and a team that runs the script of `joinery cost --step workloads` as it is printed."""

import json
import shlex
from dataclasses import dataclass, replace
from functools import partial

from agent.report.costs import workload_edits
from agent.report.costs.single_replica_cost import find_single_replica_cost
from agent.report.status_problems import problems_needing_attention
from tests.virtual.models import kubectl
from tests.virtual.models.api_server import Json
from tests.virtual.models.controllers import IN_DEFAULT
from tests.virtual.models.workloads import Deployment
from tests.virtual.ordinary.site import MINUTE, App, Site

PORT = 8080
ROLLOUT_SECONDS = MINUTE


@dataclass(frozen=True)
class EditedApp(App):
    patches: tuple[Json, ...] = ()
    """The strategic merge patches of its pod template. Later deploys keep them."""

    def template(self) -> Deployment:
        template = super().template()
        containers = {container["name"]: container for container in template.pod()["spec"]["containers"]}
        for patch in self.patches:
            template.annotations |= patch.get("metadata", {}).get("annotations", {})
            template.extra |= {key: value for key, value in patch.get("spec", {}).items() if key != "containers"}
            for container in patch.get("spec", {}).get("containers", ()):
                assert container.get("readinessProbe") in (None, {"tcpSocket": {"port": PORT}}), "nothing listens there"
                containers[container["name"]] |= container
        return replace(template, extra=template.extra | {"containers": list(containers.values())})


def patched(app: App, patch: Json) -> EditedApp:
    edited = EditedApp(**vars(app))
    return replace(edited, patches=(*edited.patches, patch))


def without_probe(app: App) -> EditedApp:
    served = replace(app, service={"ports": [{"port": 80, "targetPort": PORT}]})
    return patched(served, {"spec": {"containers": [{"name": "main", "readinessProbe": None}]}})


def give_up_as_told(cluster: Site) -> None:
    """Run the commands by which the warnings of `joinery status` give data up."""
    troubles = problems_needing_attention(cluster.world.processes[-1].status())
    for command in dict.fromkeys(kubectl.commands_in(" ".join(one.message for one in troubles))):
        kubectl.run(cluster.cluster, command)


def printed_script(cluster: Site) -> list[str]:
    snapshot, _ = cluster.world.processes[-1].cycle_logger.last()
    needs = workload_edits.find_needed_edits(
        snapshot, find_single_replica_cost(snapshot).blocking_workloads.editable_nodes
    )
    deployments = [
        {"metadata": {"namespace": "default", "name": name}, "spec": {"template": app.template().pod()}}
        for name, app in cluster.apps.items()
    ]
    services = filter(None, (cluster.cluster.get(f"{IN_DEFAULT}/services/{name}") for name in cluster.apps))
    return workload_edits.script(snapshot, needs, deployments, services)


def apply_printed_edits(cluster: Site) -> None:
    """Carry out the script's commands, with a pause for each rollout."""

    def edit(name: str, patch: str) -> None:
        cluster.apps[name] = patched(cluster.apps[name], json.loads(patch)["spec"]["template"])
        cluster.deploy(name)

    delay = 0.0
    frame = {*workload_edits.EDIT_FUNCTION.splitlines(), workload_edits.REPORT_FAILURES}
    for line in printed_script(cluster):
        match shlex.split(line, comments=True):
            case ["edit", "default", name, patch, _]:
                cluster.world.fibers.after(delay, partial(edit, name, patch))
                delay += ROLLOUT_SECONDS
            case words:
                assert not words or line in frame, line
