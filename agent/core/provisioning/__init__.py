"""Decides which nodes to launch for the pods that need one.

Start with ``provisioner``, which collects those pods and builds the scheduler's input. It calls
``all_or_nothing_gangs``, which calls ``pod_priority``, which calls ``scheduler``. The other modules serve these four:

* Capacity that no pending pod asks for: ``headroom``, ``capacity_buffers``, ``static_pools``, ``provisioning_requests``
  and ``provisioning_request_status``.
* Constraints that are added to pods before scheduling: ``gang_placement``, ``dedicated_job_nodes`` and
  ``worker_directories``.
* Pods for which further nodes would not help: ``runaway_launches`` and ``failing_workloads``.
* What a NodePool can launch: ``instance_types``, ``node_overlays``, ``node_templates`` and ``nodepool_fit``.
* Where pods go, and on which instance types: ``node_or_zone_choice``, ``topology_domains`` and ``bin_packing``.
* How much may be launched: ``limits``, ``fair_shares``, ``capacity_reservations`` and ``placement_groups``.
* The results: ``nodeclaims`` drafts the NodeClaims. ``unschedulable_reasons``, ``instance_type_mismatches`` and
  ``topology_unschedulable_reasons`` explain why a pod gets no node.

``image_baking`` and ``baking_instances`` run after scheduling. They prepare AMIs from which nodes start faster.
"""
