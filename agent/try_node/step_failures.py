"""Explains why a step of `joinery try` has failed, with a specific cause and advice.

"The node did not join" would not help the user. Start with ``explain_failure``, which picks the explanation for a step
from the ``ObservedState``; this module does no I/O.

Until the node has registered, the main evidence is the instance's console output, where Joinery's boot script reports
each phase that it enters. After that, it is the status of the node and of three pods: the test pod on the new node, a
peer pod on another node that connects to it, and a pod that pulls one of the cluster's images.
"""

import re
from collections.abc import Iterable
from typing import Final

import msgspec

from agent.aws.errors import ACCOUNT_RESTRICTIONS, POLICY_ADVICE, QUOTA_CODES
from agent.kube.raw_objects import Manifest
from agent.model.disk_encryption import KMS_KEY_ADVICE, is_kms_key_error
from agent.model.messages.quoting import shell_quote
from agent.model.names import is_ecr_image
from agent.model.reasons import pluralize
from agent.report import join_progress
from agent.try_node.peer_and_image_choice import ProbeTargets
from agent.try_node.step_verdicts import (
    ObservedState,
    container_statuses,
    find_registration_error,
    is_running,
    lacks_internal_ip,
    unready_daemonsets,
)
from agent.wire.termination_message_filter import safe_waiting_message

_SIGNATURE_ERROR: Final = re.compile(r"(signing key|signature) of a package source")
"""Matches the boot script's message when a package repository's signature is rejected."""
_CHECK_ADVICE: Final = "look for missing permissions and exhausted quotas: `joinery check`"
_JOURNAL_ADVICE: Final = "to see what the daemon did: `journalctl -u joinery`"
_INTERNET_ADVICE: Final = (
    "check that the node's subnet can reach the package repositories through a NAT gateway or a public IP, or set "
    "packageMirror or httpsProxy in Joinery's settings (agent.yaml)"
)
_JOIN_ADVICE: Final = (
    "check that nodes resolve the API server's name and can reach its port, then check the installation: "
    "`joinery check`; to test the bootstrap token: `joinery token verify`"
)
_AMI_ADVICE: Final = "check that the EC2NodeClass's amiFamily matches its image"
_SIGNATURE_ADVICE: Final = (
    "renew the package repository's signing key in your AMI or userData, or set packageKey in Joinery's settings "
    "(agent.yaml); if the node runs Debian 13, which rejects the package signatures of old Kubernetes versions, use "
    "the AMI alias debian@12 instead"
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
    "user-script": (
        "fix the script in spec.userData of the EC2NodeClass; the console output above shows the last lines that the "
        "script printed"
    ),
    "join": _JOIN_ADVICE,
    "joined": (
        "check that the kubelet registers under the name that Joinery's nodeName setting (agent.yaml) specifies, and "
        "look for registration errors in the cluster's Node Events"
    ),
}
"""Advice for a boot script that has failed or hangs, by its last phase. Any other phase gets ``_AMI_ADVICE``."""


class StepFailure(msgspec.Struct, frozen=True):
    """Why a step has failed, and what to do about it. Its fields are JSON keys in the bug report."""

    cause: str
    advice: str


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
        return StepFailure("the test pod was deleted before the test finished", advice)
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
        advice = (
            "try again, and Joinery picks the cheapest instance type and zone that is still available; if it keeps "
            f"failing, {_CHECK_ADVICE}"
        )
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
            "wait a few minutes for EC2 to publish the instance's console output, then read it: "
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

    if lacks_internal_ip(state):
        cause = "the node has no InternalIP address, so kubectl logs and exec cannot reach its pods"
        return StepFailure(
            cause,
            "if the AMI or the EC2NodeClass's spec.userData sets the kubelet flag --node-ip, check that its value is "
            "the instance's own IP address",
        )
    return StepFailure(
        "the node does not report a resource that it should have, such as a GPU",
        "check that the device plugin or DRA driver for that resource runs on new nodes",
    )


