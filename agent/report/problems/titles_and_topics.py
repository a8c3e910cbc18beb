"""The titles and topics that problems from several modules share.

A *title* is a problem's short form in the headline. Problems with the same *topic* are symptoms of one cause, and the
webhook gets them once.
"""

from typing import Final

from agent.report.status_document import Problem

LAUNCHES_TOPIC: Final = "launches"
"""The topic of all problems that mean that launches fail."""
EC2_UNREADABLE: Final = "EC2 cannot be read"
"""Both the title and the topic of that problem. The webhook's state stores topics, so do not reword it."""
CONSEQUENCE_CODES_BY_TOPIC: Final = {
    LAUNCHES_TOPIC: ("PodsRefused", "RequestRefused"),
    EC2_UNREADABLE: ("SlowJoin", "ActionFailed"),
    "ActionFailed/ReviewCertificate": ("SlowJoin",),
    "ActionFailed/RegisterNode": ("SlowJoin",),
    "ActionFailed/OpenNode": ("SlowJoin",),
    "ActionFailed/InitializeNode": ("SlowJoin",),
}
"""For a topic, the codes of the problems that it causes. The webhook does not get those while the topic lasts."""
_TITLES: Final = {
    "ProtectedMode": "nodes of {kind} {name} fail to join",
    "JoinFailed": "nodes of {kind} {name} fail to join",
    "NodeImpersonation": "node {name} is not the instance that it claims to be",
    "SweepBrake": "instances without a NodeClaim must be adopted or terminated",
    "EarlierCluster": "instances of an earlier cluster with this name still exist",
    "DiskLeft": "disk {name} was left behind, and still costs money",
    "MoreDisksLeft": "more disks were left behind, and still cost money",
    "NodeMissing": "the adopted instance of {kind} {name} has no node",
    "FailedDraining": "node {name} cannot be drained",
    "PoolDeleted": "the nodes of the deleted {kind} {name} still run pods",
    "MoveHalted": "the rescheduling of pod {name} and its replicas is halted",
    "MoveUndone": "node {name} is not removed, because a pod could not start elsewhere",
    "TargetGroupUnreadable": "a target group of {kind} {name} cannot be read",
    "DataOnSpot": "data is on a spot instance of {kind} {name}",
    "ReplicasUnreadable": "Longhorn's replicas cannot be read",
    "DataKeepsPoolOpen": "data blocks the scheduled shutdown of {kind} {name}",
    "DataLost": "node {name} was lost with its data",
    "DataLeftBehind": "{kind} {name} runs without its earlier files",
    "DirectoryMissing": "{kind} {name} runs on a node without its files",
    "NodeKept": "node {name} cannot be removed",
    "TagsLost": "{kind} {name} has no instance with all of Joinery's tags",
    "UpgradeFailed": "new nodes of {kind} {name} have an old kubelet",
    "NodeRepairBlocked": "unhealthy nodes of {kind} {name} are not replaced",
    "NodePoolNotReady": "{kind} {name} cannot launch nodes",
    "NodeClassNotReady": "{kind} {name} cannot launch nodes",
    "BackOff": "new nodes fail to run pod {name}",
    "SchedulerRefuses": "kube-scheduler rejects pod {name}",
    "DevicesMissing": "nodes of {kind} {name} do not get their devices",
    "GangIncomplete": "nodes for the incomplete gang of pod {name} are terminated",
    "UndeclaredTaint": "new nodes of {kind} {name} have an undeclared taint",
    "CertificateDenied": "node {name} gets no serving certificate",
    "DeadPeer": "node {name} is down, and slows every launch",
    "PlanFault": "a part of the last decision failed",
}
"""Title templates by code. ``kind`` and ``name`` are those of the problem's object."""


def titled_problem(kind: str, name: str, code: str, message: str, topic: str = "") -> Problem:
    """Return a problem with the title that ``_TITLES`` has for its code."""
    title = _TITLES.get(code, "{kind} {name} needs attention").format(kind=kind, name=name)
    return Problem(kind, name, code, message, title=title, topic=topic)


def launch_rejected_problem(kind: str, name: str, message: str) -> Problem:
    return Problem(kind, name, "LaunchFailed", message, title="EC2 rejects node launches", topic=LAUNCHES_TOPIC)


def new_nodes_topic(pool_name: str) -> str:
    """Return the topic of the problems that follow each other while a NodePool's new nodes fail to become usable."""
    return f"new nodes/{pool_name}"
