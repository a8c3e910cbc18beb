"""Decides how far a test launch of `joinery try` has come, and explains why a step has failed.

"The node did not join" would not help the user. So the launch is divided into ``STEPS``, and each failure gets a
specific cause and advice. The evidence is in an ``ObservedState``, which the runner fills by polling; this module does
no I/O.

Until the node has registered, the main evidence is the instance's console output, where Joinery's boot script reports
each phase that it enters. After that, it is the status of the node and of three pods: the test pod on the new node, a
peer pod on another node that connects to it, and a pod that pulls one of the cluster's images.
"""

import re
from collections.abc import Iterable, Iterator
from typing import Final, Literal, get_args

import msgspec

from agent.aws.errors import ACCOUNT_RESTRICTIONS, POLICY_ADVICE, QUOTA_CODES
from agent.kube.raw_objects import Manifest
from agent.model.disk_encryption import KMS_KEY_ADVICE, is_kms_key_error
from agent.model.kubernetes import NodeClaim
from agent.model.names import is_ecr_image
from agent.model.reasons import pluralize
from agent.model.times import parse_time
from agent.model.user_messages import shell_quote
from agent.report import join_progress
from agent.try_node.peer_and_image_choice import ProbeTargets
from agent.wire.termination_message_filter import safe_waiting_message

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

