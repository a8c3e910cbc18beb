"""Writes the script of `joinery cost --step workloads`, which lets consolidation move single-replica Deployments.

Evicting a Deployment's only pod causes downtime, so consolidation moves it only by a *hand-over*: the replacement pod
starts first, and the old pod is stopped once the new one is ready. Two things can prevent a hand-over, and the script
fixes both with a patch of the pod template:

* The pod has no readiness probe. The script adds a TCP probe, on a port to which a Service sends traffic.
* The pod is more than a day old, and so may have state in its memory. The script adds the annotation that opts in.

Where a patch could do harm, as in a Deployment that Helm manages, the script has only a comment with what to add.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

import msgspec
from msgspec.structs import replace

from agent.core.draining.single_replica_blockers import services_with_users
from agent.core.draining.workloads.downtime_causes import DowntimeCause
from agent.core.draining.workloads.workload_replicas import topmost_owner
from agent.core.forecast.effects_on_workloads import WorkloadAssessment, assess_workloads
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.commands import Command
from agent.model.inputs.snapshot import Snapshot
from agent.model.messages.instructions import wrap_message
from agent.model.reasons import pluralize
from agent.report.costs.deploying_tools import detect_deploying_tool
from agent.report.costs.shared_phrases import WIDTH
from agent.snapshot.services_and_controllers import is_metrics_port

Manifest = Mapping[str, Any]

# The script undoes an edit with a reverse patch. If the patch has changed nothing, `kubectl rollout undo` would go back
# to an earlier release.
EDIT_FUNCTION: Final = """\
# Patch a Deployment and wait for its new pod. If that does not become ready, the old pod keeps serving,
#   and the patch is undone. The arguments are the namespace, the name, the patch and its reverse.
failed=
edit() {
  if kubectl patch deployment "$2" -n "$1" --type strategic -p "$3"; then
    kubectl rollout status deployment "$2" -n "$1" --timeout=10m && return
    echo "Undoing the edit of $1/$2." >&2
    kubectl patch deployment "$2" -n "$1" --type strategic -p "$4"
  fi
  failed="$failed $1/$2"
}"""
_EDIT_FUNCTION_NAME: Final = "edit"
"""The name of the shell function that ``EDIT_FUNCTION`` defines."""
REPORT_FAILURES: Final = '[ -z "$failed" ] || { echo "These edits have failed:$failed" >&2; false; }'
"""The script's last line. It makes the script fail if any edit has failed."""
_RESTART_WARNING: Final = (
    "An edit replaces a workload's pod, which loses its in-memory state and local files. Copy each edit into your "
    "manifests. If you later switch to another type of readiness probe, such as httpGet, remove tcpSocket in the "
    "same change, because Kubernetes rejects a probe that has both."
)
_HAND_OVER_OFF_WARNING: Final = (
    "The setting handOver is off, so these edits save nothing yet: Joinery does not start a replacement pod before "
    "it evicts a single replica. From Kubernetes 1.30 on, set handOver: true, run joinery install and restart the "
    "daemon."
)
_PROBES_INTRODUCTION: Final = (
    "These Deployments have no readiness probe, so each blocks consolidation of its node. With a probe, "
    "consolidation can replace a pod that is less than a day old, and starts the new pod first. Before you add a "
    "probe by hand, make sure that the pod listens on its port."
)
_OPT_INS_INTRODUCTION: Final = (
    "These Deployments block consolidation because their pods are more than a day old. The annotation that is added "
    "below lets consolidation replace the pods at any age. DELETE THE LINES OF ANY DEPLOYMENT THAT KEEPS DATA in "
    "memory or in local files: Joinery cannot detect that data."
)


class NeededEdits(NamedTuple):
    """The workloads that need an edit before they can be handed over."""

    probe: list[WorkloadAssessment]
    """Those that need a readiness probe."""
    opt_in: list[WorkloadAssessment]
    """Those that need the annotation."""


class _Edit(NamedTuple):
    """A change of a pod template, in one form for kubectl and in another for a user who makes it by hand."""

    patch: Manifest
    undo_patch: Manifest
    """A value of None in it removes that field."""
    location: str
    """A phrase that says where ``yaml`` belongs."""
    yaml: str


