"""Resolves each EC2NodeClass against AWS: its selector terms, its rendered userData and its conditions.

This takes several calls to AWS, so a job does it and cycles use the last result. A class is resolved at once when it
changes, and otherwise every minute.
"""

import threading
from collections.abc import Callable, Iterable, Iterator
from datetime import datetime, timedelta

import msgspec
import structlog
from msgspec import UNSET

from agent.aws.errors import AwsError, Invalid
from agent.aws.images import ami_statuses
from agent.aws.launch_templates import TemplateContent, for_capacity_type, template_content
from agent.aws.nodeclass_resolution import ResolvedClass, Resolver
from agent.core.state.cron_windows import window_open
from agent.join import ecr_credential_provider
from agent.join.cluster_info import JoinFacts
from agent.join.errors import TemplateFault
from agent.join.existing_workers import MOST_CLASS_TAGS
from agent.join.userdata import RenderOptions, render
from agent.manifests import ParsedNodeClass, node_class
from agent.manifests.kinds.kubelet_expressions import with_values
from agent.model import names
from agent.model.actions import Action, Target, WriteClassStatus
from agent.model.ec2 import CapacityReservation, Image, KubeletSettings, KubeletValues, NodeClass, PlacementGroup
from agent.model.kubernetes import Budget, Condition, DaemonSet, Pod
from agent.model.names import ClassName
from agent.model.reasons import Reason
from agent.report.problems.expiring_dependencies import not_found
from agent.report.status_document import Trouble
from agent.wire import conditions, with_condition

log = structlog.get_logger(__name__)

RESOLVE_EVERY = timedelta(minutes=1)


class ClassResolution(msgspec.Struct, frozen=True):
    """The last result of resolving one class. ``content`` is None if the class is not ready."""

    manifest: ParsedNodeClass
    resolved: ResolvedClass
    content: TemplateContent | None
    at: datetime
    facts: JoinFacts | None = None
    """The join facts that ``content`` was rendered with."""

    def is_moved(self, status: tuple[Image, ...]) -> bool:
        """Return whether somebody else has pinned other images since the class was resolved.

        Pass the images from the class's current status as ``status``. If there are none, the result is False.
        """
        pinned = _image_ids(status)
        return bool(pinned) and pinned not in (_image_ids(self.manifest.pinned), _image_ids(self.resolved.images))


