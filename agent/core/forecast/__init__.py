"""Predicts what Joinery would do, and finds workloads that would suffer from it, for commands such as `joinery plan`.

A forecast uses the daemon's own ``decide``, so it follows the same rules. It changes nothing in the cluster.

* ``future_cycles``: runs one decision after the other, until nothing more happens. Start here.
* ``cluster_after_plan``: predicts the snapshot that follows a plan, for the next of those decisions.
* ``effects_on_workloads``: what consolidation and drift do to each workload, in the cluster's ``steady_state``.
* ``fixed_workers``: what replacing the nodes that Joinery did not launch would do, and save.
* ``history_replay``: what past weeks would have cost with other NodePools.

The other modules find workloads to warn about: ``missing_requests``, ``low_memory_requests``,
``jobs_without_requests``, ``limits_above_node_memory`` and ``scaled_to_zero_workloads``.
"""
