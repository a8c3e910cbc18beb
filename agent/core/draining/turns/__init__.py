"""Evicts a workload's replicas a few at a time, so that it keeps serving even without a PodDisruptionBudget.

A replica has its *turn* when its workload can spare it. ``drain_steps`` asks two modules whether a replica must wait:

* ``replica_turns``, for ready replicas. It sorts them by ``queue_order``, counts those that serve with
  ``replica_counts``, and adds the rule of ``fixed_worker_turns``.
* ``unready_replicas``, for the others.

Both first let a replica wait for a node to go to (``target_nodes``).
"""