A new step also needs a message in ``success_message``, a branch in ``explain_failure``, and a default timeout.
"""
_PROBE_STEPS: Final[tuple[Step, ...]] = ("service", "dns")
"""The steps for which the test pod has a container of the same name; see ``probe_pods.pod_manifest``."""
_JOIN_PHASES: Final = frozenset({"certificate", "token", "user-script", "join", "joined"})
"""The phases of the boot script that belong to the step "join". All earlier ones belong to "packages"."""
_WAITING_REASONS_AFTER_PULL: Final = frozenset(
    {"CreateContainerConfigError", "CreateContainerError", "RunContainerError"}
)
"""Reasons of a waiting container that show that its image has been pulled."""
_SIGNATURE_ERROR: Final = re.compile(r"(signing key|signature) of a package source")
"""Matches the boot script's message when a package repository's signature is rejected."""

_CHECK_ADVICE: Final = "look for missing permissions and exhausted quotas: `joinery check`"
_JOURNAL_ADVICE: Final = "to see what the daemon did: `journalctl -u joinery`"
_INTERNET_ADVICE: Final = (
    "check that the subnet reaches the package sources through a NAT gateway or a public IP, or set packageMirror or "
    "httpsProxy in the settings"
)
_JOIN_ADVICE: Final = (
    "check that nodes resolve the API server's name and can reach its port, then run: `joinery check`, and: "
    "`joinery token verify`"
)
_AMI_ADVICE: Final = "check that the EC2NodeClass's amiFamily matches its image"
_SIGNATURE_ADVICE: Final = (
    "renew the package repository's signing key in your image or script, or set packageKey in the settings; Debian "
    "13 rejects the signatures of old Kubernetes versions, which debian@12 accepts"
)
_ADVICE_BY_PHASE: Final = {
    "identity": "check spec.metadataOptions of the EC2NodeClass: the boot script needs the instance metadata service",
    "source": _INTERNET_ADVICE,
    "packages": _INTERNET_ADVICE,
    "ecr": _INTERNET_ADVICE,
    "disks": "check spec.instanceStorePolicy of the EC2NodeClass",
    "token": (
        "check that the nodes' IAM role is allowed to read the bootstrap token (docs/operate/security.md, The node) "
        "and that the subnet reaches SSM; to see whether a token is published: `joinery token verify`"
    ),
    "certificate": f"{_JOIN_ADVICE}; nodes must also reach SSM",
    "user-script": "fix spec.userData of the EC2NodeClass; the console output above shows that script's last lines",
    "join": _JOIN_ADVICE,
    "joined": "check that the node's name follows the nodeName setting, and look at the Events of the nodes",
}
"""Advice for a boot script that has failed or hangs, by its last phase. Any other phase gets ``_AMI_ADVICE``."""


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


class StepFailure(msgspec.Struct, frozen=True):
    """Why a step has failed, and what to do about it. Its fields are JSON keys in the bug report."""

    cause: str
    advice: str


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
    if not claim.is_true("Initialized") or _lacks_internal_ip(state):
        return "ready"

    containers = {status["name"]: status for status in _container_statuses(state.pod)}
    if not containers or not all(_is_running(status) for status in containers.values()):
        return "pod"

    targets = state.targets
    # Once a later step has created its pod, a restart of a DaemonSet's pod must not undo the progress.
    later_step_has_begun = bool(state.peer_pod or state.pull_pod)
    if targets is None or (not later_step_has_begun and _unready_daemonsets(state)):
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
    subnet_note = "in its subnet" if targets.is_peer_in_subnet else "though no node in its subnet was found to test"

    if step == "peer" and not targets.peer:
        return "not tested: the cluster has no other node"
    if step == "pull" and not targets.image:
        return (
            "not tested: no pod has an image that this node could pull without imagePullSecrets; specify one with "
            "--pull"
        )
    messages = {
        "request": f"EC2 has launched {state.instance_id} from {claim.image_id if claim is not None else ''}",
        "boot": "the instance has started",
        "packages": "the instance is prepared to join",
        "join": f"node {claim.node_name if claim is not None else ''} is registered",
        "ready": f"the node is Ready{version_note}",
        "pod": "a pod runs on it",
        "daemonsets": f"{pluralize(len(targets.daemonsets), 'DaemonSet')} ready on it{taint_note}",
        "service": "the pod reaches the API server at the address of its Service",
        "dns": "the pod finds the API server by name, and reaches it",
        "peer": f"the pod communicates with a pod on node {targets.peer}, {subnet_note}",
        "pull": f"the node pulls {targets.image}",
    }
    return messages[step]


def explain_failure(step: str, state: ObservedState) -> StepFailure:
    """Return the cause and advice for a step that has become hopeless or has timed out."""
    if step == "request":
        return _explain_not_launched(state)
    # If EC2 has only announced an interruption, the boot script is not at fault, so its console explains nothing.
    has_interruption_notice = state.claim is not None and state.claim.interruption is not None
    if step in {"boot", "packages", "join"} and (state.instance_end or not has_interruption_notice):
        return _explain_not_joined(state)

    # Losing the instance or the NodeClaim explains a failure of any remaining step.
    if state.instance_end:
        return StepFailure(f"instance {state.instance_id} {state.instance_end}", "try again")
    if state.claim_gone:
        cause = "the NodeClaim was deleted"
        if has_interruption_notice:
            cause = "EC2 has sent an interruption notice for the instance"
        return StepFailure(cause, f"try again; {_JOURNAL_ADVICE}")

    if step == "ready":
        return _explain_node_not_ready(state)
    if state.pod_gone:
        advice = (
            "try again; if you did not delete the pod, look for a controller that removes pods from Joinery's namespace"
        )
        return StepFailure("the pod was deleted before the test had ended", advice)
    if step == "pod" or state.pod_error:
        return _explain_pod_not_started(state)
    if step == "daemonsets":
        return _explain_daemonset_not_ready(state)
    if step == "peer":
        return _explain_peer_failure(state)
    if step == "pull":
        return _explain_image_not_pulled(state)
    return _explain_api_server_not_reached(step, state)


def _explain_not_launched(state: ObservedState) -> StepFailure:
    """Return the failure for an instance that was not launched, based on the NodeClaim's last Warning Event."""
    event = state.latest_warning("NodeClaim")
    if not event:
        cause = "the NodeClaim was deleted before it had an instance" if state.claim_gone else "nothing was launched"
        return StepFailure(cause, f"{_JOURNAL_ADVICE}; {_CHECK_ADVICE}")

    message = event["message"]
    # For some errors, the daemon has appended advice to the message. Split that off, so that it is not shown twice.
    for advice in (*ACCOUNT_RESTRICTIONS.values(), POLICY_ADVICE):
        if advice in message:
            without_advice = message.replace(f"; {advice}", "")
            return StepFailure(f"EC2 rejected the launch: {without_advice}", advice)
    if any(code in message for code in QUOTA_CODES):
        advice = (
            "request a higher quota in Service Quotas, or terminate other instances; to see quotas: `joinery check`"
        )
        return StepFailure(f"the instance would exceed the account's quota: {message}", advice)
    if event.get("reason") == "InsufficientCapacityError":
        advice = f"try again, which uses the next cheapest instance; if it keeps failing, {_CHECK_ADVICE}"
        return StepFailure(f"EC2 cannot provide this instance to this account now: {message}", advice)
    return StepFailure(f"EC2 rejected the launch: {message}", _CHECK_ADVICE)


