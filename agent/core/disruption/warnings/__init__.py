"""Warns about nodes that cannot be disrupted, and about what a coming disruption would harm.

* ``blocked_nodes``: chooses at most one warning for each blocked node. Start here. It takes them from
  ``urgent_blockers`` and ``overdue_nodes``, which use ``blocker_endings`` and ``fixes``.
* ``pool_waste``: one warning for a NodePool whose blocked consolidation wastes much money.
* ``endangered_pods``: protections that have no effect, and pods that a node's expiry would destroy.

A blocker comes in two forms. ``find_blockers`` yields a ``DisruptionBlocker`` for each rule that protects the node.
``Findings.blocked`` has a ``BlockedNode`` for what stopped a disruption method in this cycle, which may be a budget or
a lack of capacity. The former's ``source`` is the latter's ``blocker``: the responsible object, "Kind namespace/name".
"""
