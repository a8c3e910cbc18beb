"""Finds the nodes that could be disrupted, and what blocks the disruption of each.

``core.disruption`` and ``core.consolidation`` decide which nodes should be removed. This package says which of them
must not be, and why, in words that are shown to the user.

Start with ``candidates``, which lists the nodes with their pods. Then read ``blocking_rules``, whose table ``RULES``
has everything that can block a single node. ``node_blockers`` applies it to a candidate, ``data_blockers`` to the data
of any node, and ``pod_blockers`` to one pod.

* The rules are in the package ``rules``. ``blocker`` has their result.
* Ways past a blocker: ``override_deadlines``, ``shortened_drains`` and ``switchovers``.
* Used by the rules: ``unmovable_pods``, ``unused_local_volumes``, ``recently_moved_pods``, ``failed_moves`` and
  ``repeated_repairs``.
* Limits across several nodes: ``running_gangs``, and ``budget_tracker`` with ``nodepool_budgets`` and ``budget_usage``.
* ``colocated_replicas`` finds the Services whose replicas all share one node. ``separation_blockers`` says what keeps
  them there, with the help of ``serving_workers``.
* ``pdb_status`` computes the status of a PodDisruptionBudget when no cluster provides it.
"""
