"""Warns about EC2NodeClasses whose AMIs are months old.

A node's automatic updates do not cover the kernel, systemd and containerd, so those are as old as its image. And a
class stays pinned to the images in its status until `joinery ami bump` moves it to newer ones.
"""

from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Final

from agent.aws.images import ImageFinder
from agent.model.messages.quoting import shell_quote
from agent.preflight.check_context import CheckContext
from agent.preflight.finding import Finding, FindingSummary
from agent.preflight.list_formatting import format_node_classes

CHECK: Final = "image-age"
_WARNING_AGE_MONTHS: Final = 3
_DAYS_PER_MONTH: Final = 30


def check_image_ages(context: CheckContext, now: datetime | None = None) -> Iterator[Finding]:
    """Yield up to two warnings: for the classes that `joinery ami bump` would update, and for those it would not.

    A distribution's newest image gets no warning, because the user can do nothing about its age. Only tests pass
    ``now``.
    """
    now = now or datetime.now(UTC)
    # Both map a class's name to the age of its oldest image, in months.
    bumpable_classes: dict[str, int] = {}
    custom_image_classes: dict[str, int] = {}
    for manifest, resolved in context.resolved_classes:
        ages = ((now - image.created_at).days // _DAYS_PER_MONTH for image in resolved.images if image.created_at)
        age_months = max(ages, default=0)
        if manifest.spec is None or age_months < _WARNING_AGE_MONTHS:
            continue

        # Resolve the selector terms again, this time without any pinned images.
        newest_images = ImageFinder(context.session, context.facts.minor).resolve(manifest.spec, ())
        newer_image_ids = {image.id for image in newest_images} - {image.id for image in resolved.images}
        if newer_image_ids:
            bumpable_classes[manifest.meta.name] = age_months
        elif not all(term.alias for term in manifest.spec.ami_selector_terms):  # an alias is a distribution's image
            custom_image_classes[manifest.meta.name] = age_months

    if bumpable_classes:
        message = _describe_age(bumpable_classes)
        command = f"`joinery ami bump {shell_quote(*bumpable_classes)}`"
        summary = FindingSummary(f"{message}; to replace its nodes", command)
        yield Finding(
            CHECK, "warn", message, f"to switch to the newest AMI, which replaces the nodes: {command}", summary
        )
    if custom_image_classes:
        fix = "select a newer image in spec.amiSelectorTerms, which replaces its nodes"
        yield Finding(CHECK, "warn", _describe_age(custom_image_classes), fix)


def _describe_age(months_by_class: dict[str, int]) -> str:
    """Return one message for all these classes, with the age that all of them have reached."""
    classes = format_node_classes(months_by_class)
    return f"the AMI of {classes}, including its kernel, is {min(months_by_class.values())} months old"
