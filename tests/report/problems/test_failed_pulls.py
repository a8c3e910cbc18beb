"""A pod whose image cannot be pulled gets advice about images."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from agent.core.decide import decide
from agent.core.state.cluster import ClusterState
from agent.report.problems.pods_not_starting import find_pod_start_problems
from tests.build import NOW
from tests.core.disruption.rules_disruption_helpers import own, small, world


@pytest.mark.parametrize(
    ("waiting", "advice"),
    [
        ("ImagePullBackOff: 403 Forbidden", "the pull secret has not expired"),
        ("ErrImagePull: no match for platform in manifest", "for this node's architecture"),
        ("ErrImageNeverPull: not present with pull policy of Never", "put the image in a registry"),
        ("RunContainerError: sysctl not allowed", "sysctls"),
    ],
)
def test_comparing_sysctls_is_advised_only_if_the_pods_image_was_pulled(waiting, advice):
    fixed, new = own(1, small("web-1", owner_uid="web")), own(2, small("web-2", owner_uid="web"))
    about = {"phase": "Pending", "ready": False, "waiting": waiting, "started_at": NOW - timedelta(minutes=5)}
    new = new._replace(pods=(replace(new.pods[0], **about),))
    snapshot = world(fixed, new, claims=(new.claim,), instances=(new.machine,))

    [trouble] = find_pod_start_problems(ClusterState.of(snapshot), decide(snapshot))

    assert advice in trouble.message
    assert f"works on node {fixed.node.name}" in trouble.message
    assert ("sysctls" in trouble.message) == (advice == "sysctls")