def _explain_not_joined(state: ObservedState) -> StepFailure:
    """Return the failure for an instance that has not joined, based on its console output and its state in EC2."""
    progress = join_progress.parse_console_output(state.console)
    subject = f"instance {state.instance_id}"
    if state.instance_end and not progress.failed:
        subject += f" {state.instance_end}, and"

    if registration_error := find_registration_error(state):
        return StepFailure(f"{subject} has joined, but is not registered: {registration_error}", _CHECK_ADVICE)
    cause_from_console = f"{subject} has not joined: {progress.sentence}"
    if _SIGNATURE_ERROR.search(progress.sentence):
        return StepFailure(cause_from_console, _SIGNATURE_ADVICE)

    # Instance types without a live console, such as t2, show no output or old output until minutes after they stop.
    console_shows_end = progress.shut_down or progress.failed
    console_may_lag = not console_shows_end and (bool(state.instance_end) or not progress.lines)
    if progress.phase and not console_may_lag:
        return StepFailure(cause_from_console, _ADVICE_BY_PHASE.get(progress.phase, _AMI_ADVICE))

    if is_kms_key_error(state.instance_end):  # EC2 probably could not use a disk's KMS key, so nothing has booted
        return StepFailure(f"instance {state.instance_id} {state.instance_end}", KMS_KEY_ADVICE)
    if state.instance_pending:
        advice = "try again, or wait longer with --timeout boot=10m"
        return StepFailure(f"EC2 has not started instance {state.instance_id} yet; it is still pending", advice)
    if state.console_error:
        return StepFailure(
            f"{subject} has not joined; its console cannot be read: {state.console_error}", _CHECK_ADVICE
        )
    if console_may_lag:
        shown = (
            f"its console only up to phase {progress.phase}" if progress.phase else "no output of its boot script yet"
        )
        advice = (
            "wait a few minutes for EC2 to post the console, then read it: "
            f"`joinery logs {shell_quote(state.instance_id)}`"
        )
        return StepFailure(f"{subject} has not joined; EC2 shows {shown}", advice)
    # The console has output, but none from the boot script.
    return StepFailure(cause_from_console, f"{_AMI_ADVICE}, and that the image runs userData")


