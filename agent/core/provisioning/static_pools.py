"""Static pools (``spec.replicas``): nodes that are kept whether pods ask for them or not.

Unlike Karpenter, scaling down keeps within the pool's disruption budgets, and the brakes of the settings hold for
static pools too. As in Karpenter, nodes on their way out count against ``limits.nodes`` until they are gone.
"""

import msgspec

from agent.core.provisioning.bin_packing.offering_index import BASE_RESOURCES, OfferingIndex, union
from agent.core.provisioning.bin_packing.problem import NewNode
from agent.core.provisioning.instance_type_mismatches import explain_no_types
from agent.core.provisioning.limits import NODES, Purchase, Usage
from agent.core.provisioning.node_templates import node_template, why_unready
from agent.core.provisioning.nodeclaims import ClaimWriter, written
from agent.core.provisioning.nodepool_fit import may_run_in
from agent.core.provisioning.unschedulable_reasons import refused_by_ec2
from agent.core.scheduling.daemonsets import daemon_pods
from agent.core.scheduling.input_and_result import SchedulingInput
from agent.core.scheduling.node_affinity import alternatives
from agent.core.scheduling.offerings import avoidances
from agent.core.scheduling.requirements import Requirements
from agent.model import names
from agent.model.actions import Launch
from agent.model.kubernetes import NodePool
from agent.model.plan import Notice
from agent.model.reasons import Reason, count
from agent.model.resources import ZERO


def missing_replicas(inputs: SchedulingInput) -> tuple[list[Launch], list[Notice]]:
    """Return launches for the replicas that static pools lack, and notices for pools that cannot get them all.

    The launches stay within the pools' limits and the brakes of the settings.
    """
    usage, launches, notices = Usage.of(inputs), list[Launch](), list[Notice]()
    for pool in sorted(inputs.pools, key=lambda p: p.name) if inputs.launch else ():
        staying = (
            node.claim for node in inputs.nodes if node.claim is not None and inputs.without.isdisjoint(node.names)
        )
        replicas = (claim for claim in (*staying, *inputs.coming) if not (claim.is_leaving or claim.is_trial))
        there = sum(claim.pool == pool.name for claim in replicas)
        if pool.replicas is None or there >= pool.replicas:
            continue
        reason = why_unready(pool, inputs)
        if reason is None:
            first, lacking = len(inputs.decided.launches) + len(launches), pool.replicas - there
            going = sum(claim.pool == pool.name and not claim.is_trial for claim in inputs.counted) - there
            # Without nodes on their way out, ``usage`` keeps the limit.
            room = pool.limits[NODES] - there - going if going and NODES in pool.limits else lacking
            bought, reason = (
                _replica_launches(inputs, pool, usage, first, min(lacking, room)) if room > 0 else ([], None)
            )
            launches += bought
            # Report the limit only when a replacement is simulated. Otherwise it resolves itself.
            if reason is None and room < lacking and inputs.without:
                reason = _at_limit(pool)
        if reason is not None:
            notices.append(Notice("NodePool", pool.name, reason, uid=pool.meta.uid))
    return launches, notices


def _at_limit(pool: NodePool) -> Reason:
    limit = count(pool.limits[NODES], "node")
    return Reason("LimitExceeded", f"NodePool {pool.name} may have {limit}, those on their way out included")


def _replica_launches(
    inputs: SchedulingInput, pool: NodePool, usage: Usage, first: int, lacking: int
) -> tuple[list[Launch], Reason | None]:
    """Plan up to ``lacking`` launches for a static pool, with ids starting at ``first``, and count them in ``usage``.

    Returns the launches and, if there are too few, the reason.
    """
    template = node_template(pool, inputs.instance_types.get(pool.node_class, ()))
    offerings = OfferingIndex((template,), BASE_RESOURCES, daemon_pods(inputs.daemonsets, inputs.bound))
    keeps = f"NodePool {pool.name} keeps {pool.replicas} node{'' if pool.replicas == 1 else 's'}"
    available = offerings.every & ~offerings.exhausted(inputs.refusals)
    if not offerings.every:
        sentence = f"{keeps}, but none can be bought: {explain_no_types(offerings, pool.name)}"
        return [], Reason("NoCompatibleInstanceTypes", sentence)
    if not available:
        return [], refused_by_ec2(inputs, offerings, pool.name, offerings.every)
    usable = available & ~usage.reservations.closed(offerings)
    near_volumes = _near_volumes(inputs, pool, offerings)
    purchases = list[Purchase]()
    # What is avoided is bought only if the rest is not enough, for example for minValues.
    for avoided in avoidances(inputs.avoided):
        wanted = usable & ~offerings.exhausted(avoided)
        if not purchases:
            near = [_empty_node(mask & wanted) for mask in near_volumes if mask & wanted]
            purchases += usage.choose(offerings, near[:lacking])
        purchases += usage.choose(offerings, [_empty_node(wanted)] * (lacking - len(purchases)))
    writer = ClaimWriter(inputs)
    for purchase in purchases:
        usage.add_fallbacks(offerings, purchase)
    reason = Reason("Static", f"{keeps} and needs {lacking} more")
    launches = [
        msgspec.structs.replace(writer.launch(offerings, purchase.offerings, number), reason=reason)
        for number, purchase in enumerate(purchases, first)
    ]
    if len(purchases) == lacking:
        return launches, None
    refused = offerings.every & ~available
    if refused and pool.name in usage.held and usage.why_forbidden(offerings, pool.name, refused) is None:
        return launches, refused_by_ec2(inputs, offerings, pool.name, refused, " that the limits allow")
    return launches, usage.held.get(pool.name) or usage.reservations.refusal(pool.name, offerings, available)


def _empty_node(mask: int) -> NewNode:
    return NewNode(mask, mask, (0,) * len(BASE_RESOURCES))


def _near_volumes(inputs: SchedulingInput, pool: NodePool, offerings: OfferingIndex) -> list[int]:
    """Return masks of the offerings that can reach the volumes of pods which need a node.

    The pods of one node share a mask, as do equal pending ones. Nodes that this plan removes come first.
    """
    masks = dict[str | int, int]()
    tied = (pod for pod in inputs.pods if pod.volume_terms and may_run_in(pod, pool))
    for pod in sorted(tied, key=lambda pod: pod.node_name not in inputs.without):
        mask = union(map(offerings.select, alternatives(pod)))
        key = pod.node_name or mask
        masks[key] = masks.get(key, mask) & mask
    return list(masks.values())


def as_written(launch: Launch, pool: NodePool) -> Launch:
    """Return the launch with its NodeClaim as it will be sent to the API server.

    Most launches are returned unchanged. The exception is an empty replica of a static pool. Its claim gets no resource
    requests, and only the pool's own requirements and its capacity reservation.
    """
    if launch.pods or launch.reason.code != "Static":
        return launch
    required, chosen = node_template(pool, ()).requirements, Requirements.of(launch.draft.requirements)
    if not chosen.get(names.RESERVATION).complement:
        required &= Requirements({key: chosen.get(key) for key in (names.CAPACITY_TYPE, names.RESERVATION)})
    draft = msgspec.structs.replace(launch.draft, requirements=written(required), requests=ZERO)
    return msgspec.structs.replace(launch, draft=draft)