class Classes:
    """Keeps every EC2NodeClass resolved against AWS: its subnets, security groups, images and launch template."""

    def __init__(
        self,
        resolver: Resolver,
        manifests: Callable[[], tuple[ParsedNodeClass, ...]],
        options: RenderOptions,
        clock: Callable[[], datetime],
        workloads: Callable[[], tuple[Iterable[Pod], Iterable[DaemonSet]]] = lambda: ((), ()),
    ) -> None:
        self._workloads = workloads
        self._ecr_usage: Condition | None = None
        self._resolver = resolver
        self._manifests = manifests
        self._options = options
        self._clock = clock
        self._lock = threading.Lock()
        self._by_name: dict[ClassName, ClassResolution] = {}
        self._logged_reasons: dict[str, str] = {}
        self._ami_refreshed_until: dict[str, datetime] = {}
        """For each class, the time up to which its amiRefresh schedule has been handled."""
        self._facts: JoinFacts | None = None
        self.cluster_tags: dict[str, str] = {}
        """The tag by which the cloud controller finds the cluster's instances, as its other machines have it."""
        self.kubelet = KubeletSettings()
        """The cluster's own kubelet configuration."""
        self.admission_obstacle: Callable[[str, str], str] = lambda _profile, _user_data: ""
        """Returns why machines with this instance profile and userData would not be admitted; empty if they would."""

    @property
    def facts(self) -> JoinFacts | None:
        """The public join facts, or None until they have been read. No class is ready without them."""
        return self._facts

    @facts.setter
    def facts(self, facts: JoinFacts) -> None:
        self._resolver.kubernetes = facts.minor
        with self._lock:
            self._facts = ecr_credential_provider.with_usage(facts, self._ecr_usage)

    def _notice_ecr_usage(self) -> None:
        """Add to the facts that the cluster uses ECR, if that shows now for the first time."""
        if (
            self._ecr_usage is None
            and (used := ecr_credential_provider.usage(self._manifests(), *self._workloads())) is not None
        ):
            with self._lock:
                self._ecr_usage = used
                self._facts = self._facts and ecr_credential_provider.with_usage(self._facts, used)

    def refresh(self) -> bool:
        """Resolve the classes that are new, changed or due, and drop deleted ones. Return whether anything changed."""
        self._notice_ecr_usage()
        now = self._clock()
        manifests = {ClassName(m.meta.name): m for m in self._manifests()}
        changed = False
        for name, manifest in manifests.items():
            held = self._by_name.get(name)
            if held is not None and not self._is_due(held, manifest, now):
                continue
            fresh = self._resolve_class(manifest, held, now)
            is_news = held is None or (held.resolved, held.content) != (fresh.resolved, fresh.content)
            changed = changed or is_news or _is_resolving(held, manifest)
            with self._lock:
                self._by_name[name] = fresh
        with self._lock:
            gone = self._by_name.keys() - manifests.keys()
            self._by_name = {n: h for n, h in self._by_name.items() if n not in gone}
        return changed or bool(gone)

    def resolved(self) -> bool:
        """Return whether every class has been resolved since it was created or last changed."""
        known = dict(self._by_name)
        return not any(_is_resolving(known.get(ClassName(m.meta.name)), m) for m in self._manifests())

    def outdated(self) -> bool:
        """Return whether a class was created, changed or deleted since the last refresh."""
        known, manifests = dict(self._by_name), {ClassName(m.meta.name): m for m in self._manifests()}
        return known.keys() != manifests.keys() or any(_is_changed(known[n], m) for n, m in manifests.items())

    def blueprint(self, node_class: ClassName, reservation: str, kubelet: KubeletValues = ()) -> TemplateContent:
        """Return the content of the class's current launch template.

        Args:
            node_class: The name of the class.
            reservation: The ID of the capacity reservation to launch into, or empty.
            kubelet: The kubelet settings that the class computes from the instance type, already evaluated.

        Raises:
            Invalid: the class is not ready.
        """
        self._notice_ecr_usage()  # the pod that this launch is for may be the first to use it
        with self._lock:
            held = self._by_name.get(node_class)
        content = held.content if held is not None else None
        if held is not None and content is not None and (kubelet or held.facts != self.facts):
            content, _ = self._render_template(held.manifest, held.resolved, kubelet)
        if held is None or content is None:
            message = f"EC2NodeClass {node_class} is not ready; its conditions say why"
            raise Invalid(message, code="NodeClassNotReady", operation="ec2:CreateLaunchTemplate")
        return _with_reservation(content, reservation, held.resolved.reservations)

    def resolutions(self) -> dict[ClassName, tuple[ParsedNodeClass, ClassResolution | None]]:
        """Return each class's current manifest and its resolution, which is None while the class is being resolved."""
        with self._lock:
            held = dict(self._by_name)
        pairs = ((manifest, held.get(ClassName(manifest.meta.name))) for manifest in self._manifests())
        return {ClassName(m.meta.name): (m, None if _is_resolving(known, m) else known) for m, known in pairs}

    def troubles(self) -> Iterator[Trouble]:
        """Yield a trouble for each class that launches nodes without a subnet or security group that it names."""
        for name, (manifest, held) in sorted(self.resolutions().items()):
            if held is not None and (ids := held.resolved.unmatched_ids(manifest.spec)):
                yield not_found(name, ids)

    def reservations_at(self) -> datetime | None:
        """Return when the capacity reservations were last read, or None if no class selects reservations.

        Each class is read at its own time. The earliest of these times is returned.
        """
        with self._lock:
            held = list(self._by_name.values())
        asked = (h.at for h in held if h.manifest.spec and h.manifest.spec.capacity_reservation_selector_terms)
        return min(asked, default=None)

    def contents(self) -> frozenset[str]:
        """Return the hashes of the launch templates that the classes use now, including those for reservations."""
        with self._lock:
            held = [(h.content, h.resolved.reservations) for h in self._by_name.values() if h.content is not None]
        used = list[TemplateContent]()
        for content, reservations in held:
            used += [for_capacity_type(content, "spot"), for_capacity_type(content, "on-demand")]
            for reservation in reservations:
                used.append(for_capacity_type(_with_reservation(content, reservation.id, reservations), "reserved"))
        return frozenset(content.hash for content in used)

    def models(self) -> tuple[NodeClass, ...]:
        """Return every class with its resolved values, sorted by name.

        A class that has changed since it was resolved keeps the old values, and has ``resolving`` set.
        """
        with self._lock:
            held = dict(self._by_name)
        found = []
        for manifest in sorted(self._manifests(), key=lambda m: m.meta.name):
            known = held.get(ClassName(manifest.meta.name))
            resolved = self._with_admission_state(known) if known is not None else ResolvedClass()
            model = resolved.of(node_class(manifest, self.kubelet))
            found.append(msgspec.structs.replace(model, resolving=_is_resolving(known, manifest)))
        return tuple(found)

    def statuses(self) -> tuple[Action, ...]:
        """Return a status write for each class whose stored status or hash annotation is out of date.

        Skips classes that are being deleted, or that have changed since they were resolved.
        """
        with self._lock:
            held = list(self._by_name.values())
        current = {m.meta.name: m for m in self._manifests()}
        actions = []
        for known in held:
            manifest = current.get(known.manifest.meta.name)
            if manifest is None or manifest.meta.deleted_at is not None or _is_changed(known, manifest):
                continue
            status = self._wanted_status(manifest, self._with_admission_state(known))
            stamped = manifest.meta.annotations.get(names.NODECLASS_HASH) == manifest.hash
            if _status_differs(manifest.status, status) or not stamped:
                actions.append(
                    WriteClassStatus(
                        reason=Reason("StatusChanged", f"EC2NodeClass {manifest.meta.name} was resolved"),
                        node_class=Target(manifest.meta.name, manifest.meta.uid, manifest.meta.resource_version),
                        status=status,
                        hash="" if stamped else manifest.hash,
                        hash_version=manifest.hash_version,
                    )
                )
        return tuple(actions)

    def _with_admission_state(self, held: ClassResolution) -> ResolvedClass:
        """Return the resolved class, marked as not ready if its machines would not be admitted to the cluster now."""
        content = held.content
        if content is None or not (why := self.admission_obstacle(content.instance_profile, content.user_data)):
            return held.resolved
        return _mark_not_ready(held.resolved, Condition("ValidationSucceeded", "False", "AdmissionUnavailable", why))

    def _is_due(self, held: ClassResolution, manifest: ParsedNodeClass, now: datetime) -> bool:
        """Return whether the class must be resolved again.

        That is the case after a change of the class or the join facts, and otherwise every minute. A class that is not
        ready is retried after 5 s.
        """
        retried = not held.resolved.ready and now - held.at >= timedelta(seconds=5)
        return _is_changed(held, manifest) or held.facts != self.facts or retried or now - held.at >= RESOLVE_EVERY

    def _resolve_class(self, manifest: ParsedNodeClass, held: ClassResolution | None, now: datetime) -> ClassResolution:
        """Resolve one class against AWS and render its launch template. Log a warning if it is not ready."""
        facts = self.facts
        previous = held.resolved if held is not None and _version(held.manifest) == _version(manifest) else None
        resolved = self._resolver.resolve(
            manifest.spec, self._images_to_pin(manifest, held, now), manifest.faults, previous
        )
        resolved = msgspec.structs.replace(resolved, reservations=tuple(r.at(now) for r in resolved.reservations))
        content, fault = self._render_template(manifest, resolved)
        if fault is not None:
            resolved = _mark_not_ready(resolved, fault)
        self._log_if_not_ready(manifest.meta.name, resolved)
        return ClassResolution(manifest, resolved, content, now, facts)

    def _images_to_pin(
        self, manifest: ParsedNodeClass, held: ClassResolution | None, now: datetime
    ) -> tuple[Image, ...]:
        """Return the images that the class should keep using, even if newer ones exist.

        Normally these are the images that this process resolved last. If somebody has pinned other images in the
        class's status, those win. If the class's amiRefresh schedule has just fired, the newest images are fetched from
        AWS instead.
        """
        pinned = manifest.pinned
        known = held is not None and held.manifest.meta.uid == manifest.meta.uid and not held.is_moved(pinned)
        if held is not None and known:
            pinned = held.resolved.images or pinned
        name, until = manifest.meta.name, now.replace(microsecond=0)
        since = self._ami_refreshed_until.setdefault(name, until)
        if (
            manifest.spec is not None
            and manifest.spec.ami_refresh
            and _fires_between(manifest.spec.ami_refresh, since, until)
        ):
            try:
                newest = self._resolver.newest(manifest.spec)
            except AwsError as error:
                log.warning("images.not_refreshed", node_class=name, error=str(error))
                return pinned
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
        """Log a warning if the class is not ready, unless the reason is the same as last time."""
        cause = next((c for c in resolved.conditions if c.type == "Ready" and c.status != "True"), None)
        sentence = cause.message if cause is not None else ""
        if sentence and self._logged_reasons.get(name) != sentence:
            log.warning("class.not_ready", node_class=name, why=sentence)
        self._logged_reasons[name] = sentence

    def _render_template(
        self, manifest: ParsedNodeClass, resolved: ResolvedClass, kubelet: KubeletValues = ()
    ) -> tuple[TemplateContent | None, Condition | None]:
        """Render the class's launch template, and return ``(content, None)``.

        If rendering fails, returns ``(None, condition)``, where the condition gives the reason. Returns
        ``(None, None)`` if the class is already invalid or not ready.
        """
        if manifest.spec is None or not resolved.ready:
            return None, None
        if self.facts is None:
            message = "the cluster's join facts (kube-public/cluster-info) have not been read yet"
            return None, Condition("ValidationSucceeded", "Unknown", "JoinFactsUnknown", message)
        name = ClassName(manifest.meta.name)
        spec = manifest.spec.model_copy(update={"kubelet": with_values(manifest.spec.kubelet, kubelet)})
        try:
            user_data = render(spec, self.facts, manifest.meta.annotations, self._options)
            ipv6 = 6 in self.facts.families  # noqa: PLR2004 - IPv6
            content = template_content(manifest.spec, resolved, name, user_data, ipv6=ipv6)
        except (TemplateFault, Invalid) as error:
            return None, Condition("ValidationSucceeded", "False", "UserDataInvalid", str(error))
        tags = self.cluster_tags if len(content.tags) <= MOST_CLASS_TAGS else {}
        return msgspec.structs.replace(content, tags=tags | content.tags), None

    def _wanted_status(self, manifest: ParsedNodeClass, resolved: ResolvedClass) -> dict[str, object]:
        """Return the status to write on the EC2NodeClass, with the resolved conditions merged into its old ones."""
        merged = manifest.conditions
        for condition in (*resolved.conditions, *filter(None, [self._ecr_usage])):
            current = msgspec.structs.replace(condition, observed_generation=manifest.meta.generation)
            merged = with_condition(merged, current, self._clock())
        order = {c.type: n for n, c in enumerate(resolved.conditions)}
        ranked = tuple(sorted(merged, key=lambda c: (order.get(c.type, len(order)), c.type)))
        return {
            "subnets": [{"id": s.id, "zone": s.zone, "zoneID": s.zone_id} for s in resolved.subnets],
            "securityGroups": [{"id": g, "name": n} for g, n in sorted(resolved.security_group_names.items())],
            "amis": ami_statuses(resolved.images),
            "capacityReservations": [_reservation_status(r) for r in resolved.reservations],
            "placementGroup": _placement_group_status(resolved.placement_group),
            "instanceProfile": resolved.instance_profile,
            "conditions": conditions(ranked),
            "observedGeneration": manifest.meta.generation,
        }


