"""Warns about EBS volumes that have outlived their instances.

A volume remains if its EC2NodeClass sets ``deleteOnTermination: false``, or if Joinery retained it because the node had
data. It keeps costing money, but Joinery never deletes it, because it may hold the only copy of that data. The warning
gives the price, and the commands to read the volume or to delete it.
"""

from collections.abc import Iterable, Sequence
from typing import Final

from agent.model import names
from agent.model.commands import aws
from agent.model.ec2 import RetainedVolume
from agent.model.inputs.snapshot import Snapshot
from agent.model.messages.quoting import shell_quote
from agent.model.plan import Notice
from agent.model.reasons import Reason, pluralize
from agent.model.times import HOURS_PER_MONTH

MAX_VOLUME_NOTICES: Final = 10
"""How many volumes get a warning of their own. With ``deleteOnTermination: false``, every node leaves one behind."""
_NANO_USD_PER_USD: Final = 1e9


def exclude_other_clusters(disks: Iterable[RetainedVolume], other_clusters: Sequence[str]) -> list[RetainedVolume]:
    """Return the volumes of this cluster and of earlier clusters with its name.

    ``other_clusters`` is the setting otherClusters: the UIDs of live clusters with the same name, which are left out.
    """
    return [disk for disk in disks if disk.cluster_uid not in other_clusters]


def describe(disk: RetainedVolume, region: str) -> tuple[str, str]:
    """Return two messages: one that names the volume and its price, and one on how to read or delete it."""
    origin = f" of NodeClaim {disk.claim}" if disk.claim else ""
    problem = (
        f"EBS volume {disk.id}{origin} was left behind by a terminated instance and may hold data; its "
        f"{disk.size_gib} GiB cost {_describe_monthly_price([disk])}"
    )
    delete_command = aws("ec2", "delete-volume", region, "--volume-id", disk.id, destroys="its data")
    advice = (
        f"to read it, attach it to an instance in zone {disk.zone} (docs/operate/disks.md): "
        f"`aws ec2 attach-volume --region {shell_quote(region)} --volume-id {shell_quote(disk.id)} "
        "--device /dev/sdf --instance-id INSTANCE`; "
        f"to delete it: {delete_command}"
    )
    return problem, advice


def notices(snapshot: Snapshot) -> list[Notice]:
    """Return a warning for each of the first ``MAX_VOLUME_NOTICES`` volumes, and one summary of all the others."""
    disks = exclude_other_clusters(snapshot.retained_volumes, snapshot.settings.other_clusters)
    warnings = []
    for disk in disks[:MAX_VOLUME_NOTICES]:
        problem, advice = describe(disk, snapshot.cluster.region)
        warnings.append(Notice("Volume", disk.id, Reason("DiskLeft", f"{problem}; {advice}")))

    other_disks = disks[MAX_VOLUME_NOTICES:]
    if other_disks:
        message = (
            "besides the volumes that are reported separately, terminated instances have left behind "
            f"{pluralize(len(other_disks), 'more EBS volume')}, "
            f"costing {_describe_monthly_price(other_disks)}; to list them all: `joinery check`"
        )
        reason = Reason("MoreDisksLeft", message)
        warnings.append(Notice("Namespace", names.NAMESPACE, reason, namespace=names.NAMESPACE))
    return warnings


def _describe_monthly_price(disks: Iterable[RetainedVolume]) -> str:
    hourly_nano_usd = sum(disk.price_nano_usd for disk in disks)
    return f"about ${hourly_nano_usd * HOURS_PER_MONTH / _NANO_USD_PER_USD:,.2f} a month"
