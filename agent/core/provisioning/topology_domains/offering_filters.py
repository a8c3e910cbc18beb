"""Rules out the offerings on which a pod cannot run because of their NodePool's taints or their DaemonSet pods.

An *offering* is an instance type in one zone with one capacity type, from one NodePool. A *mask* is a set of offerings,
as the bits of an int. A *host rule* holds a pod's constraints on the other pods of its node.
"""

from collections.abc import Callable, Sequence

import msgspec

from agent.core.provisioning.bin_packing.offering_index import OfferingIndex
from agent.core.provisioning.bin_packing.offering_masks import ALL_OFFERINGS, OfferingMask
from agent.core.scheduling.hostname_constraints import EMPTY_HOST, NO_HOST_RULE, HostRule
from agent.model.kubernetes import Taint


def mask_of_tolerated_pools(offerings: OfferingIndex, tolerates: Callable[[tuple[Taint, ...]], bool]) -> OfferingMask:
    """Return the offerings of the NodePools for whose taints ``tolerates`` is true."""
    mask = 0
    for template_index, template in enumerate(offerings.templates):
        if tolerates(template.pool.taints):
            mask |= offerings.mask_of_template(template_index)
    return mask


def mask_without_daemon_conflicts(
    offerings: OfferingIndex, daemon_rules: Sequence[HostRule], pod_rule: HostRule
) -> OfferingMask:
    """Return the offerings on which no DaemonSet pod conflicts with a pod, by host ports or anti-affinity.

    ``daemon_rules`` has the host rule of each DaemonSet, in the order of ``offerings.daemon_masks``.
    """
    if pod_rule is NO_HOST_RULE:
        return ALL_OFFERINGS
    # An unmet affinity or preference is no conflict.
    prohibitions = msgspec.structs.replace(pod_rule, affinity_selectors=(), preferred_caps=())
    compatible = ALL_OFFERINGS
    for daemon_rule, offerings_with_daemon in zip(daemon_rules, offerings.daemon_masks, strict=True):
        if not _can_share_node(daemon_rule, prohibitions):
            compatible &= ~offerings_with_daemon
    return compatible


def _can_share_node(daemon_rule: HostRule, pod_rule: HostRule) -> bool:
    node_with_daemon = EMPTY_HOST.with_pods(daemon_rule, count=1)
    return node_with_daemon.count_fitting(pod_rule, limit=1) > 0