def _image_ids(images: Iterable[Image]) -> frozenset[str]:
    return frozenset(image.id for image in images)


def _is_changed(held: ClassResolution, manifest: ParsedNodeClass) -> bool:
    """Return whether the class or its pinned images have changed since it was resolved."""
    return _version(held.manifest) != _version(manifest) or held.is_moved(manifest.pinned)


def _version(manifest: ParsedNodeClass) -> tuple[str, int, str]:
    """Return a key that changes whenever the class changes: its UID, generation and hash.

    The hash is needed because it also covers an annotation, and editing annotations does not raise the generation.
    """
    return manifest.meta.uid, manifest.meta.generation, manifest.hash


def _is_resolving(held: ClassResolution | None, manifest: ParsedNodeClass) -> bool:
    return held is None or _is_changed(held, manifest)


def _fires_between(schedule: str, after: datetime, until: datetime) -> bool:
    """Return whether the cron schedule fires in the interval ``(after, until]``. The schedule is in UTC."""
    budget = Budget("0", schedule=schedule, duration_seconds=int((until - after).total_seconds()))
    return bool(window_open(budget, until))


def _with_reservation(
    content: TemplateContent, reservation: str, found: Iterable[CapacityReservation]
) -> TemplateContent:
    """Return the template content for launching into the reservation with this ID; unchanged if the ID is empty."""
    if not reservation:
        return content
    market = next((one.market for one in found if one.id == reservation), "")
    return msgspec.structs.replace(content, reservation=reservation, market=market or UNSET)