def _explain_node_not_ready(state: ObservedState) -> StepFailure:
    """Return the failure for a node that is not Ready, is still tainted, or lacks an address or resources."""
    claim = state.claim
    assert claim is not None
    taints = ", ".join(f"{taint.key}:{taint.effect}" for taint in (*claim.taints, *claim.startup_taints))
    daemonset_hint = (
        f"that DaemonSet must tolerate the node's taints: {taints}; to list DaemonSets: `kubectl get daemonsets -A`"
    )

    conditions = state.node.get("status", {}).get("conditions") or ()
    ready: Manifest = next((condition for condition in conditions if condition["type"] == "Ready"), {})
    if ready.get("status") != "True":
        cause = f"the node is not Ready: {ready.get('message') or 'its kubelet has not reported'}"
        return StepFailure(cause, f"check the DaemonSet of the pod network; {daemonset_hint}")

    permanent_taint_keys = {taint.key for taint in claim.taints}
    for taint in state.node["spec"].get("taints") or ():
        if taint["key"] not in permanent_taint_keys:
            advice = f"check the DaemonSet that removes this taint; {daemonset_hint}"
            return StepFailure(f"the node still has the taint {taint['key']}", advice)

    if _lacks_internal_ip(state):
        cause = "the node has no InternalIP address, so kubectl logs and exec cannot reach its pods"
        return StepFailure(cause, "check that --node-ip in the image and in spec.userData is the instance's own IP")
    return StepFailure(
        "the node does not report all resources that its DaemonSets request", "check the node's device plugins"
    )


def _explain_pod_not_started(state: ObservedState) -> StepFailure:
    """Return the failure for a pod that the API server has rejected, or for a test pod that has not started."""
    if state.pod_error:
        advice = "allow pods in Joinery's namespace, or specify an image that your policies allow with --image"
        return StepFailure(f"the API server rejected the pod: {state.pod_error}", advice)

    waiting_states = _waiting_states(_container_statuses(state.pod))
    messages = [waiting.get("message") for waiting in waiting_states]
    messages.append(state.pod.get("status", {}).get("message"))
    messages.append(state.latest_warning("Pod").get("message"))
    cause = _first_nonempty(messages) or "the kubelet reports no reason"

    has_image_error = any("Image" in waiting.get("reason", "") for waiting in waiting_states)  # such as ErrImagePull
    if has_image_error:
        advice = "check that nodes reach the registry, or specify a busybox image that they can pull with --image"
    else:
        advice = "check the pod network, and that containerd and the kubelet of the image use the same cgroup driver"
    return StepFailure(f"the pod has not started: {cause}", advice)


def _explain_daemonset_not_ready(state: ObservedState) -> StepFailure:
    """Return the failure for the first DaemonSet that is not ready on the node, with a count of the others."""
    unready = _unready_daemonsets(state)
    qualified_name, pod = unready[0] if unready else ("", {})
    cause = _kubelet_explanation(pod)
    if not cause:
        cause = "its readiness probe does not succeed" if pod else "it has no pod on the node"
    others = f", like {pluralize(len(unready) - 1, 'other')}" if len(unready) > 1 else ""

    namespace, _, name = qualified_name.partition("/")
    advice = (
        "compare the EC2NodeClass with your workers: `joinery check`; look at the DaemonSet: "
        f"`kubectl describe ds -n {shell_quote(namespace)} {shell_quote(name)}`"
    )
    return StepFailure(f"DaemonSet {qualified_name} is not ready on the node{others}: {cause}", advice)


def _explain_api_server_not_reached(step: str, state: ObservedState) -> StepFailure:
    """Return the failure for a test pod that cannot reach the API server. ``step`` is "service" or "dns"."""
    probe_error = _last_probe_error(state, container=step)
    if step == "service":
        advice = "check that kube-proxy runs on new nodes, and that the security groups let them reach the API server"
        return StepFailure(
            f"the pod does not reach the API server at the address of its Service: {probe_error}", advice
        )
    advice = (
        "check that CoreDNS runs, and that pods reach it across nodes: the security groups must let the pod network's "
        "traffic pass between old and new nodes"
    )
    return StepFailure(f"the pod reaches the API server by address, but not by name: {probe_error}", advice)