def _explain_pod_not_started(state: ObservedState) -> StepFailure:
    """Return the failure for a pod that the API server has rejected, or for a test pod that has not started."""
    if state.pod_error:
        advice = (
            "change your admission policies or quotas to allow the test pod in Joinery's namespace; if only its "
            "image was rejected, pass an allowed busybox image with --image"
        )
        return StepFailure(f"the API server rejected the pod: {state.pod_error}", advice)

    waiting_states = _waiting_states(container_statuses(state.pod))
    messages = [waiting.get("message") for waiting in waiting_states]
    messages.append(state.pod.get("status", {}).get("message"))
    messages.append(state.latest_warning("Pod").get("message"))
    cause = _first_nonempty(messages) or "the kubelet reports no reason"

    has_image_error = any("Image" in waiting.get("reason", "") for waiting in waiting_states)  # such as ErrImagePull
    if has_image_error:
        advice = (
            "check that new nodes can reach the registry of the test pod's image, or use --image to specify a "
            "busybox image that they can pull"
        )
    else:
        advice = (
            "check that the CNI plugin works on the new node, and that containerd and the kubelet in the AMI use the "
            "same cgroup driver"
        )
    return StepFailure(f"the pod has not started: {cause}", advice)


def _explain_daemonset_not_ready(state: ObservedState) -> StepFailure:
    """Return the failure for the first DaemonSet that is not ready on the node, with a count of the others."""
    unready = unready_daemonsets(state)
    qualified_name, pod = unready[0] if unready else ("", {})
    cause = _kubelet_explanation(pod)
    if not cause:
        cause = "its readiness probe does not succeed" if pod else "it has no pod on the node"
    others = f", like {pluralize(len(unready) - 1, 'other')}" if len(unready) > 1 else ""

    namespace, _, name = qualified_name.partition("/")
    advice = (
        "look for differences between the EC2NodeClass and your existing worker nodes: `joinery check`; look at the "
        f"DaemonSet: `kubectl describe ds -n {shell_quote(namespace)} {shell_quote(name)}`"
    )
    return StepFailure(f"DaemonSet {qualified_name} is not ready on the node{others}: {cause}", advice)


def _explain_api_server_not_reached(step: str, state: ObservedState) -> StepFailure:
    """Return the failure for a test pod that cannot reach the API server. ``step`` is "service" or "dns"."""
    probe_error = _last_probe_error(state, container=step)
    if step == "service":
        advice = (
            "check that kube-proxy runs on new nodes, and that the security groups allow new nodes to reach the API "
            "server"
        )
        return StepFailure(
            f"the test pod cannot reach the API server at the ClusterIP of the kubernetes Service: {probe_error}",
            advice,
        )
    advice = (
        "check that CoreDNS is running, and that the security groups allow pod network traffic between existing "
        "nodes and new nodes"
    )
    return StepFailure(
        f"the test pod can reach the API server by IP address, but not by DNS name: {probe_error}", advice
    )


def _explain_peer_failure(state: ObservedState) -> StepFailure:
    """Return the failure for a peer pod that has not started, or does not reach the test pod."""
    targets = state.targets or ProbeTargets()
    if not any(is_running(status) for status in container_statuses(state.peer_pod)):
        cause = _kubelet_explanation(state.peer_pod) or "the kubelet reports no reason"
        advice = (
            f"the new node is not the cause; check that node {targets.peer} has capacity for a pod and can pull the "
            "test pod's image (--image)"
        )
        return StepFailure(f"the pod on node {targets.peer} has not started: {cause}", advice)

    probe_error = _last_probe_error(state, container="peer")
    advice = "check that the security groups allow pod network traffic between existing nodes and new nodes"
    if targets.is_peer_in_subnet:
        advice = (
            "if your CNI plugin sends pod traffic unencapsulated within a subnet (as Calico's CrossSubnet mode "
            "does), EC2 drops that traffic, so set spec.sourceDestCheck: false in the EC2NodeClass; "
            f"otherwise {advice}"
        )
    return StepFailure(f"a pod on node {targets.peer} cannot reach the test pod on the new node: {probe_error}", advice)


def _explain_image_not_pulled(state: ObservedState) -> StepFailure:
    image = (state.targets or ProbeTargets()).image
    if is_ecr_image(image):
        advice = (
            "check spec.ecrCredentialProvider of the EC2NodeClass and the ECR permissions of the nodes' IAM role; "
            "see: `joinery check`"
        )
    else:
        advice = "check that new nodes can reach the image's registry, or use --pull to test another image"
    cause = _kubelet_explanation(state.pull_pod) or "the pull is taking too long"
    return StepFailure(f"the node has not pulled {image}: {cause}", advice)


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
    waiting_states = _waiting_states([*init_statuses, *container_statuses(pod)])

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
