"""Drains the nodes that are being removed, without taking down a Service or losing data.

Each cycle decides a drain's next step anew from the snapshot. A rule that wants a pod or a node to wait returns a
``DrainBlocker``, which says what for.

Start with the subpackage ``termination``, which takes a deleted NodeClaim from the taint to the instance's termination.
``fixed_workers`` does the same for a node that Joinery did not launch. Both call ``drain_steps``, which combines:

* ``drain_state``, ``current_drains``: the basic types, and the drains of this cycle.
* ``eviction_order``, ``next_evictions``, the subpackage ``evictions``: which pods are evicted, and in which order.
* ``pod_destinations``, ``pods_without_destination``, ``deleted_pools``: whether another node can take a pod.
* ``memory_aware_pacing``, ``pdbs_of_dying_pods``, the subpackage ``turns``: how many pods may be evicted at once.
* ``single_replica_blockers``, ``single_replica_advice``, ``single_replica_overlap``,
  ``hand_over_obstacles``, the subpackage ``hand_overs``: workloads with one pod.
* ``failing_replacement_pods``, the subpackage ``rollbacks``: replacement pods that do not start.
* ``database_standbys``, ``databases_at_closing``, ``longhorn_turns``, ``disk_retention``: data.
* The subpackage ``load_balancers``, and ``target_group_membership``: traffic.
* ``deadlines``: when waiting must end. ``delay_warnings``, ``pod_delays``: what the user is told meanwhile.

Other packages ask ``drain_cancellation`` whether to cancel a drain, and ``waiting_drains`` whether one only waits.
``undoable_deletions`` says whether the node of a deleted NodeClaim can still be kept, and ``suspended_drains`` lets
it accept pods again.

Pods are also evicted from nodes that are not being removed: see ``dead_nodes``, and for nodes that run out of memory
the subpackage ``crowded_out``, ``full_node_taints``, ``untainted_full_workers`` and ``memory_leaks``.
The subpackage ``workloads`` describes replicas, Services and storage for all of these.
"""
