"""Predicts which fixed workers can be removed, where their pods would run, and how much that saves.

A fixed worker is a node that Joinery did not launch. `joinery cost` recommends which of them to remove, and
`joinery replace` drains them. Both commands use this package, which only computes and changes nothing.

Start with ``pod_destinations``, which runs the daemon's own decision as if some workers were being replaced.
``replacement_forecast`` adds the ``replacement_blockers`` and the warnings that `joinery replace` shows.
``removable_workers`` predicts destinations for many sets of workers, to find one that is safe and saves money.
``worker_selection`` grows and prunes the set, and ``removal_safety`` judges each of those sets.
``uncovered_workers`` tells it which workers no Reserved Instance or Savings Plan pays for.
``cost_reduction_steps`` has the edits, such as allowing spot instances, after which that search may save more.
``shared_nodes`` (with ``shared_pool``) and ``declared_needs`` are two larger edits, and ``edited_cluster`` holds the
result of any edit.

The search's inputs are ``fixed_worker_facts`` and ``measured_usage``. ``keep_reasons`` says why it keeps a worker.

The other modules add what the daemon's decision does not consider:

* ``memory_check``, ``spread_check``: would a node run out of memory, or a workload end up on one node? They examine a
  ``placement_simulation``, which takes zones and labels from ``node_topology``.
* ``cpu_check``: would the pods get fewer CPUs than they use?
* ``full_node_taint_check``: does a taint keep pods off the workers whose memory is full?
* ``spot_and_burstable_warnings``: could a pod land on a spot or a burstable instance?
* ``temporary_nodes``: which free capacity exists only during a burst, and must not be counted on?
* ``nodes_for_replicas``: which further nodes would Joinery launch to keep replicas apart?
"""