def _explain_peer_failure(state: ObservedState) -> StepFailure:
    """Return the failure for a peer pod that has not started, or does not reach the test pod."""
    targets = state.targets or ProbeTargets()
    if not any(_is_running(status) for status in _container_statuses(state.peer_pod)):
        cause = _kubelet_explanation(state.peer_pod) or "the kubelet reports no reason"
        advice = (
            "the new node is not the cause; check that the other node has capacity for a pod and can pull the test "
            "pod's image (--image)"
        )
        return StepFailure(f"the pod on node {targets.peer} has not started: {cause}", advice)

    probe_error = _last_probe_error(state, container="peer")
    advice = "check that the security groups let the pod network's traffic pass between old and new nodes"
    if targets.is_peer_in_subnet:
        advice = (
            "if the pod network does not encapsulate traffic within a subnet, set spec.sourceDestCheck: false in the "
            f"EC2NodeClass; otherwise {advice}"
        )
    return StepFailure(f"a pod on node {targets.peer} does not reach the pod on the new node: {probe_error}", advice)


def _explain_image_not_pulled(state: ObservedState) -> StepFailure:
    image = (state.targets or ProbeTargets()).image
    if is_ecr_image(image):
        advice = (
            "check spec.ecrCredentialProvider of the EC2NodeClass and the ECR permissions of the nodes' IAM role; "
            "see: `joinery check`"
        )
    else:
        advice = "check that nodes reach the image's registry, or specify another image with --pull"
    cause = _kubelet_explanation(state.pull_pod) or "the pull is taking too long"
    return StepFailure(f"the node has not pulled {image}: {cause}", advice)


def _lacks_internal_ip(state: ObservedState) -> bool:
    """Return whether the Node exists but has no InternalIP, as happens if the kubelet's --node-ip is not its own."""
    addresses = state.node.get("status", {}).get("addresses") or ()
    return bool(state.node) and not any(address["type"] == "InternalIP" for address in addresses)


def _unready_daemonsets(state: ObservedState) -> list[tuple[str, Manifest]]:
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


def _is_running(container_status: Manifest) -> bool:
    return "running" in container_status.get("state", {})


def _has_pulled(pod: Manifest) -> bool:
    """Return whether the pod's image is on its node, even if no container could be created from it."""
    for status in _container_statuses(pod):
        if status.get("imageID"):
            return True
        if status.get("state", {}).get("waiting", {}).get("reason") in _WAITING_REASONS_AFTER_PULL:
            return True
    return False


def _last_probe_error(state: ObservedState, container: str) -> str:
    """Return the output of the container's last failed startup probe, which the kubelet reports in an Event."""
    message: str = state.latest_warning("Pod", container).get("message", "no response")
    return message.removeprefix("Startup probe failed: ").strip()


def _kubelet_explanation(pod: Manifest) -> str:
    """Return why the pod is not running, or "" if its status does not say.

    The most specific text wins: a waiting container's message, the pod's own message, a waiting container's reason.
    """
    pod_status = pod.get("status", {})
    init_statuses = pod_status.get("initContainerStatuses") or ()
    waiting_states = _waiting_states([*init_statuses, *_container_statuses(pod)])

    texts: list[str | None] = []
    for waiting in waiting_states:
        if waiting.get("message"):
            texts.append(_filtered_message(waiting.get("reason", ""), waiting["message"]))
    texts.append(pod_status.get("message"))
    texts += [waiting.get("reason") for waiting in waiting_states]
    return _first_nonempty(texts)


def _filtered_message(reason: str, message: str) -> str:
    """Return a waiting container's message. If it may hold a secret, return "reason: the safe part" instead."""
    filtered = safe_waiting_message(reason, message)
    is_unchanged = filtered == f"{reason}: {message}"
    return message if is_unchanged else filtered


def _waiting_states(container_statuses: Iterable[Manifest]) -> list[Manifest]:
    """Return ``state.waiting`` of each container that is waiting."""
    states = (status.get("state", {}).get("waiting") for status in container_statuses)
    return [waiting for waiting in states if waiting]


def _first_nonempty(texts: Iterable[str | None]) -> str:
    return next((text for text in texts if text), "")


def _container_statuses(pod: Manifest) -> Iterator[Manifest]:
    yield from pod.get("status", {}).get("containerStatuses") or ()
