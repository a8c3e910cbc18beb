"""Names the classes whose images are months old. Automatic updates leave the kernel, systemd and containerd to them."""

from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Final

from agent.aws.images import ImageFinder
from agent.model.user_messages import shell_quote
from agent.preflight.check_context import CheckContext
from agent.preflight.finding import Finding, FindingSummary
from agent.preflight.list_formatting import classes

CHECK: Final = "image-age"
_OLD_MONTHS: Final = 3


def check_image_ages(site: CheckContext, now: datetime | None = None) -> Iterator[Finding]:
    """Warn once of the classes that `ami bump` would renew, and once of those whose own images need a successor.

    A distribution's newest image is never named, because nothing can be done about its age.
    """
    now = now or datetime.now(UTC)
    pinned, own = dict[str, int](), dict[str, int]()
    for manifest, resolved in site.resolved:
        months = max(((now - one.created_at).days // 30 for one in resolved.images if one.created_at), default=0)
        if manifest.spec is None or months < _OLD_MONTHS:
            continue
        newest = ImageFinder(site.session, site.facts.minor).resolve(manifest.spec, ())
        if {one.id for one in newest} - {one.id for one in resolved.images}:
            pinned[manifest.meta.name] = months
        elif not all(term.alias for term in manifest.spec.ami_selector_terms):
            own[manifest.meta.name] = months
    if pinned:
        command = f"`joinery ami bump {shell_quote(*pinned)}`"
        yield Finding(
            CHECK,
            "warn",
            _age_text(pinned),
            f"replace its nodes: {command}",
            FindingSummary(f"{_age_text(pinned)}; to replace its nodes", command),
        )
    if own:
        yield Finding(
            CHECK, "warn", _age_text(own), "select a newer image in spec.amiSelectorTerms, which replaces its nodes"
        )


def _age_text(months: dict[str, int]) -> str:
    return f"the image of {classes(months)} is {min(months.values())} months old, and so is its kernel"
