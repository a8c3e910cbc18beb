"""Warns about instances that Joinery launched for another cluster with the same name.

After `kubeadm reset` and `kubeadm init`, the cluster has its old name but a new UID. The old cluster's instances keep
running and costing money, and nothing manages them.

Joinery never terminates them, because they could also belong to a live cluster that happens to have the same name.
The user either terminates them, or adds that cluster's UID to the setting otherClusters, which ends the warning.
"""

from typing import Final, NamedTuple

from agent.model import names
from agent.model.commands import terminate_instances
from agent.model.ec2 import Instance, offering_key
from agent.model.inputs.snapshot import Snapshot
from agent.model.plan import Notice
from agent.model.reasons import Reason, pluralize

_NANO_USD_PER_USD: Final = 1e9


class LeftoverInstances(NamedTuple):
    """The message about the instances of one other cluster."""

    problem: str
    """How many instances there are, and what they cost."""
    advice: str
    """What the user can do, including the command that terminates them."""


def instances_of_other_clusters(snapshot: Snapshot) -> dict[str, list[Instance]]:
    """Return Joinery's live instances that are tagged with this cluster's name but another UID, by that UID."""
    ignored_uids = {"", snapshot.cluster.uid, *snapshot.settings.other_clusters}  # "" stands for a missing tag
    instances_by_uid: dict[str, list[Instance]] = {}
    for instance in snapshot.instances or ():
        uid = instance.tags.get(names.TAG_CLUSTER_UID, "")
        if uid not in ignored_uids and instance.alive and instance.is_ours(snapshot.cluster.name, uid):
            instances_by_uid.setdefault(uid, []).append(instance)
    return instances_by_uid


def describe_leftover_instances(snapshot: Snapshot) -> list[LeftoverInstances]:
    """Return one message for each other cluster of this name that still has instances."""
    messages = []
    for uid, instances in sorted(instances_of_other_clusters(snapshot).items()):
        problem = (
            f"EC2 has {pluralize(len(instances), 'instance')} that Joinery launched for a different cluster that is "
            f"also named {snapshot.cluster.name} ({_describe_cost(snapshot, instances)})"
        )
        instance_ids = sorted(instance.id for instance in instances)
        advice = (
            f"if that cluster still exists, add its UID ({uid}) to the setting otherClusters to end this warning; "
            "if it no longer exists, terminate its instances: "
            f"{terminate_instances(snapshot.cluster.region, *instance_ids)}"
        )
        messages.append(LeftoverInstances(problem, advice))
    return messages


def notices(snapshot: Snapshot) -> tuple[Notice, ...]:
    """Return ``describe_leftover_instances`` as warnings on Joinery's namespace, as instances have no object."""
    warnings = []
    for problem, advice in describe_leftover_instances(snapshot):
        reason = Reason("EarlierCluster", f"{problem}; {advice}")
        warnings.append(Notice("Namespace", names.NAMESPACE, reason, namespace=names.NAMESPACE))
    return tuple(warnings)


def _offering_of(instance: Instance) -> str:
    labels = {
        names.INSTANCE_TYPE: instance.instance_type,
        names.ZONE: instance.zone,
        names.CAPACITY_TYPE: instance.capacity_type,
    }
    return offering_key(labels)


def _describe_cost(snapshot: Snapshot, instances: list[Instance]) -> str:
    """Return a phrase with the instances' total hourly price, such as "costing $0.0832/h"."""
    running = [instance for instance in instances if instance.state != "stopped"]
    if not running:
        return "stopped, so that only the disks cost money"

    prices_nano_usd = [snapshot.running_prices.get(_offering_of(instance), 0) for instance in running]
    if not all(prices_nano_usd):
        return "cost unknown"
    # `fallback_price_region` names another region if this region's prices are not known.
    caveat = f" at the prices of {snapshot.fallback_price_region}" if snapshot.fallback_price_region else ""
    return f"costing ${sum(prices_nano_usd) / _NANO_USD_PER_USD:.4f}/h{caveat}"