def _reservation_status(found: CapacityReservation) -> dict[str, object]:
    """Return the reservation as an entry of the class's ``status.capacityReservations``."""
    status: dict[str, object] = {
        "id": found.id,
        "availabilityZone": found.zone,
        "instanceType": found.instance_type,
        "instanceMatchCriteria": found.match_criteria,
        "ownerID": found.owner,
        "reservationType": found.kind,
        "state": found.state,
        "interruptible": found.interruptible,
    }
    return status | ({"endTime": f"{found.ends_at:%Y-%m-%dT%H:%M:%SZ}"} if found.ends_at is not None else {})


def _placement_group_status(found: PlacementGroup | None) -> dict[str, object] | None:
    """Return the value for the class's ``status.placementGroup``.

    Without a placement group it is None, which removes the field in a merge patch.
    """
    if found is None:
        return None
    status: dict[str, object] = {"id": found.id, "name": found.name, "strategy": found.strategy}
    return status | ({"partitionCount": found.partitions} if found.partitions else {})


def _status_differs(held: dict[str, object], wanted: dict[str, object]) -> bool:
    """Return whether any field of ``wanted`` has another value in the stored status ``held``.

    The order of subnets is ignored, because it changes with their free addresses.
    """

    def comparable(status: dict[str, object]) -> dict[str, object]:
        subnets = status.get("subnets") or []
        assert isinstance(subnets, list)
        ordered = sorted(subnets, key=lambda s: str(s.get("id")))
        return {k: v for k, v in (status | {"subnets": ordered}).items() if v or k in wanted}

    # The CRD of 0.13.0 prunes observedGeneration. Waiting for it to appear would repeat the write in every cycle.
    mine = {"observedGeneration": wanted["observedGeneration"]} | comparable(held)
    return any(mine.get(k) != v for k, v in comparable(wanted).items())


def _mark_not_ready(resolved: ResolvedClass, fault: Condition) -> ResolvedClass:
    """Return a copy of the resolved class with the condition ``fault`` set.

    The Ready condition gets the same status, reason and message.
    """
    kept = tuple(c for c in resolved.conditions if c.type not in {fault.type, "Ready"})
    ready = Condition("Ready", fault.status, fault.reason, fault.message)
    return msgspec.structs.replace(resolved, conditions=(*kept, fault, ready))