def find_needed_edits(snapshot: Snapshot, kept_nodes: Collection[str]) -> NeededEdits:
    """Return the workloads that lack a probe or the annotation, and would block consolidation even with handOver on.

    The annotation allows the loss of whatever a pod has in its memory. So it is proposed only where it saves money:
    for the pods on ``kept_nodes``, which are the nodes that edits would unblock.
    """
    with_hand_overs = replace(snapshot, settings=replace(snapshot.settings, hand_over=True), may_patch_pods=True)
    needs = NeededEdits(probe=[], opt_in=[])
    for assessment in assess_workloads(with_hand_overs):
        cause = assessment.on_consolidation.cause
        if cause is DowntimeCause.NO_PROBE:
            needs.probe.append(assessment)
        elif cause is DowntimeCause.OLD_POD and any(pod.node_name in kept_nodes for pod in assessment.pods):
            needs.opt_in.append(assessment)
    return needs


def format_recommendation(needs: NeededEdits) -> str:
    """Return the sentence with which `joinery cost` recommends this step, or "" if no workload needs an edit."""
    workloads_by_edit = {"a readiness probe": needs.probe, "an annotation": needs.opt_in}
    edits = [
        f"{edit} for {pluralize(len(workloads), 'workload')}"
        for edit, workloads in workloads_by_edit.items()
        if workloads
    ]
    return f"To unblock consolidation, add {' and '.join(edits)}" if edits else ""


def script(
    snapshot: Snapshot, needs: NeededEdits, deployments: Iterable[Manifest], services: Iterable[Manifest]
) -> list[str]:
    """Return the lines of the script. ``deployments`` and ``services`` are as the API server returns them."""
    cluster = ClusterState.of(snapshot)
    deployment_by_key = _by_key(deployments)
    service_by_key = _by_key(services)

    header = _comment(_RESTART_WARNING)
    if not snapshot.settings.hand_over:
        header += _comment(_HAND_OVER_OFF_WARNING)

    body: list[str] = []
    if needs.probe:
        body += ["", *_comment(_PROBES_INTRODUCTION)]
        for assessment in needs.probe:
            deployment = deployment_by_key.get(assessment.workload.key, {})
            body += _probe_lines(cluster, assessment, deployment, service_by_key)
    if needs.opt_in:
        body += ["", *_comment(_OPT_INS_INTRODUCTION)]
        for assessment in needs.opt_in:
            deployment = deployment_by_key.get(assessment.workload.key, {})
            body += _opt_in_lines(cluster, assessment, deployment)

    has_commands = any(line.startswith(f"{_EDIT_FUNCTION_NAME} ") for line in body)
    if not has_commands:
        return [*header, *body]
    return [*header, "", *EDIT_FUNCTION.splitlines(), *body, "", REPORT_FAILURES]


def _by_key(manifests: Iterable[Manifest]) -> dict[str, Manifest]:
    """Return the manifests by ``namespace/name``."""
    return {f"{manifest['metadata']['namespace']}/{manifest['metadata']['name']}": manifest for manifest in manifests}


def _field(manifest: Manifest, path: str) -> Any:  # noqa: ANN401 - the type depends on the path
    """Return the value at a dotted path, such as "spec.ports". A missing, empty or zero value becomes ``{}``."""
    value: Any = manifest
    for name in path.split("."):
        value = value.get(name) or {}
    return value


def _probe_lines(
    cluster: ClusterState, assessment: WorkloadAssessment, deployment: Manifest, services: Mapping[str, Manifest]
) -> list[str]:
    """Return the command that adds a readiness probe to a workload, or a comment that says why there is none."""
    workload = assessment.workload
    pod = assessment.pods[0]  # the workload has a single replica
    # Take the containers from the template, because the pod may have injected ones, which a patch must not name.
    containers = _field(deployment, "spec.template.spec.containers")
    if any(container.get("readinessProbe") for container in containers):
        return _comment(
            f"Skipped {workload.key}: its pod template already has a readinessProbe, which is not rolled out yet."
        )
    if not pod.lacks_probe:
        # The pod has a probe, but only in an injected sidecar. A service mesh's proxy may accept connections on every
        # port, so a TCP probe would prove nothing: https://github.com/linkerd/linkerd2/issues/7777
        return _comment(
            f"Skipped {workload.key}: a TCP probe might test the injected sidecar instead of the app. Add an HTTP "
            "readinessProbe yourself."
        )

    service_ports: list[Manifest] = []
    for service in services_with_users(cluster, pod):
        service_manifest = services.get(f"{workload.namespace}/{service.meta.name}", {})
        service_ports += _field(service_manifest, "spec.ports")
    listener = next(_listeners(containers, service_ports), None)
    if listener is None:
        return _comment(
            f"Skipped {workload.key}: Joinery cannot tell which port to probe, because no Service targets a TCP port "
            "that it can match to a container. Add a readinessProbe yourself."
        )

    container_name, port = listener
    edit = _Edit(
        patch={"spec": {"containers": [{"name": container_name, "readinessProbe": {"tcpSocket": {"port": port}}}]}},
        undo_patch={"spec": {"containers": [{"name": container_name, "readinessProbe": None}]}},
        location=f"its container {container_name}",
        yaml=f"readinessProbe: {{tcpSocket: {{port: {port}}}}}",
    )
    return _edit_lines(cluster, assessment, deployment, edit)


