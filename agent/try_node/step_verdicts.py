"""Decides how far a test launch of `joinery try` has come.

The launch is divided into ``STEPS``, so that ``step_failures`` can give a specific cause for each. The evidence is in
an ``ObservedState``, which ``polling`` fills; this module does no I/O.

Until the node has registered, the main evidence is the instance's console output, where Joinery's boot script reports
each phase that it enters. After that, it is the status of the node and of three pods: the test pod on the new node, a
peer pod on another node that connects to it, and a pod that pulls one of the cluster's images.
"""

from collections.abc import Iterator
from typing import Final, Literal, get_args

import msgspec

from agent.kube.raw_objects import Manifest
from agent.model.kubernetes import NodeClaim
from agent.model.reasons import pluralize
from agent.model.times import parse_time
from agent.report import join_progress
from agent.try_node.peer_and_image_choice import ProbeTargets

Step = Literal[
    "request",  # EC2 launches the instance
    "boot",  # the boot script starts
    "packages",  # it prepares the instance for the join
    "join",  # the node joins, and the daemon registers it
    "ready",  # the node is Ready and initialized
    "pod",  # the test pod runs
    "daemonsets",  # the cluster's DaemonSets are ready on the node
    "service",  # the test pod reaches the API server at its Service's address
    "dns",  # the test pod reaches the API server by name
    "peer",  # a pod on another node reaches the test pod
    "pull",  # the node pulls an image that the cluster uses
]
STEPS: Final[tuple[Step, ...]] = get_args(Step)
"""The steps of a trial, in order. ``_current_step`` must test them in the same order.

A new step also needs a message in ``success_message``, a branch in ``step_failures``, and a default timeout.
"""
_PROBE_STEPS: Final[tuple[Step, ...]] = ("service", "dns")
"""The steps for which the test pod has a container of the same name; see ``probe_pods.pod_manifest``."""
_JOIN_PHASES: Final = frozenset({"certificate", "token", "user-script", "join", "joined"})
"""The phases of the boot script that belong to the step "join". All earlier ones belong to "packages"."""
_WAITING_REASONS_AFTER_PULL: Final = frozenset(
    {"CreateContainerConfigError", "CreateContainerError", "RunContainerError"}
)
"""Reasons of a waiting container that show that its image has been pulled."""


class ObservedState(msgspec.Struct):
    """The last observed state of a test launch.

    A manifest is an empty dict until its object has been read. An object that has been deleted keeps its last state.
    """

    claim: NodeClaim | None = None
    claim_gone: bool = False
    """The NodeClaim is being deleted, or has been. ``claim`` then keeps its last state."""
    instance_end: str = ""
    """How the instance ended by itself, such as "is terminated (Client.InternalError)"; empty while it runs."""
    instance_pending: bool = False
    """EC2 has not started the instance yet."""
    console: str = ""
    """The instance's console output."""
    console_error: str = ""
    """Why the console, or the instance's state, could not be read from EC2 at the last attempt."""
    node: Manifest = {}
    pod: Manifest = {}
    """The test pod."""
    pod_gone: bool = False
    """One of the three pods is being deleted, or has been."""
    pod_error: str = ""
    """Why the API server has rejected one of the three pods."""
    events: list[Manifest] = []
    """The Events of the NodeClaim and of the three pods, oldest first."""
    targets: ProbeTargets | None = None
    """The DaemonSets, peer node and image to test with. None until the node is initialized."""
    pods_by_owner: dict[str, Manifest] = {}
    """The pods on the node, by the UID of their owner, such as a DaemonSet."""
    peer_pod: Manifest = {}
    pull_pod: Manifest = {}

    @property
    def instance_id(self) -> str:
        """The instance's ID, which is the last part of the providerID; empty before the launch."""
        if self.claim is None or self.claim.provider_id is None:
            return ""
        return self.claim.provider_id.rpartition("/")[2]

    def latest_warning(self, kind: str, container: str = "") -> Manifest:
        """Return the latest Warning Event for ``kind``, which is "NodeClaim" or "Pod"; an empty dict if there is none.

        If ``container`` is given, only Events about that container count.
        """
        for event in reversed(self.events):
            subject = event["involvedObject"]
            matches_container = not container or subject.get("fieldPath") == f"spec.containers{{{container}}}"
            if event.get("type") == "Warning" and subject.get("kind") == kind and matches_container:
                return event
        return {}


def count_done_steps(state: ObservedState) -> int:
    """Return how many of the ``STEPS`` are done, which is also the index of the current step."""
    step = _current_step(state)
    return len(STEPS) if step is None else STEPS.index(step)


def has_reached(state: ObservedState, step: Step) -> bool:
    """Return whether all steps before this one are done."""
    return count_done_steps(state) >= STEPS.index(step)


