"""Decodes Jobs, and works out how many evictions of its pods each Job can survive.

By default, an evicted pod counts as a failure, and a Job fails for good once its failures exceed ``backoffLimit``. A
``podFailurePolicy`` can make the Job ignore evictions instead, or fail at the first one. Joinery must know which
applies before it drains a node that runs a Job's pod.

The rules are those of kubernetes.io/docs/concepts/workloads/controllers/job, "Handling Pod and container failures".
"""

import zlib
from collections.abc import Callable
from typing import Final

import msgspec

from agent.model import names
from agent.model.kubernetes import Job
from agent.wire.common_fields import OwnerReference, WireMeta
from agent.wire.decoder_factory import make_decoder

_DEFAULT_BACKOFF_LIMIT: Final = 6
_UNLIMITED_BACKOFF: Final = 2**31 - 1
"""Kubernetes' default ``backoffLimit`` for a Job that sets ``backoffLimitPerIndex``."""
_EVICTION_EXIT_CODES: Final = frozenset({137, 143})
"""The exit codes of a container that was ended by SIGKILL or SIGTERM."""
_OWNERS_WITH_ONE_TEMPLATE: Final = frozenset({"CronJob", "ScaledJob"})
"""The owners whose Jobs are all alike until the owner is edited. Others may give each Job its own arguments."""


class _OnExitCodes(msgspec.Struct, gc=False):
    operator: str | None = None
    """In or NotIn."""
    values: tuple[int, ...] | None = None


class _OnCondition(msgspec.Struct, gc=False):
    type: str | None = None
    status: str | None = None


class _FailureRule(msgspec.Struct, gc=False, rename="camel"):
    """One rule of a Job's ``podFailurePolicy``."""

    action: str | None = None
    on_exit_codes: _OnExitCodes | None = None
    on_pod_conditions: tuple[_OnCondition, ...] | None = None

    def matches_eviction(self) -> bool:
        """Return whether this rule would match a pod that is evicted."""
        if self.on_exit_codes is None:
            return any(
                condition.type == "DisruptionTarget" and (condition.status or "True") == "True"
                for condition in self.on_pod_conditions or ()
            )

        listed_codes = _EVICTION_EXIT_CODES.intersection(self.on_exit_codes.values or ())
        matched_codes = listed_codes if self.on_exit_codes.operator == "In" else _EVICTION_EXIT_CODES - listed_codes
        # An evicted container may exit with either code, so assume the worse case. A rule that would spare the Job must
        # match both codes. For any other rule, one is enough.
        if self.action == "Ignore":
            return matched_codes == _EVICTION_EXIT_CODES
        return bool(matched_codes)


class _FailurePolicy(msgspec.Struct, gc=False):
    rules: tuple[_FailureRule, ...] | None = None


class _Template(msgspec.Struct, gc=False):
    spec: msgspec.Raw = msgspec.Raw()
    """Not decoded, because only its checksum is needed."""


class _Spec(msgspec.Struct, gc=False, rename="camel"):
    template: _Template | None = None
    backoff_limit: int | None = None
    backoff_limit_per_index: int | None = None
    active_deadline_seconds: int | None = None
    pod_failure_policy: _FailurePolicy | None = None


class _UncountedPods(msgspec.Struct, gc=False):
    failed: tuple[str, ...] | None = None


class _Status(msgspec.Struct, gc=False, rename="camel"):
    active: int | None = None
    failed: int | None = None
    terminating: int | None = None
    uncounted_terminated_pods: _UncountedPods | None = None


class WireJob(msgspec.Struct, gc=False):
    """A Job."""

    metadata: WireMeta
    spec: _Spec | None = None
    status: _Status | None = None


def job_model(wire: WireJob) -> Job:
    """Convert a Job to its model."""
    spec = wire.spec or _Spec()
    status = wire.status or _Status()
    owner = wire.metadata.controller or OwnerReference()
    # ``core.provisioning.failing_workloads`` compares the checksums of an owner's Jobs, to notice an edit.
    template_hash = ""
    if spec.template is not None and owner.kind in _OWNERS_WITH_ONE_TEMPLATE:
        template_hash = f"{zlib.crc32(spec.template.spec):08x}"
    return Job(
        meta=wire.metadata.model(keep=frozenset({names.DISPOSABLE})),
        retries=_survivable_evictions(spec, status),
        retries_per_index=spec.backoff_limit_per_index,
        active=status.active or 0,
        owner_uid=owner.uid or "",
        owner_kind=owner.kind or "",
        owner_name=owner.name or "",
        template_hash=template_hash,
    )


def _survivable_evictions(spec: _Spec, status: _Status) -> int | None:
    """Return how many more pods may be evicted without failing the Job, or None if there is no limit."""
    rules = (spec.pod_failure_policy or _FailurePolicy()).rules or ()
    # The first matching rule decides. Without one, the failure counts toward the backoff limit.
    action = next((rule.action for rule in rules if rule.matches_eviction()), "Count")
    if action == "Ignore":
        return None
    if action != "Count":
        return 0  # FailJob or FailIndex
    if spec.active_deadline_seconds is not None:
        return 0  # a restarted pod might miss the deadline

    limit = spec.backoff_limit
    if limit is None:
        limit = _DEFAULT_BACKOFF_LIMIT if spec.backoff_limit_per_index is None else _UNLIMITED_BACKOFF
    # ``status.failed`` lags behind: it lacks the pods that are still terminating or have not been counted yet.
    uncounted_pods = (status.uncounted_terminated_pods or _UncountedPods()).failed or ()
    failures = (status.failed or 0) + len(uncounted_pods) + (status.terminating or 0)
    return max(0, limit - failures)


job: Callable[[bytes | msgspec.Raw], Job] = make_decoder(WireJob, job_model)
