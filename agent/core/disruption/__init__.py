"""Decides which nodes to remove or replace in this cycle, and plans their replacements.

Start with ``disrupt``, the entry point. It runs the disruption methods in ``methods`` (drift, expiration,
consolidation and so on). Each adds its decisions to a shared ``plan_builder``, and asks ``simulation`` where a node's
pods would run without it. ``replacements`` follows up in later cycles, until the replacements are ready, and
``follow_up`` handles the nodes that stay. The drain itself is in ``core.draining``, and the rules that protect a node
are in ``core.disruption_blockers``.

The other modules, by topic:

* Used by ``plan_builder``: ``disrupt_actions``, ``findings``, ``nodes_awaiting_pods``.
* The order in which a closed NodePool is drained: the package ``closing``.
* Which nodes can be replaced together: ``node_selection``.
* Nodes that take no pods from consolidation: ``consolidation_targets``.
* Too little capacity for a replacement: the package ``terminate_first``, ``memory_usage_fallback``.
* Taints and cordons that prepare a disruption: the package ``waiting_for_jobs``, ``empty_node_taints``,
  ``job_node_taints``, the package ``switchovers``.
* Deleted objects whose node has data: ``deleted_nodeclaims``, ``deleted_nodes_with_data``, ``pods_with_local_data``.
* Undoing the deletion of a NodeClaim: ``returning_nodes``.
* Replicas that share one node: the package ``separation``, ``colocation_notes``.
* Warnings and advice: the package ``warnings``, ``blocked_savings``, ``waste_estimate``, ``blocking_workloads``,
  ``unblocking_advice``, ``unblocking_fixes``, ``effects_on_pods``, ``data_at_closing``,
  ``warnings_during_closed_hours``.
* State that lasts across cycles: ``oversized_job_nodes``, ``rebalance_recommendations``.
"""