def _current_step(state: ObservedState) -> Step | None:
    """Return the first step that is not done, or None if all are.

    The early steps are judged from the console output. That may lag, so they all count as done once the node registers.
    """
    claim = state.claim
    phase = join_progress.parse_console_output(state.console).phase
    if claim is None or claim.provider_id is None:
        return "request"
    if not claim.is_true("Registered"):
        if not phase:
            return "boot"
        return "join" if phase in _JOIN_PHASES else "packages"
    if not claim.is_true("Initialized") or lacks_internal_ip(state):
        return "ready"

    containers = {status["name"]: status for status in container_statuses(state.pod)}
    if not containers or not all(is_running(status) for status in containers.values()):
        return "pod"

    targets = state.targets
    # Once a later step has created its pod, a restart of a DaemonSet's pod must not undo the progress.
    later_step_has_begun = bool(state.peer_pod or state.pull_pod)
    if targets is None or (not later_step_has_begun and unready_daemonsets(state)):
        return "daemonsets"
    for step in _PROBE_STEPS:
        if not containers.get(step, {}).get("ready"):
            return step
    if targets.peer and not _is_ready(state.peer_pod):
        return "peer"
    if targets.image and not _has_pulled(state.pull_pod):
        return "pull"
    return None


def has_failed_permanently(state: ObservedState) -> bool:
    """Return whether the test launch has failed for good, so that waiting longer cannot help."""
    # The pull pod is expected to fail, because its command does not exist.
    pod_has_failed = any(pod.get("status", {}).get("phase") == "Failed" for pod in (state.pod, state.peer_pod))
    if state.claim_gone or state.instance_end or state.pod_error or state.pod_gone or pod_has_failed:
        return True
    return join_progress.parse_console_output(state.console).failed


def find_registration_error(state: ObservedState) -> str:
    """Return the error that keeps the daemon from registering a node that has joined, or "" if there is none."""
    claim = state.claim
    if (
        claim is None
        or claim.is_true("Registered")
        or join_progress.parse_console_output(state.console).phase != "joined"
    ):
        return ""
    event = state.latest_warning("NodeClaim")
    warned_at = parse_time(event.get("lastTimestamp") or "")
    launched_at = claim.changed_at("Launched")
    # An older warning is about a launch attempt, not about the registration.
    if warned_at is None or launched_at is None or warned_at <= launched_at:
        return ""
    return str(event["message"])


def success_message(step: str, state: ObservedState) -> str:
    """Return the message for a step that has succeeded, or that was skipped for lack of a target."""
    claim = state.claim
    targets = state.targets or ProbeTargets()
    kubelet_version = state.node.get("status", {}).get("nodeInfo", {}).get("kubeletVersion")
    version_note = f", with kubelet {kubelet_version}" if kubelet_version else ""
    taint_note = (
        f"; the test node's taint excludes {targets.untolerating_daemonset_count} more"
        if targets.untolerating_daemonset_count
        else ""
    )
    subnet_note = (
        "in its subnet" if targets.is_peer_in_subnet else "but no node in the same subnet was found to test with"
    )

    if step == "peer" and not targets.peer:
        return "not tested: the cluster has no other node"
    if step == "pull" and not targets.image:
        return (
            "not tested: no pod has an image that this node could pull without imagePullSecrets; to test image "
            "pulls, specify an image with --pull"
        )
    messages = {
        "request": f"EC2 has launched {state.instance_id} from {claim.image_id if claim is not None else ''}",
        "boot": "the instance has started",
        "packages": "the instance is prepared to join",
        "join": f"node {claim.node_name if claim is not None else ''} is registered",
        "ready": f"the node is Ready{version_note}",
        "pod": "a pod runs on it",
        "daemonsets": f"{pluralize(len(targets.daemonsets), 'DaemonSet')} ready on it{taint_note}",
        "service": "the pod reaches the API server at its Service's ClusterIP",
        "dns": "the pod reaches the API server by its DNS name",
        "peer": f"the pod communicates with a pod on node {targets.peer}, {subnet_note}",
        "pull": f"the node pulls {targets.image}",
    }
    return messages[step]


def lacks_internal_ip(state: ObservedState) -> bool:
    """Return whether the Node exists but has no InternalIP, as happens if the kubelet's --node-ip is not its own."""
    addresses = state.node.get("status", {}).get("addresses") or ()
    return bool(state.node) and not any(address["type"] == "InternalIP" for address in addresses)


def unready_daemonsets(state: ObservedState) -> list[tuple[str, Manifest]]:
    """Return ``namespace/name`` and the pod of each DaemonSet that is not ready on the node. A missing pod is {}."""
    targets = state.targets or ProbeTargets()
    unready = []
    for uid, name in targets.daemonsets.items():
        pod = state.pods_by_owner.get(uid, {})
        if not _is_ready(pod):
            unready.append((name, pod))
    return unready


def _is_ready(pod: Manifest) -> bool:
    conditions = pod.get("status", {}).get("conditions") or ()
    return any(condition["type"] == "Ready" and condition["status"] == "True" for condition in conditions)


def is_running(container_status: Manifest) -> bool:
    return "running" in container_status.get("state", {})


def _has_pulled(pod: Manifest) -> bool:
    """Return whether the pod's image is on its node, even if no container could be created from it."""
    for status in container_statuses(pod):
        if status.get("imageID"):
            return True
        if status.get("state", {}).get("waiting", {}).get("reason") in _WAITING_REASONS_AFTER_PULL:
            return True
    return False


def container_statuses(pod: Manifest) -> Iterator[Manifest]:
    yield from pod.get("status", {}).get("containerStatuses") or ()
