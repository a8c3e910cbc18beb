"""Edits a launch that is already built: changes its pods, or marks its NodeClaim as a test node."""

from collections.abc import Collection, Sequence
from datetime import datetime

import msgspec

from agent.core.scheduling.volumes import without_internal_resources
from agent.model import names
from agent.model.actions import Launch, NodeClaimDraft
from agent.model.kubernetes import Taint
from agent.model.names import PodKey
from agent.model.resources import Resources
from agent.model.times import rfc3339


def with_pods(launch: Launch, pods: Collection[PodKey], requests_by_pod: dict[PodKey, Resources]) -> Launch:
    """Return a copy of the launch for ``pods`` instead of its previous pods, with requests and annotation to match.

    ``requests_by_pod`` must include the previous pods too.
    """
    pod_keys = tuple(sorted(pods))
    if pod_keys == launch.pods:
        return launch
    # The draft's requests also include DaemonSets, so only the pods' part is exchanged.
    old_requests = Resources.total(without_internal_resources(requests_by_pod[key]) for key in launch.pods)
    new_requests = [without_internal_resources(requests_by_pod[key]) for key in pod_keys]
    draft = msgspec.structs.replace(
        launch.draft,
        requests=Resources.total([launch.draft.requests, *new_requests]) - old_requests,
        annotations=launch.draft.annotations | {names.LAUNCHED_FOR_PODS: encode_pod_keys(pod_keys)},
    )
    return msgspec.structs.replace(launch, pods=pod_keys, draft=draft)


def encode_pod_keys(pods: Sequence[PodKey]) -> str:
    """Return the value of the annotation that lists the pods for which a node is launched.

    It is stored on the NodeClaim, and ``pod_classification.pods_launched_for`` parses it.
    """
    return msgspec.json.encode(pods).decode()


def as_test_node(draft: NodeClaimDraft, deadline: datetime) -> NodeClaimDraft:
    """Return the NodeClaim draft, marked as a test node.

    A taint keeps other pods off the node, and a label keeps it out of load balancers. Annotations forbid its
    disruption, and tell the daemon to delete the NodeClaim after ``deadline``.
    """
    return msgspec.structs.replace(
        draft,
        labels=draft.labels | {names.EXCLUDE_FROM_LOAD_BALANCERS: "trial"},
        annotations=draft.annotations | {names.TEST_NODE: rfc3339(deadline), names.DO_NOT_DISRUPT: "true"},
        taints=(*draft.taints, Taint(names.TEST_NODE, "NoSchedule")),
    )