def _opt_in_lines(cluster: ClusterState, assessment: WorkloadAssessment, deployment: Manifest) -> list[str]:
    """Return the command that annotates a workload, or a comment that says why there is none."""
    old_value = _field(deployment, "spec.template.metadata.annotations").get(names.HAND_OVER)
    if old_value == "true":
        return _comment(
            f"Skipped {assessment.workload.key}: its pod template already has the annotation {names.HAND_OVER}, which "
            "is not rolled out yet."
        )
    edit = _Edit(
        patch={"metadata": {"annotations": {names.HAND_OVER: "true"}}},
        undo_patch={"metadata": {"annotations": {names.HAND_OVER: old_value}}},
        location="the annotations of its pod template",
        yaml=f'{names.HAND_OVER}: "true"',
    )
    return _edit_lines(cluster, assessment, deployment, edit)


def _listeners(containers: Sequence[Manifest], service_ports: Iterable[Manifest]) -> Iterator[tuple[str, int]]:
    """Yield (container name, port number) for each TCP port of the Services, except metrics ports.

    Ports that a container declares come first.
    """
    targets: list[int | str] = []
    for port in filter(_is_tcp, service_ports):
        target = port.get("targetPort") or port["port"]
        if not is_metrics_port(port.get("name") or str(target), port["port"]):
            targets.append(target)

    for target in targets:
        for container in containers:
            for declared in filter(_is_tcp, container.get("ports") or ()):
                if target in {declared.get("name"), declared["containerPort"]}:
                    yield container["name"], declared["containerPort"]

    # A port need not be declared. Containers share their pod's address, so the probe of any of them reaches it.
    for target in targets:
        if isinstance(target, int) and containers:
            yield containers[0]["name"], target


def _is_tcp(port: Manifest) -> bool:
    return port.get("protocol") in {None, "TCP"}


def _edit_lines(cluster: ClusterState, assessment: WorkloadAssessment, deployment: Manifest, edit: _Edit) -> list[str]:
    """Return the command that makes the edit, or a comment with what to add by hand if a patch could do harm."""
    workload = assessment.workload
    if not deployment:
        return _comment(f"{workload.key} was not found among the Deployments.")

    # A tool would revert the patch. It could also fail once its source gets a probe of another kind, because a probe
    # may have only one handler.
    manager = _managed_by(cluster, assessment, deployment)
    has_downtime = _rollout_stops_pod_first(deployment)
    if not manager and not has_downtime:
        patches = (_deployment_patch(edit.patch), _deployment_patch(edit.undo_patch))
        return [Command((_EDIT_FUNCTION_NAME, workload.namespace, workload.name, *patches)).line]

    reasons = []
    if manager:
        reasons.append(f"is managed by {manager}")
    if has_downtime:
        reasons.append("stops its only pod first in a rollout")
    first_action = "set maxUnavailable to 0 and " if has_downtime else ""
    instruction = f"{workload.key} {' and '.join(reasons)}. In its source, {first_action}add to {edit.location}:"
    return [*_comment(instruction), f"#     {edit.yaml}"]


def _managed_by(cluster: ClusterState, assessment: WorkloadAssessment, deployment: Manifest) -> str:
    """Return what manages the Deployment, such as "an operator" or "Helm", or "" if nothing does."""
    workload = topmost_owner(assessment.pods[0], cluster.snapshot.workloads)
    if workload is not None and workload.owner_uid:
        return "an operator"
    return detect_deploying_tool(deployment["metadata"])


def _rollout_stops_pod_first(deployment: Manifest) -> bool:
    """Return whether a rolling update may stop the Deployment's only pod before its replacement is ready."""
    max_unavailable = _field(deployment, "spec.strategy.rollingUpdate.maxUnavailable")
    if isinstance(max_unavailable, str):
        # A percentage is rounded down, so with one replica only 100% amounts to a pod:
        # https://kubernetes.io/docs/concepts/workloads/controllers/deployment/#max-unavailable
        return max_unavailable == "100%"
    return bool(max_unavailable)


def _deployment_patch(template_patch: Manifest) -> str:
    return msgspec.json.encode({"spec": {"template": template_patch}}).decode()


def _comment(text: str) -> list[str]:
    return wrap_message(text, WIDTH, "# ", "#   ")
