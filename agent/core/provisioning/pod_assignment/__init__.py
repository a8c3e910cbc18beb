"""Assigns each pending pod to an existing node, or to a topology domain in which it is to get a new node.

Topology spread and pod (anti-)affinity make each pod's options depend on where the earlier pods went, and bin packing
cannot express that. So this step comes first. It assigns pods one after another, each to a target that kube-scheduler
would allow at that moment. Packing then only has to find the cheapest nodes among each domain's offerings.

For example, six replicas are spread over three zones, and a node in zone a can take one of them. That pod is placed on
the node. The others become three *assignments*: one pod for zone a, two for zone b and two for zone c.

``placer`` records where each pod is. ``group_order`` is the entry point, and calls ``domain_choice`` for each group.
That chooses among the ``candidate_domains``, with help from ``self_affinity`` for pods that must be together.
"""
