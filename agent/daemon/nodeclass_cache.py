"""Resolves each EC2NodeClass against AWS, and caches the result.

Resolving turns the selector terms into subnets, security groups, AMIs and capacity reservations, and renders the launch
template with its userData. That takes several calls to AWS, so a periodic job does it, and the control loop uses the
last result. An EC2NodeClass is resolved at once when it changes, and otherwise every minute.

Three terms are used here:

* An EC2NodeClass is *resolving* from its creation or change until the job has resolved that version.
* The *join facts* are what a node needs to join the cluster: its endpoint, CA and Kubernetes version.
* The AMIs in ``status.amis`` are *pinned*: an EC2NodeClass keeps them when newer ones are published. They change when
  its ``amiRefresh`` schedule fires, or when somebody else writes other AMIs to the status. An edit of the selector
  terms can change them too.
"""

import threading
from collections.abc import Callable, Iterable, Iterator
from datetime import datetime, timedelta
from typing import NamedTuple

import msgspec
import structlog
from msgspec import UNSET

from agent.aws.errors import AwsError, Invalid
from agent.aws.launch_templates import TemplateContent, template_content, with_shutdown_behavior
from agent.aws.nodeclass_resolution import NodeClassResolver, ResolvedClass
from agent.core.state.cron_windows import is_window_open
from agent.daemon.nodeclass_status import desired_status, status_differs
from agent.join import ecr_credential_provider
from agent.join.cluster_info import JoinFacts
from agent.join.errors import UserDataRenderError
from agent.join.existing_workers import MAX_NODECLASS_TAGS
from agent.join.userdata import RenderOptions, render_user_data
from agent.manifests import ParsedNodeClass, node_class
from agent.manifests.kinds.kubelet_expressions import with_values
from agent.model import names
from agent.model.actions import Action, ObjectRef, WriteClassStatus
from agent.model.ec2 import CapacityReservation, Image, KubeletSettings, KubeletValues, NodeClass
from agent.model.kubernetes import Condition, DaemonSet, DisruptionBudget, Pod
from agent.model.names import ClassName
from agent.model.reasons import Reason
from agent.report.problems.expiring_dependencies import selector_not_found_problem
from agent.report.status_document import Problem

log = structlog.get_logger(__name__)

_RESOLVE_INTERVAL = timedelta(minutes=1)
_NOT_READY_RETRY_INTERVAL = timedelta(seconds=5)
_IPV6_FAMILY = 6


class ClassResolution(msgspec.Struct, frozen=True):
    """The last result of resolving one EC2NodeClass."""

    manifest: ParsedNodeClass
    """The EC2NodeClass as it was when it was resolved. Its ``pinned`` has the AMIs of ``status.amis``."""
    resolved: ResolvedClass
    content: TemplateContent | None
    """The launch template, or None if the EC2NodeClass is not ready."""
    at: datetime
    facts: JoinFacts | None = None
    """The join facts that ``content`` was rendered with."""

    def is_repinned(self, status_images: tuple[Image, ...]) -> bool:
        """Return whether somebody else has written other images to the status since this resolution."""
        pinned_ids = _image_ids(status_images)
        if not pinned_ids:
            return False
        # The status may still have the images that this resolution started from, or already have its result.
        return pinned_ids not in (_image_ids(self.manifest.pinned), _image_ids(self.resolved.images))


class _Rendering(NamedTuple):
    """The result of rendering a launch template. Both fields are None if the EC2NodeClass was not ready anyway."""

    content: TemplateContent | None = None
    failure: Condition | None = None
    """Why the template could not be rendered."""


