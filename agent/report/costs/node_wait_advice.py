"""Tells the user of `joinery cost` how long pods wait for a new node, and how to shorten that wait.

Removing idle workers saves money, but a new pod may then have to wait until an instance has booted and joined. So the
saving is shown together with that time: as measured in this cluster if possible, and else as an estimate.
"""

from statistics import median_high

from agent.manifests.userdata_checks.ami_families import AMI_FAMILIES
from agent.model.inputs.snapshot import Snapshot
from agent.model.pod_wait_times import ESTIMATED_WAIT_SECONDS
from agent.model.reasons import format_duration, pluralize
from agent.report.status_document import StatusDocument

_WAIT_FOR_NODE = "Pods that fit nowhere wait for a new node."


def describe_node_wait(fleet: StatusDocument) -> str:
    """Return a sentence that says how long a pod waits for a new node.

    Returns "" if Joinery has launched nodes before, but their startup times are no longer known.
    """
    startups = [node.startup for node in fleet.nodes if node.startup is not None]
    seconds = [startup.ready_seconds for startup in startups if startup.ready_seconds is not None]
    if seconds:
        return f"{_WAIT_FOR_NODE} Node startup here has taken {format_duration(median_high(seconds))}."
    if fleet.waits is not None and fleet.waits.waited:
        return f"{_WAIT_FOR_NODE} Waits here have averaged {format_duration(fleet.waits.mean_seconds)}."
    if fleet.saved is not None:  # set once Joinery has launched a node
        return ""
    return f"With Joinery, pods that fit nowhere wait an estimated {ESTIMATED_WAIT_SECONDS} seconds for a new node."


def baking_proposal(snapshot: Snapshot, fleet: StatusDocument) -> list[str]:
    """Return a line that recommends baked images, or no line if they are in use or would not help.

    A baked image is an AMI that Joinery builds with the packages already installed, so that nodes start sooner.
    """
    if snapshot.settings.bake_images or fleet.waits is None or not fleet.waits.waited:
        return []
    # An AMI family without a package manager installs nothing at boot.
    bakeable_families = {family.name for family in AMI_FAMILIES if family.package_manager != "none"}
    if not any(node_class.ami_family in bakeable_families for node_class in snapshot.classes):
        return []

    waited = f"{pluralize(fleet.waits.waited, 'pod')} waited {format_duration(fleet.waits.total_seconds)}"
    how = "set bakeImages: true, as docs/nodes/images.md describes"
    return [
        (
            f"In the last day, {waited} for nodes. Baked images (AMIs with the packages preinstalled) shorten such "
            f"waits, for a few cents a month: {how}."
        )
    ]
