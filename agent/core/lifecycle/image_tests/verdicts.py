"""Puts a baked image to use, withdraws it or rejects it, by updating its EC2NodeClass's ``BakeRecord``.

A *baked image* is an AMI with the node's software preinstalled. It must start faster than the *base image*, the class's
own AMI, which a *test node* has to show before real nodes use it. It is *in use* while it is ``proven_image``,
*rejected* for good once it is in ``rejected_images``, and otherwise *untested*.

    state      event                                  transition           new state
    untested   its test passes, and it is faster      _in_use              in use
    untested   its test passes, but it is slow        _to_be_timed_again   untested
    untested   it is slow again, or its test fails    _rejected            rejected
    untested   its test is inconclusive               (only counted)       untested
    in use     real nodes are slow or fail to start   _withdrawn           untested; rejected the third time

``failed_starts`` counts withdrawals, and ``once_slow_image`` remembers a first slow result. Only the next bake resets
them (``BakeRecord.with_history_of``). As in the stored record, an image ID of "" means none.

In each cycle, ``provisioning/baking/progress.py`` calls ``with_real_node_starts``, then ``image_to_test``, and then
``with_test_result`` if that image has a test node.
"""

from datetime import datetime
from typing import Final

from msgspec.structs import replace

from agent.core.lifecycle.image_tests import start_times
from agent.core.lifecycle.image_tests.outcomes import ImageFailed, Inconclusive, Passed, outcome_of
from agent.core.lifecycle.image_tests.start_failures import why_any_start_failed
from agent.core.state.cluster import ClusterState
from agent.model.baking.inventory import BakedImage
from agent.model.baking.records import BASE_IMAGE, BakeRecord, BakeState
from agent.model.ec2 import Image
from agent.model.kubernetes import NodeClaim

_MAX_FAILED_STARTS: Final = 3
"""An image that is withdrawn this often is rejected even if it passes every test: it may fail only on other types."""


def image_to_test(record: BakeRecord, newest_image: BakedImage | None, base_image: Image) -> str:
    """Return the ID of the image that needs a test node next, or "" if none does."""
    if newest_image is None:
        return ""
    if record.median_start_seconds(BASE_IMAGE) is None:
        return base_image.id  # there is no startup time to compare with yet
    return newest_image.id if newest_image.id != record.proven_image else ""


def with_real_node_starts(
    cluster: ClusterState, record: BakeRecord, claims: list[NodeClaim], base_image: Image
) -> BakeRecord:
    """Return the record, updated with how the real nodes among the class's ``claims`` have started.

    This adds their startup times, and withdraws the image in use if they were slow or failed to start from it.
    """
    now = cluster.snapshot.now
    real_claims = [claim for claim in claims if not claim.tested_image and not _is_superseded(claim, record)]
    record = start_times.with_real_starts(cluster, record, real_claims, base_image)

    image_id = record.proven_image
    if not image_id:
        return record
    if slowness := start_times.why_too_slow(record, image_id):
        # The base image may be slower by now too, for example because of a busy registry. So both are timed again,
        # and the existing nodes must not add their old times back.
        record = replace(_to_be_timed_again(record, image_id), ignore_nodes_before=now)
        return _withdrawn(record, slowness, now)
    if failure := why_any_start_failed(cluster, real_claims, image_id):
        return _withdrawn(record, failure, now)
    return record


def with_test_result(cluster: ClusterState, record: BakeRecord, claim: NodeClaim, base_image: Image) -> BakeRecord:
    """Return the record with the result of the test node ``claim``, or unchanged while its test is running."""
    now = cluster.snapshot.now
    image_id = claim.tested_image
    match outcome_of(cluster, claim, base_image):
        case Passed(start):
            record = start_times.with_starts(record, [start], tested_image_id=image_id)
            record = _with_test_ended(record, claim, now)
            return record if image_id == base_image.id else _with_speed_verdict(record, image_id, now)
        case ImageFailed(why):
            return _rejected(_with_test_ended(record, claim, now), image_id, why, now)
        case Inconclusive(why):
            return with_inconclusive_test(record, claim, why, now)
        case None:
            return record


def with_inconclusive_test(record: BakeRecord, claim: NodeClaim, cause: str, now: datetime) -> BakeRecord:
    """Return the record after an inconclusive test, which says nothing about the baked image and will be repeated."""
    tests_in_a_row = record.inconclusive_tests + 1
    return replace(_with_test_ended(record, claim, now), inconclusive_tests=tests_in_a_row, why_inconclusive=cause)


def _with_test_ended(record: BakeRecord, claim: NodeClaim, now: datetime) -> BakeRecord:
    """Return the record from which the caller sees that this test is over. It supersedes the earlier real nodes."""
    return replace(
        record, last_test_claim=claim.name, ignore_nodes_before=now, inconclusive_tests=0, why_inconclusive=""
    )


def _with_speed_verdict(record: BakeRecord, image_id: str, now: datetime) -> BakeRecord:
    """Return the record in which a baked image that has passed its test is put to use, rejected, or timed again."""
    slowness = start_times.why_too_slow(record, image_id)
    if slowness is None:
        return _in_use(record, image_id)
    if record.once_slow_image == image_id:
        return _rejected(record, image_id, slowness, now)
    # One comparison can be unfair. The first boot from a new snapshot may be the slowest, and the base image may have
    # been timed on larger nodes that skipped the network test.
    return _to_be_timed_again(record, image_id)


def _in_use(record: BakeRecord, image_id: str) -> BakeRecord:
    return replace(record, proven_image=image_id)


def _to_be_timed_again(record: BakeRecord, image_id: str) -> BakeRecord:
    """Return the record without startup times, so that this image and the base image each get a new test node."""
    return replace(record, starts=(), once_slow_image=image_id)


def _withdrawn(record: BakeRecord, problem: str, now: datetime) -> BakeRecord:
    """Return the record in which the image in use has to pass a test again, or is rejected."""
    withdrawn = replace(record, proven_image="", failed_starts=record.failed_starts + 1)
    if withdrawn.failed_starts >= _MAX_FAILED_STARTS:
        return _rejected(withdrawn, record.proven_image, problem, now)
    return withdrawn


def _rejected(record: BakeRecord, image_id: str, problem: str, now: datetime) -> BakeRecord:
    """Return the record in which the image is never used again.

    The record's ``state`` describes the latest bake. Unless that is a newer one that is still running, setting
    ``image`` and ``failure`` makes the state REJECTED, and the delay before the next bake counts from now.
    """
    proven = "" if record.proven_image == image_id else record.proven_image
    record = replace(record, proven_image=proven, rejected_images=(*record.rejected_images, image_id))
    if record.state is BakeState.RUNNING:
        return record
    return replace(record, image=image_id, failure=problem, began_or_failed_at=now)


def _is_superseded(claim: NodeClaim, record: BakeRecord) -> bool:
    created_at = claim.meta.created_at
    cutoff = record.ignore_nodes_before
    return cutoff is not None and created_at is not None and created_at < cutoff