class NodeClassCache:
    """Keeps every EC2NodeClass resolved against AWS. One job calls ``refresh``, and any thread may read."""

    def __init__(
        self,
        resolver: NodeClassResolver,
        manifests: Callable[[], tuple[ParsedNodeClass, ...]],
        options: RenderOptions,
        clock: Callable[[], datetime],
        workloads: Callable[[], tuple[Iterable[Pod], Iterable[DaemonSet]]] = lambda: ((), ()),
    ) -> None:
        self._resolver = resolver
        self._get_manifests = manifests
        self._get_workloads = workloads
        self._render_options = options
        self._clock = clock

        self._lock = threading.Lock()
        self._resolutions: dict[ClassName, ClassResolution] = {}
        self._facts: JoinFacts | None = None
        self._ecr_usage: Condition | None = None
        """The condition that records that the cluster pulls images from ECR. None until that is first seen."""

        self._logged_messages: dict[str, str] = {}
        """For each EC2NodeClass: why it was last not ready, or "" if it was ready."""
        self._ami_refreshed_until: dict[str, datetime] = {}
        """For each EC2NodeClass: the time up to which its amiRefresh schedule has been handled."""

        # ``PeriodicJobs`` sets ``facts``, ``cluster_tags`` and ``kubelet``. The daemon's setup sets the last one.
        self.cluster_tags: dict[str, str] = {}
        """The tag by which the cloud controller manager finds instances, copied from the cluster's existing ones."""
        self.kubelet = KubeletSettings()
        """The cluster's own kubelet configuration."""
        self.why_inadmissible: Callable[[str, str], str] = lambda _profile, _user_data: ""
        """Returns why instances with this instance profile and userData could not join, or "" if they could."""

    @property
    def facts(self) -> JoinFacts | None:
        """The join facts, or None until they have been read. No EC2NodeClass is ready without them."""
        return self._facts

    @facts.setter
    def facts(self, facts: JoinFacts) -> None:
        self._resolver.kubernetes = facts.minor
        with self._lock:
            self._facts = ecr_credential_provider.with_ecr_usage(facts, self._ecr_usage)

    def _detect_ecr_usage(self) -> None:
        """Record in the join facts when the cluster first uses ECR, so that new nodes get its credential provider."""
        if self._ecr_usage is not None:
            return
        usage = ecr_credential_provider.find_ecr_usage(self._get_manifests(), *self._get_workloads())
        if usage is None:
            return
        with self._lock:
            self._ecr_usage = usage
            if self._facts is not None:
                self._facts = ecr_credential_provider.with_ecr_usage(self._facts, usage)

    def _manifests_by_name(self) -> dict[ClassName, ParsedNodeClass]:
        return {ClassName(manifest.meta.name): manifest for manifest in self._get_manifests()}

    def refresh(self) -> bool:
        """Resolve the new, changed and due EC2NodeClasses, and drop deleted ones. Return whether anything changed."""
        self._detect_ecr_usage()
        now = self._clock()
        manifests = self._manifests_by_name()

        has_changed = False
        for name, manifest in manifests.items():
            previous = self._resolutions.get(name)
            if previous is not None and not self._is_due(previous, manifest, now):
                continue
            current = self._resolve_class(manifest, previous, now)
            is_new_result = (
                previous is None or previous.resolved != current.resolved or previous.content != current.content
            )
            # Launches wait while an EC2NodeClass is resolving, so finishing is a change even with the same result.
            if is_new_result or _is_resolving(previous, manifest):
                has_changed = True
            with self._lock:
                self._resolutions[name] = current

        with self._lock:
            deleted = self._resolutions.keys() - manifests.keys()
            self._resolutions = {name: entry for name, entry in self._resolutions.items() if name not in deleted}
        return has_changed or bool(deleted)

    def are_all_resolved(self) -> bool:
        """Return whether every EC2NodeClass has been resolved since it was created or last changed."""
        resolutions = dict(self._resolutions)
        for manifest in self._get_manifests():
            if _is_resolving(resolutions.get(ClassName(manifest.meta.name)), manifest):
                return False
        return True

    def is_outdated(self) -> bool:
        """Return whether an EC2NodeClass was created, changed or deleted since the last refresh."""
        resolutions = dict(self._resolutions)
        manifests = self._manifests_by_name()
        if resolutions.keys() != manifests.keys():
            return True
        return any(_is_changed(resolutions[name], manifest) for name, manifest in manifests.items())

    def launch_template(self, node_class: ClassName, reservation: str, kubelet: KubeletValues = ()) -> TemplateContent:
        """Return the content of an EC2NodeClass's current launch template.

        Args:
            node_class: The name of the EC2NodeClass.
            reservation: The ID of the capacity reservation to launch into, or "" for none.
            kubelet: The values of the kubelet settings that are computed from the instance type.

        Raises:
            Invalid: the EC2NodeClass is not ready.
        """
        self._detect_ecr_usage()  # the pod that this launch is for may be the first to use ECR
        with self._lock:
            resolution = self._resolutions.get(node_class)

        content = None
        if resolution is not None and resolution.content is not None:
            content = resolution.content
            # The cached template has no values for a specific instance type, and may have outdated join facts.
            if kubelet or resolution.facts != self.facts:
                content = self._render_template(resolution.manifest, resolution.resolved, kubelet).content
        if resolution is None or content is None:
            message = f"EC2NodeClass {node_class} is not ready; its conditions say why"
            raise Invalid(message, code="NodeClassNotReady", operation="ec2:CreateLaunchTemplate")
        return _with_reservation(content, reservation, resolution.resolved.reservations)

    def resolutions(self) -> dict[ClassName, tuple[ParsedNodeClass, ClassResolution | None]]:
        """Return each EC2NodeClass's current manifest and its resolution, which is None while it is being resolved."""
        with self._lock:
            cached = dict(self._resolutions)
        result = {}
        for name, manifest in self._manifests_by_name().items():
            resolution = cached.get(name)
            result[name] = (manifest, None if _is_resolving(resolution, manifest) else resolution)
        return result

    def problems(self) -> Iterator[Problem]:
        """Yield a problem for each EC2NodeClass that still works, but names a missing subnet or security group."""
        for name, (manifest, resolution) in sorted(self.resolutions().items()):
            if resolution is not None and (missing_ids := resolution.resolved.unmatched_ids(manifest.spec)):
                yield selector_not_found_problem(name, missing_ids)

    def reservations_at(self) -> datetime | None:
        """Return when the capacity reservations were last read, or None if no EC2NodeClass selects any.

        Each EC2NodeClass is resolved at its own time. The earliest of these times is returned.
        """
        with self._lock:
            resolutions = list(self._resolutions.values())
        read_times = []
        for resolution in resolutions:
            spec = resolution.manifest.spec
            if spec is not None and spec.capacity_reservation_selector_terms:
                read_times.append(resolution.at)
        return min(read_times, default=None)

    def template_hashes(self) -> frozenset[str]:
        """Return the hashes of the launch templates in use: one per EC2NodeClass and capacity type or reservation.

        Housekeeping deletes other old templates, unless a NodeClaim's launch request names them. So these must be
        built with the same steps as in ``act.launching``.
        """
        with self._lock:
            resolutions = list(self._resolutions.values())
        templates: list[TemplateContent] = []
        for resolution in resolutions:
            content = resolution.content
            if content is None:
                continue
            templates += [with_shutdown_behavior(content, "spot"), with_shutdown_behavior(content, "on-demand")]
            reservations = resolution.resolved.reservations
            for reservation in reservations:
                reserved_content = _with_reservation(content, reservation.id, reservations)
                templates.append(with_shutdown_behavior(reserved_content, "reserved"))
        return frozenset(template.hash for template in templates)

    def models(self) -> tuple[NodeClass, ...]:
        """Return every EC2NodeClass with its resolved values, sorted by name.

        One that has changed since it was resolved keeps the old values, and has ``resolving`` set.
        """
        with self._lock:
            resolutions = dict(self._resolutions)
        models = []
        for manifest in sorted(self._get_manifests(), key=lambda manifest: manifest.meta.name):
            resolution = resolutions.get(ClassName(manifest.meta.name))
            resolved = self._with_admission_state(resolution) if resolution is not None else ResolvedClass()
            model = resolved.of(node_class(manifest, self.kubelet))
            models.append(msgspec.structs.replace(model, resolving=_is_resolving(resolution, manifest)))
        return tuple(models)

    def status_writes(self) -> tuple[Action, ...]:
        """Return a status write for each EC2NodeClass whose stored status or hash annotation is out of date.

        Skips those that are being deleted, or that have changed since they were resolved.
        """
        with self._lock:
            resolutions = list(self._resolutions.values())
        manifests = self._manifests_by_name()

        actions = []
        for resolution in resolutions:
            manifest = manifests.get(ClassName(resolution.manifest.meta.name))
            if manifest is None or manifest.meta.deleted_at is not None or _is_changed(resolution, manifest):
                continue
            resolved = self._with_admission_state(resolution)
            status = desired_status(manifest, resolved, self._ecr_usage, self._clock)
            has_current_hash = manifest.meta.annotations.get(names.NODECLASS_HASH) == manifest.hash
            if status_differs(manifest.status, status) or not has_current_hash:
                actions.append(
                    WriteClassStatus(
                        reason=Reason("StatusChanged", f"EC2NodeClass {manifest.meta.name} was resolved"),
                        node_class=ObjectRef(manifest.meta.name, manifest.meta.uid, manifest.meta.resource_version),
                        status=status,
                        hash="" if has_current_hash else manifest.hash,
                        hash_version=manifest.hash_version,
                    )
                )
        return tuple(actions)

    def _with_admission_state(self, resolution: ClassResolution) -> ResolvedClass:
        """Return the resolved values, marked as not ready if new instances could not join the cluster now."""
        content = resolution.content
        if content is None:
            return resolution.resolved
        message = self.why_inadmissible(content.instance_profile, content.user_data)
        if not message:
            return resolution.resolved
        condition = Condition("ValidationSucceeded", "False", "AdmissionUnavailable", message)
        return _mark_not_ready(resolution.resolved, condition)

    def _is_due(self, previous: ClassResolution, manifest: ParsedNodeClass, now: datetime) -> bool:
        """Return whether the EC2NodeClass must be resolved again."""
        if _is_changed(previous, manifest) or previous.facts != self.facts:
            return True
        interval = _RESOLVE_INTERVAL if previous.resolved.ready else _NOT_READY_RETRY_INTERVAL
        return now - previous.at >= interval

    def _resolve_class(
        self, manifest: ParsedNodeClass, previous: ClassResolution | None, now: datetime
    ) -> ClassResolution:
        """Resolve one EC2NodeClass against AWS and render its launch template. Log a warning if it is not ready."""
        facts = self.facts
        # The resolver may fall back on the previous values, but only if they were resolved from the same spec.
        fallback = None
        if previous is not None and _version(previous.manifest) == _version(manifest):
            fallback = previous.resolved
        pinned_images = self._refresh_pinned_images(manifest, previous, now)
        resolved = self._resolver.resolve(manifest.spec, pinned_images, manifest.faults, fallback)
        reservations = tuple(reservation.with_state_at(now) for reservation in resolved.reservations)
        resolved = msgspec.structs.replace(resolved, reservations=reservations)

        rendering = self._render_template(manifest, resolved)
        if rendering.failure is not None:
            resolved = _mark_not_ready(resolved, rendering.failure)
        self._log_if_not_ready(manifest.meta.name, resolved)
        return ClassResolution(manifest, resolved, rendering.content, now, facts)

    def _refresh_pinned_images(
        self, manifest: ParsedNodeClass, previous: ClassResolution | None, now: datetime
    ) -> tuple[Image, ...]:
        """Return the images that the EC2NodeClass should use, even if newer ones exist.

        If its amiRefresh schedule has fired since the last call, these are the newest images in AWS, and the firing
        is marked as handled.
        """
        pinned = _currently_pinned(manifest, previous)
        name = manifest.meta.name
        spec = manifest.spec
        until = now.replace(microsecond=0)
        # The first call only starts the clock: a firing from before this process started is not made up for.
        since = self._ami_refreshed_until.setdefault(name, until)

        if spec is not None and spec.ami_refresh and _fires_between(spec.ami_refresh, since, until):
            try:
                newest = self._resolver.newest(spec)
            except AwsError as error:
                log.warning("images.not_refreshed", node_class=name, error=str(error))
                return pinned  # the schedule is not marked as handled, so the next call tries again
            if newest and _image_ids(newest) != _image_ids(pinned):
                log.info(
                    "images.refreshed",
                    node_class=name,
                    images=sorted(_image_ids(newest)),
                    before=sorted(_image_ids(pinned)),
                )
            pinned = newest or pinned

        self._ami_refreshed_until[name] = until
        return pinned

    def _log_if_not_ready(self, name: str, resolved: ResolvedClass) -> None:
        """Log a warning if the EC2NodeClass is not ready, unless the reason is the same as last time."""
        message = ""
        for condition in resolved.conditions:
            if condition.type == "Ready" and condition.status != "True":
                message = condition.message
                break
        if message and self._logged_messages.get(name) != message:
            log.warning("class.not_ready", node_class=name, why=message)
        self._logged_messages[name] = message

    def _render_template(
        self, manifest: ParsedNodeClass, resolved: ResolvedClass, kubelet: KubeletValues = ()
    ) -> _Rendering:
        """Render the launch template with the current join facts.

        ``kubelet`` has the values of the kubelet settings that are computed from the instance type.
        """
        if manifest.spec is None or not resolved.ready:
            return _Rendering()
        if self.facts is None:
            message = "the cluster's join configuration (kube-public/cluster-info) has not been read yet"
            return _Rendering(failure=Condition("ValidationSucceeded", "Unknown", "JoinFactsUnknown", message))

        name = ClassName(manifest.meta.name)
        spec = manifest.spec.model_copy(update={"kubelet": with_values(manifest.spec.kubelet, kubelet)})
        try:
            user_data = render_user_data(spec, self.facts, manifest.meta.annotations, self._render_options)
            has_ipv6 = _IPV6_FAMILY in self.facts.families
            content = template_content(manifest.spec, resolved, name, user_data, ipv6=has_ipv6)
        except (UserDataRenderError, Invalid) as error:
            return _Rendering(failure=Condition("ValidationSucceeded", "False", "UserDataInvalid", str(error)))

        # The cluster's tag is left out if it would exceed EC2's limit of 50 tags on an instance.
        cluster_tags = self.cluster_tags if len(content.tags) <= MAX_NODECLASS_TAGS else {}
        return _Rendering(msgspec.structs.replace(content, tags=cluster_tags | content.tags))


def _image_ids(images: Iterable[Image]) -> frozenset[str]:
    return frozenset(image.id for image in images)


def _currently_pinned(manifest: ParsedNodeClass, previous: ClassResolution | None) -> tuple[Image, ...]:
    """Return the images that this process resolved last, unless somebody has pinned others in the status."""
    # Another UID means that the EC2NodeClass was deleted and created again.
    if previous is None or previous.manifest.meta.uid != manifest.meta.uid or previous.is_repinned(manifest.pinned):
        return manifest.pinned
    return previous.resolved.images or manifest.pinned


def _is_changed(resolution: ClassResolution, manifest: ParsedNodeClass) -> bool:
    """Return whether the EC2NodeClass or its pinned images have changed since it was resolved."""
    return _version(resolution.manifest) != _version(manifest) or resolution.is_repinned(manifest.pinned)


def _version(manifest: ParsedNodeClass) -> tuple[str, int, str]:
    """Return a key that changes whenever the EC2NodeClass changes: its UID, generation and hash.

    The hash is needed because it also covers an annotation, and editing annotations does not raise the generation.
    """
    return manifest.meta.uid, manifest.meta.generation, manifest.hash


def _is_resolving(resolution: ClassResolution | None, manifest: ParsedNodeClass) -> bool:
    """Return whether the current version of the EC2NodeClass has not been resolved yet."""
    return resolution is None or _is_changed(resolution, manifest)


def _fires_between(schedule: str, after: datetime, until: datetime) -> bool:
    """Return whether the cron schedule fires in the interval ``(after, until]``. The schedule is in UTC."""
    # This reuses the cron logic of disruption budgets: a window that lasts as long as the interval is open at its end
    # exactly if the schedule fired within it.
    budget = DisruptionBudget("0", schedule=schedule, duration_seconds=int((until - after).total_seconds()))
    return bool(is_window_open(budget, until))


def _with_reservation(
    content: TemplateContent, reservation_id: str, reservations: Iterable[CapacityReservation]
) -> TemplateContent:
    """Return the template content for launching into this reservation; unchanged if the ID is empty."""
    if not reservation_id:
        return content
    market = next((reservation.market for reservation in reservations if reservation.id == reservation_id), "")
    return msgspec.structs.replace(content, reservation=reservation_id, market=market or UNSET)


def _mark_not_ready(resolved: ResolvedClass, failed: Condition) -> ResolvedClass:
    """Return a copy with the ``failed`` condition set, and a Ready condition of the same status, reason and message."""
    others = tuple(condition for condition in resolved.conditions if condition.type not in {failed.type, "Ready"})
    ready = Condition("Ready", failed.status, failed.reason, failed.message)
    return msgspec.structs.replace(resolved, conditions=(*others, failed, ready))
